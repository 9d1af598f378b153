"""Restoring an older snapshot on purpose: selection, durability, abandoned snapshots (R9, F6.7)."""

from __future__ import annotations

import asyncio
import json
import time
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Any

import pytest

from quiesce import (
    Anchor,
    BlockingEngine,
    Config,
    Engine,
    FolderStore,
    RestoreFailed,
    Saved,
    SnapshotRejected,
)
from quiesce.checks.memory import Fault, MemoryParticipant
from quiesce.fsm.ports.store import SnapshotSelector
from quiesce.participants.controller.state import Found
from quiesce.participants.data_plane.memory import MemoryDataPlane
from quiesce.participants.data_plane.participant import DataPlanePart
from quiesce.participants.data_plane.plane import CAPTURE, TRAIN
from quiesce.storage.format import names
from quiesce.storage.format.lineage import (
    AbandonedSnapshot,
    LineageRecord,
    abandoned_snapshots,
    eligible,
)
from quiesce.storage.memory.store import MemoryStore
from tests import controller_support, folders, saving
from tests.harness.engine import EngineHarness

CONFIG = Config(keep_latest=5)


def new_trainer(root: Path, config: Config = CONFIG) -> EngineHarness:
    """Its only participant has items that show which snapshot it was restored from."""
    return EngineHarness(
        config,
        everyone=[MemoryParticipant("box")],
        kind=Engine,
        store=FolderStore(root),
        anchor=Anchor(0, "weights 0"),
    )


async def save_steps(trainer: EngineHarness, *steps: int) -> list[str]:
    ids = []
    for step in steps:
        trainer.anchor = Anchor(step, f"weights {step}")
        assert trainer.box.work(f"step {step}")
        ids.append((await trainer.save()).snapshot)
    return ids


def trained(
    tmp_path: Path,
    main: Callable[[EngineHarness, list[str]], Awaitable[None]],
    config: Config = CONFIG,
) -> None:
    """Run `main` on a trainer that has saved snapshots at steps 0, 1 and 2."""

    async def whole() -> None:
        trainer = new_trainer(tmp_path / "root", config)
        await trainer.engine.restore(if_none="start")
        await main(trainer, await save_steps(trainer, 0, 1, 2))
        await trainer.engine.close()

    asyncio.run(asyncio.wait_for(whole(), 30))


async def next_process(trainer: EngineHarness) -> EngineHarness:
    await trainer.engine.close()
    return new_trainer(trainer.store.root)


# -- which one -------------------------------------------------------------------------------------


def test_a_snapshot_can_be_selected_by_id_path_anchor_or_predicate(tmp_path: Path) -> None:
    async def main(trainer: EngineHarness, ids: list[str]) -> None:
        for choice, expected in (
            ({"snapshot": ids[0]}, 0),
            ({"snapshot": trainer.store.root / ids[1]}, 1),
            ({"snapshot": str(trainer.store.root / ids[2])}, 2),
            ({"anchor": Anchor(1, "weights 1")}, 1),
        ):
            found = await trainer.engine.restore(**choice)
            assert (found.snapshot, found.anchor) == (
                ids[expected],
                Anchor(expected, f"weights {expected}"),
            )
            assert trainer.box.items == [f"step {step}" for step in range(expected + 1)]
        await trainer.engine.restore(snapshot=ids[2])
        found = await trainer.engine.restore(anchor=lambda anchor: anchor.step < 2)
        assert found.snapshot == ids[1]

    trained(tmp_path, main)


def test_a_selector_that_matches_no_snapshot_is_rejected_with_an_explanation(
    tmp_path: Path,
) -> None:
    async def main(trainer: EngineHarness, ids: list[str]) -> None:
        with pytest.raises(SnapshotRejected, match=f"holds no such snapshot; there are: {ids[2]}"):
            await trainer.engine.restore(snapshot="snapshot_000009-000009", if_none="start")
        with pytest.raises(SnapshotRejected, match="'latest' is not a snapshot id"):
            await trainer.engine.restore(snapshot="latest")
        with pytest.raises(SnapshotRejected, match="is not a folder in the snapshot root"):
            await trainer.engine.restore(snapshot=f"/etc/{ids[0]}")
        with pytest.raises(SnapshotRejected, match=r"no snapshot has such an anchor.*\(step 2\)"):
            await trainer.engine.restore(anchor=Anchor(2, "other weights"))
        assert isinstance(await trainer.engine.save(), Saved), "nothing was begun"

    trained(tmp_path, main)


@pytest.mark.parametrize(
    ("words", "says"),
    [
        ({"snapshot": 7}, "snapshot must be an id or a path, not a int"),
        ({"anchor": "7"}, "anchor must be an Anchor, or a function"),
        ({"snapshot": "snapshot_000001-000003", "anchor": Anchor(1, "w")}, "not both"),
        ({"token": "snapshot_000001-000003"}, r"restore\(snapshot=\.\.\.\)"),
    ],
)
def test_invalid_restore_arguments_raise_value_error(
    tmp_path: Path, words: dict[str, Any], says: str
) -> None:
    async def main(trainer: EngineHarness, _: list[str]) -> None:
        with pytest.raises(ValueError, match=says):
            await trainer.engine.restore(**words)
        assert isinstance(await trainer.engine.save(), Saved), "nobody was told anything"

    trained(tmp_path, main)


def test_the_blocking_engine_can_restore_a_selected_snapshot(tmp_path: Path) -> None:
    def new() -> BlockingEngine:
        return BlockingEngine(CONFIG, FolderStore(tmp_path / "root"), [MemoryParticipant("box")])

    engine = new()
    engine.restore(if_none="start")
    first, second = engine.save(), engine.save()
    assert isinstance(first, Saved)
    assert isinstance(second, Saved)
    assert engine.restore(snapshot=first.snapshot).snapshot == first.snapshot
    engine.close()
    again = new()
    assert again.restore().snapshot == first.snapshot
    again.close()


# -- what is durable when --------------------------------------------------------------------------


def test_the_selection_survives_a_restart_before_the_next_save(tmp_path: Path) -> None:
    async def main(trainer: EngineHarness, ids: list[str]) -> None:
        await trainer.engine.restore(snapshot=ids[0])
        trainer = await next_process(trainer)
        assert (await trainer.engine.restore()).snapshot == ids[0]
        (new,) = await save_steps(trainer, 1)
        assert new > ids[2], "ids never repeat, and sort after those left behind"
        trainer = await next_process(trainer)
        assert (await trainer.engine.restore()).snapshot == new

    trained(tmp_path, main)


def test_an_abandoned_snapshot_can_be_restored_by_id_but_not_by_anchor(tmp_path: Path) -> None:
    async def main(trainer: EngineHarness, ids: list[str]) -> None:
        await trainer.engine.restore(snapshot=ids[0])
        await save_steps(trainer, 9)
        assert (await trainer.engine.restore(snapshot=ids[2])).snapshot == ids[2]
        assert trainer.box.items == ["step 0", "step 1", "step 2"]
        trainer = await next_process(trainer)
        assert (await trainer.engine.restore()).snapshot == ids[2]
        # A search by anchor covers only the current line.
        with pytest.raises(SnapshotRejected, match="no snapshot has such an anchor"):
            await trainer.engine.restore(anchor=Anchor(9, "weights 9"))

    trained(tmp_path, main)


def test_a_rolled_back_restore_withdraws_the_selection(tmp_path: Path) -> None:
    async def main(trainer: EngineHarness, ids: list[str]) -> None:
        trainer.box.fault("restore", Fault.refuse())
        with pytest.raises(RestoreFailed, match="rolled back"):
            await trainer.engine.restore(snapshot=ids[0])
        (new,) = await save_steps(trainer, 3)
        manifest = trainer.store.root / new / names.MANIFEST
        assert json.loads(manifest.read_bytes())["parent"] == ids[2], (
            "it goes on from what it lived"
        )
        trainer = await next_process(trainer)
        assert (await trainer.engine.restore()).snapshot == new
        assert trainer.box.items == ["step 0", "step 1", "step 2", "step 3"]

    trained(tmp_path, main)


def test_a_new_process_cannot_save_after_its_restore_was_rolled_back(
    tmp_path: Path,
) -> None:
    async def main(trainer: EngineHarness, ids: list[str]) -> None:
        trainer = await next_process(trainer)
        trainer.box.fault("restore", Fault.refuse())
        with pytest.raises(RestoreFailed):
            await trainer.engine.restore(snapshot=ids[0])
        with pytest.raises(ValueError, match=rf"holds {ids[2]}, .* call Engine.restore\(\)"):
            await trainer.engine.save()
        assert (await trainer.engine.restore()).snapshot == ids[2]

    trained(tmp_path, main)


def test_a_draft_of_the_abandoned_line_cannot_be_published_later(tmp_path: Path) -> None:
    async def main() -> None:
        store = await folders.root_with(tmp_path / "root", 2)
        draft = await folders.sealed(store, 7)
        chosen = await store.newest(
            folders.TOPOLOGY,
            folders.FORMATS,
            if_bad="raise",
            wanted=SnapshotSelector(snapshot="snapshot_000001-000001"),
        )
        fence = await store.begin_restore(chosen)
        assert (fence.incarnation, draft.fence.incarnation) == (2, 1)
        assert not (await store.publish(draft)).published
        await store.close()

    asyncio.run(main())


def test_a_controller_that_lost_its_root_cannot_begin_a_restore(tmp_path: Path) -> None:
    async def main() -> None:
        old = await folders.root_with(tmp_path / "root", 1)
        (tmp_path / "root" / "lineage" / "incarnation_000002").touch()
        with pytest.raises(BlockingIOError, match=r"2\) has taken this folder over"):
            await old.begin_restore(None)
        await old.close()

    asyncio.run(main())


# -- what is left behind ---------------------------------------------------------------------------


def record(at: tuple[int, int], restored: tuple[int, int] | None, **more: Any) -> LineageRecord:
    return LineageRecord(at, None if restored is None else snapshot(*restored), **more)


def snapshot(incarnation: int, sequence: int) -> str:
    return f"snapshot_{incarnation:06}-{sequence:06}"


def test_snapshots_abandoned_on_purpose_differ_from_a_replaced_controllers() -> None:
    back = record((2, 1), (1, 2), on_purpose=True)
    went_on = record((3, 1), (2, 4))
    records = [record((1, 0), None), back, record((2, 3), (1, 2)), went_on]
    there = [snapshot(1, 2), snapshot(1, 5), snapshot(2, 4), snapshot(2, 9)]
    assert eligible(there, records) == [snapshot(2, 4), snapshot(1, 2)]
    assert abandoned_snapshots(there, records) == [
        AbandonedSnapshot(snapshot(2, 9), went_on),
        AbandonedSnapshot(snapshot(1, 5), back),
    ]
    assert [entry.on_purpose for entry in abandoned_snapshots(there, records)] == [False, True]


def test_a_line_that_is_restored_again_is_no_longer_abandoned() -> None:
    records = [record((1, 0), None), record((2, 1), (1, 2), on_purpose=True)]
    records += [record((3, 1), (1, 5), on_purpose=True), record((3, 3), (1, 5))]
    there = [snapshot(1, 2), snapshot(1, 5), snapshot(2, 4)]
    assert abandoned_snapshots(there, records) == [AbandonedSnapshot(snapshot(2, 4), records[2])]


def test_abandoned_snapshots_are_pruned_separately(tmp_path: Path) -> None:
    """The newest `keep_latest` abandoned snapshots are retained. Nothing is pruned until the
    current line has a durable snapshot of its own."""

    async def main(trainer: EngineHarness, ids: list[str]) -> None:
        root = trainer.store.root
        trainer.engine.config = Config(keep_latest=1)
        await trainer.engine.restore(snapshot=ids[0])
        assert folders.folders(root, "snapshot") == ids
        for step in (1, 2):
            (new,) = await save_steps(trainer, step)
            assert folders.folders(root, "snapshot") == [ids[2], new]

    trained(tmp_path, main)


def test_a_lineage_record_has_the_time_of_the_restore(tmp_path: Path) -> None:
    async def main(trainer: EngineHarness, ids: list[str]) -> None:
        begun_s = time.time()
        await trainer.engine.restore(snapshot=ids[0])
        left = abandoned_snapshots(trainer.store._root.snapshots(), trainer.store._root.records())
        assert [entry.snapshot for entry in left] == [ids[2], ids[1]]
        by = left[0].by
        assert by is not None
        assert by.restored == ids[0]
        assert by.made_s is not None
        assert by.made_s >= begun_s - 2  # The file system's clock may be coarse.

    trained(tmp_path, main)


# -- what lived on ---------------------------------------------------------------------------------


async def _two_planes(store: MemoryStore) -> tuple[DataPlanePart, Any]:
    """Save a data plane, then add, change and remove rows. Return its part and a restore that
    goes back to the save."""
    plane = MemoryDataPlane()
    part = DataPlanePart(plane)
    await plane.put_rows(TRAIN, {"p0_g0": {"x": [1]}}, {"len": 1})
    await plane.put_rows(TRAIN, {"p0_g1": {"x": [2]}}, {"len": 1})
    await saving.save(store, part, {})
    await plane.clear(TRAIN, ["p0_g1"])
    await plane.put_rows(TRAIN, {"p0_g0": {"x": [9]}, "p5_g0": {"x": [3]}}, {"len": 7})
    await plane.put("p5_g1/call-1", {"token_ids": [5]})
    restore, _ = await saving.newest(store, part, going_back=True)
    return part, restore


def test_rows_of_the_abandoned_line_do_not_reach_the_new_line() -> None:
    async def main() -> None:
        store = MemoryStore()
        await store.open()
        part, restore = await _two_planes(store)
        assert (await part.restore(restore))["train_rows"] == 2
        rows = await part.plane.get_rows(TRAIN, ["p0_g0", "p0_g1"])
        assert rows == {"p0_g0": {"x": [1]}, "p0_g1": {"x": [2]}}
        assert await part.plane.keys(CAPTURE) == {}
        await part.resume(restore)

    asyncio.run(main())


def test_a_rollback_puts_back_the_rows_that_the_restore_set_aside() -> None:
    async def main() -> None:
        store = MemoryStore()
        await store.open()
        part, restore = await _two_planes(store)
        before = await part._list()
        await part.restore(restore)
        await part.rollback(restore)
        assert await part._list() == before
        assert await part.plane.get_rows(TRAIN, ["p0_g0"]) == {"p0_g0": {"x": [9]}}
        await part.rollback(restore)  # A second rollback changes nothing.
        assert await part._list() == before

    asyncio.run(main())


def test_the_controller_gets_its_incarnation_back_when_a_restore_is_rolled_back() -> None:
    async def main() -> None:
        rl = controller_support.world().rl
        await rl.load(None, Found(incarnation=3))
        rl.open_dispatch(frozenset())
        before = rl.state().records
        await rl.load(before, Found(incarnation=4))
        await rl.load(before, None)
        assert rl.incarnation == 3
        await rl.load(before, None)  # This rolls back before anything was loaded.
        assert rl.incarnation == 3

    asyncio.run(main())


@pytest.mark.parametrize("kind", ["folder", "memory"])
@pytest.mark.parametrize("new_process", [False, True])
def test_a_rollback_withdraws_a_selection_already_recorded_as_restored(
    tmp_path: Path, kind: str, new_process: bool
) -> None:
    """A cancellation can arrive before the response to the last step before activation."""

    async def main() -> None:
        memory = MemoryStore()
        store: Any = FolderStore(tmp_path / "root") if kind == "folder" else memory
        await store.open()
        older, newer = [await folders.save(store, step) for step in (0, 1)]
        if new_process:
            await store.close()
            again = MemoryStore(memory.disk)
            store = FolderStore(tmp_path / "root") if kind == "folder" else again
            await store.open()
        wanted = SnapshotSelector(snapshot=older)
        found = {"topology": folders.TOPOLOGY, "formats": folders.FORMATS, "if_bad": "raise"}
        chosen = await store.newest(**found, wanted=wanted)
        await store.begin_restore(chosen)
        await store.restored(chosen)
        await store.withdraw()
        assert (await folders.newest(store)).id == newer
        if new_process:  # This process has restored nothing, so the live state is unknown.
            with pytest.raises(ValueError, match=r"call Engine\.restore"):
                await store.begin(await store.fence())
        else:
            saved = await folders.save(store, 2)
            assert (await folders.newest(store)).id == saved
        await store.close()

    asyncio.run(main())
