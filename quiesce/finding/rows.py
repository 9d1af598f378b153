"""Reads rollouts' training rows and token-capture rows from a snapshot's data plane part."""

from __future__ import annotations

import contextlib
import json
from collections.abc import Collection, Iterator
from importlib.util import find_spec
from typing import Any

from attrs import evolve

from quiesce.fsm.ports.store import SavedPart
from quiesce.participants.controller.rollout import MASKED
from quiesce.participants.data_plane.packed import unpack_row
from quiesce.participants.data_plane.participant import INSPECTED
from quiesce.participants.data_plane.plane import CAPTURE, TRAIN, Row
from quiesce.participants.data_plane.records import Record, SavedRows, content_of
from quiesce.participants.gym.protocol.ends import OUTAGES, Outage
from quiesce.participants.histories.found import StoredHistory, generated
from quiesce.participants.transfer_queue.contents import CHECKPOINT


def training_rows(plane: SavedPart) -> Iterator[tuple[str, Row]]:
    """Yield each rollout's id with its packed training row."""
    return ((record.key, content_of(record)[1]) for record in _records(plane, TRAIN))


def capture_rows(plane: SavedPart, keys: Collection[str]) -> dict[str, Row]:
    """Return the token-capture rows that exist for these keys."""
    records = _records(plane, CAPTURE) if keys else ()
    return {it.key: unpack_row(content_of(it)[1]) for it in records if it.key in keys}


def pickled_capture_rows(plane: SavedPart, keys: Collection[str]) -> dict[str, Row]:
    """Return token-capture rows from TransferQueue's own pickled checkpoint.

    The result is empty if there is no such checkpoint, or TransferQueue is not installed.
    """
    has_checkpoint = any(f"/{CHECKPOINT}/" in entry.path for entry in plane.files())
    if not (keys and has_checkpoint and find_spec("transfer_queue")):
        return {}
    from quiesce.participants.transfer_queue.checkpoint import rows_in

    return rows_in(plane, CAPTURE, keys)


def with_training_row(found: StoredHistory, row: Row) -> StoredHistory:
    """Add what a training row says about a rollout. A trainer's own rows may lack any column."""
    history, turns = found.history, row.get("turns")
    if history.result is None and history.error is None:
        cause = next((cause for cause in OUTAGES if cause == row.get(MASKED)), None)
        error = None if cause is None else str(Outage(cause, "its row is masked"))
        history = evolve(history, finished=True, result=_result(row), error=error)
    turns = turns if type(turns) is int else found.turns
    parent = row["parent"] if isinstance(row.get("parent"), str) else found.parent
    return evolve(found, history=history, turns=turns, tokens=generated(row), parent=parent)


def _result(row: Row) -> Any:
    """Return the result stored in a training row, or else only its reward, or else None."""
    with contextlib.suppress(KeyError, TypeError, ValueError):
        return json.loads(row["result"])
    return {"reward": row["reward"]} if "reward" in row else None


def _records(plane: SavedPart, partition: str) -> Iterator[Record]:
    """Yield the saved records of one data plane partition, if the snapshot has it."""
    saved = SavedRows(plane, INSPECTED)
    if saved.has(partition):
        yield from saved.records(partition)
