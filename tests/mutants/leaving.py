"""Safeguards of what leaves a Gym server, and of what servers are told to forget."""

from __future__ import annotations

from tests.mutants.safeguard import Safeguard

SERVERS, PATCHES = "participants/gym/servers", "participants/replay/patches"
RETIRING = "participants/gym/client/retire_queue.py"
OF_RETIRING = "tests/unit/participants/gym/client/test_retire_queue.py"
OLDER_BOOKS = f"{OF_RETIRING}::test_a_message_of_older_books_ends_no_newer_run"
WAY_OUT = "tests/security/test_way_out.py"
NO_CONTROL = f"{WAY_OUT}::test_no_loop_sends_a_control_message"

# fmt: off
ROWS = (
    Safeguard("participants/gym/client/actor.py",
              "result.rollout_id for result in report.finished",
              "result.rollout_id for result in ()",
              "W3: no server retains an acknowledged rollout",
              f"{OF_RETIRING}::test_a_long_job_leaves_nothing_behind"),
    Safeguard(RETIRING, "placement.home(rollout_id, replicas)", "replicas[0]",
              "W3: a rollout is retired where its state is",
              f"{OF_RETIRING}::test_each_rollout_is_retired_where_its_home_is"),
    Safeguard(RETIRING, "deque(maxlen=MAX_WAITING)", "deque()",
              "W3: the trainer's queue for an unreachable server is bounded",
              f"{OF_RETIRING}::test_of_what_waits_for_a_silent_server_the_newest_is_kept"),
    Safeguard(f"{SERVERS}/runs/server.py", "and rollout_id not in self._rollouts.entries", "",
              "W3: a rollout with a newer active run is not reported as finished",
              "tests/unit/participants/gym/servers/agent/test_server.py::test_a_newer_run_of_an_acknowledged_rollout_is_not_said_to_be_over"),
    Safeguard(f"{SERVERS}/runs/server.py", "entries[name].run.incarnation <= message.incarnation",
              "True",
              "R4: a message from an older trainer ends no newer run",
              f"{OLDER_BOOKS}[agent]"),
    Safeguard(f"{SERVERS}/policy/server.py", "ledger.run.incarnation <= message.incarnation",
              "True",
              "R4: a message from an older trainer ends no newer run",
              f"{OLDER_BOOKS}[policy]"),
    Safeguard(f"{SERVERS}/resource/server.py", " and session.run.incarnation <= incarnation",
              "",
              "R4: a message from an older trainer ends no newer run",
              f"{OLDER_BOOKS}[resource]"),

    Safeguard(f"{SERVERS}/agent/transport.py", "control_messages.check(request)", "pass",
              "W32: a loop's http sends no control message",
              NO_CONTROL),
    Safeguard(f"{PATCHES}/httpx_clients.py", "self.guard.check(_to_httpx_request(request))", "pass",
              "W32: a loop's own httpx client sends no control message",
              NO_CONTROL),
    Safeguard(f"{PATCHES}/aiohttp_sessions.py", "guard.check(await _to_httpx_request(req, url))", "pass",
              "W32: a loop's own aiohttp session sends no control message",
              NO_CONTROL),
    Safeguard(f"{PATCHES}/thread_pools.py", "GUARD.set(guard)", "GUARD.set(None)",
              "W32: a loop's threads send no control message",
              NO_CONTROL),
    Safeguard(f"{SERVERS}/agent/control_messages.py", "_is_run_request(request.content)", "False",
              "W32: a loop starts no rollouts",
              f"{WAY_OUT}::test_no_loop_starts_rollouts"),
    Safeguard("participants/gym/servers/http/asgi.py", 'if path and ".." in segments(route):', "if False:",
              "W28: a request cannot escape the upstream's base path",
              f"{WAY_OUT}::test_a_policy_server_stays_below_its_upstream"),
    Safeguard("participants/gym/servers/http/asgi.py", "range(MAX_DECODED)", "range(1)",
              "W28: double encoding does not hide a path traversal",
              f"{WAY_OUT}::test_a_policy_server_stays_below_its_upstream"),
    Safeguard("participants/gym/servers/http/asgi.py", '_PASSED_OVER.sub("", segment)', "segment",
              "W28: characters that some parsers ignore do not hide a path traversal",
              f"{WAY_OUT}::test_a_policy_server_stays_below_its_upstream"),
)
# fmt: on
