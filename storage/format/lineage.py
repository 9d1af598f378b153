"""Which snapshots are eligible: those on the chain of what was restored (F6).

A root may hold snapshots that no living history contains: an old controller published one after
a new one had taken over, or somebody chose to go on from an older one. Going back to such a
snapshot would revive rollouts whose results were trained on already. So each incarnation says
durably what it goes on from, and the chain is followed backwards from the last such record.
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
    """From `at` (incarnation, sequence) on, the history is that of `restored` (None: nothing).

    on_purpose: somebody chose it, while newer ones were there (R9). made_s: when, in seconds since
    the epoch; for people."""

    at: Order
    restored: str | None
    on_purpose: bool = field(default=False, eq=False)
    made_s: float | None = field(default=None, eq=False)


@frozen
class Left:
    """A snapshot that is not on the current line, and the record since which it is not; None: no
    record contains it (its controller said nothing of what it went on from)."""

    snapshot: str
    by: Record | None

    @property
    def on_purpose(self) -> bool:
        return self.by is not None and self.by.on_purpose


def eligible(snapshots: Iterable[str], records: Iterable[Record]) -> list[str]:
    """The ids on the chain, newest first. Raises ValueError for a record that names a later one."""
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
        if record is None and limit in ids:  # it was chosen, whatever is known of its past
            chain.append(limit)
    return [ids[order] for order in sorted(chain, reverse=True)]


def left_behind(snapshots: Iterable[str], records: Iterable[Record]) -> list[Left]:
    """Those that are not on the current line, newest first, and since when."""
    everything, in_order = set(snapshots), sorted(records, key=_at)
    off = everything - set(eligible(everything, in_order))
    newest_first = sorted(off, key=order_of, reverse=True)
    return list(map(Left, newest_first, _left_by(newest_first, in_order)))


def _left_by(newest_first: Iterable[str], in_order: list[Record]) -> Iterator[Record | None]:
    """For each the first of the records since which it was never on the line again; None where no
    record had it on the line at all.

    One pass for all: a root lives through thousands of starts, and each save asks.
    """
    back = [
        (limit, number, under)
        for number, record in enumerate(in_order)
        if record.restored is not None
        and (under := _number_of(limit := order_of(record.restored), in_order)) is not None
        and under < number
    ]
    last = list(range(len(in_order)))  # the last record whose line goes through each
    for _, number, under in reversed(back):
        last[under] = max(last[under], last[number])
    back.sort()
    last_with = list(range(len(in_order)))  # and has the snapshot that is asked for
    for order in map(order_of, newest_first):
        while back and back[-1][0] >= order:
            _, number, under = back.pop()
            last_with[under] = max(last_with[under], last[number])
        taken_under = _number_of(order, in_order)
        yield None if taken_under is None else in_order[last_with[taken_under] + 1]


def check_take_over(fence: Fence, root: str, incarnation: int, done: Iterable[Order]) -> None:
    """May another process go on in the incarnation of `fence`? done: what was recorded and
    published. Raises ValueError naming what happened since, and what to call (F6)."""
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
    """The record under which a snapshot was taken: the last one of its incarnation before it."""
    number = _number_of(order, in_order)
    return None if number is None else in_order[number]


def _number_of(order: Order, in_order: list[Record]) -> int | None:
    number = bisect_right(in_order, order, key=_at) - 1
    return number if number >= 0 and in_order[number].at[0] == order[0] else None


_at = attrgetter("at")
