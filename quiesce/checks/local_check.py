"""Restores a local rollout after every call, and compares it with an uninterrupted run."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterable
from contextlib import closing
from typing import Any

from attrs import evolve

from quiesce.checks.driver import Compared, InterruptedPlay, TaskTrial
from quiesce.checks.forks import CheckFailed, ForkServer
from quiesce.checks.local_runs import RunResult, Runs
from quiesce.checks.loop_check.report import LoopReport, has_failed
from quiesce.fsm.ports.config import Duration, seconds
from quiesce.participants.local.history import LocalHistory, Truncated


def check_local_loop(
    loop: Callable[[], Awaitable[Any]], *, may_start_over: bool = False, limit_s: Duration = 60.0
) -> LoopReport:
    """Test that a local rollout continues after a restore as if nothing had happened.

    The loop runs to its end once. Then, for each call of a `checkpointed` environment, a new
    process restores the rollout as it was after that call and finishes it. The model's requests,
    the environments' replies and the result must equal those of the first run. So the check finds
    state in globals, files and other processes, even if `complete=True` claims there is none.

    Args:
        loop: What you pass to `play`: a module-level function, or a `functools.partial` of one. It
            should return what you train on, including the reward. Only the first run makes its
            `recorded` calls. Environments may draw from their own generators, `random` and
            `numpy.random`, but must not reply with times or new uuids.
        may_start_over: Accept restores that make the rollout start over.
        limit_s: The time limit of each run.

    Returns:
        The report, with a verdict for each restore.

    Raises:
        AssertionError: A restored run is wrong or starts over, or the loop fails by itself. The
            message has the report.
        ValueError: A new process could not import the loop.
    """
    __tracebackhide__ = True  # pytest then shows the caller's line
    with closing(ForkServer(loop, Runs, seconds("limit_s", limit_s))) as forks:
        try:
            # It never waits, so it needs no event loop, and the caller may have a running one.
            _Check(forks).verdicts().send(None)
        except StopIteration as end:
            report = LoopReport(forks.name, end.value, 0)
    if has_failed(report.cuts, may_start_over):
        raise AssertionError(str(report))
    return report


class _Check(TaskTrial[Compared]):
    """Restores the loop after each call of a session."""

    def __init__(self, forks: ForkServer) -> None:
        super().__init__(name=forks.name)
        self._forks = forks
        self._first: RunResult

    async def play(self) -> Compared:
        try:
            if self.undisturbed:
                # A new environment may seed itself, so only runs from one saved state must agree.
                point = min(self.suspects())
                one = self._in_fork("run", self._history_at(point), self._first.is_seeded)
                return self._finish(one, point).run or Compared()
            first: RunResult = self._in_fork("run", None, False)
        except CheckFailed as failure:
            return Compared(error=str(failure))
        if not first.history.calls and not first.histories:
            raise AssertionError(f"{self.name} saves nothing. Use `recorded` and `checkpointed`.")
        self._earlier = first.histories or [first.history]
        new_calls = first.new_calls - first.history.call_count  # A restore replays the others.
        self._first = evolve(first, histories=[], new_calls=new_calls)
        return Compared()

    def points(self) -> Iterable[int]:
        return range(len(self._earlier))

    async def interrupt(self, point: int) -> InterruptedPlay[Compared]:
        return self._finish(self._first, point)

    def compare(self, run: Compared) -> str:
        return run.difference

    def _history_at(self, point: int) -> LocalHistory:
        """Return the first run's history, with its environments rewound to this point."""
        earlier, history = self._earlier[point], self._first.history
        calls = earlier.session_calls
        cut = history.after(Truncated(name, len(calls.get(name, ()))) for name in history.states)
        return evolve(cut, states=earlier.states)

    def _finish(self, expected: RunResult, point: int) -> InterruptedPlay[Compared]:
        turn = sum(map(len, self._earlier[point].session_calls.values()))
        saved = self._history_at(point)
        try:
            return InterruptedPlay(
                turn, *self._in_fork("finish", saved, self._first.is_seeded, expected)
            )
        except CheckFailed as failure:
            return InterruptedPlay(turn, run=Compared(error=str(failure)))

    def _in_fork(self, method: str, *arguments: Any) -> Any:
        try:
            return self._forks.begin().call(method, *arguments)
        finally:
            self._forks.end_forks()
