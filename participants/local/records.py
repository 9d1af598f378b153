"""Reads and writes the files of local rollouts in a snapshot.

A history is stored in parts, one for each save at which it had changed. Snapshots share the parts
that they have in common, so a save writes only the new turns.
"""

from __future__ import annotations

from collections.abc import Mapping
from functools import reduce
from typing import Any

import msgspec
from attrs import evolve, field, frozen

from quiesce.fsm.ports import strict
from quiesce.fsm.ports.store import PartWriter, RestoredRecords, SavedPart
from quiesce.participants.local import deltas
from quiesce.participants.local.catch_up import Schedule
from quiesce.participants.local.history import History, Session, State
from quiesce.participants.local.replies import Reply

PARTS, SCHEDULE = "history_parts", "schedule"
WHOLE_HISTORIES = "histories"  # what earlier releases wrote in place of the parts


@frozen(eq=False)
class _Part:
    """What was added to a history between two saves.

    It compares by identity, so the instance itself serves as the version of its keyed record.
    """

    number: int
    history: History

    @property
    def key(self) -> str:
        return f"{self.history.name}#{self.number}"


class StoredHistories:
    """The histories of the last snapshot that was written or read, and their parts."""

    def __init__(self) -> None:
        self.histories: Mapping[str, History] = {}
        self._parts: dict[str, list[_Part]] = {}
        self._restored: RestoredRecords | None = None

    def write(self, part: PartWriter, histories: Mapping[str, History], schedule: Schedule) -> None:
        """Write the schedule, and the histories' additions since the last snapshot."""
        self._parts = {name: self._divided(history) for name, history in histories.items()}
        self.histories, restored, self._restored = histories, self._restored, None
        by_key = {one.key: one for parts in self._parts.values() for one in parts}
        changed, write = part.keyed(PARTS, by_key, restored)
        for key in changed:
            write(key, msgspec.to_builtins(by_key[key]))
        part.document(SCHEDULE, strict.write(schedule))

    def _divided(self, history: History) -> list[_Part]:
        """Return a history's parts, reusing those of the last snapshot if it extends them."""
        if parts := self._parts.get(history.name):
            if (before := self.histories[history.name]) is history:
                return parts
            if (gained := history.since(before)) is not None:
                return [*parts, _Part(len(parts), gained)]
        return [_Part(0, history)]

    def _read(self, saved: SavedPart) -> None:
        """Load a snapshot's history parts and join them. Raise ValueError if one is missing."""
        located = [(msgspec.convert(record, _Part), at) for record, at in saved.located(PARTS)]
        for part, _ in sorted(located, key=lambda pair: pair[0].number):
            parts = self._parts.setdefault(part.history.name, [])
            if part.number != len(parts):
                raise ValueError(f"part {len(parts)} of {part.history.name} is missing or repeated")
            parts.append(part)
        self.histories = {
            name: reduce(History.followed_by, (part.history for part in parts))
            for name, parts in self._parts.items()
        }
        self._restored = RestoredRecords(saved, PARTS, {one.key: (one, at) for one, at in located})


def read(saved: SavedPart) -> tuple[StoredHistories, Schedule]:
    """Read a snapshot's part without unpickling anything.

    Raises:
        ValueError: A record is invalid or missing.
    """
    stored = StoredHistories()
    schedule = strict.read(Schedule, saved.document(SCHEDULE), f"{SCHEDULE}.json")
    if any(file.path.rpartition("/")[2].startswith(WHOLE_HISTORIES) for file in saved.files()):
        whole = map(_from_whole_record, saved.records(WHOLE_HISTORIES))
        stored.histories = {history.name: history for history in whole}
    else:
        stored._read(saved)
    return stored, schedule


@frozen
class _LastState:
    """The single state that the first release saved for a session, in place of `states`."""

    state: bytes | None = None


@frozen
class _WholeRecord:
    """The fields of a record in `WHOLE_HISTORIES` that differ from those of a `History`."""

    calls: Mapping[str, bytes] = field(factory=dict)
    sessions: Mapping[str, _LastState] = field(factory=dict)


def _from_whole_record(record: Any) -> History:
    """Convert a record in the format of earlier releases to a `History`."""
    history, whole = msgspec.convert(record, History), msgspec.convert(record, _WholeRecord)
    sessions = dict(history.sessions)
    for name, last in whole.sessions.items():
        if last.state is not None:
            replies = sessions[name].replies
            state = State(len(replies), deltas.encode(last.state, b""))
            sessions[name] = Session(replies, ("",) * len(replies), (state,))
    by_call = {call: Reply(pickled) for call, pickled in whole.calls.items()}
    calls = {call: reply.id() for call, reply in by_call.items()}
    by_id = {calls[call]: reply for call, reply in by_call.items()}
    return evolve(history, calls=calls, replies=by_id, sessions=sessions)
