"""Which snapshot to restore, and which ones retention lets go: decided without touching a disk."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import TypeVar

from attrs import frozen

from quiesce.fsm.ports.outcome import Anchor, SnapshotRejected
from quiesce.fsm.ports.store import Wanted
from quiesce.storage.format.lineage import Left

T = TypeVar("T")


@frozen
class Before:
    """What holds again when a restore is rolled back. goes_on: this incarnation had said what it
    goes on from; parent: its newest snapshot, or the one it restored. newest: of the line in
    force. chosen: the restore goes back on purpose, and has said so."""

    goes_on: bool
    parent: str | None
    newest: str | None
    chosen: bool


def first_whole(
    eligible: Sequence[str], verified: Callable[[str], T], if_bad: str
) -> tuple[T | None, list[SnapshotRejected]]:
    """The newest of `eligible` that `verified` accepts, and the rejections of the newer ones.

    if_bad: "raise" looks at the newest only, "older" goes back. If none is accepted, the newest
    one's rejection is raised: a wrong configuration must not put every snapshot aside (R2).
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
    wanted: Wanted,
    eligible: Sequence[str],
    everything: Sequence[str],
    anchor_of: Callable[[str], Anchor | None],
) -> list[str]:
    """The snapshots that a restore may take, newest first (R9).

    eligible: of the current line, newest first. everything: every id in the root. Raises
    SnapshotRejected for a wanted one that is not there, and says what is.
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
            f"({wanted.asked})",
            "the current line",
            f"no snapshot has such an anchor; there are: {', '.join(seen) or 'none at all'}",
            way_out="",
        )
    return found


def surplus(
    eligible: Sequence[str],
    newest_durable: str | None,
    keep_latest: int,
    kept_anchors: frozenset[int],
    step_of: Callable[[str], int | None],
) -> list[str]:
    """What may be deleted of `eligible` (newest first): nothing without a durable one (F4).

    Kept are all down to the newest durable one, that one and the `keep_latest - 1` before it,
    and the newest snapshot of each trainer step in `kept_anchors`; as long as one of those was not
    found, also what cannot say its step (`step_of` raises SnapshotRejected).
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


def left_surplus(left: Sequence[Left], keep_latest: int) -> list[str]:
    """What may be deleted of the snapshots off the current line (newest first): of those left by
    going back on purpose all but the newest `keep_latest`; no others (F4.4)."""
    return [entry.snapshot for entry in left if entry.on_purpose][keep_latest:]
