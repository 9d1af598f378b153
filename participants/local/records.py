"""The stored form of local rollouts, in a snapshot and in the write-ahead log.

A history is stored in parts, one for each save at which it had changed. Snapshots share the parts
that they have in common, so a save writes only the new turns.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Mapping
from typing import Any

import msgspec
from attrs import field, frozen

from quiesce.fsm.ports.store import PartWriter, RestoredRecords, SavedPart
from quiesce.participants.local.catch_up import Schedule
from quiesce.participants.local.history import Label, LocalHistory
from quiesce.storage.journal.records import decode_journal, encode_journal
from quiesce.storage.journal.session_state import SessionStates
from quiesce.storage.upgrade import local_histories
from quiesce.util import strict

PARTS, SCHEDULE = "journal_parts", "schedule"


@frozen
class _Stored:
    """A `LocalHistory`, or a part of one that follows the first `kept` entries of its journal."""

    group: str
    member: int
    task: str
    journal: dict[str, Any]
    kept: int = 0
    states: Mapping[str, SessionStates] = field(factory=dict)
    labels: Mapping[str, Label] = field(factory=dict)
    restores: int = 0
    started_over: str = ""


def stored_form(history: LocalHistory) -> Any:
    """Convert a rollout's history, or an addition to it, to a record that msgspec can encode."""
    journal = encode_journal(history.journal, binary=True)
    return _Stored(
        history.group, history.member, history.task, journal, history.journal.kept[0],
        history.states, history.labels, history.restores, history.started_over,
    )  # fmt: skip


def name_in(record: Mapping[str, Any]) -> str:
    """Return the rollout's name, "group/member", from a stored record of its history."""
    return f"{record.get('group')}/{record.get('member')}"


def decode_history(record: Mapping[str, Any], before: LocalHistory | None = None) -> LocalHistory:
    """Decode a stored history, or a part that continues `before`. Raises ValueError."""
    return _joined(before, _decoded(record, before))


def _joined(before: LocalHistory | None, later: LocalHistory) -> LocalHistory:
    return later if before is None else before.followed_by(later)


def _decoded(record: Mapping[str, Any], before: LocalHistory | None) -> LocalHistory:
    """Build a history, or an addition to one, from its stored JSON record."""

    def earlier_entries() -> Any:
        return encode_journal(before.journal, binary=True)["entries"] if before else ()

    stored = msgspec.convert(local_histories.with_journal(record, earlier_entries), _Stored)
    return LocalHistory(
        stored.group, stored.member, stored.task, decode_journal(stored.journal, (stored.kept, 0)),
        stored.states, stored.labels, stored.restores, stored.started_over,
    )  # fmt: skip


@frozen(eq=False)
class _Part:
    """What was added to a history between two saves.

    It compares by identity, so the instance itself serves as the version of its keyed record.
    """

    number: int
    history: LocalHistory

    @property
    def key(self) -> str:
        """The key of this increment of a history in a snapshot, as "group/member#number"."""
        return f"{self.history.name}#{self.number}"


@frozen
class _StoredPart:
    """The stored form of one numbered increment of a history."""

    number: int
    history: dict[str, Any]


class StoredHistories:
    """The histories of the last snapshot that was written or read, and their parts."""

    def __init__(self) -> None:
        self.histories: Mapping[str, LocalHistory] = {}
        self._parts: dict[str, list[_Part]] = {}
        self._restored: RestoredRecords | None = None

    def write(
        self, part: PartWriter, histories: Mapping[str, LocalHistory], schedule: Schedule
    ) -> None:
        """Write the schedule, and the histories' additions since the last snapshot."""
        self._parts = {name: self._divided(history) for name, history in histories.items()}
        self.histories, restored, self._restored = histories, self._restored, None
        by_key = {piece.key: piece for parts in self._parts.values() for piece in parts}
        changed, write = part.keyed(PARTS, by_key, restored)
        for key in changed:
            stored = _StoredPart(by_key[key].number, stored_form(by_key[key].history))
            write(key, msgspec.to_builtins(stored))
        part.document(SCHEDULE, strict.write(schedule))

    def _divided(self, history: LocalHistory) -> list[_Part]:
        """Return the parts in which to store a history: those already saved, then any additions.

        A history that does not extend the saved one is returned whole, as a single part.
        """
        if parts := self._parts.get(history.name):
            if (before := self.histories[history.name]) is history:
                return parts
            if (gained := history.since(before)) is not None:
                return [*parts, _Part(len(parts), gained)]
        return [_Part(0, history)]

    def _read(self, saved: SavedPart) -> None:
        """Load a snapshot's history parts and join them, so that the next save can share them."""
        histories: dict[str, LocalHistory] = {}
        shared = {}
        for stored, location in _in_order(local_histories.located_parts(saved, PARTS)):
            before = histories.get(name := name_in(stored.history))
            part = _Part(stored.number, _decoded(stored.history, before))
            histories[name] = _joined(before, part.history)
            if location is not None:
                self._parts.setdefault(name, []).append(part)
                shared[part.key] = part, location
        self.histories = histories
        self._restored = RestoredRecords(saved, PARTS, shared)


def _in_order(records: Iterable[tuple[Any, Any]]) -> list[tuple[_StoredPart, Any]]:
    """Parse the saved increments of all histories, oldest first, each with its file location.

    Raises:
        ValueError: An increment is missing or repeated.
    """
    located = [(msgspec.convert(record, _StoredPart), at) for record, at in records]
    located.sort(key=lambda pair: pair[0].number)
    counts = Counter[str]()
    for part, _ in located:
        if part.number != counts[name := name_in(part.history)]:
            raise ValueError(
                f"in the snapshot, part {counts[name]} of rollout {name} is missing or repeated"
            )
        counts[name] += 1
    return located


def read(saved: SavedPart) -> tuple[StoredHistories, Schedule]:
    """Read a snapshot's histories and the trainer's progress, without unpickling anything.

    Raises:
        ValueError: A record is invalid or missing.
    """
    stored = StoredHistories()
    schedule = strict.read(Schedule, saved.document(SCHEDULE), f"{SCHEDULE}.json")
    stored._read(saved)
    return stored, schedule
