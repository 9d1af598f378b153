"""Which snapshots are eligible, selected and retained. These decisions need no disk."""

from __future__ import annotations

import pytest

from quiesce.fsm.ports.outcome import SnapshotRejected
from quiesce.storage.format.lineage import LineageRecord, eligible, newest_intact, prunable


def ids(*places: tuple[int, int]) -> list[str]:
    return [f"snapshot_{incarnation:06}-{sequence:06}" for incarnation, sequence in places]


def snapshot(incarnation: int, sequence: int) -> str:
    return ids((incarnation, sequence))[0]


NOTHING = LineageRecord((1, 0), None)


def test_snapshots_of_one_incarnation_are_eligible_newest_first() -> None:
    assert eligible(ids((1, 1), (1, 10), (1, 2)), [NOTHING]) == ids((1, 10), (1, 2), (1, 1))


def test_the_chain_goes_back_through_the_restored_snapshots() -> None:
    """Incarnation 2 restored 1-2, so later snapshots of incarnation 1 are off the current line."""
    records = [NOTHING, LineageRecord((2, 1), snapshot(1, 2))]
    there = ids((1, 1), (1, 2), (1, 3), (2, 2))
    assert eligible(there, records) == ids((2, 2), (1, 2), (1, 1))
    assert eligible(there[:3], records) == ids((1, 2), (1, 1))


def test_a_late_snapshot_of_an_old_controller_is_not_eligible() -> None:
    records = [
        NOTHING,
        LineageRecord((2, 1), snapshot(1, 2)),
        LineageRecord((3, 1), snapshot(2, 2)),
    ]
    there = ids((1, 2), (1, 9), (2, 2), (2, 3), (3, 2))
    assert eligible(there, records) == ids((3, 2), (2, 2), (1, 2))


def test_a_fresh_start_ends_the_chain() -> None:
    records = [NOTHING, LineageRecord((2, 1), None)]
    assert eligible(ids((1, 1), (2, 2)), records) == ids((2, 2))
    assert eligible(ids((1, 1)), records) == []


def test_a_start_that_recorded_nothing_changes_nothing() -> None:
    assert eligible(ids((1, 1)), [NOTHING]) == ids((1, 1))


def test_a_second_restore_in_one_incarnation_abandons_the_skipped_snapshots() -> None:
    records = [NOTHING, LineageRecord((1, 4), snapshot(1, 2))]
    assert eligible(ids((1, 1), (1, 2), (1, 3), (1, 5)), records) == ids((1, 5), (1, 2), (1, 1))


def test_the_chain_survives_a_pruned_link() -> None:
    records = [NOTHING, LineageRecord((2, 1), snapshot(1, 2))]
    assert eligible(ids((1, 1), (2, 2)), records) == ids((2, 2), (1, 1))


def test_snapshots_without_a_record_are_foreign() -> None:
    assert eligible(ids((1, 1)), []) == []


def test_a_selected_snapshot_is_eligible_even_without_its_own_lineage_record() -> None:
    """Its controller's record was lost, but the next start must still find the snapshot."""
    there = ids((1, 1), (1, 2), (1, 3))
    assert eligible(there, [LineageRecord((2, 1), snapshot(1, 2))]) == ids((1, 2))


def test_a_record_that_names_a_later_snapshot_is_refused() -> None:
    with pytest.raises(ValueError, match="newer than the record"):
        eligible([], [LineageRecord((1, 0), snapshot(1, 5))])


def refusing(*bad: str):  # type: ignore[no-untyped-def]
    def verified(name: str) -> str:
        if name in bad:
            raise SnapshotRejected(name, "file", "why")
        return name

    return verified


def test_the_newest_intact_snapshot_is_chosen() -> None:
    assert newest_intact(["c", "b", "a"], refusing(), "raise") == ("c", [])
    chosen, rejected = newest_intact(["c", "b", "a"], refusing("c"), "older")
    assert chosen == "b"
    assert [error.snapshot for error in rejected] == ["c"]
    assert newest_intact([], refusing(), "older") == (None, [])


@pytest.mark.parametrize("if_bad", ["raise", "older"])
def test_if_no_snapshot_is_intact_the_error_of_the_newest_is_raised(if_bad: str) -> None:
    with pytest.raises(SnapshotRejected, match="'b'"):
        newest_intact(["b", "a"], refusing("a", "b"), if_bad)


def test_if_bad_raise_does_not_fall_back_to_older_snapshots() -> None:
    with pytest.raises(SnapshotRejected):
        newest_intact(["b", "a"], refusing("b"), "raise")
    with pytest.raises(ValueError, match="'raise' or 'older'"):
        newest_intact(["b", "a"], refusing(), "ignore")


STEPS = {"e": 3, "d": 3, "c": 2, "b": 1, "a": 1}


@pytest.mark.parametrize(
    ("durable", "keep", "anchors", "goes"),
    [
        (None, 1, (), ""),  # Nothing is durable, so nothing is pruned (F4).
        ("x", 1, (), ""),
        ("e", 1, (), "dcba"),
        ("e", 2, (), "cba"),
        ("d", 1, (), "cba"),  # e is newer than d, but may not survive a power cut.
        ("d", 2, (), "ba"),
        ("e", 9, (), ""),
        ("e", 1, (1,), "dca"),  # The newest snapshot of each anchor that the trainer keeps stays.
        ("e", 1, (1, 2, 3), "da"),
        ("e", 1, (7,), "dcba"),
    ],
)
def test_retention_keeps_the_latest_durable_and_the_anchored_snapshots(
    durable: str | None, keep: int, anchors: tuple[int, ...], goes: str
) -> None:
    assert prunable(list("edcba"), durable, keep, frozenset(anchors), STEPS.get) == list(goes)
