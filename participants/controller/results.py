"""The way of a finished rollout into the data plane: its captured calls become one training row."""

from __future__ import annotations

import hashlib
import math
from array import array
from collections.abc import Callable, Sequence
from typing import Any, cast

from quiesce.fsm.ports.outcome import InvariantError, Refused
from quiesce.participants.controller.rollout import MASKED, Rollout
from quiesce.participants.controller.training_rows import (
    PACKED_ASSEMBLERS,
    Rollbacks,
    digest_by_value,
    marked,
    upgraded,
)
from quiesce.participants.data_plane.packed import (
    PACKED_TYPES,
    PackedRow,
    get_packed,
    put_packed,
    unpack_row,
)
from quiesce.participants.data_plane.plane import CAPTURE, TRAIN, DataPlane, Row
from quiesce.participants.data_plane.tokens import TokenSpans
from quiesce.participants.gym.protocol.values import to_builtins
from quiesce.participants.gym.protocol.wire import RunReply

ROWS_MISSING = "rows_missing"

Assemble = Callable[[Sequence[Row], RunReply], dict[str, Any]]


async def put_row(
    plane: DataPlane,
    entry: Rollout,
    reply: RunReply,
    assemble: Assemble,
    *,
    more: Row,
    rollbacks: Rollbacks,
) -> str:
    """Returns the row's digest. more: further columns. After an outage the row has no reward and no
    tokens (W51).

    Raises Refused("rows_missing") when a capture row is not there, ValueError for a result of
    which the trainer's rows do not take something, whatever it is; OSError or TimeoutError of the
    data plane.
    """
    calls = [] if reply.is_outage else await _captured(plane, reply)
    try:
        row = {MASKED: reply.end} if reply.is_outage else _assembled(assemble, calls, reply)
        row |= {"rollout": entry.rollout_id, "group": entry.group, "prompt": entry.prompt, **more}
        row = marked(row, rollbacks)
        row_digest = digest_by_value({name: _summary(it) for name, it in row.items()}, "row")
        tag = {"group": entry.group, "run": entry.attempt_index}
        await put_packed(plane, TRAIN, {entry.rollout_id: row}, tag)
    except (ValueError, OSError, TimeoutError, InvariantError):
        raise
    except Exception as error:
        raise ValueError(f"its result makes no training row: {error!r}") from error
    return row_digest


def _assembled(assemble: Assemble, calls: list[PackedRow], reply: RunReply) -> dict[str, Any]:
    if not any(assemble is known for known in PACKED_ASSEMBLERS):
        return cast("dict[str, Any]", to_builtins(assemble(list(map(unpack_row, calls)), reply)))
    row = assemble(calls, reply)
    return {name: it if type(it) in PACKED_TYPES else to_builtins(it) for name, it in row.items()}


def _summary(value: Any) -> Any:
    """Return what stands for a column in the row's digest, without expanding a packed one."""
    if type(value) is TokenSpans:
        return [(chunk.id, start, stop) for chunk, start, stop in value.spans]
    # The digest refuses a number that is not finite, so it has to see such a column.
    if type(value) is array and (value.typecode != "d" or math.isfinite(sum(value))):
        return hashlib.sha256(value).hexdigest()
    return value


async def _captured(plane: DataPlane, reply: RunReply) -> list[PackedRow]:
    try:
        found = await get_packed(plane, CAPTURE, reply.rows)
    except KeyError as error:
        raise Refused(ROWS_MISSING, f"{reply.rollout_id}: {error.args[0]}") from error
    return [upgraded(found[key]) for key in reply.rows]
