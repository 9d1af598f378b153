"""What a store decides: ids, what may be saved, what is restored and what is deleted.

    begin --> seal --> publish
      either  --> discard

Where the snapshots are, its `BaseRoot` and its drafts know.
"""

from __future__ import annotations

import asyncio
import contextlib
import hashlib
from abc import abstractmethod
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any, Generic, TypeVar

from attrs import evolve

from quiesce.fsm.ports.logs import logger
from quiesce.fsm.ports.outcome import Anchor, SnapshotRejected
from quiesce.fsm.ports.store import NEWEST, Draft, Fence, Publication, SavedSnapshot, Store, Wanted
from quiesce.storage.base.draft import BaseDraft
from quiesce.storage.base.root import BaseRoot
from quiesce.storage.format import names
from quiesce.storage.format.fit import check_fit
from quiesce.storage.format.manifest import to_publish
from quiesce.storage.format.selection import Before, candidates, first_whole, left_surplus, surplus

log = logger("quiesce.storage")
D = TypeVar("D", bound=BaseDraft)
T = TypeVar("T")

LOOK_S = 1.0


class BaseStore(Store, Generic[D]):
    """What touches the root runs in `_run`."""

    _drafts: type[D]

    def __init__(self, root: BaseRoot, keep_latest: int) -> None:
        if keep_latest < 1:
            raise ValueError(f"keep_latest must be at least 1, not {keep_latest!r}")
        self._root: BaseRoot = root
        self._keep_latest, self._sequence = keep_latest, 0
        self._parent: str | None = None
        self._last_publish: str | None = None  # id of the newest draft whose rename was begun
        self._goes_on = False  # has it been recorded what this incarnation goes on from?
        self._before: Before | None = None  # how it was when the restore under way began
        self._durable: str | None = None  # newest snapshot known to be whole and durable
        self._at_open: list[str] = []
        self._publishing: set[asyncio.Task[Publication]] = set()

    @abstractmethod
    async def _run(self, function: Callable[..., T], *arguments: Any) -> T:
        """One at a time, to its end even if the caller is cancelled."""

    @abstractmethod
    def _new_draft(self, fence: Fence) -> D:
        """Make the unpublished folder. Raises OSError."""

    @abstractmethod
    async def _rename(self, draft: D) -> Publication:
        """Looks until the outcome is known."""

    @property
    def incarnation(self) -> int:
        return self._root.incarnation

    @property
    def unrestored(self) -> Path | None:
        """The snapshot that has to be restored before this store accepts a save (R2)."""
        return self._root.path / self._at_open[0] if self._at_open and not self._goes_on else None

    # -- open ----------------------------------------------------------------------------------

    async def open(self) -> None:
        await self._run(self._open)

    def _open(self) -> None:
        self._begin_after(0, self._root.take())

    async def take_over(self, fence: Fence, snapshot: str | None) -> SavedSnapshot | None:
        return await self._run(self._take_over, fence, snapshot)

    def _take_over(self, fence: Fence, snapshot: str | None) -> SavedSnapshot | None:
        self._begin_after(fence.sequence, self._root.take_over(fence))
        if snapshot is None:
            return None
        with self._root.or_released():
            return self._root.saved(self._root.manifest(names.id_of(snapshot, self._root.path)))

    def _begin_after(self, sequence: int, at_open: list[str]) -> None:
        # The root was fsynced after these names were there: they are durable.
        self._at_open = at_open
        self._sequence, self._parent = sequence, None
        self._goes_on, self._durable = False, None

    async def fence(self) -> Fence:
        """Past ids that somebody else's folders have (F6.8). A disk that does not answer is
        `begin`'s to report: nothing here waits for it, or fails with it."""
        self._check_open()
        with contextlib.suppress(OSError):  # TimeoutError too
            async with asyncio.timeout(LOOK_S):
                taken = await self._run(self._taken)
                self._sequence = max(self._sequence, taken)
        self._sequence += 1
        return Fence(self._root.uuid, self.incarnation, self._sequence)

    def _taken(self) -> int:
        found = names.in_the_way(self._root.snapshots(), self.incarnation, self._sequence)
        if not found:
            return 0
        # Said once: later ids are past these.
        log.warning(
            "%s: %s %s %s", self._root.path, names.said_of(found), self._root.path, found[-1]
        )
        return names.order_of(found[-1])[1]

    # -- save ----------------------------------------------------------------------------------

    async def begin(self, fence: Fence) -> Draft:
        """Raises ValueError for a foreign fence, or if nobody said by `restored` what this
        incarnation goes on from although there are snapshots: a cold start is never silent (R2)."""
        self._check_open()
        if (fence.root, fence.incarnation) != (self._root.uuid, self.incarnation):
            raise ValueError(
                f"{fence} is not of this incarnation ({self.incarnation}) of this root"
            )
        return await self._run(self._begin, fence)

    def _begin(self, fence: Fence) -> D:
        if not self._goes_on:
            if self._at_open:
                raise ValueError(
                    f"{self._root.path} holds {self._at_open[0]}: call Engine.restore() before the "
                    f"first save (or, on the store, restored(None) to start from nothing)"
                )
            self._restored(None, sequence=0)
        return self._new_draft(fence)

    async def seal(self, draft: Draft, body: Mapping[str, Any]) -> None:
        """Raises OSError, also if a file is there that nobody entered, and BadInput for a body with
        other keys; the draft can only be discarded then."""
        own = self._own(draft)
        own.check_whole()
        try:
            own.close()
            await self._run(self._seal, own, body)
        except BaseException as error:
            own.fail(f"sealing ended with {error!r}")
            raise

    def _seal(self, draft: D, body: Mapping[str, Any]) -> None:
        draft.check_found()
        data = to_publish(draft.manifest(body, self._parent), self._root.key)
        draft.write_manifest(data)
        draft.digest = hashlib.sha256(data).hexdigest()

    async def publish(self, draft: Draft) -> Publication:
        """It goes on if the caller is cancelled. Again for the same draft: the same answer."""
        own = self._own(draft)
        own.check_whole()
        if own.digest is None:
            raise ValueError(f"{own.id} is not sealed")
        if own.publishing is None:
            own.publishing = asyncio.ensure_future(self._publish(own))
            self._publishing.add(own.publishing)
            own.publishing.add_done_callback(self._publishing.discard)
        return await asyncio.shield(own.publishing)

    async def _publish(self, draft: D) -> Publication:
        self._last_publish = draft.id
        publication = await self._rename(draft)
        if draft.fence.incarnation != self.incarnation:
            return publication  # a restore has begun since: this is not what is gone on from
        if publication.published:
            self._parent = draft.id
        if publication.durable:
            self._durable = draft.id
        return publication

    async def discard(self, draft: Draft) -> None:
        await self._run(self._discard, self._own(draft))

    def _discard(self, draft: D) -> None:
        self._root.claim(draft.name)

    # -- restore -------------------------------------------------------------------------------

    async def newest(
        self,
        topology: Mapping[str, Any],
        formats: Mapping[str, int],
        *,
        if_bad: str,
        wanted: Wanted = NEWEST,
    ) -> SavedSnapshot | None:
        self._check_open()
        self._before = None  # a new restore: its rollback must not withdraw the previous one
        if wanted.snapshot is not None:
            wanted = evolve(wanted, snapshot=self._id_of(wanted.snapshot))
        return await self._run(self._newest, topology, formats, if_bad, wanted)

    def _id_of(self, snapshot: str) -> str:
        try:
            return names.id_of(snapshot, self._root.path)
        except ValueError as error:
            raise SnapshotRejected(snapshot, "the choice", str(error), way_out="") from error

    def _newest(
        self, topology: Mapping[str, Any], formats: Mapping[str, int], if_bad: str, wanted: Wanted
    ) -> SavedSnapshot | None:
        def verified(snapshot: str) -> SavedSnapshot:
            # Cheap checks first: another job's snapshot is refused without reading its bytes.
            manifest = self._root.manifest(snapshot)
            check_fit(manifest, self._root.uuid, topology, formats)
            self._root.check(manifest)
            return self._root.saved(manifest)

        eligible = self._root.eligible()
        if not wanted.chosen:
            self._root.check_lineage(eligible)
        found = candidates(wanted, eligible, self._root.snapshots(), self._anchor)
        saved, rejected = first_whole(found, verified, if_bad)
        self._root.put_aside(rejected)
        return saved

    async def begin_restore(self, chosen: SavedSnapshot | None) -> Fence:
        self._check_open()
        self._before = None
        await self._run(self._begin_restore, chosen.id if chosen else None)
        return await self.fence()

    def _begin_restore(self, chosen: str | None) -> None:
        newest, parent = next(iter(self._root.eligible()), None), self._parent
        if newest is not None and newest == self._last_publish:
            parent = newest  # S2: its rename has happened, whether or not it has answered
        self._before = Before(self._goes_on, parent, newest, chosen is not None)
        if self._sequence:
            known_durable = self._durable
            self._root.check_newest()
            self._root.raise_incarnation()
            self._begin_after(0, self._root.eligible())
            self._durable = known_durable
        if chosen is not None:
            self._sequence += 1
            self._root.record(self._sequence, chosen, on_purpose=True)
            log.info("%s: going back on purpose to %s", self._root.path, chosen)
            self._at_open = [chosen]  # what saves are refused for until the restore is over

    async def withdraw(self) -> None:
        self._check_open()
        before, self._before = self._before, None
        if before is not None:
            await self._run(self._withdraw, before)

    def _withdraw(self, before: Before) -> None:
        # A cancellation may overtake the answer of `restored`: it counts no more either.
        recorded, self._goes_on = self._goes_on, before.goes_on
        self._sequence += 1
        if before.goes_on:
            self._restored(before.parent, self._sequence)
        elif before.chosen or recorded:  # nobody has restored it here yet: saves stay refused
            self._root.record(self._sequence, before.newest)
            self._at_open = self._root.eligible()

    async def restored(self, snapshot: SavedSnapshot | None) -> None:
        self._check_open()
        self._sequence += 1
        await self._run(self._restored, snapshot.id if snapshot else None, self._sequence)

    def _restored(self, snapshot: str | None, sequence: int) -> None:
        self._root.record(sequence, snapshot)
        self._parent, self._goes_on = snapshot, True

    # -- retention -----------------------------------------------------------------------------

    async def anchor_steps(self) -> list[int]:
        """Return the trainer steps that the root has snapshots of, in ascending order."""
        return await self._run(self._anchor_steps)

    def _anchor_steps(self) -> list[int]:
        steps = set[int | None]()
        for snapshot in self._root.eligible():
            with contextlib.suppress(OSError, SnapshotRejected):  # no restore could use it
                steps.add(self._anchor_step(snapshot))
        return sorted(step for step in steps if step is not None)

    async def prune(
        self, kept_anchors: frozenset[int] | None = None, keep_latest: int | None = None
    ) -> None:
        """Kept are the newest `keep_latest`, counted from the newest durable one back, and the
        newest snapshot of each trainer step in `kept_anchors`. Of those left by going back on
        purpose the newest `keep_latest` stay too (F4.4). Other snapshots that are not on the line
        in force (F6) and folders with unknown names are left alone.
        """
        self._check_open()
        keep = keep_latest or self._keep_latest
        await self._run(self._prune, kept_anchors or frozenset(), keep)

    def _prune(self, kept_anchors: frozenset[int], keep: int) -> None:
        newest = self._durable or self._whole_at_open()
        eligible = self._root.eligible()
        old = surplus(eligible, newest, keep, kept_anchors, self._anchor_step)
        if newest in eligible:
            old += left_surplus(self._root.left(), keep)
        for snapshot in old:
            self._root.check_newest()
            log.info("pruning %s", snapshot)
            self._root.claim(snapshot, durably=True)

    def _whole_at_open(self) -> str | None:
        """Before this incarnation has published: the newest one, if all of it verifies."""
        if self._at_open and self._at_open[0] not in self._root.doubtful:
            self._root.check(self._root.manifest(self._at_open[0]))
            self._durable = self._at_open[0]
        return self._durable

    def _anchor(self, snapshot: str) -> Anchor | None:
        return self._root.manifest(snapshot).anchor

    def _anchor_step(self, snapshot: str) -> int | None:
        anchor = self._anchor(snapshot)
        return anchor.step if anchor else None

    def _check_open(self) -> None:
        if not self._root.taken:
            raise ValueError(f"the store of {self._root.path} is not open: call open() first")

    def _own(self, draft: Draft) -> D:
        if isinstance(draft, self._drafts):
            return draft
        raise TypeError(f"{draft!r} is not a draft of a {type(self).__name__}")
