"""What a controller does with its root, step by step; what must be there after a crash."""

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
    """Of a root. incarnation: the last number given out. newest: what a restore would take."""

    incarnation: int = 0
    snapshots: frozenset[str] = frozenset()
    newest: str | None = None


@frozen
class Step:
    """begin, end: of the disk's log. before, after: what was so when it began, and when it had
    returned. In between, each is possible."""

    name: str
    begin: int
    end: int
    before: Facts
    after: Facts


class StoreWorkload:
    """Of one root. now: the end of the disk's log."""

    def __init__(self, root: Path, now: Callable[[], int]) -> None:
        self.root, self._now = root, now
        self.steps: list[Step] = []
        self.store = FolderStore(root)
        self._saves = 0

    async def live(self, names: str) -> None:
        """names: of steps, as "open restore save prune"."""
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
        """With a folder that is not published, and while it prunes the oldest snapshot."""
        await self.written()
        oldest = read_catalog(self.root).eligible[-1]
        (self.root / oldest).rename(self.root / trash_name(oldest))

    async def go_back(self) -> None:
        """To the oldest snapshot, on purpose."""
        wanted = SnapshotSelector(snapshot=read_catalog(self.root).eligible[-1])
        oldest = await self.store.newest(TOPOLOGY, FORMATS, if_bad="raise", wanted=wanted)
        await self.store.begin_restore(oldest)
        await self.store.restored(oldest)

    async def hand_over(self) -> None:
        """A restore that changes its process: another store goes on in the same incarnation."""
        chosen = await newest(self.store)
        assert chosen is not None
        fence = await self.store.begin_restore(None)
        await self.store.close()
        self.store = FolderStore(self.root, keep_latest=1)
        await self.store.restored(await self.store.take_over(fence, chosen.id))

    async def written(self) -> Draft:
        """A sealed draft with files of every kind: small ones, one that foreign code wrote, and
        records that snapshots share, of which some are new."""
        self._saves += 1
        draft = await self.store.begin(await self.store.fence())
        async with draft.part("foreign") as part:
            (part.path / "checkpoint.bin").write_bytes(bytes(10_000))
            part.adopt()
        async with draft.part("shared") as part:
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
    """What is so, for whoever looks without changing anything. Every snapshot must be whole."""
    if not (root / "lineage").exists():
        return Facts()
    found = read_catalog(root)
    for snapshot in found.snapshots:
        verify_snapshot(root / snapshot.id)
    names = frozenset(snapshot.id for snapshot in found.snapshots)
    return Facts(Root(root).newest_incarnation(), names, found.newest)


async def check(root: Path, steps: Sequence[Step], at: int) -> None:
    """Raises if something is torn, lost or given twice where the power was cut at `at`, or if the
    next controller cannot go on."""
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
