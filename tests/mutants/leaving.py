"""Safeguards of a Gym server's outgoing requests, and of retiring rollouts from the servers."""

from __future__ import annotations

from tests.mutants.safeguard import Safeguard

SERVERS, PATCHES = "quiesce/servers", "quiesce/replay/patches"
RETIRING = "participants/gym/client/retire_queue.py"
OF_RETIRING = "tests/unit/participants/gym/client/test_retire_queue.py"
OLDER_BOOKS = f"{OF_RETIRING}::test_a_retire_from_an_older_incarnation_does_not_end_a_newer_run"
OUTBOUND = "tests/security/test_outbound_requests.py"
NO_CONTROL = f"{OUTBOUND}::test_a_loop_cannot_send_control_messages"

# fmt: off
ROWS = (
    Safeguard("participants/gym/client/actor.py",
              "result.rollout_id for result in report.finished",
              "result.rollout_id for result in ()",
              "W3: no server retains an acknowledged rollout",
              f"{OF_RETIRING}::test_a_long_job_leaves_nothing_behind"),
    Safeguard(RETIRING, "placement.home(rollout_id, replicas)", "replicas[0]",
              "W3: a rollout is retired where its state is",
              f"{OF_RETIRING}::test_each_rollout_is_retired_on_its_home_replica"),
    Safeguard(RETIRING, "deque(maxlen=MAX_WAITING)", "deque()",
              "W3: the trainer's queue for an unreachable server is bounded",
              f"{OF_RETIRING}::test_the_queue_of_an_unresponsive_server_keeps_the_newest_rollouts"),
    Safeguard(f"{SERVERS}/runs/server.py", "and rollout_id not in self._rollouts.entries", "",
              "W3: a rollout with a newer active run is not reported as finished",
              "tests/unit/quiesce/servers/agent/test_server.py::test_a_newer_run_of_an_acknowledged_rollout_is_not_reported_as_finished"),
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
              f"{OUTBOUND}::test_a_loop_cannot_start_rollouts"),
    Safeguard("quiesce/servers/http/asgi.py", 'if path and ".." in segments(route):', "if False:",
              "W28: a request cannot escape the upstream's base path",
              f"{OUTBOUND}::test_a_policy_server_refuses_paths_that_escape_its_upstream_prefix"),
    Safeguard("quiesce/servers/http/asgi.py", "range(MAX_DECODED)", "range(1)",
              "W28: double encoding does not hide a path traversal",
              f"{OUTBOUND}::test_a_policy_server_refuses_paths_that_escape_its_upstream_prefix"),
    Safeguard("quiesce/servers/http/asgi.py", '_PASSED_OVER.sub("", segment)', "segment",
              "W28: characters that some parsers ignore do not hide a path traversal",
              f"{OUTBOUND}::test_a_policy_server_refuses_paths_that_escape_its_upstream_prefix"),
)
# fmt: on
