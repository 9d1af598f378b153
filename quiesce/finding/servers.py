"""Reads the folders of Gym servers in a snapshot."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

from attrs import frozen

from quiesce.fsm.ports import strict
from quiesce.fsm.ports.store import SavedPart
from quiesce.participants.gym.protocol import placement
from quiesce.participants.gym.servers.hold.chunked_records import part_in, put_together
from quiesce.participants.gym.servers.resource.request_log import (
    NOTHING_ASKED,
    LoggedRequests,
    SavedLog,
)
from quiesce.storage.format import names


@frozen
class Server:
    """One server's files in a snapshot."""

    gym: SavedPart
    kind: str
    name: str

    def read(self, records: str) -> Iterator[Any]:
        """Iterate over this server's saved records of one kind, such as "sessions"."""
        return self.gym.records(f"{self.kind}/{self.name}/{records}")


def servers_with(gym: SavedPart, kind: str, records: str) -> list[Server]:
    """Return the servers of this kind that saved such records. Others may be third-party ones."""
    files = (placement.read_path(entry.path) for entry in gym.files())
    found = {name for its, name, file in files if (its, names.records_in(file)) == (kind, records)}
    return [Server(gym, kind, name) for name in sorted(found)]


def sessions_of(server: Server) -> Iterator[dict[str, Any]]:
    """Yield each session in the form of one line of sessions.jsonl, with its parts joined.

    Raises:
        ValueError: A record is invalid.
    """

    def parts() -> Iterator[tuple[str, int, dict[str, Any], LoggedRequests]]:
        """Yield each saved piece of a session as (rollout id, number, line, requests)."""
        for record in server.read("sessions"):
            line, number, (asked, events) = part_in(record, 2)
            log = line.get("requests")
            log = NOTHING_ASKED if log is None else strict.read(SavedLog, log, "a session")
            yield line["rollout_id"], number, line, LoggedRequests.of(log, (asked, events))

    for line, saved in put_together(parts()):
        yield line | {"requests": strict.write(saved.whole.saved())}
