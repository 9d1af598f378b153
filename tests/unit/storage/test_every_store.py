"""The contract of every store. The same tests run on folders, in memory and on buckets."""

from __future__ import annotations

import os
import resource
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import ExitStack
from functools import partial
from pathlib import Path
from typing import Any

import pytest
from attrs import evolve
from obstore import store as objects

from quiesce.fsm.ports.outcome import Anchor, SnapshotRejected
from quiesce.fsm.ports.store import Draft, Fence, FileEntry, Publication, Store
from quiesce.storage.bucket.store import BucketStore
from quiesce.storage.folder.store import FolderStore
from quiesce.storage.memory.store import MemoryDisk, MemoryStore
from quiesce.storage.parts import part as parts
from tests import s3
from tests.folders import FORMATS, TOPOLOGY, body, folders, newest, save, sealed

Start = Callable[..., Store]


@pytest.fixture(params=["folder", "memory", "bucket", "s3"])
async def start(request: pytest.FixtureRequest, tmp_path: Path) -> AsyncIterator[Start]:
    """A store factory. Each `start()` call represents a new controller on the same root."""
    root, made, closing = tmp_path / "root", [], ExitStack()
    stores: dict[str, Callable[..., Store]] = {
        "folder": partial(FolderStore, root),
        "memory": partial(MemoryStore, MemoryDisk()),
        "bucket": partial(BucketStore, objects.LocalStore(tmp_path / "bucket", mkdir=True), root),
    }

    if request.param == "s3":
        stores["s3"] = partial(BucketStore, closing.enter_context(s3.served()).store(), root)

    def started(**options: Any) -> Store:
        store = stores[request.param](**options)
        made.append(store)
        return store

    with closing:
        yield started
        for store in made:
            await store.close()


def published(store: Store) -> list[str]:
    if isinstance(store, FolderStore):
        return folders(store.root, "snapshot")
    assert isinstance(store, MemoryStore)
    return sorted(store.disk.snapshots)


async def opened(start: Start, **options: Any) -> Store:
    store = start(**options)
    await store.open()
    return store


async def test_a_saved_snapshot_is_read_back_intact(start: Start) -> None:
    store = await opened(start)
    first, second = await save(store, 1), await save(store, 2)
    assert first < second
    await store.close()
    saved = await newest(await opened(start))
    assert saved is not None
    assert (saved.id, saved.anchor) == (second, Anchor(2, "weights"))
    assert (saved.formats, saved.facts) == (FORMATS, {"tq": {"rows": 3}})
    assert saved.fence.incarnation == 1
    part = saved.part("tq")
    assert list(part.records("rows")) == [{"row": row, "step": 2} for row in range(3)]
    assert part.document("loader") == {"place": 3}
    assert [entry.path for entry in part.files()] == ["tq/loader.json", "tq/rows.jsonl"]
    with pytest.raises(SnapshotRejected, match=r"tq/more\.json: the manifest names no such"):
        part.document("more")


@pytest.fixture
def few_descriptors(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    """Leave few file descriptors free, as in a process with many open files, and skip fsyncs."""
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    monkeypatch.setattr(os, "fsync", lambda _: None)
    monkeypatch.setattr(parts, "MAX_OPEN", 16)
    opened = max(map(int, os.listdir("/proc/self/fd")))
    resource.setrlimit(resource.RLIMIT_NOFILE, (opened + 80, hard))
    yield
    resource.setrlimit(resource.RLIMIT_NOFILE, (soft, hard))


@pytest.mark.usefixtures("few_descriptors")
@pytest.mark.parametrize("buffer_bytes", [10, 1 << 20], ids=["long", "short"])
async def test_a_part_may_have_more_files_than_a_process_may_open(
    start: Start, buffer_bytes: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    """It can write to all of them in turn, whether or not the writes fill their buffers."""
    monkeypatch.setattr(parts, "BUFFER_BYTES", buffer_bytes)
    store, names = await opened(start), [f"rollout-{number}" for number in range(120)]
    draft = await store.begin(await store.fence())
    async with draft.part("tq") as part:
        writers = [part.records(name) for name in names]
        for turn in range(3):
            for write in writers:
                write({"turn": turn})
        for name in names[:40]:
            _, keyed = part.keyed(f"{name}.ledger", {"a": 1})
            keyed("a", name)
    await store.seal(draft, body())
    assert (await store.publish(draft)).published
    saved = await newest(store)
    assert saved is not None
    part = saved.part("tq")
    assert [len(list(part.records(name))) for name in names] == [3] * 120
    assert [next(part.records(f"{name}.ledger")) for name in names[:40]] == names[:40]


async def test_an_empty_root_has_no_snapshot(start: Start) -> None:
    assert await newest(await opened(start)) is None


async def test_fences_increase_within_and_across_starts(start: Start) -> None:
    store = await opened(start)
    fences = [await store.fence(), await store.fence()]
    await store.close()
    store = await opened(start)
    fences.append(await store.fence())
    assert [(fence.incarnation, fence.sequence) for fence in fences] == [(1, 1), (1, 2), (2, 1)]
    assert len({fence.root for fence in fences}) == 1
    with pytest.raises(ValueError, match="current incarnation"):
        await store.begin(fences[0])


async def test_a_root_has_only_one_writer_at_a_time(start: Start) -> None:
    store = await opened(start)
    with pytest.raises(BlockingIOError, match="in use by"):
        await start().open()
    await save(store)  # The failed start did not affect the first store.
    await store.close()
    await opened(start)


async def test_a_fresh_start_on_a_root_with_snapshots_must_be_explicit(start: Start) -> None:
    store = await opened(start)
    await save(store)
    await store.close()
    store = await opened(start)
    with pytest.raises(ValueError, match=r"restored\(None\) to start from nothing"):
        await store.begin(await store.fence())
    await store.restored(None)
    assert await newest(store) is None
    new = await save(store)
    await store.close()
    saved = await newest(await opened(start))
    assert saved is not None
    assert saved.id == new


async def test_continuing_from_an_older_snapshot_abandons_the_newer_one(
    start: Start,
) -> None:
    """The record of the restore determines the newest snapshot, not the highest id (F6)."""
    store = await opened(start)
    await save(store, 1)
    older = await newest(store)
    await save(store, 2)
    await store.restored(older)
    assert older is not None
    again = await newest(store)
    assert again is not None
    assert again.id == older.id


@pytest.mark.parametrize(
    ("topology", "formats", "why"),
    [
        ({"gym": {"agents": 3}}, FORMATS, r"gym\.agents was 2, is now 3"),
        (TOPOLOGY, {"tq": 2}, "format version 1 in the snapshot; this program reads version 2"),
        (TOPOLOGY, {}, "format version 1; this program has no such part"),
        (TOPOLOGY, {"tq": 1, "new": 4}, "not in the snapshot; .* format version 4"),
    ],
)
async def test_a_snapshot_with_another_topology_or_format_is_refused(
    start: Start, topology: Any, formats: Any, why: str
) -> None:
    store = await opened(start)
    await save(store)
    for if_bad in ("raise", "older"):
        with pytest.raises(SnapshotRejected, match=why):
            await store.newest(topology, formats, if_bad=if_bad)
    assert await newest(store) is not None  # Nothing was quarantined.


async def test_discard_is_safe_to_repeat_and_after_publish(start: Start) -> None:
    store = await opened(start)
    draft = await sealed(store)
    for _ in range(2):
        await store.discard(draft)
    assert await newest(store) is None
    draft = await store.begin(await store.fence())
    await store.discard(draft)
    with pytest.raises(FileNotFoundError):
        await store.seal(draft, body())
    draft = await sealed(store)
    await store.publish(draft)
    await store.discard(draft)
    assert await newest(store) is not None


async def test_publishing_twice_gives_the_same_result(start: Start) -> None:
    store = await opened(start)
    draft = await sealed(store)
    assert await store.publish(draft) == await store.publish(draft) == Publication(True, True)


async def test_a_discarded_draft_is_not_published(start: Start) -> None:
    store = await opened(start)
    draft = await sealed(store)
    await store.discard(draft)
    assert await store.publish(draft) == Publication(published=False)
    assert await newest(store) is None


async def test_an_unsealed_draft_cannot_be_published(start: Start) -> None:
    store = await opened(start)
    draft = await store.begin(await store.fence())
    with pytest.raises(ValueError, match="not sealed"):
        await store.publish(draft)


async def test_an_error_in_a_part_poisons_the_draft(start: Start) -> None:
    store = await opened(start)
    draft = await store.begin(await store.fence())
    with pytest.raises(ZeroDivisionError):
        async with draft.part("tq"):
            _ = 1 / 0
    with pytest.raises(OSError, match=r"cannot be sealed.*ZeroDivisionError"):
        await store.seal(draft, {})


async def test_a_part_cannot_be_added_after_the_seal(start: Start) -> None:
    """Otherwise the writer would see no error, and a restore would refuse the snapshot (F5.4)."""

    async def late(draft: Draft) -> None:
        async with draft.part("late") as part:
            part.document("state", 1)

    store = await opened(start)
    draft = await sealed(store)
    with pytest.raises(FileExistsError, match="is sealed"):
        await late(draft)
    assert (await store.publish(draft)).published
    with pytest.raises(FileExistsError, match="sealed"):
        await late(draft)
    saved = await newest(store)
    assert saved is not None
    assert saved.id == draft.id


async def test_a_part_that_is_still_being_written_fails_the_seal(start: Start) -> None:
    store = await opened(start)
    draft = await store.begin(await store.fence())
    async with draft.part("late") as part:
        part.document("state", 1)
        with pytest.raises(OSError, match=r"still being written: leave .*/late"):
            await store.seal(draft, body())
    with pytest.raises(OSError, match=r"cannot be sealed.*still being written"):
        await store.publish(draft)


async def test_a_registered_file_must_exist_at_the_seal(start: Start) -> None:
    store = await opened(start)
    draft = await store.begin(await store.fence())
    entry = FileEntry("gym/agent/agent0/x.json", 1, "00")
    draft.note((entry,))
    draft.note((entry,))
    with pytest.raises(ValueError, match="two different files"):
        draft.note((FileEntry(entry.path, 2, "00"),))
    with pytest.raises(OSError, match="on disk: missing; registered: 1 bytes"):
        await store.seal(draft, {})


async def test_pruning_keeps_the_newest_and_kept_anchors(start: Start) -> None:
    store = await opened(start, keep_latest=1)
    for step in (1, 1, 2, 3):
        await save(store, step)
    await store.prune(frozenset({1}))
    assert published(store) == ["snapshot_000001-000002", "snapshot_000001-000004"]


async def test_pruning_with_a_negative_count_is_refused_and_deletes_nothing(start: Start) -> None:
    store = await opened(start)
    await save(store, 1)
    await save(store, 2)
    with pytest.raises(ValueError, match="keep_latest"):
        await store.prune(keep_latest=-1)
    assert len(published(store)) == 2


async def test_a_newly_opened_store_may_prune_if_the_newest_snapshot_is_intact(
    start: Start,
) -> None:
    store = await opened(start)
    await save(store, 1)
    await save(store, 2)
    await store.close()
    store = await opened(start, keep_latest=1)
    await store.prune()
    assert published(store) == ["snapshot_000001-000002"]


# -- ids that somebody else's folders have ---------------------------------------------------------


def put(store: Store, snapshot: str) -> None:
    """Add an empty snapshot, as a copy, another tool or an interrupted write might leave."""
    if isinstance(store, FolderStore):
        (store.root / snapshot).mkdir()
    else:
        assert isinstance(store, MemoryStore)
        store.disk.snapshots[snapshot] = {}


async def test_ids_that_are_already_taken_fail_no_save_and_are_logged_once(
    start: Start, caplog: pytest.LogCaptureFixture
) -> None:
    """One check of the root skips past all of the taken ids."""
    store = await opened(start)
    assert await save(store) == "snapshot_000001-000001"
    for number in (2, 3, 9):
        put(store, f"snapshot_000001-{number:06}")
    put(store, "snapshot_000004-000001")  # An id of another incarnation does not affect ours.
    assert await save(store) == "snapshot_000001-000010"
    assert await save(store) == "snapshot_000001-000011"
    (said,) = [r.getMessage() for r in caplog.records if "has an id" in r.getMessage()]
    assert "snapshot_000001-000009 and 2 more has an id" in said
    assert "quiesce adopt" in said
    saved = await newest(store)
    assert saved is not None
    assert saved.id == "snapshot_000001-000011", "ours are newer than theirs"


async def test_a_folder_with_the_largest_possible_id_does_not_exhaust_the_ids(
    start: Start,
) -> None:
    store = await opened(start)
    put(store, f"snapshot_000001-{10**12 - 1}")
    assert await save(store) == "snapshot_000001-000001"


# -- a restore that changes its process ------------------------------------------------------------


async def handed_over(start: Start) -> tuple[Fence, str]:
    """Begin a restore and release the root. Return its fence and the snapshot to restore."""
    old = await opened(start)
    await save(old, 1)
    snapshot = await save(old, 2)
    await old.close()
    first = await opened(start)
    fence = await first.fence()
    await first.close()
    return fence, snapshot


async def test_another_process_continues_a_restore_in_the_same_incarnation(start: Start) -> None:
    """The second process reads the snapshot, finishes the restore, and can then save (F6.6)."""
    fence, snapshot = await handed_over(start)
    second = start()
    saved = await second.take_over(fence, snapshot)
    assert saved is not None
    assert next(iter(saved.part("tq").records("rows"))) == {"row": 0, "step": 2}
    assert second.incarnation == fence.incarnation
    assert await second.fence() > fence
    await second.restored(saved)
    later = await save(second, 3)
    assert later > snapshot


async def test_only_one_process_can_take_over_a_restore(start: Start) -> None:
    fence, snapshot = await handed_over(start)
    second = start()
    saved = await second.take_over(fence, snapshot)
    with pytest.raises(BlockingIOError):
        await start().take_over(fence, snapshot)
    await second.restored(saved)
    await second.close()
    with pytest.raises(ValueError, match="already finished"):
        await start().take_over(fence, snapshot)


async def test_take_over_is_refused_if_another_controller_has_started_since(start: Start) -> None:
    fence, snapshot = await handed_over(start)
    await (await opened(start)).close()
    with pytest.raises(ValueError, match="start 3 has opened the root"):
        await start().take_over(fence, snapshot)
    with pytest.raises(ValueError, match="same root"):
        await start().take_over(evolve(fence, root="another"), snapshot)
    store = await opened(start)
    assert store.incarnation == 4, "a refusal lets the root go again"


async def test_take_over_without_a_snapshot_returns_none(start: Start) -> None:
    fence, _ = await handed_over(start)
    store = start()
    assert await store.take_over(fence, None) is None
