"""Safeguards at the boundary between agent loops and third-party servers."""

from __future__ import annotations

from tests.mutants.safeguard import Safeguard

POLICY, AGENT = "quiesce/servers/policy", "quiesce/servers/agent"
HEARD = f"tests/unit/{POLICY}/test_transparent.py"
ADDRESSES = f"tests/unit/{AGENT}/test_addresses.py"

# fmt: off
ROWS = (
    Safeguard("quiesce/servers/runs/calls.py",
              "reply = correction.apply(reply)", "pass",
              "W15: a loop sees nothing of an abandoned attempt at a call",
              f"{HEARD}::test_a_lost_call_is_sent_again_on_a_new_connection"),
    Safeguard("storage/journal/records.py", '"abandoned", "no_turn",', '"abandoned",',
              "W35: a call that was not a turn does not become one after a restore",
              f"{HEARD}::test_a_loop_is_restored_after_calls_that_are_not_turns"),
    Safeguard("quiesce/servers/policy/upstream.py", "if accepted.covers(level):", "if False:",
              "W12: accepted fields are never dropped",
              f"{HEARD}::test_fields_that_the_server_has_accepted_are_never_dropped"),
    Safeguard(f"{POLICY}/upstream.py", "is_known = accepted.covers(len(levels)) and _rejects_fields(model_reply, sent)",
              "is_known = not model_reply.succeeded",
              "W12: a transient error does not disable token capture",
              f"{HEARD}::test_a_fault_drops_no_field_even_of_the_first_call"),
    Safeguard("quiesce/servers/agent/transport.py", "if _mentions_address(entry, url.netloc):", "if False:",
              "W38: an old link does not lead to the new owner of its port",
              f"{ADDRESSES}::test_links_and_redirects_from_earlier_attempts_reach_their_server"),
)
# fmt: on
