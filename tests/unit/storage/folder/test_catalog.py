"""Which snapshots are on the current line, and why the others were abandoned (F6.4)."""

from __future__ import annotations

import asyncio
import os
from pathlib import Path

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from quiesce.storage.folder.maintenance import AbandonReason, read_catalog
from quiesce.storage.folder.reader import list_snapshots
from quiesce.storage.format.lineage import LineageRecord, abandoned_snapshots, eligible
from quiesce.storage.format.names import Order, order_of
from tests.folders import gone_on, root_with, save, times, went_back


def snapshot(order: Order) -> str:
    return f"snapshot_{order[0]:06}-{order[1]:06}"


def lived(root: Path, saves: int) -> list[str]:
    """Create a root whose first controller saved `saves` snapshots, and return their ids."""

    async def main() -> list[str]:
        await (await root_with(root, saves)).close()
        return [entry.id for entry in read_catalog(root).snapshots]

    return asyncio.run(main())


def record_of(root: Path, incarnation: int) -> Path:
    return min((root / "lineage").glob(f"restored_{incarnation:06}-*"))


def test_continuing_from_the_newest_snapshot_abandons_nothing(tmp_path: Path) -> None:
    first, second = lived(tmp_path, 2)
    (third,) = asyncio.run(went_back(tmp_path, second))
    found = read_catalog(tmp_path)
    assert found.eligible == (third, second, first)
    assert [entry.left for entry in found.snapshots] == [None, None, None]
    assert [entry.durable for entry in found.snapshots] == [True, True, None]


def test_going_back_records_the_target_and_the_time(tmp_path: Path) -> None:
    first, second = lived(tmp_path, 2)
    (third,) = asyncio.run(went_back(tmp_path, first))
    os.utime(record_of(tmp_path, 2), (0, 4_000_000_000))
    found = read_catalog(tmp_path)
    assert found.eligible == (third, first)
    left = found.of(second).left
    assert left is not None
    assert (left.why, left.to, left.since_s) == (AbandonReason.WENT_BACK, first, 4_000_000_000)
    assert str(left) == f"left by going back to {first} on 2096-10-02T07:06:40+00:00"


def test_a_fresh_start_abandons_all_snapshots(tmp_path: Path) -> None:
    (first,) = lived(tmp_path, 1)
    (second,) = asyncio.run(went_back(tmp_path, None))
    found = read_catalog(tmp_path)
    assert found.eligible == (second,)
    assert "left by a start from nothing on " in str(found.of(first).left)


def test_a_replaced_controller_is_distinguished_from_going_back(tmp_path: Path) -> None:
    """The next controller restored the snapshot that was newest then, so it did not go back."""
    first, second = lived(tmp_path, 2)
    (tmp_path / "lineage" / "incarnation_000002").touch()
    record = tmp_path / "lineage" / f"restored_000002-000001_{first.removeprefix('snapshot_')}"
    record.touch()
    os.utime(record, (0, 1_000_000_000))
    left = read_catalog(tmp_path).of(second).left
    assert left is not None
    assert left.why is AbandonReason.REPLACED
    assert "a controller that another one had replaced on 2001-09-09" in str(left)


def test_a_snapshot_of_an_unknown_controller_is_not_on_the_current_line(tmp_path: Path) -> None:
    (first,) = lived(tmp_path, 1)
    (tmp_path / "snapshot_000007-000001").mkdir()
    found = read_catalog(tmp_path)
    left = found.of("snapshot_000007-000001").left
    assert left is not None
    assert (left.why, left.since_s) == (AbandonReason.UNKNOWN, None)
    assert found.eligible == (first,)


def test_without_lineage_records_the_current_line_is_empty(tmp_path: Path) -> None:
    """This is the case for a backup that contains only the snapshot folders."""
    (first,) = lived(tmp_path, 1)
    for path in (tmp_path / "lineage").iterdir():
        path.unlink()
    (tmp_path / "lineage").rmdir()
    found = read_catalog(tmp_path)
    assert found.eligible == ()
    assert [entry.id for entry in found.snapshots] == [first]


async def test_reading_the_catalog_changes_nothing_and_needs_no_lock(tmp_path: Path) -> None:
    await (await root_with(tmp_path, 1)).close()
    store = await gone_on(tmp_path)
    second = await save(store, 1)
    before = times(tmp_path)
    assert read_catalog(tmp_path).eligible[0] == second
    assert times(tmp_path) == before
    await store.close()


def test_a_snapshot_pruned_during_the_read_is_omitted_and_not_refused(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    first, second = lived(tmp_path, 2)
    listed = list_snapshots(tmp_path)
    (tmp_path / first).rename(tmp_path / "trash")
    monkeypatch.setattr("quiesce.storage.folder.maintenance.list_snapshots", lambda *_: listed)
    found = read_catalog(tmp_path)
    assert [entry.id for entry in found.snapshots] == [second]
    with pytest.raises(FileNotFoundError, match=first):
        found.of(first)


def test_contradicting_records_are_refused(tmp_path: Path) -> None:
    lived(tmp_path, 1)
    (tmp_path / "lineage" / "restored_000001-000002_000001-000005").touch()
    with pytest.raises(ValueError, match="newer than the record"):
        read_catalog(tmp_path)


@settings(max_examples=100)
@given(st.data())
def test_a_snapshot_is_abandoned_by_the_record_after_the_last_that_included_it(
    data: st.DataObject,
) -> None:
    """The result is compared with the eligibility rule, evaluated after each record (F6.4)."""
    snapshots: list[Order] = []
    records: list[LineageRecord] = []
    for incarnation in range(1, data.draw(st.integers(1, 4)) + 1):
        for sequence in range(1, data.draw(st.integers(1, 3)) + 1):
            if sequence == 1 or data.draw(st.booleans()):
                choice = data.draw(st.sampled_from([None, *snapshots]))
                records.append(LineageRecord((incarnation, sequence), choice and snapshot(choice)))
            snapshots.append((incarnation, sequence))
    ids = [snapshot(order) for order in snapshots]
    line = eligible(ids, records)
    left_by = {left.snapshot: left.by for left in abandoned_snapshots(ids, records)}
    for name in set(ids) - set(line):
        had = [
            number
            for number in range(len(records))
            if records[number].at >= _taken_under(name, records)
            and name in eligible(ids, records[: number + 1])
        ]
        assert left_by[name] == records[had[-1] + 1]


def _taken_under(snapshot: str, records: list[LineageRecord]) -> Order:
    order = order_of(snapshot)
    return max(record.at for record in records if record.at <= order)
