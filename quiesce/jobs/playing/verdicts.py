"""Gives a sampler each verdict of `keep` exactly once, through any restart.

`keep` may teach the sampler, and a restart takes that back to its bookmark. So verdicts are
numbered, and a bookmark counts those that it contains. Only the later ones are given again.
"""

from __future__ import annotations

import asyncio
import contextlib
import inspect
import json
from collections.abc import Callable, Iterable
from itertools import chain
from typing import Any

from attrs import evolve, field, frozen

from quiesce.jobs.playing.controllers import JobController
from quiesce.jobs.results import Group, groups_of, without_left_out
from quiesce.participants.controller.bookkeeping import LazyRecords
from quiesce.participants.controller.training_rows import digest
from quiesce.participants.data_plane.packed import get_packed, put_packed
from quiesce.participants.data_plane.plane import TRAIN, Row
from quiesce.storage.journal.values import decode_task
from quiesce.util import strict
from quiesce.util.logs import logger

log = logger("quiesce.job")

Keep = Callable[[Group], object]
WAIT_S = 30.0  # how long a checkpoint waits for `keep`


async def verdict_of(keep: Keep, group: Group) -> bool:
    """Ask `keep` about a group. One whose rollouts are all left out is rejected without that."""
    [group] = without_left_out([group])
    verdict = bool(group) and keep(group)
    return bool(await verdict if inspect.isawaitable(verdict) else verdict)


@frozen
class _Verdict:
    """What `keep` has said of a group.

    Attributes:
        number: How many verdicts precede it, or None if the sampler has gone back to before it.
        samples: A digest of the group's rows, which changes if one of its rollouts starts over.
        copies: The keys of the copies of a rejected group's rows.
        task: The task of such a group, as JSON.
    """

    group: str
    number: int | None
    is_kept: bool
    samples: str
    copies: tuple[str, ...] = ()
    task: str = field(default="", repr=False)


class Verdicts:
    """The verdicts that a restart may need, with copies of the rejected groups in the data plane.

    Attributes:
        count: How many verdicts the sampler's present state contains.
        judging: It is held while `keep` runs, because the sampler may then have half a verdict.
    """

    def __init__(self, saved: Iterable[Any] = ()) -> None:
        verdicts = (strict.read(_Verdict, record, "a verdict of `keep`") for record in saved)
        self._by_group = {verdict.group: verdict for verdict in verdicts}
        self.count = 0
        self.judging = asyncio.Lock()
        self._wait_s = WAIT_S

    def records(self) -> LazyRecords:
        return LazyRecords(self._by_group)

    def row_keys(self) -> list[str]:
        return list(chain.from_iterable(verdict.copies for verdict in self._by_group.values()))

    async def wait_for_keep(self) -> bool:
        """Wait a limited time for `keep` to return. If it has, it rests until the next `await`."""
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(self._wait_s), self.judging:
                return True
        if self._wait_s:
            self._wait_s = 0.0
            log.warning(
                "job.checkpoint() no longer waits for `keep`, which may be waiting for the "
                "checkpoint's caller. After a crash, `keep` may get the group again that it had at "
                "the checkpoint. So let it change the sampler only after its last `await`."
            )
        return False

    def go_to(self, count: int) -> None:
        """Note that the sampler is back at a bookmark with this many verdicts."""
        self.count = count
        for name, verdict in self._by_group.items():
            if verdict.number is not None and verdict.number >= count:
                self._by_group[name] = evolve(verdict, number=None)

    async def judge(self, rl: JobController, name: str, group: Group, keep: Keep) -> bool:
        """Return whether to keep a finished group. `keep` is called unless the sampler has it."""
        samples = digest([entry.row_digest for entry in rl.ledger.group(name)])
        known = self._by_group.get(name, _Verdict(name, None, False, ""))
        if known.number is not None and known.samples == samples:
            return known.is_kept
        async with self.judging:
            is_kept = await verdict_of(keep, group)
            self._add(evolve(known, is_kept=is_kept, samples=samples))
        return is_kept

    async def copy_rejected(self, rl: JobController, name: str, rows: list[Row], task: str) -> None:
        """Retain a group that is about to be dropped, until a checkpoint contains its verdict."""
        copies = {f"{name}.rejected{index}": row for index, row in enumerate(rows)}
        async with rl.mutation("draw"):
            # A checkpoint may have made the verdict final meanwhile.
            if (verdict := self._by_group.get(name)) is not None:
                self._by_group[name] = evolve(verdict, copies=tuple(copies), task=task)
                await put_packed(rl.plane, TRAIN, copies, {})

    async def repeat_rejections(self, rl: JobController, keep: Keep) -> None:
        """Show `keep` the dropped groups that the sampler has forgotten. They stay dropped."""
        for name in [name for name, verdict in self._by_group.items() if verdict.number is None]:
            verdict = self._by_group.get(name)
            if verdict is None or not verdict.copies or _is_open(rl, name):
                continue
            rows: list[Row] = []
            with contextlib.suppress(KeyError):  # The disk has damaged them.
                rows = list((await get_packed(rl.plane, TRAIN, verdict.copies)).values())
            async with self.judging:
                for group in groups_of(
                    rows, {name: decode_task(json.loads(verdict.task))}, rl.failed_reward
                ):
                    await verdict_of(keep, group)
                self._add(verdict)

    async def forget_before(self, rl: JobController, count: int) -> None:
        """Forget the closed groups that no restart from a bookmark with this count would show."""

        def is_final(verdict: _Verdict) -> bool:
            is_contained = verdict.number is not None and verdict.number < count
            return (is_contained or not verdict.copies) and not _is_open(rl, verdict.group)

        await self._forget(rl, is_final)

    async def forget_repeats(self, rl: JobController) -> None:
        """Forget the verdicts that the sampler has gone back to before, with their groups."""
        await self._forget(rl, lambda verdict: verdict.number is None)

    async def _forget(self, rl: JobController, is_due: Callable[[_Verdict], bool]) -> None:
        async with rl.mutation("clear"):
            # They are chosen without an `await`, during which `keep` may reject another group.
            due = list(filter(is_due, self._by_group.values()))
            for verdict in due:
                del self._by_group[verdict.group]
            if copies := [key for verdict in due for key in verdict.copies]:
                await rl.plane.clear(TRAIN, copies)

    def _add(self, verdict: _Verdict) -> None:
        self._by_group[verdict.group] = evolve(verdict, number=self.count)
        self.count += 1


def _is_open(rl: JobController, group: str) -> bool:
    return not all(entry.is_closed for entry in rl.ledger.group(group))
