"""Combines the captured calls of a finished rollout into a training row, and stores it."""

from __future__ import annotations

import hashlib
import json
import math
from array import array
from collections.abc import Callable, Mapping, Sequence
from typing import Any, cast

from attrs import evolve

from quiesce.fsm.ports.outcome import InvariantError, Refused
from quiesce.participants.controller.ledger import BEGAN_AFTER, MASKED, LedgerEntry
from quiesce.participants.controller.training_rows import (
    JOINING_ASSEMBLERS,
    PACKED_ASSEMBLERS,
    Rollbacks,
    digest_by_value,
    with_rolled_back,
)
from quiesce.participants.data_plane.log_plane import LogDataPlane
from quiesce.participants.data_plane.packed import (
    PACKED_TYPES,
    PackedRow,
    get_packed,
    put_packed,
    unpack_row,
)
from quiesce.participants.data_plane.plane import CAPTURE, TRAIN, DataPlane, Row
from quiesce.participants.data_plane.row_index import LoggedRow
from quiesce.participants.data_plane.tokens import TokenSpans
from quiesce.participants.gym.protocol.ends import end_with
from quiesce.participants.gym.protocol.wire import REPEATED_EFFECTS, RunReply, error_in
from quiesce.participants.histories.history import History
from quiesce.participants.histories.images import omitted_images, with_images
from quiesce.storage.upgrade import upgraded
from quiesce.util.json_values import to_builtins

ROWS_MISSING = "rows_missing"

Assemble = Callable[[Sequence[Row], RunReply], dict[str, Any]]


async def put_row(
    plane: DataPlane,
    entry: LedgerEntry,
    reply: RunReply,
    assemble: Assemble,
    *,
    more: Row,
    rollbacks: Rollbacks,
) -> str:
    """Build and store a rollout's training row, and return the row's digest.

    `assemble` builds the row, and `more` adds columns. After a failure of a sandbox or server, the
    row has no reward and no tokens. `rollbacks` lists the job's restores, which are used to
    mark model calls whose weights a restore discarded.

    Raises:
        Refused: The stored tokens of a model call are missing. The code is `rows_missing`.
        ValueError: The result cannot be made into a training row, whatever the underlying error.
        OSError: The data plane failed. It may be a TimeoutError.
    """
    keys = () if reply.is_outage else reply.rows
    try:
        logged = await _calls_to_join_later(plane, keys, assemble)
        found = {} if logged or reply.is_outage else await get_packed(plane, CAPTURE, keys)
    except KeyError as error:
        raise Refused(ROWS_MISSING, f"{reply.rollout_id}: {error.args[0]}") from error
    if any(map(omitted_images, found.values())):
        found = _with_all_images(found, reply)
    calls = [] if logged else [upgraded("token row", found[key]) for key in keys]
    try:
        row: dict[str, Any] = (
            {MASKED: reply.end} if reply.is_outage else _call_assemble(assemble, calls, reply)
        )
        row |= {"rollout": entry.rollout_id, "group": entry.group, "prompt": entry.prompt, **more}
        row = with_rolled_back(row, rollbacks)
        row_digest = digest_by_value(
            {name: _digest_input(value) for name, value in row.items()}, "row"
        )
        tag = {"group": entry.group, "run": entry.attempt_index}
        if logged:
            row["model"] = f"[{', '.join(call.summary.model for call in logged)}]"
            row["other_models"] = json.dumps(reply.other_models)
            await cast("LogDataPlane", plane).put_joined(entry.rollout_id, logged, row, tag)
        else:
            await put_packed(plane, TRAIN, {entry.rollout_id: row}, tag)
    except (ValueError, OSError, TimeoutError, InvariantError):
        raise
    except Exception as error:
        raise ValueError(f"Could not build a row from the result ({error!r}).") from error
    return row_digest


def _with_all_images(calls: Mapping[str, PackedRow], reply: RunReply) -> dict[str, PackedRow]:
    """Fill in the images that rows leave to the journal. Raise `Refused` if one is missing."""
    filled = with_images(History.of_reply(reply, rows=calls), reply).rows
    if any(map(omitted_images, filled.values())):
        raise Refused(ROWS_MISSING, f"{reply.rollout_id}: an image of one of its prompts is lost")
    return dict(filled)


def with_repeated_effects(reply: RunReply, entry: LedgerEntry) -> RunReply:
    """Mark the reply of a rollout that has effects and has started over.

    An agent server marks the runs that continue a journal, but knows no discarded history.
    """
    started_over = _lost_journal(reply, entry) or entry.reason not in ("", BEGAN_AFTER)
    if not (reply.has_effects and started_over):
        return reply
    turns = (0, *reply.resumptions.get(REPEATED_EFFECTS, ()))
    return evolve(reply, resumptions=reply.resumptions | {REPEATED_EFFECTS: turns})


def end_columns(reply: RunReply, entry: LedgerEntry) -> dict[str, Any]:
    """Return the columns that say how a rollout ended, and how often it began (O2)."""
    error = error_in(reply)
    return {
        "end": error.kind if error else end_with(reply.result),
        "error": error.message.encode(errors="replace").decode() if error else "",
        "attempts": 1 + entry.discarded + _lost_journal(reply, entry),
        "resampled": entry.resampled,
    }


def _lost_journal(reply: RunReply, entry: LedgerEntry) -> bool:
    return entry.expect == "recovery" and not reply.resumptions.keys() & {"recovered", "restored"}


def _call_assemble(assemble: Assemble, calls: list[PackedRow], reply: RunReply) -> dict[str, Any]:
    """Build a training row with `assemble`, passing lists unless it accepts compact arrays."""
    if not any(assemble is assembler for assembler in PACKED_ASSEMBLERS):
        return cast("dict[str, Any]", to_builtins(assemble(list(map(unpack_row, calls)), reply)))
    row = assemble(calls, reply)
    return {
        name: value if type(value) in PACKED_TYPES else to_builtins(value)
        for name, value in row.items()
    }


def _digest_input(value: Any) -> Any:
    """Return the value to hash for a column, without expanding compact arrays into lists."""
    if type(value) is TokenSpans:
        return [(chunk.id, start, stop) for chunk, start, stop in value.spans]
    # An array with a non-finite number is not hashed here, so that the digest rejects it.
    if type(value) is array and (value.typecode != "d" or math.isfinite(sum(value))):
        return hashlib.sha256(value).hexdigest()
    return value


async def _calls_to_join_later(
    plane: DataPlane, keys: Sequence[str], assemble: Assemble
) -> list[LoggedRow]:
    """Return references to the calls, or none if the training row has to be built now.

    Calls with images are joined now, since a missing image must fail its rollout and not a step.
    """
    if not isinstance(plane, LogDataPlane) or assemble not in JOINING_ASSEMBLERS:
        return []
    calls = await plane.find(CAPTURE, keys)
    return [] if any(call.summary.has_images for call in calls) else calls
