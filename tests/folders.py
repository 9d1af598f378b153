"""Helpers that save small snapshots for tests, in the same way on every store."""

from __future__ import annotations

import asyncio
from pathlib import Path
from typing import Any

from quiesce.fsm.ports.outcome import Anchor
from quiesce.fsm.ports.store import Draft, Publication, SavedSnapshot, Store
from quiesce.storage.folder.reader import open_snapshot, read_manifest
from quiesce.storage.folder.store import FolderStore
from quiesce.storage.parts.part import PartFolder

TOPOLOGY = {"gym": {"agents": 2}}
FORMATS = {"tq": 1}
PART = "gym/agent/agent0"


def body(step: int | None = 0, **changes: Any) -> dict[str, Any]:
    anchor = None if step is None else Anchor(step, "weights")
    facts = {"tq": {"rows": 3}}
    given = {
        "topology": TOPOLOGY,
        "config": {},
        "anchor": anchor,
        "formats": FORMATS,
        "facts": facts,
    }
    return given | changes


async def sealed(store: Store, step: int | None = 0, rows: int = 3) -> Draft:
    """Return a sealed draft with two `tq` files and, in a folder store, one from a Gym server."""
    draft = await store.begin(await store.fence())
    async with draft.part("tq") as part:
        write = part.records("rows")
        for row in range(rows):
            write({"row": row, "step": step})
        part.document("loader", {"place": rows})
    if isinstance(store, FolderStore):
        with PartFolder(store.root, draft.name, PART) as server:
            server.records("continuations")({"rollout_id": "p7_g2"})
        draft.note(server.files)
    await store.seal(draft, body(step))
    return draft


async def save(store: Store, step: int | None = 0) -> str:
    """Save one snapshot durably and return its id."""
    draft = await sealed(store, step)
    assert await store.publish(draft) == Publication(published=True, durable=True)
    return draft.id


async def save_turns(store: Store, turns: dict[str, int]) -> str:
    """Save a snapshot with keyed records that are too large to rewrite in every save (F8)."""
    draft = await store.begin(await store.fence())
    async with draft.part("tq") as part:
        keys, write = part.keyed("rows", turns)
        for key in keys:
            write(key, {"key": key, "turn": turns[key], "text": "x" * 1000})
    await store.seal(draft, body())
    assert await store.publish(draft) == Publication(True, True)
    return draft.id


async def newest(store: Store, *, if_bad: str = "raise") -> SavedSnapshot | None:
    return await store.newest(TOPOLOGY, FORMATS, if_bad=if_bad)


async def newest_id(root: Path) -> str | None:
    """Open the root as a new incarnation, read the newest snapshot's rows, and return its id."""
    store = FolderStore(root)
    await store.open()
    try:
        saved = await newest(store)
        if saved is not None:
            assert [row["row"] for row in saved.part("tq").records("rows")] == [0, 1, 2]
        return saved.id if saved else None
    finally:
        await store.close()


async def root_with(root: Path, count: int, **options: Any) -> FolderStore:
    """Return an open store on a new root, after publishing `count` snapshots in it."""
    store = FolderStore(root, **options)
    await store.open()
    for step in range(count):
        await save(store, step)
    return store


def fill(store: Store, count: int) -> None:
    """Open a new store, save `count` snapshots, and close it."""

    async def main() -> None:
        await store.open()
        for step in range(count):
            await save(store, step)
        await store.close()

    asyncio.run(main())


async def gone_on(root: Path, **options: Any) -> FolderStore:
    """Open the root as the next incarnation, continuing from the newest snapshot."""
    store = FolderStore(root, **options)
    await store.open()
    await store.restored(await newest(store))
    return store


def folders(root: Path, kind: str) -> list[str]:
    """Return the root's folder names that begin with `kind`, such as "tmp" or "snapshot"."""
    return sorted(path.name for path in root.iterdir() if path.name.startswith(f"{kind}_"))


async def went_back(root: Path, snapshot: str | None, saves: int = 1) -> list[str]:
    """Start the next incarnation from `snapshot` (None: from nothing). Return the ids it saves."""
    store = FolderStore(root)
    await store.open()
    before = None if snapshot is None else open_snapshot(read_manifest(root / snapshot), root)
    if before is not None:
        await store.begin_restore(before)
    await store.restored(before)
    saved = [await save(store, step) for step in range(saves)]
    await store.close()
    return saved


def times(root: Path) -> dict[Path, int]:
    """Return the modification time of every file and folder, to check that nothing changed."""
    return {path: path.stat().st_mtime_ns for path in root.rglob("*")}
