"""Converts journals to and from the JSON records stored in a snapshot.

A snapshot can hold hundreds of thousands of journal entries, so the conversion has to be cheap.
"""

from __future__ import annotations

import base64
from collections.abc import Container, Mapping, Sequence
from typing import Annotated, Any

import msgspec
from msgspec import Meta, Struct
from msgspec.structs import astuple

from quiesce.storage.journal.credentials import recorded_route
from quiesce.storage.journal.deltas import Excerpt, PatchedReply, Piece, body_bytes
from quiesce.storage.journal.journal import (
    FIRST_IDS,
    Address,
    Beginning,
    Entry,
    Event,
    Failure,
    Fork,
    Handover,
    Ids,
    Kind,
    Reads,
    Record,
    Resumption,
)
from quiesce.storage.journal.unrecorded import Unrecorded
from quiesce.storage.upgrade import upgraded
from quiesce.util.reply import Reply

VERSION = 3
OLDER_FORM = (
    f"the journal has an unsupported version (this release reads 2 to {VERSION}). "
    "Restore it with the release that wrote it, or start in a new folder"
)
_Range = tuple[int, int, int]  # an `Excerpt`: the call's number, start and end


def encode_journal(record: Record, *, binary: bool = False) -> dict[str, Any]:
    """Return the journal as JSON-serializable data, to be written with `trusted_json_line`.

    Args:
        binary: Leave binary bodies as bytes, for msgspec to encode. It writes the same base64 in
            JSON, and the bytes themselves in MessagePack.
    """
    begun, entries = record.beginning, record.earlier + record.entries
    readings = {name: reads.readings for name, reads in record.reads.items() if reads.readings}
    return {
        "version": VERSION,
        "kind": record.kind,
        "beginning": [begun.seed, begun.at_us, begun.wall_us],
        "entries": [_entry_record(entry, entries, binary) for entry in record.entries],
        "events": list(map(_event_record, record.events)),
        "reads": {name: (reads.looks, reads.ticks) for name, reads in record.reads.items()},
        "addresses": [tuple(address) for address in record.addresses],
        **({"readings": readings} if readings else {}),
        **({"task": record.task} if record.task else {}),
        **({"forks": [tuple(fork) for fork in record.forks]} if record.forks else {}),
        **({"resumptions": list(map(tuple, record.resumptions))} if record.resumptions else {}),
        **({"handovers": list(map(tuple, record.handovers))} if record.handovers else {}),
        **({"unrecorded": list(map(tuple, record.unrecorded))} if record.unrecorded else {}),
        **({"suspects": record.suspects} if record.suspects else {}),
        **({"max_turns": record.max_turns} if record.max_turns else {}),
        **({"trained_models": record.trained_models} if record.trained_models else {}),
        **({"worked_ms": record.worked_ms} if record.worked_ms else {}),
        **({"ids": tuple(record.ids)} if record.ids.seed else {}),
    }


def _event_record(event: Event) -> tuple[Any, ...]:
    """Return an event's fields, without the last ones if those have their defaults."""
    fields = astuple(event)
    return fields if event.size else fields[: -1 if event.ahead_us else -2]


def _entry_record(entry: Entry, entries: Sequence[Entry], binary: bool) -> dict[str, Any]:
    """Serialize a recorded call without default values.

    Bytes that it repeats from a reply in `entries` are stored as a reference to that reply.
    """
    record: dict[str, Any] = {
        "server": entry.server,
        "method": entry.method,
        "route": entry.route,
        "digest": entry.digest,
    }
    for name in ("call", "attempt_index", "abandoned", "no_turn", "asked", "times_ms", "unused"):
        if value := getattr(entry, name):
            record[name] = value
    if entry.inputs:
        record["inputs"] = entry.inputs
    if entry.holds_images:
        record["holds_images"] = True
    if entry.last_overlap:
        record["last_overlap"] = entry.last_overlap
    if entry.preceded_by:
        record["preceded_by"] = entry.preceded_by
    if entry.sender:
        record["sender"] = entry.sender
    if entry.row is not None:
        record["row"] = entry.row
    if entry.revision is not None:
        record["revision"] = entry.revision
    if entry.outcome is not None:
        record["outcome"] = _outcome_record(entry.outcome, entries, binary)
    if entry.request:
        record["request"] = [
            _piece_record(item, entries) if isinstance(item, Excerpt) else item
            for item in entry.request
        ]
    return record


def _outcome_record(
    outcome: Reply | Failure, entries: Sequence[Entry], binary: bool
) -> dict[str, Any]:
    """Serialize a reply or failure. A reply may quote byte ranges of replies in `entries`."""
    if isinstance(outcome, Failure):
        verdict = {"verdict": outcome.verdict} if outcome.verdict else {}
        return {"error": outcome.kind, "message": outcome.message, **verdict}
    record: dict[str, Any] = {"status": outcome.status, "headers": outcome.headers}
    try:
        if isinstance(outcome, PatchedReply):
            record["pieces"] = [_piece_record(piece, entries) for piece in outcome.pieces]
        else:
            record["body"] = outcome.body.decode()
    except UnicodeDecodeError:
        record["body_base64"] = outcome.body if binary else base64.b64encode(outcome.body).decode()
    return record


def _piece_record(piece: Piece, entries: Sequence[Entry]) -> str | _Range:
    """Serialize a fragment of a body, as text or as (call number, start, end).

    The second form is for a fragment that refers to bytes of a reply that is still in `entries`.
    """
    if isinstance(piece, bytes):
        return piece.decode()
    if piece.number <= len(entries) and entries[piece.number - 1].outcome is piece.reply:
        return piece.number, piece.start, piece.end
    return piece.read().decode()  # the journal was truncated and no longer has that reply


def decode_journal(
    data: Any, kept: tuple[int, int] = (0, 0), earlier: tuple[Entry, ...] = ()
) -> Record:
    """Parse a journal that `encode_journal` serialized.

    Args:
        data: A complete journal, or a part that continues earlier ones.
        kept: For a part, how many entries and events of the earlier parts precede it.
        earlier: For a part, the entries of the earlier parts.

    Raises:
        ValueError: The data is damaged, or has a version that this release does not read.
    """
    data = upgraded("journal", data)
    if data.get("version") != VERSION:
        raise ValueError(OLDER_FORM)
    try:
        saved, earlier = msgspec.convert(data, _Journal), earlier[: kept[0]]
        seed, at_us, wall_us = saved.beginning
        bytes.fromhex(seed)
        entries = dict(enumerate(saved.entries, kept[0] + 1))
        outcomes = _Outcomes(earlier, entries)
        return Record(
            Beginning(seed, at_us, wall_us),
            tuple([entry.build(number, outcomes) for number, entry in entries.items()]),
            saved.events,
            {
                name: Reads(*reads, saved.readings.get(name, ""))
                for name, reads in saved.reads.items()
            },
            kept,
            saved.addresses,
            saved.task,
            saved.forks,
            saved.resumptions,
            earlier,
            saved.kind,
            saved.handovers,
            saved.unrecorded,
            saved.suspects,
            saved.max_turns,
            saved.trained_models,
            saved.worked_ms,
            saved.ids,
        )
    except (msgspec.ValidationError, ValueError) as problem:
        raise ValueError(f"a journal is damaged: {problem}") from None


class _Outcomes:
    """The decoded replies and failures of a journal's calls, which other records may quote."""

    def __init__(self, earlier: Sequence[Entry], entries: Mapping[int, _Entry]) -> None:
        self._earlier, self._built = earlier, dict[int, Reply | Failure]()
        waiting = {number: entry.outcome for number, entry in entries.items() if entry.outcome}
        # A reply may quote the reply to a later call, if that call was answered first.
        while waiting:
            count = len(waiting)
            for number, outcome in list(waiting.items()):
                if not (outcome.pieces and any(_quotes(each, waiting) for each in outcome.pieces)):
                    self._built[number] = waiting.pop(number).build(self)
            if len(waiting) == count:
                raise ValueError(
                    f"the saved reply to call {min(waiting)} cannot be rebuilt, because saved "
                    "replies have circular references to each other"
                )

    def get(self, number: int) -> Reply | Failure | None:
        """Return the reply or failure of call `number`, or None if it has none."""
        if 0 < number <= len(self._earlier):
            return self._earlier[number - 1].outcome
        return self._built.get(number)

    def excerpt(self, number: int, start: int, end: int) -> Excerpt:
        """Return a reference to bytes of a call's reply, or raise ValueError if they are gone."""
        reply = self._built.get(number) or self.get(number)
        if not (isinstance(reply, Reply) and 0 <= start < end <= body_bytes(reply)):
            raise ValueError(f"bytes {start} to {end} of the reply to call {number} are missing")
        return Excerpt(number, reply, start, end)


def _quotes(piece: str | _Range, numbers: Container[int]) -> bool:
    """Return whether the piece refers to the reply of one of these calls."""
    return isinstance(piece, tuple) and piece[0] in numbers


class _Outcome(Struct, gc=False):
    """The stored form of an outcome. It is a failure if `error` is set, and otherwise a reply."""

    error: str | None = None
    message: str | None = None
    status: int | None = None
    headers: tuple[tuple[str, str], ...] | None = None
    body: str | None = None
    body_base64: bytes | None = None  # msgspec decodes it
    pieces: list[str | _Range] | None = None
    verdict: str = ""

    def build(self, outcomes: _Outcomes) -> Reply | Failure:
        """Build the `Reply` or `Failure`, taking quoted ranges of other replies from `outcomes`."""
        if self.error is not None and self.message is not None:
            return Failure(self.error, self.message, verdict=self.verdict)
        if self.status is None or self.headers is None:
            raise ValueError(
                "a recorded call's outcome is neither a reply nor a failure. It needs a status "
                "and headers, or an error and a message"
            )
        if self.body is not None:
            return Reply(self.status, self.headers, self.body.encode())
        if self.body_base64 is not None:
            return Reply(self.status, self.headers, self.body_base64)
        if self.pieces is not None:
            pieces = (
                piece.encode() if isinstance(piece, str) else outcomes.excerpt(*piece)
                for piece in self.pieces
            )
            return PatchedReply(self.status, self.headers, pieces)
        raise ValueError("a reply has no body in its saved record")


class _Entry(Struct, gc=False):
    """The stored form of an `Entry`. Its number is implied by its position."""

    server: str
    method: str
    route: str
    digest: str
    call: Annotated[str, Meta(pattern=r"\Acall-[0-9]+\Z")] | None = None
    attempt_index: int = 0
    row: str | None = None
    revision: int | None = None
    abandoned: bool = False
    outcome: _Outcome | None = None
    no_turn: bool = False
    asked: str = ""
    request: tuple[int | str | _Range, ...] = ()
    times_ms: tuple[int, ...] = ()
    unused: bool = False
    inputs: str = ""
    holds_images: bool = False
    last_overlap: int = 0
    preceded_by: tuple[tuple[int, int], ...] = ()
    sender: int = 0

    def build(self, number: int, outcomes: _Outcomes) -> Entry:
        """Build the `Entry` of call `number`.

        `outcomes` supplies the call's reply or failure, and the earlier replies that its stored
        request refers to.
        """
        route = recorded_route(self.route)  # earlier releases stored credentials
        request = [
            outcomes.excerpt(*item) if isinstance(item, tuple) else item for item in self.request
        ]
        return Entry(
            number,
            self.server,
            self.method,
            route,
            self.digest,
            self.call,
            outcomes.get(number),
            self.attempt_index,
            self.row,
            self.revision,
            self.abandoned,
            self.no_turn,
            self.asked,
            tuple(request),
            self.times_ms,
            self.unused,
            self.inputs,
            self.holds_images,
            self.last_overlap,
            self.preceded_by,
            self.sender,
        )


class _Journal(Struct, gc=False):
    """The schema of the data that `encode_journal` returns."""

    kind: Kind
    beginning: tuple[str, int, int]
    entries: list[_Entry]
    events: tuple[Event, ...]
    reads: dict[str, tuple[int, tuple[tuple[int, int, int], ...]]]
    addresses: tuple[Address, ...] = ()
    task: str = ""
    forks: tuple[Fork, ...] = ()
    resumptions: tuple[Resumption, ...] = ()
    handovers: tuple[Handover, ...] = ()
    unrecorded: tuple[Unrecorded, ...] = ()
    suspects: str = ""
    max_turns: int | None = None
    trained_models: tuple[str, ...] = ()
    worked_ms: int = 0
    ids: Ids = FIRST_IDS
    readings: dict[str, str] = msgspec.field(default_factory=dict)
