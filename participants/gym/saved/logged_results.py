"""Reads a result that the converter has copied from a server's part into a job's log."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from quiesce.participants.gym.protocol import wire
from quiesce.participants.gym.saved.agents import RetainedResult
from quiesce.util import strict


def read_logged_result(records: Sequence[Any]) -> RetainedResult | None:
    """Return the result that stands in place of a journal, if any. Raises ValueError."""
    if "result_digest" not in records[0]:
        return None
    reply = strict.read(wire.RunReply, records[0], "a logged result")
    return RetainedResult(reply, incarnation=0, restored=True)
