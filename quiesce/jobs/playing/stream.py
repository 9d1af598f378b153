"""Rollouts for an asynchronous trainer, with a bound on their staleness."""

from __future__ import annotations

import asyncio
from collections.abc import Collection, Iterator, Sequence
from functools import partial
from typing import NoReturn

from quiesce.jobs.errors import JobError, SetupError
from quiesce.jobs.playing.controllers import JobController, JobPump
from quiesce.jobs.playing.group_filter import GroupFilter
from quiesce.jobs.playing.row_check import RowCheck
from quiesce.jobs.playing.stream_tasks import StreamTasks
from quiesce.jobs.playing.verdicts import Keep
from quiesce.jobs.reporting.step_log import DroppedGroups
from quiesce.jobs.results import Group
from quiesce.participants.data_plane.row_index import RowsDamaged
from quiesce.util.logs import logger

log = logger("quiesce.job")

MAX_BLOCKED_S = 10.0


class Stream:
    """Hands out groups so that none is older than `max_staleness` steps.

    A group that began with version v must be trained by step v + max_staleness + 1. Groups begin
    only when there is room for them before then, and a step waits for those that are due. Dropping
    late groups instead would waste their work, and bias training towards short rollouts.
    """

    def __init__(self, rl: JobController, tasks: StreamTasks, *, concurrency: int) -> None:
        self.rl = rl
        self.tasks = tasks
        self._loader = tasks.loader
        self._pump = _AdmittingPump(self, concurrency)
        self._pumping: asyncio.Task[None] | None = None
        self._step = self._version = self._groups_per_step = self._max_staleness = 0
        self.row_check = RowCheck(rl)
        self._filter = GroupFilter(rl, tasks, self.row_check)
        self._warned = False

    async def start(self, step: int) -> None:
        """Continue from the checkpoint of this step, and requeue the tasks of unusable groups."""
        self._step = step
        # The later steps are trained again, and may then change the weights.
        self._loader.versions.skipped = {
            one for one in self._loader.versions.skipped if one <= step
        }
        self.set_version(step)
        await self.tasks.start(self.rl, step)
        await self.tasks.recover_tasks(self.rl)
        if self.tasks.lacks_claims:
            log.warning(
                "No snapshot records which groups the checkpoint of step %d was trained on. Some "
                "tasks may be trained on a second time, with new rollouts.", step,
            )  # fmt: skip
            await self.redraw(self.rl.waiting_groups(), "they may have been trained on")
        async for groups, why in self.rl.outdated_groups():
            await self.redraw(groups, why)

    def set_version(self, version: int) -> None:
        """Record that the model servers now have the weights of this step."""
        self._version = version
        self._loader.versions.note(self._loader.drawn, version)
        self.rl.bell.notify()

    def skip_update(self, step: int) -> None:
        """Record that this step has left the weights as they were."""
        self._loader.versions.skipped.add(step)
        self.rl.bell.notify()

    async def groups(
        self, step: int, count: int, max_staleness: int, keep: Keep | None
    ) -> list[Group] | None:
        """Wait for the groups of this step. Return None if the tasks have run out."""
        await self.tasks.before_step(self.rl, keep)
        self._groups_per_step, self._max_staleness = count, max_staleness
        self.tasks.is_failing = False
        lacks_weights = step > self._last_step_for(self._version)
        if lacks_weights:
            self.tasks.look_ahead()
        if lacks_weights and not self._loader.exhausted:
            log.warning(
                "Step %d waits for job.new_weights(). The model servers have the weights of step "
                "%d, and max_staleness is %d. If a step leaves the weights as they are, call "
                "job.skip_update().",
                *(step, self._version, max_staleness),
            )
        self.rl.bell.notify()
        # A call that was cancelled may have claimed this step's groups already.
        batch: Sequence[str] | None = self.rl.replay.claimed_by(step)
        while batch is None:
            changed = self.rl.bell.next_event()
            await self.redraw(self._misfits(step), "they do not fit max_staleness any more")
            self._keep_pumping()
            self._filter.keep_running(keep, count)
            self._raise_if_given_up()
            if (batch := self._batch(step)) is not None:
                break
            if self.tasks.is_failing:
                await self._give_up(step)
            if self.tasks.error is not None:
                raise self.tasks.error
            await changed.wait()
        if not batch:
            self._filter.note_end()
            return None
        await self.rl.claim(step, batch)
        self._step = step
        try:
            return await self.tasks.played_groups(self.rl, self.row_check, step)
        except RowsDamaged:
            self._step = step - 1
        except SetupError:
            self._step = step - 1
            raise
        return await self.groups(step, count, max_staleness, keep)

    def dropped_groups(self, step: int) -> DroppedGroups:
        """Return those that ended before the step's last group, or all if no step follows."""
        rl = self.rl
        is_last = self._loader.exhausted and not rl.waiting_groups()
        later = () if is_last else (rl.replay.claimed_by(step) or ())[-1:] + rl.replay.buffered
        return rl.discards.claim(step, rl.ledger, later)

    async def saved(self, step: int) -> None:
        """Release the rows of the steps that the trainer's checkpoint now contains."""
        await self.rl.commit(step, partial(asyncio.sleep, 0))
        await self.tasks.forget_before(self.rl, step)
        entries = self.rl.ledger.entries()
        numbers = (_number_of(entry.group) for entry in entries if not entry.is_side)
        self._loader.versions.forget_before(min(numbers, default=self._loader.drawn))

    async def stop(self) -> None:
        """Cancel the background tasks, and wait for them."""
        await self._filter.stop()
        if self._pumping is not None:
            self._pumping.cancel()
            await asyncio.gather(self._pumping, return_exceptions=True)

    def warn_if_blocked(self) -> None:
        """Warn, once, if the trainer is about to block the event loop for long."""
        loop = asyncio.get_running_loop()

        def check(since_s: float) -> None:
            """Warn, once, if this callback runs more than MAX_BLOCKED_S after `since_s`."""
            if (blocked_s := loop.time() - since_s) > MAX_BLOCKED_S and not self._warned:
                self._warned = True
                log.warning(
                    "The event loop was blocked for %.0f s, and with it all rollouts and saves. "
                    "Train in asyncio.to_thread, or use BlockingJob.", blocked_s,
                )  # fmt: skip

        loop.call_soon(check, loop.time())

    def most_rollouts(self, groups_per_step: int, max_staleness: int) -> int:
        """Return how many rollouts these limits and the data set let play at once."""
        groups = self._loader.groups_within(groups_per_step * (max_staleness + 1))
        return groups * self.rl.group_size

    def may_draw(self) -> bool:
        """Return whether a new group could still be trained on within `max_staleness`."""
        steps_ahead = self._last_step_for(self._version) - self._step
        claimed = sum(len(groups) for step, groups in self._claims() if step <= self._step)
        has_room = self.rl.open_groups - claimed < steps_ahead * self._groups_per_step
        return has_room and not self.tasks.is_failing and self.tasks.error is None

    def may_play(self, group: str) -> bool:
        """Return whether the loaded weights are at least as new as those the group started with.

        A restore can go back to older weights. The group then waits until training has caught up.
        """
        return self._loader.versions.of(_number_of(group)) <= self._version

    def _claims(self) -> Iterator[tuple[int, Sequence[str]]]:
        """Iterate over each step that has claimed groups for training, with those groups."""
        return ((int(step), groups) for step, groups in self.rl.replay.claims.items())

    async def redraw(self, groups: Sequence[str], why: str) -> None:
        """Drop these groups and queue their tasks to be played again, logging `why`."""
        if groups:
            log.warning("%d groups start over, because %s.", len(groups), why)
        self.rl.note_redraw(groups, why)
        for group in groups:
            await self.tasks.redraw(self.rl, group)

    def _raise_if_given_up(self) -> None:
        """Raise JobError once for a dropped task, unless `on_error` is "retry"."""
        has_given_up = self.tasks.has_given_up and not self.tasks.is_failing
        self.tasks.has_given_up = False
        if has_given_up and self.rl.settings.policy.trusts_samples:
            raise JobError(
                f"{self._pump.last_refusal}\nThe stream goes on without that task when you "
                "continue it. To train on smaller groups instead, raise max_masked."
            )

    async def _give_up(self, step: int) -> NoReturn:
        """Requeue the tasks of unfinished groups, and raise JobError for repeated failures."""
        cause = self._pump.last_refusal  # A pump that starts again meanwhile forgets it.
        # Redraw unfinished groups, or their errors would still count after the agent is fixed.
        playing = [
            group for group in self.rl.waiting_groups() if group not in self.rl.replay.buffered
        ]
        await self.redraw(playing, "the others keep failing")
        raise JobError(
            f"Step {step} cannot get a full batch, because its rollouts keep failing. Their tasks "
            f"start over when the stream continues. {cause}"
        )

    def _keep_pumping(self) -> None:
        """Start the background task that sends out rollouts, or restart it if there is new work.

        If it has failed, its error is raised.
        """
        if self._pumping is not None and self._pumping.done():
            ended = self._pumping
            if isinstance(ended.exception(), SetupError):
                self._pumping = None  # The stream may continue after the repair.
            ended.result()
        has_work = not self._loader.exhausted or any(self.rl.ledger.unsent())
        if self._pumping is None or (self._pumping.done() and has_work):
            self._pumping = asyncio.create_task(self._pump.run())
            self._pumping.add_done_callback(lambda _: self.rl.bell.notify())

    def _misfits(self, step: int) -> list[str]:
        """Return the groups to drop and play again, so that this step can get a full batch.

        A group is dropped if it would be too stale when its turn comes, or if it waits for newer
        weights while no new group can start. That only happens if `max_staleness` or
        `groups_per_step` has changed, or a group has failed after a restore.
        """
        fitting, misfits = list[str](), list[str]()
        for group in sorted(self.rl.waiting_groups(), key=self._due_step):
            is_in_time = step + len(fitting) // self._groups_per_step <= self._due_step(group)
            (fitting if is_in_time else misfits).append(group)
        if not self.may_draw() or self._loader.exhausted:
            playable = sum(map(self.may_play, fitting))
            lacking = min(self._groups_per_step, len(fitting)) - playable
            misfits += fitting[len(fitting) - lacking :] if lacking > 0 else []
        return misfits

    def _batch(self, step: int) -> Sequence[str] | None:
        """Return the groups that this step can claim, or None if it has to wait for more."""
        rl, per_step = self.rl, self._groups_per_step
        due = {group: self._due_step(group) for group in rl.waiting_groups()}
        if self.tasks.failed and not due and self._loader.exhausted and step == 1:
            self.tasks.stop_drawing()  # every task has failed
            rl.bell.notify()
        size = min(per_step, len(due)) if self._loader.exhausted else per_step
        ready = list(filter(self.may_play, self._filter.accepted()))
        # The order of finishing comes first, because a restore keeps it: a step that is trained
        # again then gets the same groups.
        for batch in (ready[:size], sorted(ready, key=due.__getitem__)[:size]):
            rest = sorted(due[group] for group in due.keys() - batch)
            fits = all(step + 1 + index // per_step <= last for index, last in enumerate(rest))
            if len(batch) == size and fits and all(step <= due[group] for group in batch):
                return batch
        return None

    def _due_step(self, group: str) -> int:
        """Return the last step that may train on this group."""
        return self._last_step_for(self._loader.versions.of(_number_of(group)))

    def _last_step_for(self, version: int) -> int:
        """Return the last step that may train on what these weights have sampled."""
        return self._loader.versions.with_skips(version) + self._max_staleness + 1


def _number_of(group: str) -> int:
    """Return the number in a group's name, such as 7 for `p7`."""
    return int(group.removeprefix("p"))


class _AdmittingPump(JobPump):
    """Sends rollouts to the agents, but only those that the stream's `max_staleness` allows."""

    def __init__(self, stream: Stream, concurrency: int) -> None:
        super().__init__(stream.rl, concurrency=concurrency, max_open_groups=1 << 62)
        self._stream = stream

    def _may_draw(self) -> bool:
        """Return whether a new group may start, which must also fit the staleness bound."""
        return super()._may_draw() and self._stream.may_draw()

    def _waiting(self, groups: Collection[str] | None) -> Iterator[str]:
        """Yield the unsent rollout ids of `groups`, except those that need newer weights."""
        for rollout_id in super()._waiting(groups):
            entry = self.rl.ledger.get(rollout_id)
            if entry is not None and self._stream.may_play(entry.group):
                yield rollout_id

    def _done(self, groups: Collection[str] | None) -> bool:
        """Return whether the loop that sends rollouts may stop waiting for `groups`.

        The loop continues while any rollout is unsent, even one that waits for newer weights.
        """
        return super()._done(groups) and next(self.rl.ledger.unsent(), None) is None
