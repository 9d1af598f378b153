"""Checks that an environment's sessions behave the same after a restore."""

from __future__ import annotations

import asyncio
import json
import tempfile
from pathlib import Path
from typing import Any

import httpx

from quiesce._testing.differences import difference
from quiesce._testing.session_check.processes import (
    ForkServer,
    Make,
    ServerProcess,
    SessionCheckFailed,
)
from quiesce._testing.session_check.rollout import ComparingTransport, Play

RESTART_LINEAGE = (
    1_000_000  # the lineage of the rollout that starts over, higher than all earlier runs
)


def check_sessions(make: Make, play: Play, *, limit_s: float = 60.0) -> None:
    """Test that an environment's session is the same after a crash and a restore.

    `play` runs three times. The first run uses one server process. The second restores the session
    into a new process before each request. The third starts the rollout over in the first process.
    All three must get the same responses. Clocks and random numbers are the same in each run, so
    responses may contain them, and lost random state is detected too.

    Args:
        make: `make(root, token)` returns the `ResourceServer` as you serve it. It must be a
            module-level function, so that a new process can import it.
        play: Sends one rollout's requests, such as `await http.post("/step", json={...})`, the same
            ones each time. State that it never requests is not compared.
        limit_s: The time limit of each response.

    Raises:
        AssertionError: A response differs. The message says which one, and how.
    """
    __tracebackhide__ = True  # pytest then shows the caller's line
    with tempfile.TemporaryDirectory() as folder:
        forks = ForkServer(make, Path(folder), limit_s)
        try:
            _Check(forks).run(play)
        except SessionCheckFailed as problem:
            raise AssertionError(str(problem)) from None
        finally:
            forks.end()


class _Check:
    def __init__(self, forks: ForkServer) -> None:
        self._forks = forks

    def run(self, play: Play) -> None:
        """Play the rollout with and without restores. Fail the check if a response differs."""
        first = self._forks.begin()
        if first.mode == "restart_only":
            raise SessionCheckFailed(
                "the server has no codec and no mode, so every rollout that uses it starts over "
                "after a restore. Give the server a codec so that its sessions can be saved"
            )
        baseline = ComparingTransport(lambda: first)
        asyncio.run(baseline.play(play))
        if first.mode == "replay":
            self._check_replay_mode(first, baseline)
            return
        when = "from a new process, into which the session was restored"
        asyncio.run(ComparingTransport(self._migrate_session, baseline.exchanges, when).play(play))
        when = "when the rollout starts over in the same process"
        again = ComparingTransport(lambda: first, baseline.exchanges, when, lineage=RESTART_LINEAGE)
        asyncio.run(again.play(play))

    def _migrate_session(self) -> ServerProcess:
        """Move the session into a new process and return it. The first process is left running."""
        if len(self._forks.processes) == 1:
            return self._forks.begin()
        records = self._forks.processes[-1].export()
        self._forks.processes.pop().end()
        new = self._forks.begin()
        new.restore(records)
        if found := difference(_state(new.export()), _state(records)):
            raise SessionCheckFailed(
                "after import_session, export_session gives another state than the one that was "
                f"imported: {found}"
            )
        return new

    def _check_replay_mode(self, first: ServerProcess, baseline: ComparingTransport) -> None:
        """Check that the server can rebuild a session by replaying its saved requests.

        A dummy request triggers the replay, both in a new process and in `first`, the process that
        served the uninterrupted run `baseline`.
        """
        records = first.export()
        for process, where in (
            (self._forks.begin(), "a new process"),
            (first, "the process that kept running"),
        ):
            process.restore(records)
            reply = process.send(
                baseline.with_identity(httpx.Request("GET", "http://environment/"))
            )
            if reply.status == httpx.codes.CONFLICT:
                raise SessionCheckFailed(f"in {where}: {json.loads(reply.body)['error']['detail']}")


def _state(records: list[Any]) -> Any:
    """Return the saved state of the only rollout, or None."""
    return records[0]["state"] if records else None
