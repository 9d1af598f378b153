"""Converts the local rollouts that earlier releases stored, which had no journal.

Those releases recorded neither requests nor the order of calls. Their rollouts are restored like
any other, but show only replies, and cannot be forked or checked against changed code.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import msgspec
from attrs import evolve, field, frozen

from quiesce.participants.local.history import (
    Abandoned,
    Appended,
    Change,
    Label,
    LocalHistory,
    recorded_entry,
    session_entry,
)
from quiesce.storage.journal import binary_deltas
from quiesce.storage.journal.journal import Beginning, Record
from quiesce.storage.journal.pickled import PickleDelta, recorded_deltas
from quiesce.storage.journal.session_state import SessionState, SessionStates

_EMPTY = Record(Beginning("", 0, 0), kind="local")


@frozen
class _Session:
    """A stored session. The first release saved only its last `state`, and no `arguments`."""

    replies: tuple[tuple[str, bytes], ...] = ()
    arguments: tuple[str, ...] = ()
    states: tuple[SessionState, ...] = ()
    rerun: str = ""
    state: bytes | None = None

    def as_change(self, name: str) -> Appended:
        """Return the change that adds these calls and states to the session `name`."""
        arguments = self.arguments or ("",) * len(self.replies)
        entries = (
            session_entry(0, name, signature, digest, PickleDelta(delta).as_reply())
            for (signature, delta), digest in zip(self.replies, arguments, strict=True)
        )
        states = self.states
        if self.state is not None:
            states = (SessionState(len(self.replies), binary_deltas.encode(self.state, b"")),)
        return Appended(tuple(entries), name, SessionStates(states, self.rerun))


@frozen
class _Part:
    """A stored history or an addition to one. `calls` has the id of each call's reply."""

    group: str
    member: int
    task: str
    calls: Mapping[str, str] = field(factory=dict)
    replies: Mapping[str, PickleDelta] = field(factory=dict)
    sessions: Mapping[str, _Session] = field(factory=dict)
    labels: Mapping[str, Label] = field(factory=dict)
    restores: int = 0
    started_over: str = ""


@frozen
class _PickledCalls:
    """The replies in an older format's record, each as a full pickle."""

    calls: Mapping[str, bytes] = field(factory=dict)


def from_part(record: Any, before: LocalHistory | None) -> LocalHistory:
    """Convert an older format's record to a history, appending it to `before` if given.

    The record comes from a snapshot's file `history_parts`, or from the write-ahead log.
    """
    return _converted(msgspec.convert(record, _Part), before)


def from_complete_record(record: Any) -> LocalHistory:
    """Convert an older format's record, which has each reply as a full pickle, to a history."""
    part, pickles = msgspec.convert(record, _Part), msgspec.convert(record, _PickledCalls).calls
    replies = {key: PickleDelta(pickled) for key, pickled in pickles.items()}
    return _converted(evolve(part, calls={key: key for key in replies}, replies=replies), None)


def _converted(part: _Part, before: LocalHistory | None) -> LocalHistory:
    """Turn an old-format record's replies and sessions into journal entries after `before`."""
    history = before or LocalHistory(part.group, part.member, part.task, _EMPTY)
    replies, referenced = dict(part.replies), set(part.calls.values())
    if not replies.keys() >= referenced:  # an earlier part has an equal reply
        replies |= recorded_deltas(history.journal)
    # A reply that no call refers to may still be the base of others.
    only_bases = {name: name for name in part.replies if name not in referenced}
    entries = (
        recorded_entry(0, key, replies[name].as_reply())
        for key, name in {**only_bases, **part.calls}.items()
        if name in replies
    )
    changes: list[Change] = [
        Abandoned(frozenset(part.calls)),
        Appended(tuple(entries)),
        Abandoned(frozenset(only_bases)),
        *(session.as_change(name) for name, session in part.sessions.items()),
    ]
    history = history.after(changes).labelled(part.labels)
    return evolve(history, restores=part.restores, started_over=part.started_over)
