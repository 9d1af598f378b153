"""A stream whose tasks come from an iterable, and so are saved by value (R15).

A restart must neither repeat nor omit a task. So it reads again, and discards, as many items as
had been read: from the beginning, or from a sampler's state at the trainer's checkpoint.

That state is the checkpoint's and not the snapshot's, because the trainer repeats the steps in
between, and a curriculum would count their rewards twice.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
from collections import deque
from collections.abc import Awaitable, Callable, Iterable, Iterator, Mapping
from typing import Any

from attrs import define, evolve, field, frozen

from quiesce.fsm.ports import strict
from quiesce.fsm.ports.logs import logger
from quiesce.fsm.ports.outcome import BadValue
from quiesce.fsm.ports.parsing import check_choice
from quiesce.jobs.stream_controller import TASK_COLUMN, DrawVersions, StreamController
from quiesce.jobs.task_reader import END, Bookmark, TaskReader
from quiesce.participants.controller.bookkeeping import LazyRecords
from quiesce.participants.controller.loader import IfOther, OtherDataSet
from quiesce.participants.controller.pumps import MAX_BAD_TASKS
from quiesce.participants.controller.state import Found, Loaded, Records, RlCut
from quiesce.participants.controller.steps import Task
from quiesce.participants.controller.training_rows import digest
from quiesce.participants.rollouts.tagged_values import task_as_json, untagged

log = logger("quiesce.job")

RECENT_STEPS = 8  # A checkpoint that is reported this many steps late still gets its own bookmark.


@define
class _Position:
    """The saved position of an `IterableLoader`.

    Attributes:
        read_by_step: How many items had been read while the trainer was at each recent step.
        first: The digest of the first task, by which a restart recognizes the data set.
        last: That of the last one.
        spare: The prompts that were put back, which are drawn first.
    """

    drawn: int = 0
    read_by_step: dict[str, int] = field(factory=dict)
    first: str = ""
    last: str = ""
    spare: list[int] = field(factory=list)
    versions: list[list[int]] = field(factory=list)

    def read_until(self, step: float = float("inf")) -> int:
        counts = (count for at, count in self.read_by_step.items() if int(at) <= step)
        return max(counts, default=0)


@frozen
class _DrawnTask:
    """A task as JSON text. `prompt` is the number of the first group that has played it."""

    prompt: int
    task: str = field(repr=False)


class IterableLoader:
    """Draws tasks from an iterable, and holds those that may have to be played again."""

    def __init__(self, tasks: Iterable[Task], epochs: int | None, if_other: IfOther) -> None:
        check_choice("if_other", if_other, IfOther)
        self.reader = TaskReader(tasks, epochs)
        self.versions = DrawVersions()
        self.position = _Position()
        self.tasks: dict[str, _DrawnTask] = {}  # by prompt
        self.step = 0  # the last step that the trainer has received
        self._if_other = if_other

    @property
    def drawn(self) -> int:
        return self.position.drawn

    @property
    def exhausted(self) -> bool:
        return self.reader.has_ended and not self.position.spare

    def groups_within(self, limit: int) -> int:
        return limit

    def draw(self) -> int | None:
        position = self.position
        if position.spare:
            position.drawn += 1
            return position.spare.pop(0)
        self.catch_up(position.read_until())
        if (task := self._next_task()) is None:
            return None
        prompt = position.drawn
        self.hold(prompt, json.dumps(task))
        position.drawn += 1
        position.last = digest(task)
        position.first = position.first or position.last
        position.read_by_step[str(self.step)] = self.reader.count
        return prompt

    def hold(self, prompt: int, text: str) -> None:
        self.tasks[str(prompt)] = _DrawnTask(prompt, text)

    def put_back(self, index: int) -> None:
        self.position.spare.append(index)

    def task(self, index: int) -> dict[str, Any]:
        task: dict[str, Any] = untagged(json.loads(self.tasks[str(index)].task))
        return task

    def state_dict(self) -> dict[str, Any]:
        position = evolve(self.position, versions=self.versions.to_json())
        state: dict[str, Any] = strict.write(position)
        return state

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        self.position = strict.read(_Position, state, "the loader's position")
        self.versions = DrawVersions(self.position.versions)

    def catch_up(self, count: int) -> None:
        """Discard items until `count` have been read, because their groups exist already."""
        while self.reader.count < count and (item := self.reader.read()) is not END:
            is_last = self.reader.count == self.position.read_until()
            if is_last and _digest_of(item) != self.position.last:
                log.warning(
                    "After load_state_dict(), `tasks` has yielded other tasks than before the "
                    "restart, so some may be repeated or left out. If its state is incomplete, as "
                    "with a shuffle buffer, pass an iterable without state_dict()."
                )

    async def read_again(self) -> None:
        """Find the saved position by reading from the beginning, and check the data set."""
        reader = self.reader
        position = self.position
        count = position.read_until()
        if count == 0:
            return
        item = reader.read()
        is_other = _digest_of(item) != position.first
        if is_other:
            self._accept_other("its first task differs")
        if is_other and self._if_other == "start":
            reader.unread(item)
            self.position = _Position(position.drawn, spare=position.spare)
            return
        log.info("Reading %d tasks again, to find the place in the data set.", count)
        for _ in range(count - 1):
            item = reader.read()
            await asyncio.sleep(0)
        if not is_other and _digest_of(item) != position.last:
            self._accept_other(f"its task number {count} differs")

    def _accept_other(self, difference: str) -> None:
        if self._if_other == "raise":
            raise OtherDataSet(
                f"The job was saved with another data set ({difference}). Yield the same tasks in "
                "the same order, for example by seeding the shuffle. Otherwise pass "
                'if_other="continue" to keep the position, or if_other="start" to begin at the '
                "first task."
            )
        log.warning(
            "The job was saved with another data set (%s). It continues, because if_other=%r.",
            *(difference, self._if_other),
        )

    def _next_task(self) -> dict[str, Any] | None:
        """Return the next task as JSON data, and pass over single items that have no such form."""
        bad_in_a_row = 0
        while (item := self.reader.read()) is not END:
            try:
                return _as_task(item, f"Item {self.reader.count} of `tasks` cannot be played")
            except BadValue as error:
                bad_in_a_row += 1
                if self.reader.count == 1 or bad_in_a_row == MAX_BAD_TASKS:
                    raise
                log.warning("%s. It is left out.", error)
        return None


def _as_task(item: Any, where: str) -> dict[str, Any]:
    task = task_as_json(item, where)
    if not isinstance(task, dict):
        raise BadValue(where, f"It is a {type(item).__name__}. Yield one dict at a time")
    return task


def _digest_of(item: Any) -> str:
    try:
        return digest(task_as_json(item))
    except BadValue:
        return ""


class IterableController(StreamController):
    """Saves the tasks of an `IterableLoader`, and its sampler's state at each checkpoint."""

    loader: IterableLoader

    def __init__(self, *parts: Any, **options: Any) -> None:
        super().__init__(*parts, **options)
        self._bookmarks: dict[str, Bookmark] = {}  # by step, of checkpoints
        self._recent = deque[Bookmark](maxlen=RECENT_STEPS)

    async def start(self, step: int) -> None:
        loader = self.loader
        loader.step = step
        usable = [mark for mark in self._bookmarks.values() if mark.step <= step]
        self._bookmarks = {}
        if usable and loader.reader.has_state:
            bookmark = max(usable, key=lambda mark: mark.step)
            loader.reader.go_to(bookmark)
            self._bookmarks[str(bookmark.step)] = bookmark
        else:
            await loader.read_again()
            if loader.reader.has_state:
                self._bookmarks[str(step)] = loader.reader.bookmark(step)

    def note_trained(self, step: int) -> None:
        loader = self.loader
        if loader.reader.has_state and self.error is None:
            with self._reading():
                loader.catch_up(loader.position.read_until(step))
                self._recent.append(loader.reader.bookmark(step))

    async def draw(self) -> str | None:
        with self._reading():
            return await super().draw()
        return None

    @contextlib.contextmanager
    def _reading(self) -> Iterator[None]:
        """Keep an error for good, because a generator that has raised would seem to have ended."""
        try:
            yield
        except Exception as error:  # noqa: BLE001  The stream raises it.
            self.error = error

    async def claim(self, step: int, groups: Any) -> tuple[str, ...] | None:
        claimed = await super().claim(step, groups)
        self.loader.step = step
        return claimed

    async def prepare_checkpoint(self, step: int) -> None:
        reader = self.loader.reader
        if not reader.has_state or self.error is not None:
            return
        earlier = next((mark for mark in self._recent if mark.step == step), None)
        with self._reading():  # A sampler's failure must not cost the trainer its checkpoint.
            bookmark = earlier or reader.bookmark(step)
            async with self.mutation("draw"):
                self._bookmarks[str(step)] = bookmark

    async def commit(self, step: int, write_anchor: Callable[[], Awaitable[object]]) -> None:
        await super().commit(step, write_anchor)
        if str(step) in self._bookmarks:
            self._bookmarks = {at: mark for at, mark in self._bookmarks.items() if int(at) >= step}
        position = self.loader.position
        later = {at: count for at, count in position.read_by_step.items() if int(at) > step}
        position.read_by_step = {str(step): position.read_until(step), **later}

    async def redraw(self, group: str) -> None:
        members = self.ledger.group(group)
        if members and members[0].needs_row and str(members[0].prompt) not in self.loader.tasks:
            # A step had taken the group before the restart, so only its row has the task.
            [row] = (await self._training_rows([members[0].row_key])).values()
            self.loader.hold(members[0].prompt, row[TASK_COLUMN])
        await super().redraw(group)

    def state(self) -> RlCut:
        loader = self.loader
        waiting = (self.ledger.group(group)[0].prompt for group in self.waiting_groups())
        needed = {*waiting, *loader.position.spare, *self.failed}
        loader.tasks = {key: task for key, task in loader.tasks.items() if task.prompt in needed}
        cut = super().state()
        ours = {"drawn_tasks": LazyRecords(loader.tasks), "sampler": LazyRecords(self._bookmarks)}
        return evolve(cut, records={**cut.records, **ours})

    async def load(self, state: Records | None, found: Found | None) -> Loaded:
        records = state or {}
        tasks = [strict.read(_DrawnTask, one, "a task") for one in records.get("drawn_tasks", ())]
        marks = [strict.read(Bookmark, one, "a sampler") for one in records.get("sampler", ())]
        loaded = await super().load(state, found)
        self.loader.tasks = {str(task.prompt): task for task in tasks}
        self._bookmarks = {str(mark.step): mark for mark in marks}
        return loaded
