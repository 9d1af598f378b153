"""Runs a job to its end, with crashes on the way."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from typing import Any, Literal

from attrs import frozen

from quiesce import Config
from quiesce.fsm.ports.outcome import Aborted, AbortReason, Saved, Skipped, SkipReason
from tests.crashes.parity.done import Cut, Done, Restart, gather, misplaced
from tests.crashes.parity.job import Learner, LearningJob, Plan
from tests.harness import processes
from tests.harness.job import CONFIG
from tests.harness.processes import disk

RETRY_S = 0.01
NOTHING_NEW = Skipped(SkipReason.NOTHING_CHANGED)


@frozen(kw_only=True)
class Crash:
    """A crash that happens `after_s` seconds after the models have replied `turns` times since the
    previous restore, or after the job has ended.

    Attributes:
        saves: The number of snapshots taken first, one turn apart. With 0, the previous snapshot is
            restored again.
        lost: The number of replies after the last snapshot, which the crash loses.
        in_save_s: If set, begin another save and crash this long into it.
        in_restore_s: If set, crash again this long into the restore that follows.
        dies: Either the trainer alone or everything. With "moves", the job comes back with a
            different number of servers.
    """

    turns: int
    after_s: float = 0.0
    saves: int = 1
    lost: int = 0
    in_save_s: float | None = None
    in_restore_s: float | None = None
    dies: Literal["trainer", "everything", "everything, moves"] = "everything"


def run(plan: Plan, crashes: Sequence[Crash] = (), config: Config = CONFIG, seed: int = 1) -> Done:
    """Run a job, with message latencies determined by `seed`. Raise the job's own errors, or
    AssertionError for an incorrect snapshot."""
    done: list[Done] = []
    with disk() as folder:

        async def main() -> None:
            story = _Story(LearningJob(folder, plan, config))
            await story.tell(crashes)
            done.append(await gather(story.job, story.restarts))

        processes.run(main(), seed)
    return done[0]


class _Story:
    """Drives a job through its crashes. `_cut` is the newest snapshot."""

    def __init__(self, job: LearningJob) -> None:
        self.job, self.restarts = job, list[Restart]()
        self._cut: Cut | None = None

    async def tell(self, crashes: Sequence[Crash]) -> None:
        await self._start().restore()
        for crash in crashes:
            await self._turns(crash.turns)
            await asyncio.sleep(crash.after_s)
            await self._saves(crash)
            await self._restart(crash)
        assert self.job.trainer.working is not None
        await self.job.trainer.working

    async def _turns(self, count: int) -> None:
        """Wait until the models have replied `count` more times, or the job has ended."""
        models, working = self.job.models, self.job.trainer.working
        assert working is not None
        wanted = models.answered + count
        while models.answered < wanted and not working.done():
            answered = asyncio.ensure_future(models.bell.next_event().wait())
            await asyncio.wait({answered, working}, return_when=asyncio.FIRST_COMPLETED)
            answered.cancel()

    async def _saves(self, crash: Crash) -> None:
        for number in range(crash.saves):
            await self._turns(min(number, 1))
            await self._save()
        await self._turns(crash.lost)
        if crash.in_save_s is not None:
            self._begin_save()
            await asyncio.sleep(crash.in_save_s)

    def _start(self) -> Learner:
        trainer = self.job.start_trainer()
        trainer.engine.listen(self._heard)
        return trainer

    def _heard(self, outcome: object) -> None:
        """Record every snapshot, including those that the trainer takes with a checkpoint."""
        if isinstance(outcome, Saved):
            self._found(outcome.snapshot, _now_s() - sum(outcome.phases.values()))

    def _found(self, snapshot: str, began_s: float) -> None:
        """Record a new snapshot and check that no prompt is missing from it."""
        assert self._cut is None or snapshot > self._cut.snapshot
        self._cut = Cut(snapshot, began_s)
        wrong = misplaced(self.job, snapshot)
        assert not wrong, "; ".join(wrong)

    def _begin_save(self) -> asyncio.Task[Any]:
        return self.job.trainer.process.start(self.job.trainer.engine.save())

    async def _save(self) -> None:
        while _was_overtaken(outcome := await self._begin_save()):  # noqa: ASYNC110  it is a timer
            await asyncio.sleep(RETRY_S)
        assert isinstance(outcome, Saved) or outcome == NOTHING_NEW, outcome

    async def _restart(self, crash: Crash) -> None:
        crashed_s = _now_s()
        self._kill(crash)
        if crash.in_restore_s is not None:
            trainer = self._start()
            trainer.process.start(trainer.restore())
            await asyncio.sleep(crash.in_restore_s)
            self._kill(crash)
        restored = await self._start().restore()
        assert restored is not None
        if restored.snapshot != (self._cut and self._cut.snapshot):
            assert restored.snapshot is not None
            self._found(restored.snapshot, crashed_s - (crash.in_save_s or 0.0))
        self.restarts.append(Restart(crashed_s, _now_s(), self._cut))

    def _kill(self, crash: Crash) -> None:
        working = self.job.trainer.working
        if working is not None and working.done():
            working.result()  # Raise the error if it has already failed.
        self.job.trainer.process.kill()
        if crash.dies != "trainer":
            self.job.restart_servers(elsewhere=crash.dies == "everything, moves")


def _was_overtaken(outcome: object) -> bool:
    """Return whether an optimizer step got in the way of the save, so that a retry will work."""
    if isinstance(outcome, Aborted):
        return outcome.reason is AbortReason.TRAINER_MOVED
    return outcome == Skipped(SkipReason.OPTIMIZER_COMMIT)


def _now_s() -> float:
    return asyncio.get_running_loop().time()
