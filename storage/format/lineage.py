"""Decides, without I/O, which snapshots a restore may choose and retention may delete.

A root can hold snapshots that are not part of the job's history: an old controller published one
after a new controller took over, or the user went back to an older one. Restoring such a snapshot
would revive rollouts whose results were already trained on. So each incarnation durably records
which snapshot it continues from, and that chain is followed backwards from the last record.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Callable, Iterable, Iterator, Sequence
from operator import attrgetter

from attrs import field, frozen

from quiesce.fsm.ports.outcome import Anchor, SnapshotRejected
from quiesce.fsm.ports.store import Fence, SnapshotSelector
from quiesce.storage.format.names import Order, order_of

_RETRY_HINT = "call restore() without the token, which is used up"

_at = attrgetter("at")


# -- the current line (F6) -------------------------------------------------------------------------


@frozen(order=True)
class LineageRecord:
    """A record of which snapshot a trainer continued from when it started or restored.

    Attributes:
        at: The (incarnation, sequence) from which the record applies.
        restored: The snapshot that was restored, or None for a start from nothing.
        on_purpose: Whether the user explicitly chose that snapshot (R9).
        made_s: When the record was written, in seconds since the epoch.
    """

    at: Order
    restored: str | None
    on_purpose: bool = field(default=False, eq=False)
    made_s: float | None = field(default=None, eq=False)


@frozen
class AbandonedSnapshot:
    """A snapshot that a plain restore ignores, because the job did not continue from it.

    Attributes:
        by: The record that took it off the line, or None if it was never on the line because its
            controller left no record.
    """

    snapshot: str
    by: LineageRecord | None

    @property
    def on_purpose(self) -> bool:
        """Whether it was abandoned because the user explicitly restored another snapshot."""
        return self.by is not None and self.by.on_purpose


def eligible(snapshots: Iterable[str], records: Iterable[LineageRecord]) -> list[str]:
    """Return the ids of the snapshots that a plain restore may choose, newest first.

    They are the latest trainer's snapshots and their ancestors, according to `records`. Raises
    ValueError if a record claims to have restored a snapshot newer than itself.
    """
    in_order = sorted(records, key=_at)
    by_record: dict[LineageRecord | None, list[Order]] = {}
    ids = {order_of(snapshot): snapshot for snapshot in snapshots}
    for order in ids:
        by_record.setdefault(_governing_record(order, in_order), []).append(order)
    chain: list[Order] = []
    record = in_order[-1] if in_order else None
    limit: Order | None = None
    while record is not None:
        chain += [order for order in by_record.get(record, []) if limit is None or order <= limit]
        if record.restored is None:
            break
        limit = order_of(record.restored)
        if limit >= record.at:
            raise ValueError(
                f"lineage record {record.at} claims to have restored {record.restored}, which is "
                "newer than the record"
            )
        record = _governing_record(limit, in_order)
        # A restored snapshot is on the line even if it has no record of its own.
        if record is None and limit in ids:
            chain.append(limit)
    return [ids[order] for order in sorted(chain, reverse=True)]


def abandoned_snapshots(
    snapshots: Iterable[str], records: Iterable[LineageRecord]
) -> list[AbandonedSnapshot]:
    """Return the snapshots that a plain restore ignores, newest first, each with the cause.

    The cause is the record of the restore that abandoned the snapshot, or None if there is none.
    """
    everything, in_order = set(snapshots), sorted(records, key=_at)
    off = everything - set(eligible(everything, in_order))
    newest_first = sorted(off, key=order_of, reverse=True)
    return list(map(AbandonedSnapshot, newest_first, _abandoning_records(newest_first, in_order)))


def _abandoning_records(
    newest_first: Iterable[str], in_order: list[LineageRecord]
) -> Iterator[LineageRecord | None]:
    """Yield for each snapshot the record of the last restore that abandoned it.

    Yields None for a snapshot that no record accounts for. All snapshots share one pass, because
    every save calls this and a root can have thousands of records.
    """
    back = [
        (limit, number, under)
        for number, record in enumerate(in_order)
        if record.restored is not None
        and (under := _governing_index(limit := order_of(record.restored), in_order)) is not None
        and under < number
    ]
    # For each record, the last record whose line passes through it.
    last = list(range(len(in_order)))
    for _, number, under in reversed(back):
        last[under] = max(last[under], last[number])
    back.sort()
    # The same, counting only lines that contain the snapshot being examined.
    last_with = list(range(len(in_order)))
    for order in map(order_of, newest_first):
        while back and back[-1][0] >= order:
            _, number, under = back.pop()
            last_with[under] = max(last_with[under], last[number])
        taken_under = _governing_index(order, in_order)
        yield None if taken_under is None else in_order[last_with[taken_under] + 1]


def check_take_over(fence: Fence, root: str, incarnation: int, done: Iterable[Order]) -> None:
    """Raise ValueError unless this process may finish a restore that another one began (F6).

    `fence` identifies that restore. `root` is this root's uuid, and `incarnation` the number of its
    latest trainer start. `done` has the (incarnation, sequence) of every recorded restore and
    published snapshot.
    """
    if fence.root != root:
        raise ValueError(
            f"the restore began in root {fence.root}, but this is root {root}. Give both "
            "processes the same root"
        )
    if fence.incarnation != incarnation:
        raise ValueError(
            f"the restore token is outdated. It is from trainer start {fence.incarnation}, and "
            f"start {incarnation} has opened the root since; {_RETRY_HINT}"
        )
    if any(order > (fence.incarnation, fence.sequence) for order in done):
        raise ValueError(f"another process has already finished this restore; {_RETRY_HINT}")


def _governing_record(order: Order, in_order: list[LineageRecord]) -> LineageRecord | None:
    """Return the record of the start or restore that a snapshot descends from, or None.

    `order` is the snapshot's (incarnation, sequence), and `in_order` has all records, oldest first.
    """
    number = _governing_index(order, in_order)
    return None if number is None else in_order[number]


def _governing_index(order: Order, in_order: list[LineageRecord]) -> int | None:
    """Return the index of the start or restore record that a snapshot descends from, or None.

    `order` is the snapshot's (incarnation, sequence), and `in_order` has all records, oldest first.
    """
    number = bisect_right(in_order, order, key=_at) - 1
    return number if number >= 0 and in_order[number].at[0] == order[0] else None


# -- choosing snapshots to restore and to delete ---------------------------------------------------


@frozen
class StateBeforeRestore:
    """The store's state before a restore, which is reinstated if the restore is rolled back.

    Attributes:
        lineage_recorded: Whether this incarnation had recorded which snapshot it continues from.
        parent: This incarnation's newest snapshot, or else the one that it restored.
        newest: The newest snapshot of the current line.
        chosen: Whether the restore goes back to an explicitly chosen snapshot, and records that.
    """

    lineage_recorded: bool
    parent: str | None
    newest: str | None
    chosen: bool


def newest_intact[T](
    eligible: Sequence[str], verified: Callable[[str], T], if_bad: str
) -> tuple[T | None, list[SnapshotRejected]]:
    """Return `verified(id)` of the newest usable snapshot, and the errors of the newer ones.

    `eligible` has the ids, newest first. With `if_bad="raise"` only the newest is tried, and with
    "older" each one in turn. If all are rejected, the newest one's rejection is raised, so that a
    wrong configuration cannot quarantine every snapshot (R2).
    """
    if if_bad not in ("raise", "older"):
        raise ValueError(f"if_bad must be 'raise' or 'older', not {if_bad!r}")
    rejected: list[SnapshotRejected] = []
    for snapshot in eligible if if_bad == "older" else eligible[:1]:
        try:
            return verified(snapshot), rejected
        except SnapshotRejected as error:
            rejected.append(error)
    if rejected:
        raise rejected[0]
    return None, []


def candidates(
    wanted: SnapshotSelector,
    eligible: Sequence[str],
    everything: Sequence[str],
    anchor_of: Callable[[str], Anchor | None],
) -> list[str]:
    """Return the snapshots that a restore may use, newest first (R9).

    `eligible` has the ids that were not abandoned, newest first, and `everything` is every id in
    the root. `anchor_of` returns the trainer checkpoint that a snapshot belongs to. Raises
    `SnapshotRejected`, listing the available snapshots, if none matches `wanted`.
    """
    if wanted.snapshot is not None:
        if wanted.snapshot not in everything:
            there = ", ".join(sorted(everything, reverse=True)) or "none at all"
            why = f"it holds no such snapshot; there are: {there}"
            raise SnapshotRejected(wanted.snapshot, "the root", why, way_out="")
        return [wanted.snapshot]
    if wanted.anchor is None:
        return list(eligible)
    found: list[str] = []
    seen: list[str] = []
    for snapshot in eligible:
        anchor = anchor_of(snapshot)
        seen.append(f"{snapshot} ({f'step {anchor.step}' if anchor else 'no anchor'})")
        if anchor is not None and wanted.anchor(anchor):
            found.append(snapshot)
    if not found:
        raise SnapshotRejected(
            f"({wanted.description})",
            "the current line",
            f"no snapshot has such an anchor; there are: {', '.join(seen) or 'none at all'}",
            way_out="",
        )
    return found


def prunable(
    eligible: Sequence[str],
    newest_durable: str | None,
    keep_latest: int,
    kept_anchors: frozenset[int],
    step_of: Callable[[str], int | None],
) -> list[str]:
    """Return the snapshots of `eligible` (newest first) that retention may delete (F4).

    Nothing may be deleted until one is durable. Retention keeps the newest durable snapshot, all
    newer ones, the `keep_latest - 1` before it, and the newest snapshot of each trainer step in
    `kept_anchors`. If `step_of` raises `SnapshotRejected` for a snapshot, that snapshot is kept
    too, unless each of those steps has a newer one.
    """
    if newest_durable not in eligible:
        return []
    kept = set(eligible[: eligible.index(newest_durable) + keep_latest])
    wanted = set(kept_anchors)
    for snapshot in eligible:
        if not wanted:
            break
        try:
            step = step_of(snapshot)
        except SnapshotRejected:
            kept.add(snapshot)
            continue
        if step in wanted:
            wanted.discard(step)
            kept.add(snapshot)
    return [snapshot for snapshot in eligible if snapshot not in kept]


def prunable_abandoned(left: Sequence[AbandonedSnapshot], keep_latest: int) -> list[str]:
    """Return the abandoned snapshots of `left` (newest first) that retention may delete.

    A snapshot qualifies only if it was abandoned because the user explicitly restored another one.
    The newest `keep_latest` such snapshots are retained.
    """
    return [entry.snapshot for entry in left if entry.on_purpose][keep_latest:]
