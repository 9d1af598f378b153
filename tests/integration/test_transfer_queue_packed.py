"""Packed rows in a real TransferQueue that runs in threads. `MemoryDataPlane` is the oracle."""

from __future__ import annotations

import asyncio
import json
import random
import threading
import time
from array import array
from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

# A process has only one TransferQueue client, so these tests must not run alongside the Ray tests.
pytestmark = [
    pytest.mark.slow,
    pytest.mark.anyio,
    pytest.mark.timeout(300),
    pytest.mark.xdist_group("ray"),
]
pytest.importorskip("ray")
torch = pytest.importorskip("torch")

from quiesce.participants.transfer_queue import calls, cells, packed_rows  # noqa: E402

tq = pytest.importorskip("transfer_queue")

from hypothesis import example, given, settings  # noqa: E402
from hypothesis import strategies as st  # noqa: E402
from tensordict import TensorDict  # noqa: E402

from quiesce import FolderStore  # noqa: E402
from quiesce.participants.data_plane.memory import MemoryDataPlane  # noqa: E402
from quiesce.participants.data_plane.packed import SharedPrefix, concatenate, unpack_row  # noqa: E402
from quiesce.participants.data_plane.participant import DataPlanePart  # noqa: E402
from quiesce.participants.data_plane.plane import CAPTURE, TRAIN  # noqa: E402
from quiesce.participants.data_plane.records import RowRecord, SavedRows  # noqa: E402
from quiesce.participants.transfer_queue.checkpoint import rows_in  # noqa: E402
from quiesce.participants.transfer_queue.participant import (  # noqa: E402
    TransferQueue,
    TransferQueueRows,
)
from quiesce.participants.transfer_queue.plane import TransferQueuePlane  # noqa: E402
from tests.integration.queue_values import (  # noqa: E402
    KINDS,
    empty,
    exact,
    jagged,
    open_store,
)
from tests.local_queue import local_queue  # noqa: E402
from tests.saving import attempt, newest, publish  # noqa: E402

TURN = 50  # tokens
IDS = random.Random(0).choices(range(150_000), k=20 * TURN)
NewPlane = Callable[..., TransferQueuePlane]


@pytest.fixture(scope="module")
def running() -> Iterator[TransferQueuePlane]:
    with local_queue() as (plane, _):
        yield plane


@pytest.fixture
def new_plane(running: TransferQueuePlane) -> Iterator[NewPlane]:
    """Yield a factory for planes. Each plane simulates a separate process."""
    planes = []

    def new(*, pack_training_rows: bool = True) -> TransferQueuePlane:
        planes.append(TransferQueuePlane(running.topology, pack_training_rows=pack_training_rows))
        return planes[-1]

    asyncio.run(reset(running))
    yield new
    for plane in planes:
        plane.close()


@pytest.fixture
async def store(tmp_path: Path) -> AsyncIterator[FolderStore]:
    store = await open_store(tmp_path)
    yield store
    await store.close()


async def reset(plane: TransferQueuePlane) -> None:
    await empty(plane)
    await plane.sweep()


def call(turn: int, ids: list[int] = IDS) -> dict[str, Any]:
    stop = (turn + 1) * TURN
    return {
        "logprobs": [-0.5] * 20,
        "prompt_lengths": [stop - 20],
        "prompt_token_ids": ids[: stop - 20],
        "token_ids": ids[stop - 20 : stop],
    }


async def play(plane: Any, name: str, turns: range, ids: list[int] = IDS) -> list[str]:
    for turn in turns:
        base = SharedPrefix(f"{name}/{turn - 1}", 0) if turn else None
        await plane.put_capture(f"{name}/{turn}", call(turn, ids), base)
    return [f"{name}/{turn}" for turn in turns]


async def finish(plane: Any, name: str, keys: list[str]) -> None:
    rows = list((await plane.get_packed(CAPTURE, keys)).values())
    row = {column: concatenate([it[column] for it in rows]) for column in rows[0]}
    await plane.put_packed(TRAIN, {name: row}, {"run": 0})
    await plane.clear(CAPTURE, keys)


async def chunk_keys() -> list[str]:
    return list((await tq.async_kv_list(cells.CHUNKS)).get(cells.CHUNKS, ()))


async def stored_tokens() -> int:
    read = await calls.read_cells(cells.CHUNKS, await chunk_keys())
    return sum(len(array("i", cells.ChunkCell(*fields).data)) for fields in read.values())


async def content(plane: Any) -> str:
    """Return every tag and row as text that also shows the types of their values."""
    found = []
    for partition in (CAPTURE, TRAIN):
        tags = await plane.keys(partition)
        rows = await plane.get_rows(partition, tags)
        found += [(partition, key, tags[key], sorted(rows[key].items())) for key in sorted(tags)]
    return repr(found)


async def save(store: FolderStore, part: DataPlanePart) -> dict[str, Any]:
    seen, draft, _ = await attempt(store, part, {})
    await part.precopy(seen)
    facts = dict(await part.cut(seen))
    await publish(store, draft, part, facts)
    return facts


async def restored(store: FolderStore, part: DataPlanePart) -> DataPlanePart:
    restore, _ = await newest(store, part)
    await part.restore(restore)
    await part.resume(restore)
    return part


async def put_past_the_plane(partition: str, key: str, column: str, values: list[float]) -> None:
    fields = TensorDict({column: jagged(torch.tensor(values, dtype=torch.float64))}, batch_size=1)
    await tq.async_kv_batch_put([key], partition, fields)


def intercept(
    monkeypatch: pytest.MonkeyPatch, name: str, nth: int, action: Callable[[], Awaitable[None]]
) -> None:
    """Run the action before the nth call of a function in `calls`."""
    real, counts = getattr(calls, name), Counter[str]()

    async def wrapper(*args: Any, **options: Any) -> Any:
        counts[name] += 1
        if counts[name] == nth:
            await action()
        return await real(*args, **options)

    monkeypatch.setattr(calls, name, wrapper)


KEYS, PROCESSES = st.sampled_from("abc"), st.integers(0, 1)
SEQUENCES = st.lists(st.integers(0, 1), min_size=1, max_size=3)
STEPS = st.one_of(
    st.tuples(st.just("capture"), PROCESSES, KEYS, SEQUENCES, KEYS),
    st.tuples(st.sampled_from(["put", "plain"]), PROCESSES, KEYS, SEQUENCES),
    st.tuples(st.sampled_from(["clear", "finish", "copy", "train"]), PROCESSES, KEYS),
    st.tuples(st.sampled_from(["sweep", "save", "restore"]), PROCESSES),
)


async def apply(plane: Any, kind: str, key: str, blocks: Any = (), base: str = "") -> None:
    ids = [token + block for block in blocks for token in IDS[:TURN]]
    row = call(len(blocks) - 1, ids)
    if kind == "capture":
        await plane.put_capture(key, row, SharedPrefix(base, TURN))  # The hint is often wrong.
    elif kind == "put":
        await plane.put(key, row)
    elif kind == "plain":
        await plane.put_rows(CAPTURE, {key: row}, {"blocks": len(blocks)})
    elif kind in ("clear", "train"):
        await plane.clear(CAPTURE if kind == "clear" else TRAIN, [key])
    elif keys := sorted(await plane.keys(CAPTURE)):
        if kind == "finish":
            await finish(plane, key, keys[:2])
        else:
            copy = (await plane.get_packed(CAPTURE, keys[:1]))[keys[0]]
            await plane.put_packed(CAPTURE, {key: copy}, {"copy": True})


def test_any_history_reads_like_the_memory_plane(
    new_plane: NewPlane, tmp_path_factory: pytest.TempPathFactory
) -> None:
    planes = [new_plane(), new_plane()]  # State cached from earlier examples must not matter.

    async def main(steps: list[tuple[Any, ...]]) -> None:
        await reset(planes[0])
        store, oracle = await open_store(tmp_path_factory.mktemp("root")), MemoryDataPlane()
        part = TransferQueueRows(planes[0])
        for kind, process, *arguments in [*steps, ("restore", 1)]:
            if kind == "sweep":
                await planes[process].sweep()
            elif kind in ("save", "restore"):
                await save(store, part)
                if kind == "restore":
                    await restored(store, part)
            else:
                await apply(planes[process], kind, *arguments)
                await apply(oracle, kind, *arguments)
        reader = new_plane()
        assert await content(reader) == await content(planes[1]) == await content(oracle)
        reader.close()
        await reset(planes[1])
        assert await chunk_keys() == []
        await store.close()

    @settings(max_examples=max(1, settings().max_examples // 8), deadline=None)
    @given(st.lists(STEPS, min_size=4, max_size=12))
    @example([("put", 0, "a", [0]), ("clear", 1, "a"), ("sweep", 1), ("put", 0, "b", [0, 1])])
    @example([("put", 0, "a", [0]), ("put", 0, "b", [0, 1]), ("put", 1, "a", [1]), ("sweep", 1)])
    @example([("put", 0, "a", [0]), ("plain", 0, "a", [1]), ("save", 0), ("put", 1, "a", [0, 0])])
    def check(steps: list[tuple[Any, ...]]) -> None:
        asyncio.run(main(steps))

    check()


@pytest.mark.parametrize("kind", KINDS)
async def test_turns_siblings_forks_and_training_rows_share_tokens_across_a_restore(
    new_plane: NewPlane, store: FolderStore, kind: type[DataPlanePart]
) -> None:
    policy, trainer = new_plane(), new_plane()
    keys = await play(policy, "a", range(6))
    await play(policy, "sibling", range(2), IDS[:TURN] + IDS[-TURN:])
    parent = await trainer.get_packed(CAPTURE, keys[:3])
    await trainer.put_packed(CAPTURE, {f"fork/{n}": parent[f"a/{n}"] for n in range(3)}, {})
    await finish(trainer, "a", keys)
    assert await stored_tokens() == 7 * TURN
    before = await content(new_plane())
    await save(store, kind(trainer))

    await restored(store, kind(new_plane()))
    assert await content(new_plane()) == before
    await play(new_plane(), "fork", range(3, 4), IDS[: 3 * TURN] + IDS[-TURN:])
    await play(policy, "sibling", range(2, 3), IDS[:TURN] + IDS[-TURN:] + IDS[:TURN])
    await trainer.sweep()
    assert await stored_tokens() == 9 * TURN


async def test_unpacked_rows_from_an_earlier_release_are_packed_on_restore(
    new_plane: NewPlane, store: FolderStore
) -> None:
    class Released(DataPlanePart):
        def _to_record(self, key: str, tag: Any, row: Any) -> Any:
            return RowRecord(key, json.dumps(tag), json.dumps(unpack_row(row)))

    memory = MemoryDataPlane()
    await play(memory, "a", range(4))
    await save(store, Released(memory))
    part = await restored(store, TransferQueueRows(new_plane()))
    assert await content(part.plane) == await content(memory)
    assert await stored_tokens() == 4 * TURN


async def test_the_queues_checkpoint_is_read_without_the_queue(
    new_plane: NewPlane, store: FolderStore
) -> None:
    plane = new_plane()
    keys = await play(plane, "a", range(3))
    await plane.put_rows(CAPTURE, {"plain": call(0)}, {})
    await plane.clear(CAPTURE, keys[:1])
    await save(store, part := TransferQueue(plane))
    restore, _ = await newest(store, part)
    expected = {"a/1": call(1), "a/2": call(2), "plain": call(0)}
    assert rows_in(restore.saved(), CAPTURE, [*keys, "plain"]) == expected


async def test_training_rows_have_plain_columns_by_default_and_share_tokens_in_snapshots(
    new_plane: NewPlane, store: FolderStore
) -> None:
    async def direct(key: str) -> dict[str, str]:
        batch = await tq.async_kv_batch_get(key, TRAIN)
        return {name: exact(batch.get(name)) for name in sorted(batch.keys())}

    plane = new_plane(pack_training_rows=False)
    await finish(plane, "a", await play(plane, "a", range(5)))
    await plane.put_rows(TRAIN, {"plain": (await plane.get_rows(TRAIN, ["a"]))["a"]}, {})
    before = await direct("plain")
    assert await direct("a") == before
    await save(store, part := TransferQueueRows(plane))
    saved = SavedRows((await newest(store, part))[0].saved(), "")
    assert all("prompt_token_ids" in record.packed for record in saved.records(TRAIN))
    await restored(store, TransferQueueRows(new_plane()))
    assert await direct("a") == await direct("plain") == before


@pytest.mark.parametrize("pack", [False, True])
async def test_unchanged_rows_are_written_once_also_across_a_restore(
    new_plane: NewPlane, store: FolderStore, pack: bool
) -> None:
    written = list[str]()

    class Counted(TransferQueueRows):
        def _to_record(self, key: str, tag: Any, row: Any) -> Any:
            written.append(key)
            return super()._to_record(key, tag, row)

    # The store shares a file between snapshots only if the file is large enough.
    large = {"logprobs": [random.random() for _ in range(40_000)]}
    plane = new_plane(pack_training_rows=pack)
    await plane.put_packed(TRAIN, {"t": large}, {"run": 0})
    await plane.put("c", large)
    await save(store, part := Counted(plane))
    await plane.put("new", call(0))
    await save(store, part)
    assert written == ["t", "c", "new"]
    await store.close()
    reopened = await open_store(store.root.parent)
    await restored(reopened, part := Counted(new_plane(pack_training_rows=pack)))
    written.clear()
    await save(reopened, part)
    await reopened.close()
    assert written == []


@pytest.mark.parametrize("pack", [False, True])
@pytest.mark.parametrize("partition", [TRAIN, CAPTURE])
async def test_columns_that_other_clients_write_after_the_precopy_are_saved(
    new_plane: NewPlane, store: FolderStore, partition: str, pack: bool
) -> None:
    plane = new_plane(pack_training_rows=pack)
    await plane.put_packed(partition, {"k": call(0)}, {})
    part = TransferQueueRows(plane)
    for values in ([1.0], [2.0]):
        seen, draft, _ = await attempt(store, part, {})
        await part.precopy(seen)
        await put_past_the_plane(partition, "k", "advantages", values)
        await put_past_the_plane(partition, "k", "logprobs", values)
        await publish(store, draft, part, await part.cut(seen))
        for _ in ("before", "after"):
            assert await plane.get_rows(partition, ["k"]) == {"k": call(0) | {"logprobs": values}}
            batch = await tq.async_kv_batch_get("k", partition, "advantages")
            assert batch["advantages"][0].tolist() == values
            await restored(store, part)
    await plane.put_packed(partition, {"k": call(1)}, {})
    assert await plane.get_rows(partition, ["k"]) == {"k": call(1)}


async def test_a_column_that_changes_and_changes_back_during_a_precopy_is_not_saved_stale(
    new_plane: NewPlane, store: FolderStore, monkeypatch: pytest.MonkeyPatch
) -> None:
    plane = new_plane()
    await plane.put_rows(TRAIN, {"k": {"x": [1.0]}}, {})
    seen, draft, _ = await attempt(store, part := TransferQueueRows(plane), {})
    intercept(monkeypatch, "find", 2, lambda: put_past_the_plane(TRAIN, "k", "x", [2.0]))
    await part.precopy(seen)
    assert await plane.get_rows(TRAIN, ["k"]) == {"k": {"x": [2.0]}}
    await put_past_the_plane(TRAIN, "k", "x", [1.0])
    await publish(store, draft, part, await part.cut(seen))
    await restored(store, part)
    assert await plane.get_rows(TRAIN, ["k"]) == {"k": {"x": [1.0]}}


@pytest.mark.parametrize("name", ["write_tags", "write_cells"])
@pytest.mark.parametrize("nth", [1, 2])
@pytest.mark.parametrize("cleared", [["a/0"], ["a/0", "a/1"]])
async def test_a_put_keeps_its_tokens_whenever_its_base_is_cleared_and_swept(
    new_plane: NewPlane, monkeypatch: pytest.MonkeyPatch, name: str, nth: int, cleared: list[str]
) -> None:
    policy, trainer = new_plane(), new_plane()
    await play(policy, "a", range(1))

    async def clear() -> None:
        # After the put's last check, clearing its own row would race inside TransferQueue.
        await trainer.clear(CAPTURE, cleared if nth == 1 else cleared[:1])
        await trainer.sweep()

    intercept(monkeypatch, name, nth, clear)
    await play(policy, "a", range(1, 2))
    await trainer.sweep()
    assert await new_plane().get_rows(CAPTURE, ["a/1"]) == {"a/1": call(1)}
    assert await trainer.keys(CAPTURE) == {"a/1": {}}
    assert await stored_tokens() == 2 * TURN


async def test_a_failed_put_leaves_a_partly_written_row_and_can_be_retried(
    new_plane: NewPlane, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def fail() -> None:
        raise RuntimeError("The controller is unreachable.")

    plane = new_plane()
    intercept(monkeypatch, "write_tags", 2, fail)
    with pytest.raises(OSError, match="unreachable"):
        await plane.put("k", call(0))
    assert (await plane.keys(CAPTURE), await plane.half_born(CAPTURE)) == ({}, ["k"])
    with pytest.raises(KeyError):
        await plane.get_rows(CAPTURE, ["k"])
    await plane.put("k", call(0))
    await plane.sweep()
    assert await plane.get_rows(CAPTURE, ["k"]) == {"k": call(0)}
    assert await stored_tokens() == TURN


@pytest.mark.parametrize("damage", ["deleted", "replaced"])
async def test_a_row_with_damaged_tokens_is_never_read_and_does_not_stop_saves(
    new_plane: NewPlane, store: FolderStore, damage: str
) -> None:
    await play(new_plane(), "a", range(2))
    first = (await chunk_keys())[0]
    await play(new_plane(), "b", range(1))
    if damage == "deleted":
        await tq.async_kv_clear([first], cells.CHUNKS)
    else:
        other = cells.encode(cells.ChunkCell(first, [], 0, bytes(4 * TURN)))
        await calls.write_cells(await calls.find(cells.CHUNKS, [first]), [other])
    with pytest.raises(KeyError, match="a/1"):
        await new_plane().get_rows(CAPTURE, ["a/1"])
    facts = await save(store, TransferQueueRows(new_plane()))
    assert (facts["capture_rows"], facts["half_born"]) == (1, ["capture/a/0", "capture/a/1"])


@pytest.mark.parametrize("late", ["write_cells", "write_tags"])
@pytest.mark.parametrize("successor", ["r", "other"])
async def test_a_row_that_a_late_write_hits_is_never_read_and_does_not_stop_saves(
    new_plane: NewPlane,
    store: FolderStore,
    monkeypatch: pytest.MonkeyPatch,
    late: str,
    successor: str,
) -> None:
    write, sent = getattr(calls, late), list[tuple[Any, ...]]()
    with monkeypatch.context() as patch:
        patch.setattr(calls, late, lambda *message: sent.append(message) or write(*message))
        await play(new_plane(), "r", range(1))
    plane = new_plane()
    await plane.clear(CAPTURE, ["r/0"])
    [key] = await play(plane, successor, range(1), IDS[::-1])
    await play(plane, "untouched", range(1))
    # TransferQueue addresses rows by an index, which it reuses for other keys.
    place = await calls.find(CAPTURE, [key])
    await write(*(place if isinstance(part, calls.KeyLookup) else part for part in sent[-1]))
    with pytest.raises(KeyError):
        await new_plane().get_rows(CAPTURE, [key])
    assert (await save(store, TransferQueueRows(plane)))["half_born"] == [f"capture/{key}"]
    await play(plane, successor, range(1))
    assert await plane.get_rows(CAPTURE, [key]) == {key: call(0)}


@pytest.mark.parametrize("row", [call(1), {"reward": 1.0}])
async def test_a_row_stays_readable_while_it_is_overwritten(
    new_plane: NewPlane, monkeypatch: pytest.MonkeyPatch, row: dict[str, Any]
) -> None:
    writer, reader, write_cells, read = new_plane(), new_plane(), calls.write_cells, list[Any]()

    async def write_and_read(*message: Any) -> None:
        await write_cells(*message)
        read.append(await reader.get_rows(CAPTURE, ["r/0"]))

    await play(writer, "r", range(1))
    monkeypatch.setattr(calls, "write_cells", write_and_read)
    await writer.put_capture("r/0", row, None)
    assert read[-1] == {"r/0": row}


async def test_finishing_lists_keys_only_when_many_tokens_are_unused(
    new_plane: NewPlane, monkeypatch: pytest.MonkeyPatch
) -> None:
    plane, real, listings = new_plane(), calls.list_tags, list[Any]()
    keys = [await play(plane, str(n), range(3), IDS[n:]) for n in range(2)]
    monkeypatch.setattr(packed_rows, "MIN_SWEPT", 12)
    monkeypatch.setattr(calls, "list_tags", lambda *name: listings.append(name) or real(*name))
    for number in range(2):
        await finish(plane, str(number), keys[number])
    assert listings == []
    await plane.clear(TRAIN, ["0", "1"])
    assert len(listings) == 1
    assert await chunk_keys() == []


async def test_only_one_process_sweeps_until_its_lock_expires(
    new_plane: NewPlane, monkeypatch: pytest.MonkeyPatch
) -> None:
    plane = new_plane()
    await plane.clear(CAPTURE, await play(plane, "a", range(1)))
    await calls.find(cells.CHUNKS, [f"{packed_rows.LOCK}{time.time() - 60} other"], create=True)
    await plane.sweep()
    assert await stored_tokens() == TURN
    monkeypatch.setattr(packed_rows, "LOCK_EXPIRY_S", 59)
    await plane.sweep()
    assert await chunk_keys() == []


async def test_concurrent_puts_are_batched_and_a_long_history_takes_few_reads(
    new_plane: NewPlane, monkeypatch: pytest.MonkeyPatch
) -> None:
    plane, counts = new_plane(), Counter[str]()
    for name in ("write_cells", "read_cells"):
        real = getattr(calls, name)
        monkeypatch.setattr(calls, name, lambda *it, n=name, f=real: counts.update([n]) or f(*it))
    # Block the plane's event loop until all puts have arrived.
    plane._loop.call_soon_threadsafe((arrived := threading.Event()).wait)
    puts = [asyncio.create_task(plane.put(f"a/{turn}", call(turn))) for turn in range(16)]
    await asyncio.sleep(0)
    arrived.set()
    await asyncio.gather(*puts)
    assert await new_plane().get_rows(CAPTURE, ["a/15"]) == {"a/15": call(15)}
    assert counts == {"write_cells": 2, "read_cells": 6}
