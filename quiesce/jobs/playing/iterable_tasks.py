"""A stream whose tasks come from an iterable, and so are saved by value.

A restart must neither repeat nor omit a task. So it reads again, and discards, what had been read:
from the beginning, or from a sampler's state at the trainer's checkpoint.

That state is the checkpoint's and not the snapshot's, because the trainer repeats the steps in
between, and a curriculum would count their rewards twice.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
from collections import Counter
from collections.abc import Collection, Iterable, Iterator, Mapping
from itertools import chain
from typing import Any

from attrs import define, field, frozen

from quiesce.jobs.playing.controllers import JobController, SourceKind
from quiesce.jobs.playing.stream_tasks import MAX_LATE_STEPS, TASK_COLUMN, DrawVersions, StreamTasks
from quiesce.jobs.playing.task_reader import END, SamplerState, TaskReader
from quiesce.jobs.playing.verdicts import Keep, Verdicts
from quiesce.jobs.results import Group
from quiesce.participants.controller.bookkeeping import LazyRecords
from quiesce.participants.controller.ledger import LedgerEntry
from quiesce.participants.controller.loader import IfOther, OtherDataSet
from quiesce.participants.controller.pumps import MAX_BAD_TASKS
from quiesce.participants.controller.state import Found, Records
from quiesce.participants.controller.steps import Task
from quiesce.participants.controller.training_rows import digest
from quiesce.participants.data_plane.plane import Row
from quiesce.storage.journal.values import EncodedTask, encode_task, plain_task
from quiesce.util import strict
from quiesce.util.errors import BadValue
from quiesce.util.logs import logger
from quiesce.util.parsing import check_choice

log = logger("quiesce.job")

DIGEST_CHARS = 16


@define
class _Position:
    """The saved position of an `IterableLoader`.

    Attributes:
        prompts: How many tasks it has taken. A task's prompt is its number among them.
        items_read: How many items it had read when it took the last one.
        first: The digest of the first task, by which a restart recognizes the data set.
        last: That of the last one.
        spare: The prompts that wait for a group, and are drawn first.
    """

    drawn: int = 0
    prompts: int = 0
    items_read: int = 0
    first: str = ""
    last: str = ""
    spare: list[int] = field(factory=list)


@frozen
class _OfPrompt:
    """A text that belongs to a prompt: its task as JSON, or that task's digest."""

    prompt: int
    text: str = field(repr=False)


@frozen
class Bookmark:
    """A sampler as it was at the checkpoint of `step`.

    Attributes:
        prompts: How many tasks had been taken.
        last: The digest of the last one.
        repeats: The digests of tasks that had been taken, and that the sampler would yield again.
        verdicts: How many verdicts `keep` had given.
    """

    step: int
    sampler: SamplerState
    prompts: int
    last: str
    repeats: tuple[str, ...]
    verdicts: int = 0


class IterableLoader:
    """Draws tasks from an iterable.

    Attributes:
        tasks: The tasks that may have to be played again, by prompt.
        digests: Those of a sampler's tasks since its oldest bookmark, by prompt.
    """

    def __init__(self, tasks: Iterable[Task], epochs: int | None, if_other: IfOther) -> None:
        check_choice("if_other", if_other, IfOther)
        self.reader = TaskReader(tasks, epochs)
        self.versions = DrawVersions()
        self.position = _Position()
        self.tasks: dict[str, _OfPrompt] = {}
        self.digests: dict[str, _OfPrompt] = {}
        self._repeats = Counter[str]()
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
        self.look_ahead()
        if not self.position.spare:
            return None
        self.position.drawn += 1
        return self.position.spare.pop(0)

    def look_ahead(self) -> None:
        """Take the next task, unless one waits for its group already or the tasks have ended."""
        position = self.position
        while not position.spare and (task := self._next_task()) is not None:
            if self._repeats[task_digest := _digest_of(task)]:
                self._repeats[task_digest] -= 1
                continue
            prompt = position.prompts
            self.hold(prompt, json.dumps(task))
            if self.reader.has_state:
                self.digests[str(prompt)] = _OfPrompt(prompt, task_digest)
            position.spare.append(prompt)
            position.prompts += 1
            position.items_read = self.reader.count
            position.first = position.first or task_digest
            position.last = task_digest

    def hold(self, prompt: int, text: str) -> None:
        self.tasks[str(prompt)] = _OfPrompt(prompt, text)

    def put_back(self, index: int) -> None:
        self.position.spare.append(index)

    def task(self, index: int) -> dict[str, Any]:
        return EncodedTask(json.loads(self.tasks[str(index)].text))

    def state_dict(self) -> dict[str, Any]:
        return {**strict.write(self.position), **self.versions.to_json()}

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        versions, position = DrawVersions.split_off(state)
        self.position = strict.read(_Position, position, "the loader's position")
        self.versions = versions

    def bookmark(self, step: int, verdicts: int = 0) -> Bookmark:
        """Return the sampler's place. Raises `BadValue` if its state cannot be saved."""
        repeats = tuple(self._repeats.elements())
        position = self.position
        state = self.reader.state()
        return Bookmark(step, state, position.prompts, position.last, repeats, verdicts)

    def go_to(self, bookmark: Bookmark) -> None:
        """Load a sampler's state, and see to it that the tasks since then are not taken again.

        They are recognized by their content, because a curriculum may now yield them in another
        order. If the sampler's tasks are random, only their number can be discarded.
        """
        later = (one.text for one in self.digests.values() if one.prompt >= bookmark.prompts)
        repeats = Counter([*bookmark.repeats, *later])
        first, again = (self._first_digest_after(bookmark) for _ in range(2))
        self.reader.go_to(bookmark.sampler)
        if first != again:
            for _ in repeats.elements():
                self._next_task()
            return
        # A sampler that advances only after its `yield` begins with its last task.
        if first and first == bookmark.last and first not in repeats:
            repeats[first] += 1
        self._repeats = repeats

    def _first_digest_after(self, bookmark: Bookmark) -> str:
        self.reader.go_to(bookmark.sampler)
        return _digest_of(self.reader.read())

    async def read_again(self) -> None:
        """Find the saved position by reading from the beginning, and check the data set."""
        reader = self.reader
        position = self.position
        count = position.items_read
        if count == 0:
            return
        item = reader.read()
        is_other = _digest_of(item) != position.first
        if is_other:
            self._accept_other("its first task differs")
        if is_other and self._if_other == "start":
            reader.unread(item)
            self.position = _Position(position.drawn, position.prompts, spare=position.spare)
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
        """Return the next task encoded, and pass over single items that cannot be."""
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
    task = encode_task(item, where)
    if not isinstance(task, dict):
        raise BadValue(where, f"It is a {type(item).__name__}. Yield one dict at a time")
    return task


def _digest_of(item: Any) -> str:
    try:
        return digest(plain_task(item))[:DIGEST_CHARS]
    except BadValue:
        return ""


class IterableTasks(StreamTasks):
    """Saves the tasks of an `IterableLoader`, and its sampler's state at each checkpoint."""

    loader: IterableLoader

    def __init__(self, loader: IterableLoader) -> None:
        super().__init__(loader, SourceKind.ITERABLE)
        self._bookmarks: dict[str, Bookmark] = {}  # by step, of checkpoints
        self._recent: dict[int, Bookmark] = {}  # of the steps that may yet get a checkpoint
        self._verdicts = Verdicts()
        self._bookmarking = asyncio.Lock()
        self._provisional: set[int] = set()  # the steps whose bookmarks were taken during `keep`

    async def start(self, rl: JobController, step: int) -> None:
        loader = self.loader
        usable = [mark for mark in self._bookmarks.values() if mark.step <= step]
        self._bookmarks = {}
        if usable and loader.reader.has_state:
            bookmark = max(usable, key=lambda mark: mark.step)
            loader.go_to(bookmark)
            self._verdicts.go_to(bookmark.verdicts)
            self._bookmarks[str(bookmark.step)] = bookmark
        else:
            await loader.read_again()
            self._verdicts.go_to(0)
            await self.prepare_checkpoint(rl, step)

    def look_ahead(self) -> None:
        if self.error is None:
            with self.reading():
                self.loader.look_ahead()

    @contextlib.contextmanager
    def reading(self) -> Iterator[None]:
        """Keep an error for good, because a generator that has raised would seem to have ended."""
        try:
            yield
        except Exception as error:  # noqa: BLE001  The stream raises it.
            self.error = error

    def note_step(self, step: int) -> None:
        if self.loader.reader.has_state:
            self._recent[step] = self.loader.bookmark(step, self._verdicts.count)
            self._recent.pop(step - MAX_LATE_STEPS - 1, None)

    async def prepare_checkpoint(
        self, rl: JobController, step: int, *, is_late: bool = False
    ) -> None:
        if self.loader.reader.has_state and is_late:
            async with rl.mutation("draw"):
                self._bookmarks.setdefault(str(step), self._recent[step])
        elif self.loader.reader.has_state:
            async with self._bookmarking:
                if not await self._verdicts.wait_for_keep():
                    self._provisional.add(step)
                bookmark = self.loader.bookmark(step, self._verdicts.count)
            async with rl.mutation("draw"):
                self._bookmarks[str(step)] = bookmark

    async def _renew_bookmarks(self, rl: JobController) -> None:
        """Take those bookmarks again that may have half a verdict, once `keep` has returned."""
        if not self._provisional:
            return
        async with self._verdicts.judging:
            marks = [self.loader.bookmark(step, self._verdicts.count) for step in self._provisional]
            self._provisional.clear()
        async with rl.mutation("draw"):
            self._bookmarks |= {str(it.step): it for it in marks if str(it.step) in self._bookmarks}

    async def forget_before(self, rl: JobController, step: int) -> None:
        self._bookmarks = {at: mark for at, mark in self._bookmarks.items() if mark.step >= step}
        loader = self.loader
        oldest = min((mark.prompts for mark in self._bookmarks.values()), default=0)
        loader.digests = {key: one for key, one in loader.digests.items() if one.prompt >= oldest}
        counts = (mark.verdicts for mark in self._bookmarks.values())
        await self._verdicts.forget_before(rl, min(counts, default=0))

    async def forget_rejections(self, rl: JobController) -> None:
        await self._verdicts.forget_repeats(rl)

    async def before_step(self, rl: JobController, keep: Keep | None) -> None:
        # A checkpoint in the background must not get what the next step teaches the sampler.
        await asyncio.sleep(0)  # Its task may have been created, and not have begun.
        async with self._bookmarking:
            pass
        if keep is not None and self.loader.reader.has_state:
            await self._verdicts.repeat_rejections(rl, keep)
        await self._renew_bookmarks(rl)

    async def judge(self, rl: JobController, name: str, group: Group, keep: Keep) -> bool:
        if not self.loader.reader.has_state:
            return await super().judge(rl, name, group, keep)
        is_kept = await self._verdicts.judge(rl, name, group, keep)
        await self._renew_bookmarks(rl)
        if not is_kept and (members := rl.ledger.group(name)):
            with contextlib.suppress(KeyError):  # It has been dropped meanwhile, or is damaged.
                task = self.loader.tasks[str(members[0].prompt)].text
                rows = await rl.read_rows(entry.row_key for entry in members)
                copies = [_without_task(row) for row in rows.values()]
                await self._verdicts.copy_rejected(rl, name, copies, task)
        return is_kept

    def other_rows(self) -> Collection[str]:
        return self._verdicts.row_keys()

    async def redraw(self, rl: JobController, group: str) -> None:
        members = rl.ledger.group(group)
        if members and str(members[0].prompt) not in self.loader.tasks:
            # In a snapshot of 0.3.0, only the rows of a claimed group have its task.
            await self._recover_task(rl, group)
        await super().redraw(rl, group)

    def _hold_task(self, member: LedgerEntry, text: str) -> None:
        super()._hold_task(member, text)
        self.loader.hold(member.prompt, text)

    def records(self, rl: JobController) -> Records:
        loader = self.loader
        # A claimed group needs its task too, in case its rows get damaged.
        groups = chain(rl.waiting_groups(), *rl.replay.claims.values())
        untrained = (rl.ledger.group(group)[0].prompt for group in groups)
        needed = {*untrained, *loader.position.spare, *self.failed}
        loader.tasks = {key: task for key, task in loader.tasks.items() if task.prompt in needed}
        return {
            **super().records(rl),
            "drawn_tasks": LazyRecords(loader.tasks),
            "task_digests": LazyRecords(loader.digests),
            "sampler": LazyRecords(self._bookmarks),
            "verdicts": self._verdicts.records(),
        }

    @contextlib.contextmanager
    def loading(self, rl: JobController, saved: Records, found: Found | None) -> Iterator[None]:
        tasks = _by_prompt(saved.get("drawn_tasks", ()))
        digests = _by_prompt(saved.get("task_digests", ()))
        marks = [strict.read(Bookmark, one, "a sampler") for one in saved.get("sampler", ())]
        verdicts = Verdicts(saved.get("verdicts", ()))
        with super().loading(rl, saved, found):
            yield
        self.loader.tasks = tasks
        self.loader.digests = digests
        self._verdicts = verdicts
        self._bookmarks = {str(mark.step): mark for mark in marks}


def _without_task(row: Row) -> Row:
    return {name: value for name, value in row.items() if name != TASK_COLUMN}


def _by_prompt(records: Iterable[Any]) -> dict[str, _OfPrompt]:
    parsed = (strict.read(_OfPrompt, record, "a drawn task") for record in records)
    return {str(one.prompt): one for one in parsed}
