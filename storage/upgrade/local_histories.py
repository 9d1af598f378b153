"""Converts the local rollouts that release 0.1.0 stored, which had no journal.

That release recorded neither requests nor the order of calls. Its rollouts are restored like any
other, but show only replies, and cannot be forked or checked against changed code.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from hashlib import sha256
from typing import Any

import msgspec
from msgspec import Struct

from quiesce.fsm.ports.store import Location, SavedPart

Entry = dict[str, Any]  # in the form of a stored journal, with binary bodies as bytes
_BASE = "x-quiesce-base"


class _Reply(Struct):
    """A pickle, or its delta to the reply whose id is `base`."""

    data: bytes
    base: str = ""


class _Session(Struct):
    """A stored session. The first build saved only its last `state`, and no `arguments`."""

    replies: list[tuple[str, bytes]] = []
    arguments: list[str] = []
    states: list[Any] = []
    rerun: str = ""
    state: bytes | None = None


class _Part(Struct):
    """A stored history or an addition to one. `calls` has the id of each call's reply."""

    calls: dict[str, str] = {}
    replies: dict[str, _Reply] = {}
    sessions: dict[str, _Session] = {}


def located_parts(saved: SavedPart, name: str) -> Iterable[tuple[Any, Location | None]]:
    """Return the numbered parts of the histories, which a present snapshot has under `name`.

    An old part has no location, because the next snapshot cannot share it.
    """
    files = [file.path.rpartition("/")[2] for file in saved.files()]
    if any(file.startswith("history_parts") for file in files):
        return [(part, None) for part in saved.records("history_parts")]
    if any(file.startswith("histories") for file in files):
        histories = map(_as_part, saved.records("histories"))
        return [({"number": 0, "history": history}, None) for history in histories]
    return saved.located(name)


def _as_part(history: Any) -> dict[str, Any]:
    """Convert a history of the first build, which has each reply as a full pickle in `calls`."""
    pickles = msgspec.convert(history, dict[str, Any]).get("calls", {})
    replies = {key: {"data": data} for key, data in msgspec.convert(pickles, dict).items()}
    return {**history, "calls": {key: key for key in replies}, "replies": replies}


def with_journal(
    record: Mapping[str, Any], earlier_entries: Callable[[], Iterable[Entry]]
) -> Mapping[str, Any]:
    """Return a part of a history, from a snapshot or the write-ahead log, in the present form.

    Args:
        earlier_entries: Returns the entries of the parts before it. A converted part has them too,
            because it may abandon some.
    """
    if "journal" in record:
        return record
    part = msgspec.convert(record, _Part)
    entries = [
        _abandoned(entry) if "call" in entry and entry["digest"] in part.calls else entry
        for entry in earlier_entries()
    ]
    replies = dict(part.replies)
    referenced = set(part.calls.values())
    if not replies.keys() >= referenced:  # An earlier part has an equal reply.
        replies |= _replies_by_id(entries)
    # A reply that no call refers to may still be the base of others.
    only_bases = {name: name for name in part.replies if name not in referenced}
    for key, name in {**only_bases, **part.calls}.items():
        if name in replies:
            entry = _entry("recorded", "", key, replies[name]) | {"call": "call-0"}
            entries.append(_abandoned(entry) if key in only_bases else entry)
    states = {}
    for name, session in part.sessions.items():
        arguments = session.arguments or [""] * len(session.replies)
        for (signature, delta), digest in zip(session.replies, arguments, strict=True):
            method = signature.partition(":")[0]
            entries.append(_entry(name, method, f"{signature} {digest}".rstrip(), _Reply(delta)))
        saved = session.states
        if session.state is not None:  # A delta is a list of pieces.
            delta = msgspec.msgpack.encode([session.state])
            saved = [{"calls": len(session.replies), "delta": delta}]
        states[name] = {"states": [] if session.rerun else saved, "rerun": session.rerun}
    journal = {"version": 3, "kind": "local", "beginning": ["", 0, 0], "events": [], "reads": {}}
    return {**record, "journal": journal | {"entries": entries}, "states": states}


def _entry(server: str, route: str, digest: str, reply: _Reply) -> Entry:
    headers = [(_BASE, reply.base)] if reply.base else []
    outcome = {"status": 200, "headers": headers, "body_base64": reply.data}
    return {
        "server": server,
        "method": "CALL",
        "route": route,
        "digest": digest,
        "outcome": outcome,
    }


def _abandoned(entry: Entry) -> Entry:
    return entry | {"abandoned": True, "no_turn": True}


def _replies_by_id(entries: Iterable[Entry]) -> dict[str, _Reply]:
    replies = {}
    for outcome in (entry["outcome"] for entry in entries if "call" in entry):
        data = outcome["body"].encode() if "body" in outcome else outcome["body_base64"]
        base = dict(outcome["headers"]).get(_BASE, "")
        replies[sha256(f"{base}:".encode() + data).hexdigest()[:32]] = _Reply(data, base)
    return replies
