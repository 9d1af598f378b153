"""A controller's operations on its root, step by step, and checks of what survives a crash."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping, Sequence
from pathlib import Path

from attrs import frozen

from quiesce.fsm.ports.store import Draft, Publication, SnapshotSelector
from quiesce.storage.folder.maintenance import read_catalog
from quiesce.storage.folder.reader import verify_snapshot
from quiesce.storage.folder.root import Root
from quiesce.storage.folder.store import FolderStore
from quiesce.storage.format.names import trash_name
from quiesce.storage.parts.log import SMALL_BYTES
from tests.folders import FORMATS, TOPOLOGY, body, folders, newest, save


@frozen
class Facts:
    """The state of a root. `incarnation` is the last number issued, and `newest` is the snapshot
    that a restore would choose."""

    incarnation: int = 0
    snapshots: frozenset[str] = frozenset()
    newest: str | None = None


@frozen
class Step:
    """One step of a workload. `begin` and `end` are offsets in the disk's log. `before` and `after`
    are the root's state when the step began and returned. In between, either is possible."""

    name: str
    begin: int
    end: int
    before: Facts
    after: Facts


class StoreWorkload:
    """Runs store operations on one root. `now` returns the current end of the disk's log."""

    def __init__(self, root: Path, now: Callable[[], int]) -> None:
        self.root, self._now = root, now
        self.steps: list[Step] = []
        self.store = FolderStore(root)
        self._saves = 0

    async def live(self, names: str) -> None:
        """Run the steps listed in `names`, such as "open restore save prune"."""
        before, begin = Facts(), 0
        try:
            for name in names.split():
                await STEPS[name](self)
                end, after = self._now(), seen(self.root)
                self.steps.append(Step(name, begin, end, before, after))
                before, begin = after, end
        finally:
            await self.store.close()

    async def open(self) -> None:
        await self.store.close()
        self.store = FolderStore(self.root, keep_latest=1)
        await self.store.open()

    async def restore(self) -> None:
        await self.store.restored(await newest(self.store))

    async def save(self) -> None:
        draft = await self.written()
        assert await self.store.publish(draft) == Publication(published=True, durable=True)

    async def prune(self) -> None:
        await self.store.prune()

    async def discard(self) -> None:
        await self.store.discard(await self.written())

    async def die(self) -> None:
        """Simulate a crash that leaves an unpublished draft and a half-pruned oldest snapshot."""
        await self.written()
        oldest = read_catalog(self.root).eligible[-1]
        (self.root / oldest).rename(self.root / trash_name(oldest))

    async def go_back(self) -> None:
        """Explicitly restore the oldest snapshot."""
        wanted = SnapshotSelector(snapshot=read_catalog(self.root).eligible[-1])
        oldest = await self.store.newest(TOPOLOGY, FORMATS, if_bad="raise", wanted=wanted)
        await self.store.begin_restore(oldest)
        await self.store.restored(oldest)

    async def hand_over(self) -> None:
        """Run a split restore, in which a second store continues in the same incarnation."""
        chosen = await newest(self.store)
        assert chosen is not None
        fence = await self.store.begin_restore(None)
        await self.store.close()
        self.store = FolderStore(self.root, keep_latest=1)
        await self.store.restored(await self.store.take_over(fence, chosen.id))

    async def written(self) -> Draft:
        """Return a sealed draft with every kind of file: small ones, one written by third-party
        code, and records that snapshots share, some of them new."""
        self._saves += 1
        draft = await self.store.begin(await self.store.fence())
        async with draft.part("foreign") as part:
            (part.path / "checkpoint.bin").write_bytes(bytes(10_000))
            part.adopt()
        async with draft.part("shared/below") as part:
            versions = {str(key): 0 if key else self._saves for key in range(20)}
            stale, write = part.keyed("journals", versions)
            for key in stale:
                write(key, {"key": key, "turns": "x" * (SMALL_BYTES // 10)})
        async with draft.part("small") as part:
            part.document("place", self._saves)
        await self.store.seal(draft, body())
        return draft


STEPS: Mapping[str, Callable[[StoreWorkload], Awaitable[None]]] = {
    "open": StoreWorkload.open,
    "restore": StoreWorkload.restore,
    "save": StoreWorkload.save,
    "prune": StoreWorkload.prune,
    "discard": StoreWorkload.discard,
    "die": StoreWorkload.die,
    "go_back": StoreWorkload.go_back,
    "hand_over": StoreWorkload.hand_over,
}


def seen(root: Path) -> Facts:
    """Return the root's state without changing it, and verify that every snapshot is intact."""
    if not (root / "lineage").exists():
        return Facts()
    found = read_catalog(root)
    for snapshot in found.snapshots:
        verify_snapshot(root / snapshot.id)
    names = frozenset(snapshot.id for snapshot in found.snapshots)
    return Facts(Root(root).newest_incarnation(), names, found.newest)


async def check(root: Path, steps: Sequence[Step], at: int) -> None:
    """Raise if a power cut at `at` tore or lost a snapshot, caused a number to be issued twice, or
    keeps the next controller from continuing."""
    step = [step for step in steps if step.begin <= at][-1]
    possible = [step.after] if step.end <= at else [step.before, step.after]
    found = seen(root)
    lost = frozenset.intersection(*(facts.snapshots for facts in possible)) - found.snapshots
    assert not lost, f"lost: {sorted(lost)}"
    assert found.newest in [facts.newest for facts in possible], f"restores {found.newest}"
    store = FolderStore(root)
    await store.open()
    try:
        assert store.incarnation > possible[0].incarnation, f"{store.incarnation} is given twice"
        await store.restored(await newest(store))
        assert await save(store) not in step.before.snapshots | step.after.snapshots
    finally:
        await store.close()
    assert folders(root, "tmp") == folders(root, "trash") == []
