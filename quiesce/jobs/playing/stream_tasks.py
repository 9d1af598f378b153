"""The bookkeeping of a stream: which task each group plays, and with which weights it began."""

from __future__ import annotations

import bisect
import contextlib
import json
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from typing import Any, Protocol

from attrs import frozen

from quiesce.jobs.playing.controllers import (
    REDRAWN,
    JobController,
    SourceKind,
    TaskSource,
    TrainingSink,
)
from quiesce.jobs.playing.row_check import RowCheck
from quiesce.jobs.playing.verdicts import Keep, verdict_of
from quiesce.jobs.reporting.step_metrics import Durations
from quiesce.jobs.results import Group, as_played, groups_of
from quiesce.participants.controller.bookkeeping import LazyRecords
from quiesce.participants.controller.ledger import LedgerEntry
from quiesce.participants.controller.loader import IfOther, ListLoader, Loader
from quiesce.participants.controller.restoring import GAVE_UP, UNUSABLE_ROWS, ControllerState
from quiesce.participants.controller.state import Found, Records
from quiesce.participants.controller.steps import Task
from quiesce.participants.data_plane.plane import TRAIN, Row
from quiesce.storage.journal.values import EncodedTask, encode_task
from quiesce.util import strict

MAX_FAILED_GROUPS = 16  # this many failures in a row point to the agent, not to a task
MAX_LATE_STEPS = 16  # by which a checkpoint may follow its step
# A finished group keeps its task in its first rows. There are two, in case one gets damaged.
TASK_COLUMN = "group_task"
TASK_COPIES = 2


class DrawVersions:
    """The version of the weights with which each group was drawn.

    Attributes:
        skipped: The steps that have left the weights as they were.
    """

    def __init__(self, starts: Iterable[Sequence[int]] = (), skipped: Iterable[int] = ()) -> None:
        # Pairs of a group number and the weights version that applies from that group on.
        self._starts = [(number, version) for number, version in starts]
        self.skipped = set(skipped)

    def with_skips(self, version: int) -> int:
        """Return `version` plus the later steps that are skipped, since they add no staleness."""
        return version + sum(step > version for step in self.skipped)

    def note(self, drawn: int, version: int) -> None:
        """Record that the groups from number `drawn` on are drawn with this version."""
        self._starts = [first for first in self._starts if first[0] < drawn]
        self._starts.append((drawn, version))

    def of(self, number: int) -> int:
        """Return the version of the weights with which group `number` was drawn."""
        position = bisect.bisect_right(self._starts, number, key=lambda first: first[0])
        return self._starts[max(position - 1, 0)][1]

    def forget_before(self, number: int) -> None:
        """Discard the version records that only groups before `number` need."""
        while len(self._starts) > 1 and self._starts[1][0] <= number:
            del self._starts[0]
        oldest = min(version for _, version in self._starts)
        self.skipped = {step for step in self.skipped if step > oldest}

    def to_json(self) -> dict[str, Any]:
        """Return the keys to add to a loader's state."""
        return {"versions": list(map(list, self._starts)), "skipped": sorted(self.skipped)}

    @classmethod
    def split_off(cls, state: Mapping[str, Any]) -> tuple[DrawVersions, dict[str, Any]]:
        """Return the versions in a loader's state, and the rest of that state."""
        rest = dict(state)
        return cls(rest.pop("versions", ()), rest.pop("skipped", ())), rest


class StreamLoader(Loader, Protocol):
    """The loader of a stream."""

    versions: DrawVersions

    def groups_within(self, limit: int) -> int:
        """Return how many groups all epochs may have together, but at most `limit`."""


class VersionedLoader(ListLoader):
    """Hands out a list's tasks, and saves the weights version that each group started with."""

    def __init__(self, tasks: Sequence[Task], epochs: int | None, if_other: IfOther) -> None:
        super().__init__(tasks, epochs, if_other=if_other)
        self.versions = DrawVersions()

    def groups_within(self, limit: int) -> int:
        return limit if self._epochs is None else min(limit, self._epochs * self._position.length)

    def state_dict(self) -> dict[str, Any]:
        return {**super().state_dict(), **self.versions.to_json()}

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        versions, position = DrawVersions.split_off(state)
        super().load_state_dict(position)
        self.versions = versions


@frozen
class _GroupTask:
    """The task that all rollouts of a group play, as JSON text."""

    group: str
    task: str


class StreamTasks(TaskSource):
    """Reads each group's task once and saves it, because a data set may give another row each time.

    Attributes:
        has_given_up: Whether a group was dropped, and the trainer has not been told.
        is_failing: While true, no group is drawn, and the tasks of failed groups are put back.
        lacks_claims: Whether the trainer's checkpoint has steps whose groups the snapshot does not
            record.
        error: What the data set has raised, if that has ended it.
    """

    loader: StreamLoader
    error: Exception | None = None

    def __init__(self, loader: StreamLoader, kind: SourceKind = SourceKind.LIST) -> None:
        super().__init__(loader, kind)
        self.failed: list[int] = []  # prompts that failed since a rollout last finished
        self.has_given_up = False
        self.is_failing = False
        self.lacks_claims = False
        self._sent_tasks: dict[str, _GroupTask] = {}  # by group
        self._given_tasks: dict[str, Task] = {}  # the same, as this process read them

    async def start(self, rl: JobController, step: int) -> None:
        """Prepare the data set to continue from the checkpoint of `step`."""

    def look_ahead(self) -> None:
        """Find out whether the data set has ended, although no group may be drawn now."""

    def note_step(self, step: int) -> None:
        """Take the data set's present state as that after this step, for a late checkpoint."""

    async def prepare_checkpoint(
        self, rl: JobController, step: int, *, is_late: bool = False
    ) -> None:
        """Add to the state what a restart from the checkpoint of `step` will need.

        If that `is_late`, the trainer has moved on, and the noted state applies.
        """

    async def forget_before(self, rl: JobController, step: int) -> None:
        """Discard what only a restart from an earlier checkpoint would need."""

    async def forget_rejections(self, rl: JobController) -> None:
        """Discard the rejected groups that `keep` would see again after this restart."""

    async def before_step(self, rl: JobController, keep: Keep | None) -> None:
        """Bring the data set up to date before the trainer waits for a step."""

    async def judge(self, rl: JobController, name: str, group: Group, keep: Keep) -> bool:  # noqa: ARG002
        """Return whether the trainer wants the finished group with this name."""
        return await verdict_of(keep, group)

    async def redraw(self, rl: JobController, group: str) -> None:
        """Drop a group, and queue its task to be played again."""
        await rl.drop(group, REDRAWN, put_back=True)

    async def recover_tasks(self, rl: JobController) -> None:
        """Find the tasks of finished groups in which damage has started a rollout over.

        A group plays one task. So if no row has it any more, all its rollouts start over.
        """
        entries = map(rl.ledger.get, rl.ledger.unsent())
        groups = {entry.group for entry in entries if entry and entry.reason in UNUSABLE_ROWS}
        for group in groups:
            await rl.play_again(await self._recover_task(rl, group))

    async def to_play_again(self, rl: JobController, damaged: Collection[str]) -> Collection[str]:
        lost = set(damaged)
        for group in {entry.group for entry in map(rl.ledger.get, lost) if entry}:
            lost.update(await self._recover_task(rl, group))
        return sorted(lost)

    async def _recover_task(self, rl: JobController, group: str) -> list[str]:
        """Read a group's task from its rows. If none has it, return the keys of those rows."""
        members = [entry for entry in rl.ledger.group(group) if entry.needs_row]
        keys = [entry.row_key for entry in members]
        for row in await rl.text_columns(TRAIN, keys, TASK_COLUMN):
            if TASK_COLUMN in row:
                self._hold_task(members[0], row[TASK_COLUMN])
        return [] if group in self._sent_tasks else keys

    def _hold_task(self, member: LedgerEntry, text: str) -> None:
        self._sent_tasks[member.group] = _GroupTask(member.group, text)

    async def played_groups(self, rl: JobController, row_check: RowCheck, step: int) -> list[Group]:
        """Return the groups that a step has claimed, with the tasks that they played."""
        rows = (await row_check.step_rows(step)).values()
        rl.model_check.check_step(rows)
        groups = self._groups_of(rl, rows)
        for name in rl.replay.claimed_by(step) or ():
            self._given_tasks.pop(name, None)
        return groups

    async def finished_group(
        self, rl: JobController, row_check: RowCheck, name: str
    ) -> Group | None:
        """Return a complete group that no step has claimed, or None if it was dropped meanwhile."""
        try:
            stored = await rl.read_rows(entry.row_key for entry in rl.ledger.group(name))
            rows = await row_check.checked(stored)
        except KeyError:
            if name in rl.replay.buffered:
                raise
            return None
        return self._groups_of(rl, rows.values())[0] if name in rl.replay.buffered else None

    def _groups_of(self, rl: JobController, stored: Iterable[Row]) -> list[Group]:
        rows = list(map(dict, stored))
        texts = {row["group"]: row.pop(TASK_COLUMN) for row in rows if TASK_COLUMN in row}
        names = dict.fromkeys(row["group"] for row in rows)
        tasks = {name: self._played_task(rl, name, texts.get(name)) for name in names}
        return groups_of(rows, tasks, rl.failed_reward)

    def _played_task(self, rl: JobController, group: str, text: str | None) -> Task:
        entry = rl.ledger.group(group)[0]
        # The rows of older snapshots have no task.
        sent = self.task_of(entry) if text is None else json.loads(text)
        if group not in self._given_tasks:
            # After a restore, the data set only supplies the types of the values.
            with contextlib.suppress(Exception):
                self._given_tasks[group] = self.loader.task(entry.prompt)
        return as_played(self._given_tasks.get(group, {}), sent)

    def columns(self, entry: LedgerEntry) -> Row:
        if entry.generation < TASK_COPIES and entry.group in self._sent_tasks:
            return {TASK_COLUMN: self._sent_tasks[entry.group].task}
        return {}

    def task_of(self, entry: LedgerEntry) -> Task:
        """Return a copy of the group's task, which the first call reads from the data set."""
        if entry.group not in self._sent_tasks:
            given = self.loader.task(entry.prompt)
            text = json.dumps(encode_task(given))
            self._sent_tasks[entry.group] = _GroupTask(entry.group, text)
            self._given_tasks[entry.group] = given
        return EncodedTask(json.loads(self._sent_tasks[entry.group].task))

    def records(self, rl: JobController) -> Records:
        """Return the state for a snapshot, and forget the tasks that are no longer needed."""
        for group in list(self._sent_tasks):
            if not any(entry.unfinished for entry in rl.ledger.group(group)):
                del self._sent_tasks[group]
        for group in list(self._given_tasks):
            if all(entry.is_closed for entry in rl.ledger.group(group)):
                del self._given_tasks[group]
        return {"tasks": LazyRecords(self._sent_tasks)}

    @contextlib.contextmanager
    def loading(self, rl: JobController, saved: Records, found: Found | None) -> Iterator[None]:
        if saved and found is not None and (step := rl.settings.checkpoint_step) is not None:
            ahead = range((found.anchor_step or 0) + 1, step + 1)
            self.lacks_claims = None in map(ControllerState.read(saved).queue.claimed_by, ahead)
        records = saved.get("tasks", ())  # Older snapshots have no tasks.
        tasks = [strict.read(_GroupTask, record, "a group's task") for record in records]
        yield
        self._sent_tasks = {task.group: task for task in tasks}
        self._given_tasks = {}

    def stop_drawing(self) -> None:
        """Stop starting new groups, and put the failed groups' tasks back in the loader."""
        self.is_failing = True
        while self.failed:
            self.loader.put_back(self.failed.pop(0))


class StreamSink(TrainingSink):
    """Notices when groups keep failing, so that a broken agent does not use up the data set."""

    def __init__(self, durations: Durations, tasks: StreamTasks) -> None:
        super().__init__(durations)
        self._tasks = tasks

    def on_finish(self, rollout_id: str) -> None:
        super().on_finish(rollout_id)
        self._tasks.failed.clear()

    def on_drop(self, prompt: int, reason: str) -> None:
        if reason == GAVE_UP:
            self._tasks.has_given_up = True
            self._tasks.failed.append(prompt)
            if self._tasks.is_failing or len(self._tasks.failed) >= MAX_FAILED_GROUPS:
                self._tasks.stop_drawing()
