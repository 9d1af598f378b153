"""A program server's part of a snapshot: the files of an agent server, and three more.

save_points.jsonl   each program's save point, with its sandbox's state
contents.jsonl      the file contents that those states need, by rollout and digest
external.jsonl      the states that are stored outside the snapshot, for garbage collection
"""

from __future__ import annotations

import base64
import hashlib
from collections import defaultdict
from collections.abc import Callable, Iterator
from typing import Any

from attrs import frozen

from quiesce.participants.gym.protocol import wire
from quiesce.participants.gym.protocol.wire import ResumeMethod
from quiesce.participants.gym.saved import agents
from quiesce.participants.gym.saved.agents import RetainedResult, SavedRun
from quiesce.participants.gym.saved.chunked_records import Read
from quiesce.storage.journal.program_journal import ProgramJournal
from quiesce.util import strict

SAVE_POINTS = "save_points"
CONTENTS = "contents"
EXTERNAL = "external"


StoreFile = Callable[[str, bytes], str]  # takes a rollout's id and a file, and returns its SHA-256


@frozen
class StoredTurnFiles:
    home: Any
    states: tuple[tuple[int, str], ...]
    replaced_bytes: int


@frozen(kw_only=True)
class StoredSavePoint:
    """The fields that save_points.jsonl stores for a save point and for each of its fallbacks."""

    state: Any
    external: bool
    open_calls: tuple[int, ...]
    ways: tuple[ResumeMethod, ...]
    entries: int = 0
    active_s: float = 0.0
    steps: StoredTurnFiles | None = None


@frozen
class Fallback:
    """A stored fallback, whose state has the newest one's digests plus `more`, minus `fewer`."""

    place: StoredSavePoint
    more: tuple[str, ...]
    fewer: tuple[str, ...]


@frozen(kw_only=True)
class SavePointLine(StoredSavePoint):
    """A line of save_points.jsonl. `contents` is the number of its records in contents.jsonl."""

    rollout_id: str
    contents: int
    fallbacks: tuple[Fallback, ...] = ()


@frozen
class ContentLine:
    rollout_id: str
    digest: str
    data: str


@frozen
class SavedPrograms:
    """By rollout: its run or result, its save point, and the digests of its sandbox's files."""

    rollouts: dict[str, SavedRun | RetainedResult]
    points: dict[str, SavePointLine]
    digests: dict[str, frozenset[str]]


def read_part(read: Read, store: StoreFile | None = None) -> tuple[SavedPrograms, wire.Report]:
    """Return what a program server has saved, and a report. Raises ValueError if it is invalid.

    Without `store`, the sandboxes' files are only verified.
    """
    rollouts, report = agents.read_part(read)
    points = {}
    digests = {}
    for line, present in _read_save_points(read, store):
        points[line.rollout_id] = line
        digests[line.rollout_id] = present
    unclaimed = dict(points)
    for name, saved in rollouts.items():
        if isinstance(saved, SavedRun):
            _check_save_point(saved, unclaimed.pop(name, None))
    if unclaimed:
        raise ValueError(f"Rollout {next(iter(unclaimed))} has a save point but no journal.")
    return SavedPrograms(rollouts, points, digests), report


def _check_save_point(saved: SavedRun, point: SavePointLine | None) -> None:
    """Raise ValueError unless the saved journal is valid and fits the save point."""
    record = saved.record()
    ProgramJournal(record)
    calls = {entry.number for entry in record.entries if entry.call is not None}
    if point is None and record.entries:
        raise ValueError(f"Rollout {saved.rollout_id} has a journal but no save point.")
    for candidate in [point, *(earlier.place for earlier in point.fallbacks)] if point else []:
        is_complete = (
            candidate is point or max(candidate.open_calls, default=0) <= candidate.entries
        )
        if not (candidate.open_calls and calls.issuperset(candidate.open_calls) and is_complete):
            raise ValueError(
                f"The save point of {saved.rollout_id} does not match the model calls in its "
                "journal."
            )


def _read_save_points(
    read: Read, store: StoreFile | None
) -> Iterator[tuple[SavePointLine, frozenset[str]]]:
    """Verify the sandboxes' files, and yield each save point with the digests of its files."""
    digests = defaultdict[str, set[str]](set)
    for number, record in enumerate(read(CONTENTS), start=1):
        line = strict.read(ContentLine, record, f"{CONTENTS}.jsonl:{number}")
        data = base64.b64decode(line.data, validate=True)
        stored_digest = store(line.rollout_id, data) if store else None
        if (stored_digest or hashlib.sha256(data).hexdigest()) != line.digest:
            raise ValueError(f"The data at {CONTENTS}.jsonl:{number} does not match its digest.")
        digests[line.rollout_id].add(line.digest)
    for number, record in enumerate(read(SAVE_POINTS), start=1):
        point = strict.read(SavePointLine, record, f"{SAVE_POINTS}.jsonl:{number}")
        name = point.rollout_id
        present = frozenset(digests.pop(name, ()))
        if len(present) != point.contents:
            raise ValueError(
                f"The snapshot has {len(present)} of {point.contents} sandbox files of {name}."
            )
        yield point, present
