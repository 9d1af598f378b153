"""The files of local rollouts in a snapshot.

A history is stored in parts, one for each save at which it had changed. Snapshots share the parts
that they have in common, so a save writes only the new turns.
"""

from __future__ import annotations

import itertools
from collections import defaultdict
from collections.abc import Mapping
from functools import reduce
from typing import Any

import msgspec
from attrs import evolve, field, frozen

from quiesce.fsm.ports import strict
from quiesce.fsm.ports.store import PartWriter, SavedPart
from quiesce.participants.local import deltas
from quiesce.participants.local.catch_up import Schedule
from quiesce.participants.local.history import History, Session, State
from quiesce.participants.local.replies import Reply

PARTS, SCHEDULE = "history_parts", "schedule"
WHOLE_HISTORIES = "histories"  # what earlier releases wrote in place of the parts


@frozen
class _Part:
    """What a history gained between two saves. The first part has the number 0."""

    number: int
    history: History


class SnapshotWriter:
    """Remembers how the histories were divided in the last snapshot."""

    def __init__(self) -> None:
        self._versions = itertools.count()
        self._histories: Mapping[str, History] = {}
        self._parts: dict[str, list[tuple[int, _Part]]] = {}  # each with its version

    def write(self, part: PartWriter, histories: Mapping[str, History], schedule: Schedule) -> None:
        self._parts = {name: self._divided(history) for name, history in histories.items()}
        self._histories = histories
        by_key = {
            f"{name}#{one.number}": (version, one)
            for name, parts in self._parts.items()
            for version, one in parts
        }
        changed, write = part.keyed(PARTS, {key: version for key, (version, _) in by_key.items()})
        for key in changed:
            write(key, msgspec.to_builtins(by_key[key][1]))
        part.document(SCHEDULE, strict.write(schedule))

    def _divided(self, history: History) -> list[tuple[int, _Part]]:
        before, parts = self._histories.get(history.name), self._parts.get(history.name, [])
        if before is history:
            return parts
        if before is None or (gained := history.since(before)) is None:
            parts, gained = [], history
        return [*parts, (next(self._versions), _Part(len(parts), gained))]


def read(saved: SavedPart) -> tuple[list[History], Schedule]:
    """Read a snapshot's part without unpickling anything.

    Raises:
        ValueError: A record is invalid or missing.
    """
    schedule = strict.read(Schedule, saved.document(SCHEDULE), f"{SCHEDULE}.json")
    if any(file.path.rpartition("/")[2].startswith(WHOLE_HISTORIES) for file in saved.files()):
        return list(map(_from_whole_record, saved.records(WHOLE_HISTORIES))), schedule
    by_name: dict[str, list[_Part]] = defaultdict(list)
    for record in saved.records(PARTS):
        part = msgspec.convert(record, _Part)
        by_name[part.history.name].append(part)
    return [_joined(name, parts) for name, parts in by_name.items()], schedule


def _joined(name: str, parts: list[_Part]) -> History:
    parts.sort(key=lambda part: part.number)
    if [part.number for part in parts] != list(range(len(parts))):
        raise ValueError(f"a part of the history of {name} is missing or repeated")
    return reduce(History.followed_by, (part.history for part in parts))


@frozen
class _LastState:
    """What the first release saved of a session in place of `states`."""

    state: bytes | None = None


@frozen
class _WholeRecord:
    """The fields of a record in `WHOLE_HISTORIES` that differ from those of a `History`."""

    calls: Mapping[str, bytes] = field(factory=dict)
    sessions: Mapping[str, _LastState] = field(factory=dict)


def _from_whole_record(record: Any) -> History:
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
