"""Decides, without I/O, which snapshot to restore and which ones retention may delete."""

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
    """The store's state before a restore, which is reinstated if the restore is rolled back.

    Attributes:
        goes_on: Whether this incarnation had recorded which snapshot it continues from.
        parent: This incarnation's newest snapshot, or else the one that it restored.
        newest: The newest snapshot of the current line.
        chosen: Whether the restore goes back to an explicitly chosen snapshot, and records that.
    """

    goes_on: bool
    parent: str | None
    newest: str | None
    chosen: bool


def first_whole(
    eligible: Sequence[str], verified: Callable[[str], T], if_bad: str
) -> tuple[T | None, list[SnapshotRejected]]:
    """Return the result of `verified` for the newest intact snapshot, and the newer rejections.

    With `if_bad="raise"` only the newest is tried, and with "older" each one in turn. If all are
    rejected, the newest one's rejection is raised, so that a wrong configuration cannot quarantine
    every snapshot (R2).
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
    """Return the snapshots that a restore may use, newest first (R9).

    `eligible` is the current line, newest first, and `everything` is every id in the root. Raises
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
    """Return the snapshots of `eligible` (newest first) that retention may delete (F4).

    Nothing may be deleted until one is durable. Retention keeps the newest durable snapshot, all
    newer ones, the `keep_latest - 1` before it, and the newest snapshot of each trainer step in
    `kept_anchors`. While one of those steps has not been found, it also keeps snapshots whose step
    is unknown because `step_of` raises `SnapshotRejected`.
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
    """Return the abandoned snapshots of `left` (newest first) that retention may delete.

    Only those abandoned by explicitly going back qualify, and the newest `keep_latest` of them are
    retained (F4.4).
    """
    return [entry.snapshot for entry in left if entry.on_purpose][keep_latest:]
