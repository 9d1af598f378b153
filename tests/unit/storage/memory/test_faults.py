"""Each fault that can be injected into MemoryStore really occurs."""

from __future__ import annotations

import asyncio
import io

import pytest

from quiesce.fsm.ports.outcome import SnapshotRejected
from quiesce.fsm.ports.store import Publication
from quiesce.storage.memory.store import MemoryDraft, MemoryStore
from tests.folders import newest, save, sealed


async def started(old: MemoryStore | None = None) -> MemoryStore:
    store = MemoryStore(old.disk if old else None)
    await store.open()
    return store


@pytest.mark.parametrize("operation", ["begin", "write", "seal", "newest", "restored", "prune"])
async def test_the_nth_operation_fails(operation: str) -> None:
    store = await started()

    async def everything() -> None:
        await save(store)
        await store.restored(await newest(store))
        await store.prune()

    store.faults.fail(operation, OSError(28, "no room"), on=2)  # type: ignore[arg-type]
    if operation != "write":
        await everything()
        assert not store.faults.fired
    with pytest.raises(OSError, match="no room"):
        await everything()
    assert store.faults.fired
    store.faults.clear()
    await everything()


async def test_a_fault_on_any_operation_can_hit_each_step_of_a_save() -> None:
    failed, on = [], 0
    while True:
        on += 1
        store = await started()
        store.faults.fail("any", OSError(5, "broken"), on=on)
        try:
            await save(store)
        except OSError:
            failed.append(store.faults.calls[-1])
        if not store.faults.fired:
            break
    assert failed == ["begin", "write", "write", "seal"]


async def test_a_sticky_fault_keeps_firing() -> None:
    store = await started()
    store.faults.fail("begin", OSError(28, "no room"), sticky=True)
    for _ in range(3):
        with pytest.raises(OSError, match="no room"):
            await save(store)


async def test_a_failed_write_or_seal_poisons_the_draft() -> None:
    store = await started()
    draft = await sealed(store)
    store.faults.fail("seal", OSError(5, "broken"))
    other = await store.begin(await store.fence())
    for _ in range(2):
        with pytest.raises(OSError, match="broken"):
            await store.seal(other, {})
    assert (await store.publish(draft)).published


@pytest.mark.parametrize("published", [True, False])
@pytest.mark.parametrize("durable", [True, False])
async def test_a_publish_has_the_injected_outcome(published: bool, durable: bool) -> None:
    store = await started()
    draft = await sealed(store)
    store.faults.next_publish(published=published, durable=durable)
    assert await store.publish(draft) == Publication(published, published and durable)
    assert (await newest(store) is not None) == published


@pytest.mark.parametrize("published", [True, False])
async def test_a_held_publish_waits_until_it_is_released(published: bool) -> None:
    store = await started()
    draft = await sealed(store)
    fault = store.faults.next_publish(held=True)
    caller = asyncio.ensure_future(store.publish(draft))
    await fault.reached.wait()
    caller.cancel()  # Cancelling the caller does not decide the outcome.
    assert await newest(store) is None
    again = asyncio.ensure_future(store.publish(draft))
    fault.release(published=published)
    assert await again == Publication(published, published)
    assert (await newest(store) is not None) == published


async def test_the_response_to_a_publish_can_be_lost_after_the_rename() -> None:
    store = await started()
    draft = await sealed(store)
    fault = store.faults.next_publish(held=True, renamed_early=True)
    caller = asyncio.ensure_future(store.publish(draft))
    await fault.reached.wait()
    assert not caller.done()
    store.crash()
    saved = await newest(await started(store))
    assert saved is not None
    assert saved.id == draft.id
    await store.close()
    with pytest.raises(asyncio.CancelledError):
        await caller


async def test_a_crash_leaves_a_draft_that_the_next_start_sweeps() -> None:
    store = await started()
    draft = await sealed(store)
    store.crash()
    assert list(store.disk.drafts) == [draft.name]
    other = await started(store)
    assert store.disk.drafts == {}
    assert await store.publish(draft) == Publication(published=False)
    assert await newest(other) is None


@pytest.mark.parametrize("path", ["manifest.json", "tq/rows.jsonl"])
async def test_a_damaged_snapshot_is_refused_and_quarantined(path: str) -> None:
    store = await started()
    older, newer = await save(store, 1), await save(store, 2)
    store.disk.flip(newer, path)
    with pytest.raises(SnapshotRejected, match=path):
        await newest(store)
    saved = await newest(store, if_bad="older")
    assert saved is not None
    assert saved.id == older
    assert list(store.disk.quarantine) == [newer]


async def test_a_file_that_is_put_into_a_draft_must_be_registered_before_the_seal() -> None:
    store = await started()
    draft = await store.begin(await store.fence())
    assert isinstance(draft, MemoryDraft)
    entry = draft.put("gym/agent/agent0/x.json", b"{}")
    with pytest.raises(OSError, match="not registered"):
        await store.seal(draft, {})
    assert entry.size_bytes == 2
    with pytest.raises(io.UnsupportedOperation, match="needs a FolderStore"):
        _ = draft.part("tq").path
