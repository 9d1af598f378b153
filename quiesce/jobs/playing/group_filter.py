"""Drops the finished groups that a trainer does not want, so that a stream draws others."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence

from quiesce.jobs.playing.controllers import JobController
from quiesce.jobs.playing.row_check import RowCheck
from quiesce.jobs.playing.stream_tasks import StreamTasks
from quiesce.jobs.playing.verdicts import Keep
from quiesce.jobs.reporting.discards import FILTERED
from quiesce.jobs.reporting.step_log import LoggedRollout
from quiesce.util.logs import logger

log = logger("quiesce.job")

WARN_AFTER_STEPS = 10  # It warns once this many steps' worth of groups are rejected in a row.


class GroupFilter:
    """Shows each complete group to the trainer's function.

    It runs in the background, so that a rejected group is replaced while the trainer trains.
    """

    def __init__(self, rl: JobController, tasks: StreamTasks, row_check: RowCheck) -> None:
        self._rl = rl
        self._tasks = tasks
        self._row_check = row_check
        self._keep: Keep | None = None
        self._accepted: set[str] = set()
        self._judging: asyncio.Task[None] | None = None
        self._rejected_in_a_row = 0
        self._warn_at = 0
        self._has_accepted = False

    def keep_running(self, keep: Keep | None, groups_per_step: int) -> None:
        """Judge groups with `keep` from now on. Raise what it has raised since the last call."""
        self._keep = keep
        self._warn_at = max(self._warn_at, WARN_AFTER_STEPS * groups_per_step)
        if (judging := self._judging) is not None and judging.done():
            self._judging = None
            judging.result()
        if keep is not None and self._judging is None:
            self._judging = asyncio.create_task(self._judge_all())
            self._judging.add_done_callback(lambda _: self._rl.bell.notify())

    def accepted(self) -> Sequence[str]:
        """Return the groups that a step may take, in the order in which they finished."""
        complete = self._rl.replay.buffered
        if self._keep is None and self._judging is None:
            return complete
        return [group for group in complete if group in self._accepted]

    def note_end(self) -> None:
        """Warn if the tasks have run out, and no group was accepted."""
        if self._rejected_in_a_row and not self._has_accepted:
            self._warn()

    async def stop(self) -> None:
        if self._judging is not None:
            self._judging.cancel()
            await asyncio.gather(self._judging, return_exceptions=True)

    async def _judge_all(self) -> None:
        rl = self._rl
        while (keep := self._keep) is not None:
            changed = rl.bell.next_event()
            self._accepted.intersection_update(rl.replay.buffered)
            waiting = (name for name in rl.replay.buffered if name not in self._accepted)
            if (name := next(waiting, None)) is None:
                await changed.wait()
            elif (group := await self._tasks.finished_group(rl, self._row_check, name)) is not None:
                figures = list(map(LoggedRollout.of, group))  # `keep` may edit the list.
                is_kept = await self._tasks.judge(rl, name, group, keep)
                await self._apply(name, figures, is_kept=is_kept)

    async def _apply(self, name: str, figures: list[LoggedRollout], *, is_kept: bool) -> None:
        if is_kept:
            self._accepted.add(name)
            self._rejected_in_a_row = 0
            self._has_accepted = True
            self._rl.bell.notify()
            return
        self._rejected_in_a_row += 1
        if self._rejected_in_a_row >= self._warn_at:
            self._warn_at *= 2
            self._warn()
        self._rl.discards.add_group(name, FILTERED, figures, self._rl.replay)
        await self._rl.drop(name, FILTERED)

    def _warn(self) -> None:
        log.warning(
            "The stream's `keep` has rejected %d groups in a row. The tasks may be too easy or too "
            "hard, or the reward may be broken.",
            self._rejected_in_a_row,
        )
