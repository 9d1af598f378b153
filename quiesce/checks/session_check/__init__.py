"""Checks that an environment's sessions behave the same after a restore."""

from __future__ import annotations

import asyncio
import json
import tempfile
from collections.abc import Callable, Iterable
from contextlib import closing
from itertools import takewhile
from pathlib import Path

import httpx

from quiesce.checks.driver import Compared, InterruptedPlay, TaskTrial
from quiesce.checks.forks import CheckFailed, ForkedChild
from quiesce.checks.loop_check.report import WRONG
from quiesce.checks.session_check.processes import ServerForks
from quiesce.checks.session_check.rollout import ComparingTransport, Play
from quiesce.checks.steady_requests import MakeResource

RESTART_LINEAGE = 1_000_000  # of the rollout that starts over, higher than all earlier runs


def check_sessions(make: MakeResource, play: Play, *, limit_s: float = 60.0) -> None:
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
        try:
            with closing(ServerForks(make, Path(folder), limit_s)) as forks:
                _Check(forks, play).check()
        except CheckFailed as problem:
            raise AssertionError(str(problem)) from None


class _Check(TaskTrial[Compared]):
    """Restores a session in a new process (point 0), and then in the first one (point 1)."""

    def __init__(self, forks: ServerForks, play: Play) -> None:
        super().__init__()
        self._forks = forks
        self._play = play

    def check(self) -> None:
        for cut in asyncio.run(self.verdicts()):
            if cut.verdict == WRONG:
                raise CheckFailed(cut.why)

    async def play(self) -> Compared:
        process = self._forks.begin()
        if self.undisturbed:
            return await self._play_again(lambda: process, "in another process")
        self._mode = process.call("mode")
        if self._mode == "restart_only":
            raise CheckFailed(
                "the server has no codec and no mode, so every rollout that uses it starts over "
                "after a restore. Give the server a codec so that its sessions can be saved"
            )
        self._first = process
        self._baseline = ComparingTransport(lambda: process)
        await self._baseline.play(self._play)
        return Compared()

    def points(self) -> Iterable[int]:
        return takewhile(lambda _: not self.suspects(), range(2))

    async def interrupt(self, point: int) -> InterruptedPlay[Compared]:
        if self._mode == "replay":
            run = self._rebuild(in_first=bool(point))
        elif point:
            when = "when the rollout starts over in the same process"
            run = await self._play_again(lambda: self._first, when, RESTART_LINEAGE)
        else:
            when = "from a new process, into which the session was restored"
            run = await self._play_again(self._forks.migrate_session, when)
        return InterruptedPlay(point, run=run)

    def compare(self, run: Compared) -> str:
        return run.difference

    async def _play_again(
        self, where: Callable[[], ForkedChild], when: str, lineage: int = 0
    ) -> Compared:
        again = ComparingTransport(where, self._baseline.exchanges, when, lineage)
        try:
            await again.play(self._play)
        except CheckFailed as problem:
            return Compared(str(problem))
        return Compared()

    def _rebuild(self, *, in_first: bool) -> Compared:
        """Make a process replay the session's saved requests, which a dummy request triggers."""
        process = self._first if in_first else self._forks.begin()
        process.call("restore", self._first.call("export"))
        dummy = self._baseline.with_identity(httpx.Request("GET", "http://environment/"))
        if (reply := process.call("send", dummy)).status != httpx.codes.CONFLICT:
            return Compared()
        where = "the process that kept running" if in_first else "a new process"
        return Compared(f"in {where}: {json.loads(reply.body)['error']['detail']}")
