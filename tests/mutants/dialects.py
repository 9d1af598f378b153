"""Safeguards against the quirks of model servers when token ids are requested from them."""

from __future__ import annotations

from tests.mutants.safeguard import Safeguard

POLICY = "quiesce/servers/policy"
TESTS = "tests/unit/quiesce/servers/policy/test_dialects.py"

# fmt: off
ROWS = (
    Safeguard("quiesce/models/apis/chat.py", "reply.clear()", "pass",
              "W12: an event requested only for token capture never reaches the loop",
              f"{TESTS}::test_a_proxied_reply_has_the_same_nulls_and_events_as_a_direct_one"),
    Safeguard("quiesce/models/apis/api.py", "if name not in barred", "if True",
              "W12: parameters added for token capture do not change the response",
              f"{TESTS}::test_nothing_is_added_that_changes_what_a_request_means"),
    Safeguard(f"{POLICY}/capture.py", "if has_gaps:", "if False:",
              "W10: a partial token capture is not treated as complete",
              f"{TESTS}::test_a_row_of_litellms_stream_has_no_gaps"),
)
