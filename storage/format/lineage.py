"""Computes the current line, the snapshots that a plain restore may choose from (F6).

A root can hold snapshots that are not part of the job's history: an old controller published one
after a new controller took over, or the user went back to an older one. Restoring such a snapshot
would revive rollouts whose results were already trained on. So each incarnation durably records
which snapshot it continues from, and that chain is followed backwards from the last record.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Iterable, Iterator
from operator import attrgetter

from attrs import field, frozen

from quiesce.fsm.ports.store import Fence
from quiesce.storage.format.names import Order, order_of

_ANEW = "call restore() without the token, which is used up"


@frozen(order=True)
class Record:
    """A lineage record, which says which snapshot an incarnation continues from.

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
class Left:
    """A snapshot that is not on the current line.

    Attributes:
        by: The record that took it off the line, or None if it was never on the line because its
            controller left no record.
    """

    snapshot: str
    by: Record | None

    @property
    def on_purpose(self) -> bool:
        """Whether it was abandoned because the user explicitly restored another snapshot."""
        return self.by is not None and self.by.on_purpose


def eligible(snapshots: Iterable[str], records: Iterable[Record]) -> list[str]:
    """Return the ids on the current line, newest first.

    Raises ValueError if a record claims to have restored a snapshot newer than itself.
    """
    in_order = sorted(records, key=_at)
    by_record: dict[Record | None, list[Order]] = {}
    ids = {order_of(snapshot): snapshot for snapshot in snapshots}
    for order in ids:
        by_record.setdefault(_record_of(order, in_order), []).append(order)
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
                f"record {record.at} says that it restored {record.restored}, a later one"
            )
        record = _record_of(limit, in_order)
        # A restored snapshot is on the line even if it has no record of its own.
        if record is None and limit in ids:
            chain.append(limit)
    return [ids[order] for order in sorted(chain, reverse=True)]


def left_behind(snapshots: Iterable[str], records: Iterable[Record]) -> list[Left]:
    """Return the snapshots off the current line, newest first, with what abandoned each."""
    everything, in_order = set(snapshots), sorted(records, key=_at)
    off = everything - set(eligible(everything, in_order))
    newest_first = sorted(off, key=order_of, reverse=True)
    return list(map(Left, newest_first, _left_by(newest_first, in_order)))


def _left_by(newest_first: Iterable[str], in_order: list[Record]) -> Iterator[Record | None]:
    """Yield for each snapshot the record that took it off the line for the last time.

    Yields None for a snapshot that was never on the line. All snapshots share one pass, because
    every save calls this and a root can have thousands of records.
    """
    back = [
        (limit, number, under)
        for number, record in enumerate(in_order)
        if record.restored is not None
        and (under := _number_of(limit := order_of(record.restored), in_order)) is not None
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
        taken_under = _number_of(order, in_order)
        yield None if taken_under is None else in_order[last_with[taken_under] + 1]


def check_take_over(fence: Fence, root: str, incarnation: int, done: Iterable[Order]) -> None:
    """Raise ValueError unless this process may continue the restore that `fence` began (F6).

    `done` holds the positions of all lineage records and published snapshots.
    """
    if fence.root != root:
        raise ValueError(
            f"the restore was begun in root {fence.root}, this is {root}: give both processes the "
            f"same root"
        )
    if fence.incarnation != incarnation:
        raise ValueError(
            f"controller {incarnation} began after the restore of controller {fence.incarnation}: "
            f"{_ANEW}"
        )
    if any(order > (fence.incarnation, fence.sequence) for order in done):
        raise ValueError(f"this restore was taken over, and activated or finished already: {_ANEW}")


def _record_of(order: Order, in_order: list[Record]) -> Record | None:
    """Return the last record of the snapshot's incarnation that precedes it, if any."""
    number = _number_of(order, in_order)
    return None if number is None else in_order[number]


def _number_of(order: Order, in_order: list[Record]) -> int | None:
    """Return the index of the last record of the same incarnation up to `order`, or None."""
    number = bisect_right(in_order, order, key=_at) - 1
    return number if number >= 0 and in_order[number].at[0] == order[0] else None


_at = attrgetter("at")
