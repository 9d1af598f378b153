"""Reads Gym's part of a snapshot without any server, for `quiesce show` and `quiesce verify`.

Each part is read by the same code that stages it at a restore, so whatever a server would refuse is
refused here too. The parts of third-party servers are skipped.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from functools import partial
from typing import Any

from quiesce.fsm.ports.outcome import SnapshotRejected
from quiesce.fsm.ports.store import SavedPart
from quiesce.participants.data_plane.participant import CAPTURE_ROW, INSPECTED
from quiesce.participants.gym.protocol import merge, placement, wire
from quiesce.participants.gym.servers.hold.part import Read
from quiesce.participants.gym.servers.policy import ledger
from quiesce.participants.gym.servers.program import saved as programs
from quiesce.participants.gym.servers.resource import sessions
from quiesce.participants.gym.servers.runs.saved import checked as checked_agent
from quiesce.storage.format import names

# For each kind of server: the file that marks a part as ours, and the function that checks it.
OURS: Mapping[str, tuple[str, Callable[[Read], tuple[Any, wire.Report]]]] = {
    "agent": ("journals", checked_agent),
    "policy": ("ledger", ledger.checked),
    "resource": ("sessions", sessions.checked),
}


def part(saved: SavedPart) -> Mapping[str, Any]:
    """Return {"rollouts": {rollout: position}, "finished": {rollout: server}, "sessions": count}.

    Raises `SnapshotRejected` for a part that its server would refuse.
    """
    reports = _reports(saved)
    rows = merge.rows(reports, {})
    rollouts = {
        name: {
            "server": place["server"],
            "run": place["attempt_index"],
            "last_call": place["last_call"],
            "rows": len(rows.get(name, ())),
        }
        for name, place in merge.standing_continuations(reports, {}).items()
    }
    return {
        "rollouts": rollouts,
        "finished": {
            name: result["server"] for name, result in merge.finished(reports, {}).items()
        },
        "sessions": sum(len(report.revisions) for report in reports.values()),
        "_reports": reports,
        "_needs": {CAPTURE_ROW: {row: name for name in rollouts for row in rows.get(name, ())}},
    }


def _reports(saved: SavedPart) -> dict[str, wire.Report]:
    """Check each server's part, and return its report by server name."""
    parts: dict[tuple[str, str], set[str | None]] = {}
    for entry in saved.files():
        kind, server, file = placement.read_path(entry.path)
        parts.setdefault((kind, server), set()).add(names.records_in(file))
    reports: dict[str, wire.Report] = {}
    for (kind, server), found in parts.items():
        records, checked = OURS.get(kind, ("", None))
        if kind == "agent" and programs.SAVE_POINTS in found:
            checked = programs.checked
        if checked is not None and records in found:
            place = f"{kind}/{server}"
            try:
                _, reports[server] = checked(partial(_read, saved, place))
            except ValueError as error:
                raise SnapshotRejected(INSPECTED, f"gym/{place}", str(error)) from error
    return reports


def _read(saved: SavedPart, place: str, records: str) -> Any:
    """Return the named records from one server's folder, `place`, in the saved part."""
    return saved.records(f"{place}/{records}")
