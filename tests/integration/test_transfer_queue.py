"""The real TransferQueue on a real Ray, saved through a real snapshot folder."""

from __future__ import annotations

import asyncio
import logging
import os
import pickle
import re
import subprocess
import sys
from collections.abc import Awaitable, Callable, Iterator
from pathlib import Path
from typing import Any

import pytest
from attrs import evolve

pytestmark = [pytest.mark.slow, pytest.mark.timeout(300), pytest.mark.xdist_group("ray")]
ray = pytest.importorskip("ray")
torch = pytest.importorskip("torch")

from quiesce.participants.transfer_queue import cluster  # noqa: E402  before transfer_queue: settings

tq = pytest.importorskip("transfer_queue")

from tensordict import TensorDict  # noqa: E402

from quiesce import Config, Engine, Saved  # noqa: E402
from quiesce.checks.conformance.data_plane import ROW, DataPlaneConformance  # noqa: E402
from quiesce.fsm.ports.outcome import Refused, SnapshotRejected, Unavailable  # noqa: E402
from quiesce.participants.data_plane.plane import CAPTURE, TRAIN  # noqa: E402
from quiesce.participants.transfer_queue.participant import TransferQueue  # noqa: E402
from quiesce.participants.transfer_queue.plane import TransferQueuePlane  # noqa: E402
from quiesce.storage.folder.store import FolderStore  # noqa: E402
from tests.conformance.data_planes import KeepsEverything  # noqa: E402
from tests.integration.queue_cluster import TransferQueueCluster  # noqa: E402
from tests.saving import attempt, newest, save  # noqa: E402

GYM = {"gym": {"_rows": {"p1_g0": ["p1_g0/call-1"]}}}


@pytest.fixture(scope="module")
def running() -> Iterator[TransferQueueCluster]:
    ray.init(
        num_cpus=12,
        include_dashboard=False,
        log_to_driver=False,
        logging_level=logging.ERROR,
        object_store_memory=200 * 2**20,
    )
    tq_cluster = TransferQueueCluster()
    yield tq_cluster
    tq_cluster.close()
    ray.shutdown()


def run(
    running: TransferQueueCluster, main: Callable[[TransferQueuePlane], Awaitable[None]]
) -> None:
    async def whole() -> None:
        await main(await running.empty())

    asyncio.run(asyncio.wait_for(whole(), 120))


async def open_store(tmp_path: Path) -> FolderStore:
    store = FolderStore(tmp_path / "snapshots")
    await store.open()
    return store


async def leave_half_born(key: str, partition: str) -> None:
    """Create a key without a tag, like a writer that died after its first call."""
    client = tq.get_client()
    await client.async_kv_retrieve_meta(keys=[key], partition_id=partition, create=True)


async def fill(plane: TransferQueuePlane) -> None:
    await plane.put_rows(TRAIN, {"p0_g0": ROW, "p0_g1": {"token_ids": [9]}}, {"len": 3})
    await plane.put("p1_g0/call-1", ROW)


class TestTransferQueuePlane(DataPlaneConformance):
    @pytest.fixture(autouse=True)
    def _running(self, running: TransferQueueCluster) -> None:
        self.cluster = running

    def run(self, main: Callable[[Any], Awaitable[None]]) -> None:
        run(self.cluster, main)

    def test_keys_without_a_tag_count_as_partly_written_and_cannot_be_read(self) -> None:
        async def main(plane: TransferQueuePlane) -> None:
            await fill(plane)
            await leave_half_born("half", TRAIN)
            assert set(await plane.keys(TRAIN)) == {"p0_g0", "p0_g1"}
            assert await plane.half_born(TRAIN) == ["half"]
            with pytest.raises(KeyError, match="'half'"):
                await plane.get_rows(TRAIN, ["p0_g0", "half"])
            await plane.clear(TRAIN, ["half"])
            assert await plane.half_born(TRAIN) == []

        self.run(main)

    def test_a_column_of_another_type_is_refused_and_named_in_the_error(self) -> None:
        async def main(plane: TransferQueuePlane) -> None:
            await plane.put_rows(TRAIN, {"a": {"x": [1, 2]}}, {})
            with pytest.raises(ValueError, match=r"'b', column 'x': .*float64.*int64"):
                await plane.put_rows(TRAIN, {"b": {"x": [0.5]}}, {})
            assert set(await plane.keys(TRAIN)) == {"a"}

        self.run(main)

    def test_rows_written_by_other_clients_are_read_unchanged(self) -> None:
        async def main(plane: TransferQueuePlane) -> None:
            ids = torch.nested.as_nested_tensor([torch.tensor([1, 2])], layout=torch.jagged)
            fields = TensorDict({"ids": ids}, batch_size=1)
            await asyncio.to_thread(tq.kv_batch_put, ["o"], TRAIN, fields, [{"theirs": 1}])
            assert await plane.keys(TRAIN) == {"o": {"theirs": 1}}
            assert await plane.get_rows(TRAIN, ["o"]) == {"o": {"ids": [1, 2]}}

        self.run(main)

    def test_a_batch_whose_sizes_differ_is_refused(self) -> None:
        async def main(plane: TransferQueuePlane) -> None:
            batch = TensorDict({"x": torch.zeros(2, 3)}, batch_size=2)
            with pytest.raises(ValueError, match=r"1 keys for a batch of size \(2,\)"):
                await plane.put_batch(TRAIN, ["a"], batch, [{}])
            with pytest.raises(ValueError, match="1 tags for 2 keys"):
                await plane.put_batch(TRAIN, ["a", "b"], batch, [{}])

        self.run(main)

    def test_an_unanswered_call_times_out(self) -> None:
        async def main(plane: TransferQueuePlane) -> None:
            deaf = TransferQueuePlane(plane.topology, timeout_s=1e-6)
            try:
                with pytest.raises(TimeoutError, match="did not list keys within 1e-06 s"):
                    await deaf.keys(TRAIN)
            finally:
                deaf.close()
            assert await plane.keys(TRAIN) == {}  # The connection still works.

        self.run(main)


def test_a_saved_dense_batch_takes_at_most_three_times_its_size(
    running: TransferQueueCluster, tmp_path: Path
) -> None:
    rows, numbers = 1000, 128

    async def main(plane: TransferQueuePlane) -> None:
        keys = [f"k{i}" for i in range(rows)]
        x = torch.arange(rows * numbers).reshape(rows, numbers)
        batch = TensorDict({"x": x, "reward": torch.arange(rows) / 2}, batch_size=rows)
        await plane.put_batch(TRAIN, keys, batch, [{"i": i} for i in range(rows)])
        assert await plane.get_rows(TRAIN, ["k7"]) == {"k7": {"x": x[7].tolist(), "reward": 3.5}}
        assert (await plane.keys(TRAIN))["k7"] == {"i": 7}
        store = await open_store(tmp_path)
        await save(store, TransferQueue(plane), {})
        restore, _ = await newest(store, TransferQueue(plane))
        size_bytes = sum(file.size_bytes for file in restore.saved().files())
        assert size_bytes <= 3 * rows * numbers * 8
        await store.close()

    run(running, main)


def test_a_snapshot_is_restored_into_a_fresh_transfer_queue(
    running: TransferQueueCluster, tmp_path: Path
) -> None:
    async def before(plane: TransferQueuePlane) -> None:
        await fill(plane)
        await plane.put_rows("other", {"kept": {"x": [1]}}, {})
        await leave_half_born("half", CAPTURE)
        store = await open_store(tmp_path)
        facts = await save(store, TransferQueue(plane), GYM)
        assert facts == {
            "train_rows": 2,
            "capture_rows": 1,
            "half_born": ["capture/half"],
            "restarts": {},
        }
        await store.close()

    async def after() -> None:
        part = TransferQueue(running.plane)
        store = await open_store(tmp_path)
        restore, operation = await newest(store, part)
        assert await part.restore(restore) == {
            "train_rows": 2,
            "capture_rows": 1,
            "_train": {"p0_g0": {"len": 3}, "p0_g1": {"len": 3}},
            "_capture": ["p1_g0/call-1"],
        }
        keep = {"keep_train": ["p0_g0"], "keep_capture": ["p1_g0/call-1"]}
        operation.facts["controller"] = keep
        await part.reconcile(restore)
        assert await part.plane.get_rows(TRAIN, await part.plane.keys(TRAIN)) == {"p0_g0": ROW}
        assert await part.plane.get_rows(CAPTURE, ["p1_g0/call-1"]) == {"p1_g0/call-1": ROW}
        assert await part.plane.get_rows("other", ["kept"]) == {"kept": {"x": [1]}}
        assert await part.plane.half_born(CAPTURE) == []
        assert TransferQueue.inspect(restore.saved())["half_born"] == 1
        await part.plane.put("p2_g0/call-1", ROW)  # A new row must not reuse a restored index.
        assert (await part.plane.get_rows(CAPTURE, ["p1_g0/call-1"]))["p1_g0/call-1"] == ROW
        await store.close()

    run(running, before)
    running.fresh()
    asyncio.run(asyncio.wait_for(after(), 120))


@pytest.mark.parametrize("rolled_back", [False, True])
def test_a_snapshot_is_restored_into_a_surviving_transfer_queue(
    running: TransferQueueCluster, tmp_path: Path, rolled_back: bool
) -> None:
    """A restore sets the rows written since the save aside, and a rollback returns them (R9)."""

    async def main(plane: TransferQueuePlane) -> None:
        await fill(plane)
        store = await open_store(tmp_path)
        part = TransferQueue(plane)
        await save(store, part, GYM)
        await plane.clear(TRAIN, ["p0_g0"])
        await plane.put_rows(TRAIN, {"p9_g0": ROW}, {"len": 9})
        await plane.put("p9_g1/call-4", ROW)
        left = await part._list()
        restore, operation = await newest(store, part)
        said = await part.restore(restore)
        assert (said["_train"].keys(), said["_capture"]) == (
            {"p0_g0", "p0_g1"},
            ["p1_g0/call-1"],
        )
        if rolled_back:
            await part.rollback(restore)
            assert await part._list() == left
            assert await plane.get_rows(TRAIN, ["p9_g0"]) == {"p9_g0": ROW}
        else:
            keep = {"keep_train": ["p0_g0", "p0_g1"], "keep_capture": ["p1_g0/call-1"]}
            operation.facts["controller"] = keep
            await part.reconcile(restore)
            await part.resume(restore)
            assert await plane.get_rows(TRAIN, ["p0_g0"]) == {"p0_g0": ROW}
            await plane.put("p2_g0/call-1", ROW)
            rows = await plane.get_rows(CAPTURE, ["p1_g0/call-1", "p2_g0/call-1"])
            assert rows == {"p1_g0/call-1": ROW, "p2_g0/call-1": ROW}
        await store.close()

    run(running, main)


def test_a_missing_row_leaves_its_rollout_out(
    running: TransferQueueCluster, tmp_path: Path
) -> None:
    async def main(plane: TransferQueuePlane) -> None:
        store = await open_store(tmp_path)
        part = TransferQueue(plane)
        seen, _, _ = await attempt(store, part, GYM)
        assert (await part.cut(seen))["restarts"] == {"p1_g0": "row_missing"}
        await store.close()

    run(running, main)


def test_the_cut_fails_if_the_disk_is_full_or_a_row_changes(
    running: TransferQueueCluster, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def main(plane: TransferQueuePlane) -> None:
        await fill(plane)
        store = await open_store(tmp_path)
        part = TransferQueue(plane)
        real = tq.save_checkpoint

        def with_a_stray_clear(folder: Path) -> None:
            real(folder)
            tq.kv_clear("p0_g1", TRAIN)

        def full(folder: Path) -> None:
            raise RuntimeError("No space left on device")

        for save_checkpoint, error, words in (
            (with_a_stray_clear, Refused, "moved_during_cut"),
            (full, OSError, "No space left"),
        ):
            monkeypatch.setattr(tq, "save_checkpoint", save_checkpoint)
            seen, _, _ = await attempt(store, part, GYM)
            with pytest.raises(error, match=words):
                await part.cut(seen)
        await store.close()

    run(running, main)


def test_a_save_thread_that_outlives_its_deadline_is_still_tracked(
    running: TransferQueueCluster, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def main(plane: TransferQueuePlane) -> None:
        await fill(plane)
        store = await open_store(tmp_path)
        part = TransferQueue(plane)
        client, loop = tq.get_client(), asyncio.get_running_loop()
        real = client.save_controller_checkpoint  # This is the first write to the folder.
        begun, go_on = asyncio.Event(), asyncio.Event()

        def slow(path: str) -> None:
            loop.call_soon_threadsafe(begun.set)
            asyncio.run_coroutine_threadsafe(go_on.wait(), loop).result()
            real(path)

        monkeypatch.setattr(client, "save_controller_checkpoint", slow)
        seen, draft, operation = await attempt(store, part, GYM)
        threads: list[asyncio.Future[Any]] = []
        operation.left_behind = lambda _, thread: threads.append(thread)
        cut = asyncio.create_task(part.cut(seen))
        await begun.wait()
        cut.cancel()  # The engine does this at the deadline.
        with pytest.raises(asyncio.CancelledError):
            await cut
        (left,) = threads  # The engine skips saves until this thread has ended.
        await plane.put("p2/call-0", ROW)  # The event loop and the plane still work meanwhile.
        await store.discard(draft)
        go_on.set()
        await asyncio.wait([left])
        assert not (store.root / draft.name).exists()  # The thread did not recreate the folder.
        monkeypatch.undo()
        await save(store, part, GYM)
        await store.close()

    run(running, main)


def test_a_save_that_begins_too_late_does_not_recreate_its_folder(
    running: TransferQueueCluster, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def main(plane: TransferQueuePlane) -> None:
        store = await open_store(tmp_path)
        part = TransferQueue(plane)
        seen, draft, operation = await attempt(store, part, {})
        real = operation.in_thread

        async def late(function: Callable[[], Any]) -> Any:
            await store.discard(draft)
            return await real(function)

        monkeypatch.setattr(operation, "in_thread", late)
        with pytest.raises(FileNotFoundError, match="its save ended"):
            await part.cut(seen)
        assert not (store.root / draft.name).exists()
        await store.close()

    run(running, main)


def test_a_different_topology_is_refused_and_nothing_changes(
    running: TransferQueueCluster, tmp_path: Path
) -> None:
    async def main(plane: TransferQueuePlane) -> None:
        await fill(plane)
        store = await open_store(tmp_path)
        await save(store, TransferQueue(plane), GYM)
        await running.empty()

        await plane.put_rows("other", {"x": ROW}, {})
        restore, _ = await newest(store, part := TransferQueue(plane))
        alike, plane.topology = plane.topology, evolve(plane.topology, units=3)
        try:
            with pytest.raises(Refused, match="units 2 saved, 3 here"):
                await part.restore(restore)
            with pytest.raises(SnapshotRejected, match="units"):
                await newest(store, part)  # The fingerprint differs, so no file needs to be read.
        finally:
            plane.topology = alike
        await part.rollback(restore)
        assert set(await plane.keys("other")) == {"x"}
        assert len(await plane.listing()) == 1
        await store.close()

    run(running, main)


@pytest.mark.parametrize("left", ["committed", "half_born"])
def test_a_restore_removes_capture_rows_from_surviving_policy_servers(
    running: TransferQueueCluster, tmp_path: Path, left: str
) -> None:
    async def main(plane: TransferQueuePlane) -> None:
        await fill(plane)
        before = await plane.listing()
        store = await open_store(tmp_path)
        await save(store, TransferQueue(plane), GYM)
        await running.empty()
        if left == "half_born":
            await leave_half_born("p9/call-9", CAPTURE)
        else:
            await plane.put("p9/call-9", ROW)
        restore, _ = await newest(store, part := TransferQueue(plane))
        await part.restore(restore)
        assert await plane.listing() == before
        await store.close()

    run(running, main)


def test_rollback_empties_what_was_loaded_and_a_second_restore_is_the_same(
    running: TransferQueueCluster, tmp_path: Path
) -> None:
    async def main(plane: TransferQueuePlane) -> None:
        await fill(plane)
        await leave_half_born("half", CAPTURE)
        store = await open_store(tmp_path)
        await save(store, TransferQueue(plane), GYM)
        await running.empty()
        part = TransferQueue(plane)
        said = []
        for _ in range(2):
            restore, _ = await newest(store, part)
            said.append(await part.restore(restore))
            await part.rollback(restore)
            assert len(await plane.listing()) == 0
        assert said[0] == said[1]
        await store.close()

    run(running, main)


def test_one_flipped_bit_in_any_file_is_refused_before_anything_is_unpickled(
    running: TransferQueueCluster, tmp_path: Path
) -> None:
    async def main(plane: TransferQueuePlane) -> None:
        await fill(plane)
        store = await open_store(tmp_path)
        part = TransferQueue(plane)
        await save(store, part, GYM)
        files = [file for file in store.root.glob("snapshot_*/data_plane/**/*") if file.is_file()]
        assert {"controller_state.pkl", "transfer_queue.json"} < {file.name for file in files}
        for file in files:
            content = file.read_bytes()
            for at in range(0, len(content), 1 + len(content) // 16):
                file.write_bytes(content[:at] + bytes([content[at] ^ 1]) + content[at + 1 :])
                with pytest.raises(SnapshotRejected, match=re.escape(file.name)):
                    await newest(store, part)
            file.write_bytes(content)
        await store.close()

    run(running, main)


class Evil:
    """An object that creates the file `sentinel` when it is unpickled."""

    def __init__(self, sentinel: Path) -> None:
        self.sentinel = sentinel

    def __reduce__(self) -> Any:
        return Path.touch, (self.sentinel,)


@pytest.mark.parametrize("file", ["controller_state", "TQ_STORAGE_UNIT"])
def test_a_pickle_swapped_in_after_verification_is_never_loaded(
    running: TransferQueueCluster, tmp_path: Path, file: str
) -> None:
    """Fencing can take minutes between verification and loading. The files keep their sizes."""
    sentinel = tmp_path / "loaded"

    async def main(plane: TransferQueuePlane) -> None:
        await fill(plane)
        store = await open_store(tmp_path)
        part = TransferQueue(plane)
        await save(store, part, GYM)
        plane = await running.empty()
        restore, _ = await newest(store, part)
        pickles = list(store.root.glob(f"snapshot_*/data_plane/checkpoint/**/*{file}*.pkl"))
        for path in pickles:
            content, evil = path.read_bytes(), pickle.dumps(Evil(sentinel))
            assert len(evil) < len(content)
            path.write_bytes(evil.ljust(len(content), b"\0"))
        assert pickles
        with pytest.raises(SnapshotRejected, match="its SHA-256 is not the manifest's"):
            await part.restore(restore)
        await store.close()
        assert not len(await plane.listing())

    run(running, main)
    assert not sentinel.exists()


def test_a_failed_load_requires_a_fresh_start(
    running: TransferQueueCluster, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def main(plane: TransferQueuePlane) -> None:
        await fill(plane)
        store = await open_store(tmp_path)
        await save(store, TransferQueue(plane), GYM)
        await running.empty()
        restore, _ = await newest(store, part := TransferQueue(plane))

        def torn(folder: Path) -> None:
            raise RuntimeError("unit 1: pickle data was truncated")

        monkeypatch.setattr(tq, "load_checkpoint", torn)
        with pytest.raises(Refused, match=r"fresh_start_needed: .*unit 1"):
            await part.restore(restore)
        monkeypatch.undo()
        for again in (part.restore, part.rollback):
            with pytest.raises(Refused, match="fresh_start_needed"):
                await again(restore)

        monkeypatch.setattr(tq, "load_checkpoint", lambda folder: None)
        with pytest.raises(Refused, match="keys or tags differ"):
            await TransferQueue(plane).restore(restore)
        await store.close()

    run(running, main)


POLICY_SERVER = """
import asyncio, sys
from quiesce.participants.transfer_queue.cluster import TransferQueueSink

async def main():
    sink = TransferQueueSink(sys.argv[1], timeout_s=20)
    await sink.put("p7_g2/call-1", {"token_ids": [1, 2], "logprobs": [-0.5, -1.0]})
    sink.close()

asyncio.run(main())
"""


def test_a_policy_server_in_another_process_writes_its_rows(running: TransferQueueCluster) -> None:
    async def main(plane: TransferQueuePlane) -> None:
        address = ray.get_runtime_context().gcs_address
        done = await asyncio.to_thread(
            subprocess.run,
            [sys.executable, "-c", POLICY_SERVER, address],
            env={**os.environ, "PYTHONWARNINGS": "ignore"},
            capture_output=True,
            text=True,
            timeout=100,
            check=False,
        )
        assert done.returncode == 0, done.stderr
        row = {"token_ids": [1, 2], "logprobs": [-0.5, -1.0]}
        assert await plane.get_rows(CAPTURE, ["p7_g2/call-1"]) == {"p7_g2/call-1": row}

    run(running, main)


NEW_TRAINER = """
import asyncio, sys
from quiesce import Config, Engine, FolderStore
from quiesce.transfer_queue import TransferQueue, connect, stop
from tests.conformance.data_planes import KeepsEverything

async def main(plane):
    engine = Engine(Config(), FolderStore(sys.argv[2]), [TransferQueue(plane), KeepsEverything()])
    await engine.restore()
    print(sorted(await plane.keys("train")))
    await engine.close()

plane = connect(sys.argv[1])
asyncio.run(main(plane))
stop(plane)
"""


def test_a_new_trainer_restores_into_the_old_trainers_queue_and_can_stop_it(
    running: TransferQueueCluster, tmp_path: Path
) -> None:
    async def main(plane: TransferQueuePlane) -> None:
        await fill(plane)
        store = FolderStore(tmp_path / "snapshots")
        engine = Engine(Config(), store, [TransferQueue(plane), KeepsEverything()])
        assert isinstance(await engine.save(), Saved)
        await engine.close()
        await plane.put_rows(TRAIN, {"later": ROW}, {})

    run(running, main)
    address = ray.get_runtime_context().gcs_address
    done = subprocess.run(
        [sys.executable, "-c", NEW_TRAINER, address, str(tmp_path / "snapshots")],
        env={**os.environ, "PYTHONWARNINGS": "ignore"},
        capture_output=True,
        text=True,
        timeout=200,
        check=False,
    )
    try:
        assert done.returncode == 0, done.stderr
        assert done.stdout.splitlines()[-1] == "['p0_g0', 'p0_g1']"
        assert not ray.util.list_named_actors(all_namespaces=True)
    finally:
        running.fresh()


def test_a_storage_unit_that_died_is_named(running: TransferQueueCluster) -> None:
    async def main(plane: TransferQueuePlane) -> None:
        assert await plane.gone() == []
        units = ray.util.list_named_actors(all_namespaces=True)
        (name, namespace) = next(unit.values() for unit in units if "#1" in unit["name"])
        unit = ray.get_actor(name, namespace)
        info = await asyncio.to_thread(ray.get, unit.get_zmq_server_info.remote())
        ray.kill(unit)
        while not (gone := await plane.gone()):  # noqa: ASYNC110  Ray kills without an answer
            await asyncio.sleep(0.1)
        assert gone == [f"storage unit {info.id} at {info.ip}:{info.ports['put_get_socket']}"]

    try:
        run(running, main)
    finally:
        running.fresh()


def test_errors_for_too_few_cpus_and_a_second_start_give_the_remedy(
    running: TransferQueueCluster,
) -> None:
    with pytest.raises(ValueError, match=r"connect\(\)"):
        cluster.start(2)
    running.close()
    try:
        with pytest.raises(Unavailable, match="No TransferQueue"):
            cluster.connect()
        with pytest.raises(ValueError, match=r"21 free CPUs.*num_cpus=23"):
            cluster.start(20)
    finally:
        running.plane = cluster.start(2, timeout_s=20)
