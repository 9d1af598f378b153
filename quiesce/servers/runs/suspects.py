"""Stores the evidence against a rollout's calls in its journal, so that it outlasts a crash.

Otherwise a restart would give a sample that brings its tool down a second chance.
"""

from __future__ import annotations

import json
from typing import Any

import msgspec

from quiesce.participants.gym.protocol import blame, wire
from quiesce.servers.runs.call_errors import CANCELLED, OUTAGE, CallError, Position
from quiesce.servers.runs.retries import Setback, Suspicion, Tries
from quiesce.storage.journal.journal import Journal
from quiesce.util import strict


class _SavedTries(msgspec.Struct):
    position: Position
    verdict: str | None
    status: int
    crashes: int
    was_down: bool
    met_outage: bool
    is_culprit: bool


class _SavedSuspicion(msgspec.Struct):
    tries: _SavedTries
    result: dict[str, Any]
    status: int | None
    has_moved_on: bool


class _SavedSuspects(msgspec.Struct):
    calls: list[_SavedTries]
    suspicion: _SavedSuspicion | None = None


def store(setback: Setback, journal: Journal) -> None:
    """Replace the journal's suspects. A suspicion that a run has cleared is left out."""
    saved = _SavedSuspects([_saved(tries) for tries in setback.suspects.values()])
    suspicion = setback.suspicion
    if suspicion and (suspicion.is_confirmed or suspicion.tries.verdict in (None, OUTAGE)):
        result = wire.to_json_data(suspicion.result)
        saved.suspicion = _SavedSuspicion(
            _saved(suspicion.tries), result, suspicion.status, suspicion.has_moved_on
        )
    # Unlike msgspec, json takes a result with NaN or a lone surrogate.
    journal.note_suspects(
        json.dumps(saved, default=msgspec.structs.asdict) if saved.calls or saved.suspicion else ""
    )


def load(journal: Journal) -> Setback:
    """Return what `store` has left in a journal. A try that the crash has cut short is repeated."""
    saved = msgspec.convert(json.loads(journal.suspects), _SavedSuspects)
    setback = Setback(suspects={call.position: _tries(call) for call in saved.calls})
    if (found := saved.suspicion) is None:
        return setback
    result = strict.read(wire.RunReply, found.result, "a journal's withheld result")
    # A snapshot has only the tokens of its journal's turns.
    if set(result.rows) <= set(journal.rows()):
        tries = setback.suspects[found.tries.position] = _tries(found.tries)
        setback.suspicion = Suspicion(tries, result, found.status, found.has_moved_on)
        if not setback.suspicion.is_confirmed:
            tries.verdict = None
    return setback


def _saved(tries: Tries) -> _SavedTries:
    saved = msgspec.convert(tries, _SavedTries, from_attributes=True)
    saved.met_outage |= tries.error is not None and tries.error.was_never_sent
    return saved


def _tries(saved: _SavedTries) -> Tries:
    # The error is not stored. With this one, the call waits for its server and is then sent.
    error = CallError(CANCELLED, saved.status, "", blame.UNKNOWN)
    return Tries(error=error, **msgspec.structs.asdict(saved))
