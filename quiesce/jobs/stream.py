"""Rollouts for an asynchronous trainer, with a bound on their staleness."""

from __future__ import annotations

import asyncio
import bisect
import contextlib
import json
from collections.abc import Collection, Iterator, Mapping, Sequence
from functools import partial
from typing import Any, NoReturn

from attrs import evolve, frozen

from quiesce.fsm.ports import strict
from quiesce.fsm.ports.logs import logger
from quiesce.jobs.controllers import REDRAWN, JobController, JobPump, with_generation
from quiesce.jobs.errors import JobError, SetupError
from quiesce.jobs.results import Group, as_played, groups_of
from quiesce.participants.controller.bookkeeping import LazyRecords
from quiesce.participants.controller.ledger import LedgerEntry
from quiesce.participants.controller.loader import IfOther, ListLoader
from quiesce.participants.controller.restoring import GAVE_UP, ControllerState
from quiesce.participants.controller.state import Found, Loaded, Records, RlCut
from quiesce.participants.controller.steps import Task
from quiesce.participants.gym.protocol.wire import RunReply, RunRequest
from quiesce.participants.rollouts.json_values import as_json

log = logger("quiesce.job")

MAX_BLOCKED_S = 10.0
MAX_FAILED_GROUPS = 16  # this many failures in a row point to the agent, not to a task
# A finished group keeps its task in its first row.
TASK_COLUMN = "group_task"


class VersionedLoader(ListLoader):
    """Hands out tasks, and records the weights version each group of rollouts started with."""

    def __init__(self, tasks: Sequence[Task], epochs: int | None, if_other: IfOther) -> None:
        super().__init__(tasks, epochs, if_other=if_other)
        # Pairs of a group number and the weights version that applies from that group on.
        self._version_starts: list[tuple[int, int]] = []

    def groups_within(self, limit: int) -> int:
        """Return how many groups all epochs have together, but at most `limit`."""
        return limit if self._epochs is None else min(limit, self._epochs * self._position.length)

    def note_version(self, version: int) -> None:
        """Record that groups are drawn with this version from now on."""
        self._version_starts = [first for first in self._version_starts if first[0] < self.drawn]
        self._version_starts.append((self.drawn, version))

    def version_of(self, number: int) -> int:
        """Return the version of the weights with which group `number` was drawn."""
        position = bisect.bisect_right(self._version_starts, number, key=lambda first: first[0])
        return self._version_starts[max(position - 1, 0)][1]

    def forget_before(self, number: int) -> None:
        """Discard the version records that only groups before `number` need."""
        while len(self._version_starts) > 1 and self._version_starts[1][0] <= number:
            del self._version_starts[0]

    def state_dict(self) -> dict[str, Any]:
        """Return the position in the data set, and the weights version each group started with."""
        return {**super().state_dict(), "versions": list(map(list, self._version_starts))}

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Restore the position in the data set, and the weights version each group started with."""
        super().load_state_dict({key: state[key] for key in state if key != "versions"})
        self._version_starts = [(number, version) for number, version in state.get("versions", ())]


@frozen
class _GroupTask:
    """The task that all rollouts of a group play, as JSON text."""

    group: str
    task: str


class StreamController(JobController):
    """Notices when groups keep failing, so that a broken agent does not use up the data set.

    It reads each group's task once and saves it, because a data set may give another row each time.

    Attributes:
        is_failing: While true, no group is drawn, and the tasks of failed groups are put back.
        lacks_claims: Whether the trainer's checkpoint has steps whose groups the snapshot does not
            record.
    """

    def __init__(self, *parts: Any, **options: Any) -> None:
        super().__init__(*parts, **options)
        self.failed: list[int] = []  # prompts that failed since a rollout last finished
        self.is_failing = self.lacks_claims = False
        self._sent_tasks: dict[str, _GroupTask] = {}  # by group
        self._given_tasks: dict[str, Task] = {}  # the same, as this process read them

    async def played_groups(self, step: int) -> list[Group]:
        """Return the groups that a step has claimed, with the tasks that they played."""
        rows = [dict(row) for row in (await self.packed_rows(step)).values()]
        self.model_check.check_step(rows)
        texts = {row["group"]: row.pop(TASK_COLUMN) for row in rows if TASK_COLUMN in row}
        groups = self.replay.claimed_by(step) or ()
        tasks = {group: self._played_task(group, texts.get(group)) for group in groups}
        return groups_of(rows, tasks)

    def _played_task(self, group: str, text: str | None) -> Task:
        entry = self.ledger.group(group)[0]
        # The rows of older snapshots have no task.
        sent = self._read_once(entry) if text is None else json.loads(text)
        if group not in self._given_tasks:
            # After a restore, the data set only supplies the types of the values.
            with contextlib.suppress(Exception):
                self._given_tasks[group] = self.loader.task(entry.prompt)
        return as_played(self._given_tasks.pop(group, sent), sent)

    def _extra_columns(self, entry: LedgerEntry, reply: RunReply) -> Mapping[str, Any]:
        columns = super()._extra_columns(entry, reply)
        if entry.generation == 0 and entry.group in self._sent_tasks:
            return {**columns, TASK_COLUMN: self._sent_tasks[entry.group].task}
        return columns

    def _task_of(self, entry: LedgerEntry) -> dict[str, Any]:
        if entry.is_side:
            return super()._task_of(entry)
        return with_generation(self._read_once(entry), entry.generation)

    def _read_once(self, entry: LedgerEntry) -> Task:
        """Return a copy of the group's task, which the first call reads from the data set."""
        if entry.group not in self._sent_tasks:
            given = self.loader.task(entry.prompt)
            text = json.dumps(as_json(given, "task"))
            self._sent_tasks[entry.group] = _GroupTask(entry.group, text)
            self._given_tasks[entry.group] = given
        task: Task = json.loads(self._sent_tasks[entry.group].task)
        return task

    def state(self) -> RlCut:
        """Return the state for a snapshot, and forget the tasks that are no longer needed."""
        for group in list(self._sent_tasks):
            if not any(entry.unfinished for entry in self.ledger.group(group)):
                del self._sent_tasks[group]
        for group in list(self._given_tasks):
            if all(entry.is_closed for entry in self.ledger.group(group)):
                del self._given_tasks[group]
        cut = super().state()
        tasks = LazyRecords(self._sent_tasks)
        return evolve(cut, records={**cut.records, "tasks": tasks})

    async def load(self, state: Records | None, found: Found | None) -> Loaded:
        """Restore the controller's saved state, and check it against the trainer's checkpoint.

        Sets `lacks_claims` if the checkpoint includes a step for which the snapshot does not say
        which groups were trained on.
        """
        if state is not None and found is not None and self.checkpoint_step is not None:
            ahead = range((found.anchor_step or 0) + 1, self.checkpoint_step + 1)
            self.lacks_claims = None in map(ControllerState.read(state).queue.claimed_by, ahead)
        records = (state or {}).get("tasks", ())  # Older snapshots have no tasks.
        tasks = [strict.read(_GroupTask, record, "a group's task") for record in records]
        loaded = await super().load(state, found)
        self._sent_tasks = {task.group: task for task in tasks}
        self._given_tasks = {}
        return loaded

    async def finish(self, request: RunRequest, reply: RunReply) -> bool:
        """Record the agent's `reply` to a rollout `request`, which ends any run of failures."""
        self.failed.clear()
        return await super().finish(request, reply)

    def _note_drop(self, prompt: int, reason: str) -> None:
        """Count a group dropped for repeated failures, and stop drawing after too many."""
        if reason == GAVE_UP:
            self.failed.append(prompt)
            if self.is_failing or len(self.failed) >= MAX_FAILED_GROUPS:
                self.stop_drawing()

    def stop_drawing(self) -> None:
        """Stop starting new groups, and put the failed groups' tasks back in the loader."""
        self.is_failing = True
        while self.failed:
            self.loader.put_back(self.failed.pop(0))
        self.bell.notify()


class Stream:
    """Hands out groups so that none is older than `max_staleness` steps.

    A group that began with version v must be trained by step v + max_staleness + 1. Groups begin
    only when there is room for them before then, and a step waits for those that are due. Dropping
    late groups instead would waste their work, and bias training towards short rollouts.
    """

    def __init__(self, rl: StreamController, *, concurrency: int) -> None:
        assert isinstance(rl.loader, VersionedLoader)
        self.rl, self._loader = rl, rl.loader
        self._pump = _AdmittingPump(self, concurrency)
        self._pumping: asyncio.Task[None] | None = None
        self._step = self._version = self._groups_per_step = self._max_staleness = 0
        self._warned = False

    async def start(self, step: int) -> None:
        """Continue from the checkpoint of this step, and requeue the tasks of unusable groups."""
        self._step = step
        self.set_version(step)
        if self.rl.lacks_claims:
            log.warning(
                "No snapshot records which groups the checkpoint of step %d was trained on. Some "
                "tasks may be trained on a second time, with new rollouts.", step,
            )  # fmt: skip
            await self._redraw(self.rl.waiting_groups(), "they may have been trained on")
        await self._redraw(self.rl.groups_of_other_size(), "group_size has changed")
        await self._redraw(await self.rl.groups_of_other_models(), "trained_models has changed")
        await self._redraw(self.rl.groups_of_other_sampling(), "sampling has changed")

    def set_version(self, version: int) -> None:
        """Record that the model servers now have the weights of this step."""
        self._version = version
        self._loader.note_version(version)
        self.rl.bell.notify()

    async def groups(self, step: int, count: int, max_staleness: int) -> list[Group] | None:
        """Wait for the groups of this step. Return None if the tasks have run out."""
        self._groups_per_step, self._max_staleness = count, max_staleness
        self.rl.is_failing = False
        if step - 1 - self._version > max_staleness:
            log.warning(
                "Step %d waits for job.new_weights(). The model servers have the weights of step "
                "%d, and max_staleness is %d.", step, self._version, max_staleness,
            )  # fmt: skip
        self.rl.bell.notify()
        while True:
            changed = self.rl.bell.next_event()
            await self._redraw(self._misfits(step), "they do not fit max_staleness any more")
            self._keep_pumping()
            if (batch := self._batch(step)) is not None:
                break
            if self.rl.is_failing:
                await self._give_up(step)
            await changed.wait()
        if not batch:
            return None
        await self.rl.claim(step, batch)
        self._step = step
        return await self.rl.played_groups(step)

    async def saved(self, step: int) -> None:
        """Release the rows of the steps that the trainer's checkpoint now contains."""
        await self.rl.commit(step, partial(asyncio.sleep, 0))
        entries = self.rl.ledger.entries()
        numbers = (_number_of(entry.group) for entry in entries if not entry.is_side)
        self._loader.forget_before(min(numbers, default=self._loader.drawn))

    async def stop(self) -> None:
        """Cancel the background task that sends out rollouts, and wait for it."""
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
        steps_ahead = self._version + self._max_staleness + 1 - self._step
        claimed = sum(len(groups) for step, groups in self._claims() if step <= self._step)
        has_room = self.rl.open_groups - claimed < steps_ahead * self._groups_per_step
        return has_room and not self.rl.is_failing

    def may_play(self, group: str) -> bool:
        """Return whether the loaded weights are at least as new as those the group started with.

        A restore can go back to older weights. The group then waits until training has caught up.
        """
        return self._loader.version_of(_number_of(group)) <= self._version

    def _claims(self) -> Iterator[tuple[int, Sequence[str]]]:
        """Iterate over each step that has claimed groups for training, with those groups."""
        return ((int(step), groups) for step, groups in self.rl.replay.claims.items())

    async def _redraw(self, groups: Sequence[str], why: str) -> None:
        """Drop these groups and queue their tasks to be played again, logging `why`."""
        if groups:
            log.warning("%d groups are played again, because %s.", len(groups), why)
        for group in groups:
            await self.rl.drop(group, REDRAWN, put_back=True)

    async def _give_up(self, step: int) -> NoReturn:
        """Requeue the tasks of unfinished groups, and raise JobError for repeated failures."""
        cause = self._pump.last_refusal  # A pump that starts again meanwhile forgets it.
        # Redraw unfinished groups, or their errors would still count after the agent is fixed.
        playing = [
            group for group in self.rl.waiting_groups() if group not in self.rl.replay.buffered
        ]
        await self._redraw(playing, "the others keep failing")
        raise JobError(
            f"Step {step} cannot get a full batch, because its rollouts keep failing. Their tasks "
            f"are played again when the stream continues. {cause}"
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
        if self._pumping is None or (self._pumping.done() and not self._loader.exhausted):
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
        if rl.failed and not due and self._loader.exhausted and step == 1:
            rl.stop_drawing()  # every task has failed
        size = min(per_step, len(due)) if self._loader.exhausted else per_step
        ready = [group for group in rl.replay.buffered if self.may_play(group)]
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
        return self._loader.version_of(_number_of(group)) + self._max_staleness + 1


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
