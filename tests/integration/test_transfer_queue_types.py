"""Every value that TransferQueue accepts is restored with the same value and type.

These tests run a real TransferQueue in threads, without Ray.
"""

from __future__ import annotations

import asyncio
import base64
import pickle
import re
from collections.abc import Awaitable, Callable, Iterator
from fractions import Fraction
from pathlib import Path
from typing import Any

import pytest

# A process has only one TransferQueue client, so these tests must not run alongside the Ray tests.
pytestmark = [pytest.mark.slow, pytest.mark.timeout(300), pytest.mark.xdist_group("ray")]
pytest.importorskip("ray")
torch = pytest.importorskip("torch")

from quiesce.participants.transfer_queue import participant as participants  # noqa: E402  settings

tq = pytest.importorskip("transfer_queue")

import numpy as np  # noqa: E402
from tensordict import TensorDict  # noqa: E402
from tensordict.tensorclass import NonTensorStack  # noqa: E402

from quiesce import Config, Engine, FolderStore  # noqa: E402
from quiesce.fsm.ports.outcome import Skipped, SkipReason, SnapshotRejected  # noqa: E402
from quiesce.participants.data_plane.participant import DataPlanePart  # noqa: E402
from quiesce.participants.data_plane.plane import TRAIN  # noqa: E402
from quiesce.participants.transfer_queue.participant import (  # noqa: E402
    TransferQueue,
    TransferQueueRows,
)
from quiesce.participants.transfer_queue.plane import TransferQueuePlane  # noqa: E402
from tests.integration.queue_values import KINDS, empty, exact, jagged, open_store  # noqa: E402
from tests.local_queue import local_queue  # noqa: E402
from tests.saving import attempt, newest, save  # noqa: E402

NUMBERS = ["bool", "uint8", "int8", "int16", "int32", "int64"]
NUMBERS += ["float16", "bfloat16", "float32", "float64"]
NUMBERS += ["complex64"]
UNREADABLE = ["uint16", "uint64", "float8_e4m3fn"]  # torch cannot unpickle these types.
OBJECTS: dict[str, Any] = {
    "none": None,
    "text": "ä",
    "number": 0.5,
    "dict": {"a": [1, {"b": None}]},
    "messages": [{"role": "user", "content": "x"}],
    "numbers": [1, 2],
    "no": [],
    "bytes": b"ab",
    "array": np.arange(3, dtype=np.float32),
    "tensors": {"pixels": torch.ones(2, dtype=torch.bfloat16)},
    "keys": {1: 2},
    "odd": {"pixels": torch.ones(2, dtype=torch.uint16)},
    "fraction": Fraction(1, 3),
}


@pytest.fixture(scope="module")
def running() -> Iterator[TransferQueuePlane]:
    with local_queue() as (plane, _):
        yield plane


def run(main: Callable[[], Awaitable[None]]) -> None:
    asyncio.run(asyncio.wait_for(main(), 120))


def put(keys: list[str], tags: list[dict[str, Any]], **fields: Any) -> None:
    """Write rows directly to TransferQueue, like a program that does not use quiesce."""
    tq.kv_batch_put(keys, TRAIN, TensorDict(fields, batch_size=len(keys)), tags)


def everything() -> dict[str, Any]:
    """Return every cell and tag from TransferQueue, read row by row because a batch casts them."""
    found: dict[str, Any] = {}
    for key, tag in tq.kv_list(TRAIN).get(TRAIN, {}).items():
        batch = tq.kv_batch_get(key, TRAIN)
        found[key] = repr(tag), {name: exact(batch.get(name)) for name in sorted(batch.keys())}
    return found


@pytest.mark.parametrize("kind", KINDS)
def test_every_type_survives_a_save_and_restore(
    running: TransferQueuePlane, tmp_path: Path, kind: type[DataPlanePart]
) -> None:
    async def main() -> None:
        await empty(running)
        numbers = [*NUMBERS, *(UNREADABLE if kind is TransferQueueRows else ())]
        objects = OBJECTS if kind is TransferQueueRows else {**OBJECTS, "odd": 1}
        for name in numbers:
            dtype = getattr(torch, name)
            cells = [torch.tensor([0, 1, 3]).to(dtype), torch.zeros(0).to(dtype)]
            pair = torch.ones(2, 2, 3).to(dtype)
            fields = {"list": jagged(*cells), "pair": pair, "one": torch.ones(2).to(dtype)}
            fields = {f"{column}_{name}": value for column, value in fields.items()}
            put(
                [f"{name}/0", f"{name}/1"],
                [{"reward": float("nan")}, {"at": Fraction(1, 2)}],
                **fields,
            )
        for name, value in objects.items():
            put([name], [{"its": "tag"}], **{f"object_{name}": NonTensorStack(value)})
        put(["mixed/0", "mixed/1"], [{"a": 1}] * 2, mixed=NonTensorStack(None, torch.ones(2)))
        # Write a row through quiesce, with a column left over from its earlier version and a
        # column that another client adds.
        await running.put_rows(TRAIN, {"ours": {"x": [1, 2], "old": [0.5]}}, {"len": 2})
        await running.put_rows(TRAIN, {"ours": {"x": [3], "none": []}}, {"len": 1})
        put(["ours"], [{}], values=torch.ones(1, 2))
        before, rows = everything(), await running.get_rows(TRAIN, ["ours"])
        assert len(before) == 2 * len(numbers) + len(objects) + 3

        store = await open_store(tmp_path)
        await save(store, kind(running), {})
        await empty(running)
        restore, _ = await newest(store, part := kind(running))
        await part.restore(restore)
        assert everything() == before
        assert await running.get_rows(TRAIN, ["ours"]) == rows == {"ours": {"x": [3], "none": []}}
        await store.close()

    run(main)


def test_a_column_that_could_not_be_loaded_skips_the_save_and_is_named(
    running: TransferQueuePlane, tmp_path: Path
) -> None:
    async def main() -> None:
        await empty(running)
        put(["a"], [{"a": 1}], x=torch.ones(1, 2, dtype=torch.float32).to(torch.uint16))
        engine = Engine(Config(), FolderStore(tmp_path / "snapshots"), [TransferQueue(running)])
        outcome = await engine.save()
        assert isinstance(outcome, Skipped)
        assert "'x' of partition 'train' (torch.uint16)" in outcome.detail
        await engine.close()

    run(main)


@pytest.mark.parametrize("kind", KINDS)
def test_a_rollback_puts_back_the_previous_rows_with_their_types(
    running: TransferQueuePlane, tmp_path: Path, kind: type[DataPlanePart]
) -> None:
    async def main() -> None:
        await empty(running)
        store = await open_store(tmp_path)
        await save(store, kind(running), {})
        put(
            ["lived"], [{"a": 1}], x=torch.ones(1, 2, dtype=torch.bfloat16), no=NonTensorStack(None)
        )
        before = everything()
        restore, _ = await newest(store, part := kind(running))
        await part.restore(restore)
        assert everything() == {}
        await part.rollback(restore)
        assert everything() == before
        await store.close()

    run(main)


class Evil:
    """An object that creates the file `sentinel` when it is unpickled."""

    def __init__(self, sentinel: Path) -> None:
        self.sentinel = sentinel

    def __reduce__(self) -> Any:
        return Path.touch, (self.sentinel,)


def test_a_pickle_swapped_in_after_verification_is_never_loaded(
    running: TransferQueuePlane, tmp_path: Path
) -> None:
    async def main() -> None:
        await empty(running)
        put(["a"], [{"a": 1}], x=NonTensorStack(b"bytes"))
        store = await open_store(tmp_path)
        await save(store, part := TransferQueueRows(running), {})
        restore, _ = await newest(store, part)
        evil = base64.b64encode(pickle.dumps(Evil(sentinel))).decode()
        changed = 0
        for path in store.root.glob("snapshot_*/data_plane/**/*.jsonl"):
            text = path.read_text()
            path.write_text(re.sub('"pickled":"[^"]+"', f'"pickled":"{evil}"', text))
            changed += path.read_text() != text
        assert changed == 1
        with pytest.raises(SnapshotRejected):
            await part.restore(restore)
        assert not sentinel.exists()
        await store.close()

    sentinel = tmp_path / "loaded"
    run(main)


@pytest.mark.parametrize("keep_cursors", [False, True])
def test_a_restore_makes_consumed_rows_readable_again_unless_cursors_are_kept(
    running: TransferQueuePlane, tmp_path: Path, keep_cursors: bool
) -> None:
    def take() -> int:
        client = tq.get_client()
        meta = client.get_meta(
            data_fields=["x"], batch_size=2, partition_id="steps", mode="fetch", task_name="train"
        )
        return int(meta.size)

    async def main() -> None:
        await empty(running)
        await running.put_rows("steps", {"a": {"x": [1]}, "b": {"x": [2]}}, {})
        assert (take(), take()) == (2, 0)
        store = await open_store(tmp_path)
        await save(store, TransferQueue(running), {})
        restore, _ = await newest(store, part := TransferQueue(running, keep_cursors=keep_cursors))
        await part.restore(restore)
        assert take() == (0 if keep_cursors else 2)
        await store.close()

    run(main)


@pytest.mark.parametrize("kind", KINDS)
def test_a_dead_storage_unit_skips_the_save_and_is_named(
    tmp_path: Path, kind: type[DataPlanePart], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(participants, "HEALTH_CHECK_S", 0.01)

    async def main(plane: TransferQueuePlane, units: list[Any]) -> None:
        engine = Engine(Config(), FolderStore(tmp_path / "snapshots"), [part := kind(plane)])
        await engine.restore(if_none="start")
        info = units[1].get_zmq_server_info()
        seen, _, _ = await attempt(engine.store, part, {})
        units[1].shutdown()
        outcome = await engine.save()
        assert isinstance(outcome, Skipped)
        assert outcome.reason is SkipReason.DATA_PLANE
        assert f"storage unit {info.id} at {info.ip}" in outcome.detail
        assert "quiesce.transfer_queue.stop(plane)" in outcome.detail
        if kind is TransferQueue:  # Also cover a unit that dies while the save is in flight.
            with pytest.raises(OSError, match=f"storage unit {info.id}"):
                await part.cut(seen)
        await engine.close()

    with local_queue() as (plane, units):
        run(lambda: main(plane, units))
