"""Journals as records of a snapshot, which has hundreds of thousands of entries."""

from __future__ import annotations

import base64
from typing import Annotated, Any

import msgspec
from msgspec import Meta, Struct, structs

from quiesce.participants.gym.protocol.credentials import without_credentials
from quiesce.participants.gym.protocol.reply import Reply
from quiesce.participants.replay.journal import (
    Address,
    Beginning,
    Entry,
    Event,
    Failure,
    Fork,
    Reads,
    Record,
    Resumption,
)

VERSION = 2  # of a journal's form; 1 did not say in which order replies came
OLDER_FORM = (
    f"this release reads journals of version {VERSION}, and this one is of another: restore it "
    "with the release that wrote it, or start from the trainer's checkpoint"
)


def record_of(record: Record) -> dict[str, Any]:
    """A journal as JSON-able data, for `own_line`."""
    begun = record.beginning
    return {
        "version": VERSION,
        "beginning": [begun.seed, begun.at_us, begun.wall_us],
        "entries": [_entry_record(entry) for entry in record.entries],
        "events": [(e.kind, e.number, e.issued, e.at_us, e.wall_us) for e in record.events],
        "reads": {name: (reads.looks, reads.ticks) for name, reads in record.reads.items()},
        "addresses": [tuple(address) for address in record.addresses],
        **({"task": record.task} if record.task else {}),
        **({"forks": [tuple(fork) for fork in record.forks]} if record.forks else {}),
        **({"resumptions": list(map(tuple, record.resumptions))} if record.resumptions else {}),
    }


def _entry_record(entry: Entry) -> dict[str, Any]:
    return {
        "server": entry.server,
        "method": entry.method,
        "route": entry.route,
        "digest": entry.digest,
        "call": entry.call,
        "attempt_index": entry.attempt_index,
        "row": entry.row,
        "revision": entry.revision,
        "abandoned": entry.abandoned,
        "outcome": _outcome_record(entry.outcome),
        **({"no_turn": True} if entry.no_turn else {}),
        **({"asked": entry.asked} if entry.asked else {}),
        **({"request": entry.request} if entry.request else {}),
    }


def _outcome_record(outcome: Reply | Failure | None) -> dict[str, Any] | None:
    if outcome is None:
        return None
    if isinstance(outcome, Failure):
        return {"error": outcome.kind, "message": outcome.message}
    record: dict[str, Any] = {"status": outcome.status, "headers": outcome.headers}
    try:
        record["body"] = outcome.body.decode()
    except UnicodeDecodeError:
        record["body_base64"] = base64.b64encode(outcome.body).decode()
    return record


def journal_of(data: Any, kept: tuple[int, int] = (0, 0)) -> Record:
    """The reverse of `record_of`. kept: as in `Record`. Raises ValueError naming what is wrong."""
    if data.get("version") != VERSION:
        raise ValueError(OLDER_FORM)
    try:
        saved = msgspec.convert(data, _Journal)
        seed, at_us, wall_us = saved.beginning
        bytes.fromhex(seed)
        return Record(
            Beginning(seed, at_us, wall_us),
            tuple([entry.made(at) for at, entry in enumerate(saved.entries, kept[0] + 1)]),
            tuple([Event(*event) for event in saved.events]),
            {name: Reads(*reads) for name, reads in saved.reads.items()},
            kept,
            saved.addresses,
            saved.task,
            saved.forks,
            saved.resumptions,
        )
    except (msgspec.ValidationError, ValueError) as problem:
        raise ValueError(f"a journal: {problem}") from None


class _Outcome(Struct, gc=False):
    """With `error`, a failure; else a reply."""

    error: str | None = None
    message: str | None = None
    status: int | None = None
    headers: tuple[tuple[str, str], ...] | None = None
    body: str | None = None
    body_base64: str | None = None

    def made(self) -> Reply | Failure:
        if self.error is not None and self.message is not None:
            return Failure(self.error, self.message)
        if self.status is None or self.headers is None:
            raise ValueError("an outcome is neither a reply nor a failure")
        if self.body is not None:
            return Reply(self.status, self.headers, self.body.encode())
        if self.body_base64 is not None:
            body = base64.b64decode(self.body_base64, validate=True)
            return Reply(self.status, self.headers, body)
        raise ValueError("a reply has no body")


class _Entry(Struct, gc=False):
    """An `Entry`, whose number is its place."""

    server: str
    method: str
    route: str
    digest: str
    call: Annotated[str, Meta(pattern=r"\Acall-[0-9]+\Z")] | None
    attempt_index: int
    row: str | None
    revision: int | None
    abandoned: bool
    outcome: _Outcome | None
    no_turn: bool = False
    asked: str = ""
    request: tuple[int | str, ...] = ()

    def made(self, number: int) -> Entry:
        fields = structs.asdict(self)
        fields["route"] = without_credentials(self.route)  # earlier releases kept them
        fields["outcome"] = None if self.outcome is None else self.outcome.made()
        return Entry(number, **fields)


class _Journal(Struct, gc=False):
    """As `record_of` writes it."""

    beginning: tuple[str, int, int]
    entries: list[_Entry]
    events: list[tuple[str, int, int, int, int]]
    reads: dict[str, tuple[int, tuple[tuple[int, int, int], ...]]]
    addresses: tuple[Address, ...] = ()
    task: str = ""
    forks: tuple[Fork, ...] = ()
    resumptions: tuple[Resumption, ...] = ()
