"""The marks of a training row, by which a trainer may filter or weigh its samples."""

from __future__ import annotations

import json
from collections.abc import Callable, Mapping

from quiesce.participants.data_plane.plane import Row
from quiesce.participants.gym.protocol.ends import RESULT_ENDS

# What the model APIs call a reply that has reached its token limit.
_LIMIT_REASONS = frozenset({"length", "max_tokens", "max_output_tokens"})


def count_replies(finish_reasons: str) -> tuple[int, int]:
    """Return how many replies a row's JSON list has, and how many reached their token limit."""
    reasons = " ".join(json.loads(finish_reasons)).split()
    return len(reasons), sum(reason in _LIMIT_REASONS for reason in reasons)


def _is_truncated(row: Row) -> bool:
    return count_replies(row.get("finish_reason", "[]"))[1] > 0


def _has_any(*columns: str) -> Callable[[Row], bool]:
    return lambda row: any(len(row.get(column, ())) for column in columns)


MARKS: Mapping[str, Callable[[Row], object]] = {
    "failed": lambda row: row.get("end", "result") not in RESULT_ENDS,
    "truncated": _is_truncated,
    "rolled_back": lambda row: any(row.get("rolled_back", ())),
    "restored": _has_any("restored_at", "recovered_at"),
    "started_over": lambda row: row.get("attempts", 1) > 1,
    "resampled": lambda row: row.get("resampled", 0),
    "regenerated": _has_any("regenerated_at"),
    "server_error": _has_any("server_error_at"),
    "ran_again": _has_any("ran_again_at"),
    "repeated_effects": _has_any("repeated_effects_at"),
    "uncertain_turns": _has_any("uncertain_turns_at"),
    "uncertain_times": _has_any("uncertain_times_at"),
    "uncertain_session": _has_any("uncertain_session_at"),
}


def marks_of(row: Row) -> dict[str, bool]:
    """Return whether the row has each of `MARKS`."""
    return {name: bool(has(row)) for name, has in MARKS.items()}
