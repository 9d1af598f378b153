"""Rollouts for a synchronous trainer."""

from __future__ import annotations

import contextlib
from collections.abc import Sequence

from quiesce.jobs.playing.controllers import REDRAWN, JobController, JobPump
from quiesce.jobs.playing.row_check import RowCheck
from quiesce.jobs.reporting.step_log import DroppedGroups
from quiesce.jobs.results import Group, as_played, groups_of
from quiesce.participants.controller.loader import StepLoader
from quiesce.participants.controller.steps import StepPlayer, Task
from quiesce.participants.data_plane.row_index import RowsDamaged
from quiesce.util.logs import logger

log = logger("quiesce.job")


class Steps:
    """Plays the tasks that the trainer passes for each step."""

    def __init__(self, rl: JobController, loader: StepLoader, *, concurrency: int) -> None:
        self.rl = rl
        self.row_check = RowCheck(rl)
        self._loader = loader
        self._player = StepPlayer(loader, JobPump(rl, concurrency=concurrency, max_open_groups=1))

    async def groups(self, step: int, tasks: Sequence[Task]) -> list[Group]:
        """Play one step's tasks, and return a group of finished rollouts for each."""
        while True:
            names = await self._player.play(step, tasks)
            with contextlib.suppress(RowsDamaged):
                usable = await self.row_check.step_rows(step)
                rows = [usable[name] for name in names if name in usable]
                break
        self.rl.model_check.check_step(rows)
        prompts = {row["group"]: row["prompt"] for row in rows}
        played = map(as_played, tasks, map(self._loader.task, prompts.values()))
        return groups_of(rows, dict(zip(prompts, played, strict=True)), self.rl.failed_reward)

    def dropped_groups(self, step: int) -> DroppedGroups:
        """Return the groups that were sampled for this step in vain. Call it after `groups`."""
        return self.rl.discards.claim(step, self.rl.ledger, later=())

    async def start(self, step: int) -> None:
        """Continue from the checkpoint of `step`, which may be newer than the restored snapshot."""
        restored = [entry.rollout_id for entry in self.rl.ledger.entries() if not entry.is_closed]
        await self._player.skip_to(step)
        # The checkpoint has the groups that were skipped, so the restart has not lost those.
        waiting = {entry.rollout_id for entry in self.rl.ledger.entries() if not entry.is_closed}
        self.rl.restarts.forget(name for name in restored if name not in waiting)
        async for groups, why in self.rl.outdated_groups():
            await self.redraw(groups, why)

    async def saved(self, step: int) -> None:
        """Release the steps up to this checkpoint. A trainer that submits its groups has none."""
        if self.rl.replay.claims:
            await self._player.saved(step)
        else:
            async with self.rl.mutation("draw") as permit:
                self.rl.ledger.begin(permit, step)

    async def redraw(self, groups: Sequence[str], why: str) -> None:
        """Drop these groups, so that their steps play them again, and log `why`."""
        if groups:
            log.warning("%d saved groups start over, because %s.", len(groups), why)
        self.rl.note_redraw(groups, why)
        for group in groups:
            await self.rl.drop(group, REDRAWN)
