"""What DataPlanePart requires during the cut, and what it may change in a restore (S3, R1, R5)."""

from __future__ import annotations

import json
import math
from typing import Any

import pytest

from quiesce import Config, Engine, FolderStore, Saved
from quiesce.fsm.ports.outcome import Refused, SnapshotRejected
from quiesce.participants.data_plane.memory import MemoryDataPlane
from quiesce.participants.data_plane.participant import MAX_NAMES, DataPlanePart
from quiesce.participants.data_plane.plane import BATCH_ROWS, CAPTURE, TRAIN
from quiesce.storage.memory.store import MemoryStore
from tests.saving import attempt, newest, save

ROW = {"token_ids": [1, 2], "logprobs": [-0.5, -math.inf], "name": "ä"}


@pytest.fixture
async def store() -> MemoryStore:
    store = MemoryStore()
    await store.open()
    return store


@pytest.fixture
def plane() -> MemoryDataPlane:
    return MemoryDataPlane()


async def fill(plane: MemoryDataPlane) -> None:
    await plane.put_rows(TRAIN, {"p0_g0": ROW}, {"len": 2})
    await plane.put_rows(TRAIN, {"p0_g1": {"reward": 0.5}}, {"len": 9})
    await plane.put("p1_g0/call-1", ROW)
    await plane.put("p1_g0/call-2", ROW)


GYM = {"gym": {"_rows": {"p1_g0": ["p1_g0/call-1", "p1_g0/call-2"]}}}


async def everything(plane: MemoryDataPlane) -> dict[str, Any]:
    keys = {partition: await plane.keys(partition) for partition in (TRAIN, CAPTURE)}
    rows = {partition: await plane.get_rows(partition, some) for partition, some in keys.items()}
    return {"keys": keys, "rows": rows}


async def test_every_row_and_tag_is_restored_into_an_empty_plane(
    store: MemoryStore, plane: MemoryDataPlane
) -> None:
    await fill(plane)
    facts = await save(store, DataPlanePart(plane), GYM)
    assert facts == {"train_rows": 2, "capture_rows": 2, "half_born": [], "restarts": {}}

    other = DataPlanePart(MemoryDataPlane())
    restore, _ = await newest(store, other)
    said = await other.restore(restore)
    assert said == {
        "train_rows": 2,
        "capture_rows": 2,
        "_train": {"p0_g0": {"len": 2}, "p0_g1": {"len": 9}},
        "_capture": ["p1_g0/call-1", "p1_g0/call-2"],
    }
    assert await everything(other.plane) == await everything(plane)
    assert DataPlanePart.inspect(restore.saved()) == {
        "train_rows": 2,
        "capture_rows": 2,
        "_has": {
            "training row": ["p0_g0", "p0_g1"],
            "capture row": ["p1_g0/call-1", "p1_g0/call-2"],
        },
    }


async def test_rows_that_span_several_batches_are_all_restored(
    store: MemoryStore, plane: MemoryDataPlane
) -> None:
    rows = {f"k{i}": {"x": i} for i in range(2 * BATCH_ROWS + 1)}
    await plane.put_rows(TRAIN, rows, {})
    await save(store, DataPlanePart(plane), {})
    other = DataPlanePart(MemoryDataPlane())
    await other.restore((await newest(store, other))[0])
    assert await other.plane.get_rows(TRAIN, rows) == rows


async def test_a_parked_rollout_without_one_of_its_rows_is_left_out(
    store: MemoryStore, plane: MemoryDataPlane
) -> None:
    """The cut still succeeds, so that the other rollouts are saved (S13)."""
    part = DataPlanePart(plane)
    await fill(plane)
    await plane.clear(CAPTURE, ["p1_g0/call-2"])
    seen, _, _ = await attempt(store, part, GYM)
    assert (await part.cut(seen))["restarts"] == {"p1_g0": "row_missing"}


async def test_the_cut_is_refused_if_a_training_row_in_the_ledger_is_missing(
    store: MemoryStore, plane: MemoryDataPlane
) -> None:
    await fill(plane)
    part = DataPlanePart(plane)
    seen, _, _ = await attempt(store, part, {"controller": {"_train": ["p0_g0", "p0_g7"]}})
    with pytest.raises(Refused, match=r"row_missing: .*'p0_g7'"):
        await part.cut(seen)


async def test_an_uncommitted_row_of_a_rollout_counts_as_missing(
    store: MemoryStore, plane: MemoryDataPlane
) -> None:
    part = DataPlanePart(plane)
    plane.lose_next_tag()
    with pytest.raises(OSError, match="died"):
        await plane.put("p1_g0/call-1", ROW)
    seen, _, _ = await attempt(store, part, GYM)
    assert (await part.cut(seen))["restarts"] == {"p1_g0": "row_missing"}


async def test_uncommitted_rows_are_reported_but_not_saved(
    store: MemoryStore, plane: MemoryDataPlane
) -> None:
    await fill(plane)
    plane.lose_next_tag()
    with pytest.raises(OSError, match="died"):
        await plane.put_rows(TRAIN, {f"h{i}": ROW for i in range(MAX_NAMES + 1)}, {})
    facts = await save(store, DataPlanePart(plane), GYM)
    assert len(facts["half_born"]) == MAX_NAMES
    assert facts["half_born"][0] == "train/h0"
    assert facts["train_rows"] == 2
    other = DataPlanePart(MemoryDataPlane())
    assert (await other.restore((await newest(store, other))[0]))["train_rows"] == 2


async def test_a_row_added_during_the_cut_fails_the_save(
    store: MemoryStore, plane: MemoryDataPlane
) -> None:
    await fill(plane)
    part = DataPlanePart(plane)
    seen, _, _ = await attempt(store, part, GYM)

    async def stray_writer() -> None:
        plane.pause = None
        await plane.put("p9/call-0", ROW)

    async def first_read() -> None:  # Acts on the first read of rows, after the listing.
        if plane.calls == calls + 4:
            await stray_writer()

    calls = plane.calls
    plane.pause = first_read
    with pytest.raises(Refused, match="moved_during_cut"):
        await part.cut(seen)


async def test_a_row_deleted_during_the_cut_fails_the_save_but_not_the_trainer(
    store: MemoryStore, plane: MemoryDataPlane
) -> None:
    await fill(plane)
    part = DataPlanePart(plane)
    seen, _, _ = await attempt(store, part, GYM)

    async def stray_clear() -> None:
        if plane.calls == calls + 4:  # The rows have been listed, but not read yet.
            plane.pause = None
            await plane.clear(TRAIN, ["p0_g0"])

    calls = plane.calls
    plane.pause = stray_clear
    with pytest.raises(Refused, match=r"moved_during_cut: .*'p0_g0'"):
        await part.cut(seen)


async def put_old(plane: MemoryDataPlane, partition: str, left: str) -> None:
    if left == "half_born":
        plane.lose_next_tag()
        with pytest.raises(OSError, match="died"):
            await plane.put_rows(partition, {"old": ROW}, {})
    else:
        await plane.put_rows(partition, {"old": ROW}, {})


@pytest.mark.parametrize("rolled_back", [False, True])
async def test_a_restore_replaces_a_dead_trainers_rows_and_a_rollback_puts_them_back(
    store: MemoryStore,
    plane: MemoryDataPlane,
    rolled_back: bool,
    caplog: pytest.LogCaptureFixture,
) -> None:
    """A plain restore into a surviving data plane acts like going back on purpose (R9)."""
    await fill(plane)
    await save(store, DataPlanePart(plane), GYM)
    other = DataPlanePart(MemoryDataPlane())
    await put_old(other.plane, TRAIN, "committed")
    await other.plane.put("p0_g0/call-9", ROW)
    lived = await everything(other.plane)
    restore, _ = await newest(store, other)
    await other.restore(restore)
    assert await everything(other.plane) == await everything(plane)
    assert "holds 2 rows" in caplog.text
    if rolled_back:
        await other.rollback(restore)
        assert await everything(other.plane) == lived
    else:
        await other.resume(restore)
        assert await everything(other.plane) == await everything(plane)


class InOneDocument(DataPlanePart):
    async def _write(self, attempt, part, held):
        part.document("all", json.dumps(await everything(self.plane)))

    async def _load(self, restore):
        saved = json.loads(restore.saved().document("all"))
        for partition, rows in saved["rows"].items():
            for key, row in rows.items():
                await self.plane.put_rows(partition, {key: row}, saved["keys"][partition][key])

    async def reconcile(self, restore):
        """These engines have no controller to reconcile with."""


async def test_a_subclass_may_store_rows_in_its_own_way(plane, tmp_path):
    await fill(plane)
    expected = await everything(plane)
    for _ in range(2):
        engine = Engine(Config(), FolderStore(tmp_path), [InOneDocument(plane)])
        await engine.restore(if_none="start")
        assert await everything(plane) == expected
        assert isinstance(await engine.save(), Saved)
        await engine.close()
        plane = MemoryDataPlane()


async def test_a_fresh_start_warns_about_rows_already_in_the_plane(
    plane: MemoryDataPlane, caplog: pytest.LogCaptureFixture
) -> None:
    engine = Engine(Config(), MemoryStore(), [DataPlanePart(plane)])
    await engine.restore(if_none="start")
    assert not caplog.records
    await engine.close()
    await fill(plane)
    engine = Engine(Config(), MemoryStore(), [DataPlanePart(plane)])
    await engine.restore(if_none="start")
    assert "holds 4 rows" in caplog.text
    assert "clear them" in caplog.text
    assert len(await plane.keys(TRAIN)) == 2
    await engine.close()


@pytest.mark.parametrize("left", ["committed", "half_born"])
async def test_a_restore_clears_the_capture_rows_of_surviving_policy_servers(
    store: MemoryStore, plane: MemoryDataPlane, left: str
) -> None:
    """The runs that wrote them end with this restore, and Gym is fenced when it loads (R4)."""

    await fill(plane)
    await save(store, DataPlanePart(plane), GYM)
    other = DataPlanePart(MemoryDataPlane())
    await put_old(other.plane, CAPTURE, left)
    restore, _ = await newest(store, other)
    await other.restore(restore)
    assert await everything(other.plane) == await everything(plane)
    assert await other.plane.half_born(CAPTURE) == []


async def test_rollback_clears_the_rows_of_a_failed_load_and_the_next_restore_works(
    store: MemoryStore, plane: MemoryDataPlane
) -> None:
    await fill(plane)
    await save(store, DataPlanePart(plane), GYM)
    other = DataPlanePart(MemoryDataPlane())
    restore, _ = await newest(store, other)
    other.plane.fail(6)  # Four calls check that the plane is empty. The sixth is the second put.
    with pytest.raises(OSError, match="the data plane failed"):
        await other.restore(restore)
    assert await other.plane.keys(TRAIN)
    await other.rollback(restore)
    assert await other.plane.keys(TRAIN) == {}
    again, _ = await newest(store, other)
    await other.restore(again)
    assert await everything(other.plane) == await everything(plane)


async def test_rolling_back_a_restore_that_failed_before_loading_changes_nothing(
    store: MemoryStore, plane: MemoryDataPlane
) -> None:
    await fill(plane)
    part = DataPlanePart(plane)
    await save(store, part, GYM)
    restore, _ = await newest(store, part)
    plane.fail(1)
    with pytest.raises(OSError, match="the data plane failed"):
        await part.restore(restore)
    await part.rollback(restore)
    assert len(await plane.keys(TRAIN)) == 2


async def test_a_nan_in_a_tag_does_not_fail_the_cut(store: MemoryStore) -> None:
    """A remote data plane returns a new NaN object each time, so its tags never compare equal."""

    class Remote(MemoryDataPlane):
        async def keys(self, partition: str) -> dict[str, dict[str, Any]]:
            return {key: {"reward": float("nan")} for key in await super().keys(partition)}

    plane = Remote()
    await fill(plane)
    assert (await save(store, DataPlanePart(plane), GYM))["train_rows"] == 2


async def test_reconcile_keeps_exactly_the_rows_that_the_controller_keeps(
    store: MemoryStore, plane: MemoryDataPlane
) -> None:
    await fill(plane)
    await save(store, DataPlanePart(plane), GYM)
    other = DataPlanePart(MemoryDataPlane())
    restore, operation = await newest(store, other)
    await other.restore(restore)
    other.plane.lose_next_tag()
    with pytest.raises(OSError, match="died"):
        await other.plane.put("half", ROW)
    operation.facts["controller"] = {
        "keep_train": ["p0_g1"],
        "keep_capture": ["p1_g0/call-1"],
    }
    await other.reconcile(restore)
    assert list(await other.plane.keys(TRAIN)) == ["p0_g1"]
    assert list(await other.plane.keys(CAPTURE)) == ["p1_g0/call-1"]
    assert await other.plane.half_born(CAPTURE) == []


@pytest.mark.parametrize(("partition", "kept"), [(TRAIN, "keep_train"), (CAPTURE, "keep_capture")])
async def test_reconcile_reports_a_missing_row_before_it_clears_anything(
    store: MemoryStore, plane: MemoryDataPlane, partition: str, kept: str
) -> None:
    await fill(plane)
    part = DataPlanePart(plane)
    await save(store, part, GYM)
    restore, operation = await newest(store, part)
    join = {"keep_train": [], "keep_capture": []}
    operation.facts["controller"] = join | {kept: ["lost"]}
    before = await everything(plane)
    with pytest.raises(Refused, match=rf"row_missing: .*'lost'.*'{partition}'"):
        await part.reconcile(restore)
    assert await everything(plane) == before


async def test_a_malformed_record_is_refused_with_file_and_line(
    store: MemoryStore, plane: MemoryDataPlane
) -> None:
    class Wrong(DataPlanePart):
        async def _write(self, attempt: Any, part: Any, held: Any) -> None:
            part.records(TRAIN)({"key": "k", "tag": "{}"})
            part.records(CAPTURE)

    await save(store, Wrong(plane), {})
    other = DataPlanePart(MemoryDataPlane())
    restore, _ = await newest(store, other)
    with pytest.raises(SnapshotRejected, match=r"train.jsonl, line 1.*row"):
        await other.restore(restore)
