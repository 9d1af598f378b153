"""A job for a trainer that submits single groups, and composes its batches itself."""

from __future__ import annotations

from typing import Any

from quiesce.jobs.blocking import BlockingJob
from quiesce.jobs.job import Job
from quiesce.jobs.playing.side_rollouts import SideRollouts


class SubmittingJob(Job):
    """Plays no steps, so the trainer tells it which step it has reached."""

    async def begin(self, step: int, recipe: str, *, is_fresh: bool | None) -> SideRollouts:
        """Return where to submit groups. By default, saved ones stay unless the job went back."""
        await self._base_model.until_checked()
        await self.move_to(step)
        groups = self._running.side_rollouts
        groups.recipe = recipe
        if self._has_gone_back if is_fresh is None else is_fresh:
            await groups.forget(up_to_step=None, keep=())
        return groups

    async def move_to(self, step: int) -> None:
        groups = self._check_running().side_rollouts
        self._step = step
        self._checkpoint_warning.check(step - self._checkpoints[-1])
        groups.advance(step, None)

    def admit(self, name: str, rollouts: int) -> int:
        """Return a group's first step. Raises JobError if so many rollouts cannot play at once."""
        self._capacity.check(rollouts)
        return self._running.side_rollouts.first_step(name)

    def note_reward(self, reward: float) -> None:
        """Take account of a reward that the trainer has computed itself."""
        self._settings.failed_reward.note(reward)

    def is_at_checkpoint(self) -> bool:
        return self._checkpoints[-1] == self._step > 0


class BlockingSubmittingJob(BlockingJob):
    """Runs a `SubmittingJob`, which code in the job's thread uses as `in_thread`."""

    def _new_job(self, *folder: Any, **options: Any) -> Job:
        self.in_thread = SubmittingJob(*folder, **options)
        return self.in_thread
