"""The way of a finished rollout into the data plane: its captured calls become one training row."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

from quiesce.fsm.ports.outcome import InvariantError, Refused
from quiesce.participants.controller.rollout import MASKED, Rollout
from quiesce.participants.controller.training_rows import (
    Rollbacks,
    digest_by_value,
    marked,
    upgraded,
)
from quiesce.participants.data_plane.plane import CAPTURE, TRAIN, DataPlane, Row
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
        row = {MASKED: reply.end} if reply.is_outage else to_builtins(assemble(calls, reply))
        row |= {"rollout": entry.rollout_id, "group": entry.group, "prompt": entry.prompt, **more}
        row = marked(row, rollbacks)
        row_digest = digest_by_value(row, "row")
        tag = {"group": entry.group, "run": entry.attempt_index}
        await plane.put_rows(TRAIN, {entry.rollout_id: row}, tag)
    except (ValueError, OSError, TimeoutError, InvariantError):
        raise
    except Exception as error:
        raise ValueError(f"its result makes no training row: {error!r}") from error
    return row_digest


async def _captured(plane: DataPlane, reply: RunReply) -> list[Row]:
    try:
        found = await plane.get_rows(CAPTURE, reply.rows)
    except KeyError as error:
        raise Refused(ROWS_MISSING, f"{reply.rollout_id}: {error.args[0]}") from error
    return [upgraded(found[key]) for key in reply.rows]
