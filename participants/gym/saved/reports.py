"""Checks the saved parts of all servers, and reports their contents, without any server."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from functools import partial
from typing import Any

from quiesce.fsm.ports.outcome import SnapshotRejected
from quiesce.fsm.ports.store import SavedPart
from quiesce.participants.data_plane.participant import INSPECTED
from quiesce.participants.gym.protocol import placement, wire
from quiesce.participants.gym.saved import agents, policies, programs, resources
from quiesce.participants.gym.saved.chunked_records import Read
from quiesce.storage.parts.part import has_records

# For each kind of server: the file that marks a part as ours, and the function that checks it.
_PART_READERS: Mapping[str, tuple[str, Callable[[Read], tuple[Any, wire.Report]]]] = {
    "agent": ("journals", agents.read_part),
    "policy": ("ledger", partial(policies.read_part, new_call=policies.FinishedCall)),
    "resource": ("sessions", resources.read_part),
}


def read_reports(saved: SavedPart) -> dict[str, wire.Report]:
    """Validate each server's snapshot files, and return a report of their contents by name."""
    reports: dict[str, wire.Report] = {}
    for kind, server in dict.fromkeys(
        placement.split_path(file.path)[:2] for file in saved.files()
    ):
        place = f"{kind}/{server}"
        records, read_and_check = _PART_READERS.get(kind, ("", None))
        if kind == "agent" and has_records(saved, f"{place}/{programs.SAVE_POINTS}"):
            read_and_check = programs.read_part
        if read_and_check is not None and has_records(saved, f"{place}/{records}"):
            try:
                _, reports[server] = read_and_check(partial(_read, saved, place))
            except ValueError as error:
                raise SnapshotRejected(INSPECTED, f"gym/{place}", str(error)) from error
    return reports


def _read(saved: SavedPart, place: str, records: str) -> Any:
    """Return the records of the snapshot file named `records`, in the server folder `place`."""
    return saved.records(f"{place}/{records}")
