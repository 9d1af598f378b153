"""What the data plane's part says of rollouts. TransferQueue's own checkpoint is pickles, and is
left alone."""

from __future__ import annotations

import contextlib
import json
from collections.abc import Collection, Iterator
from typing import Any

from attrs import evolve

from quiesce.fsm.ports.store import SavedPart
from quiesce.participants.controller.rollout import MASKED
from quiesce.participants.data_plane.participant import CAPTURE, INSPECTED, TRAIN, Row
from quiesce.participants.data_plane.records import Record, content_of, records_of
from quiesce.participants.gym.protocol.ends import OUTAGES, Outage
from quiesce.participants.histories.found import Found
from quiesce.storage.format import names


def training_rows(plane: SavedPart) -> Iterator[tuple[str, Row]]:
    """By rollout."""
    return ((record.key, content_of(record)[1]) for record in _records(plane, TRAIN))


def capture_rows(plane: SavedPart, keys: Collection[str]) -> dict[str, Row]:
    """Those of these keys that are there."""
    records = _records(plane, CAPTURE) if keys else ()
    return {record.key: content_of(record)[1] for record in records if record.key in keys}


def generated(*rows: Row) -> int | None:
    """How many tokens the model generated; None if none were captured."""
    columns = [row.get("token_ids") for row in rows]
    return sum(len(ids) for ids in columns if isinstance(ids, list)) or None


def with_training_row(found: Found, row: Row) -> Found:
    """A trainer may assemble rows of its own, with any columns."""
    history, turns = found.history, row.get("turns")
    if history.result is None and history.error is None:
        cause = next((cause for cause in OUTAGES if cause == row.get(MASKED)), None)
        error = None if cause is None else str(Outage(cause, "its row is masked"))
        history = evolve(history, result=_result(row), error=error)
    turns = turns if type(turns) is int else found.turns
    return evolve(found, history=history, turns=turns, tokens=generated(row))


def _result(row: Row) -> Any:
    with contextlib.suppress(KeyError, TypeError, ValueError):
        return json.loads(row["result"])
    return {"reward": row["reward"]} if "reward" in row else None


def _records(plane: SavedPart, partition: str) -> Iterator[Record]:
    files = (entry.path.partition("/")[2] for entry in plane.files())
    if partition in map(names.records_in, files):
        yield from records_of(plane, partition, INSPECTED)
