"""The columns of `results.jsonl`."""

from __future__ import annotations

import json
from itertools import compress
from typing import Any

import msgspec

from quiesce.jobs.launching.user_code import is_same_code
from quiesce.jobs.reporting.scores import OUTAGE_ENDS
from quiesce.participants.gym.protocol.ends import LEFT_OUT, TASK_ERROR
from quiesce.storage.upgrade.records import end_of_result

MARKS = ("ran_again", "repeated_effects", "regenerated", "went_back", "server_error")
# The columns that say what was measured, with their keys in the summary and their printed labels.
PROVENANCE = {
    "model": ("models", "model"),
    "sampling": ("sampling", "sampling"),
    "agent_digest": ("agent_digests", "agent code"),
}
# Retries and rescoring change these marks, so they follow from other columns and are not stored.
DERIVED_MARKS = ("failed", "started_over", "resampled")


class RolloutResult(msgspec.Struct, kw_only=True):
    """One line of `results.jsonl`.

    Each column has one type, because Arrow cannot load a file whose types change from line to line.
    So `task` and `result`, which may have any shape, are JSON texts.
    """

    id: str
    task_index: int
    sample: int
    status: str  # "ok" or "failed"
    reward: float | None = None
    end: str = ""
    error: str = ""
    attempts: int = 1
    resampled: int = 0
    turns: int = 0
    prompt_tokens: int = 0
    generated_tokens: int = 0
    replies: int = 0
    truncated_replies: int = 0
    clock_lag_s: int = 0
    marks: str = ""  # separated by spaces
    ran_again: bool = False
    repeated_effects: bool = False
    regenerated: bool = False
    went_back: bool = False
    server_error: bool = False
    model: str = ""
    sampling: str = ""
    agent_digest: str = ""
    task: str
    result: str = "null"

    def __post_init__(self) -> None:
        self.end = self.end or end_of_result(self.status, self.error)
        # A failed verifier is an error to report, although its reward still counts in the mean.
        if not self.failed and (error := self.verifier_field("verifier_error")):
            self.status = "failed"
            self.error = f"The verifier gave no reward. {error}"

    def verifier_field(self, name: str) -> Any:
        """Return a field of the result of a Harbor task's verifier, or None."""
        if self.end == LEFT_OUT:
            return None
        if '"verifier_' not in self.result or '"harbor_task"' not in self.task:
            return None
        result = json.loads(self.result)
        return result.get(name) if isinstance(result, dict) else None

    @property
    def failed(self) -> bool:
        return self.status != "ok"

    def all_marks(self) -> set[str]:
        """Return the marks in `marks`, and those that other columns give."""
        derived = compress(DERIVED_MARKS, (self.failed, self.attempts > 1, self.resampled))
        return {*self.marks.split(), *derived, *(mark for mark in MARKS if getattr(self, mark))}

    def count_as_retry_of(self, earlier: RolloutResult) -> None:
        """Carry over the failed samples of the line that this one replaces."""
        self.attempts = max(self.attempts, earlier.attempts + 1)
        could_not_start = earlier.end == TASK_ERROR and not earlier.turns
        # The failure of other code says nothing about this one, and the summary shows the mix.
        if is_same_code(earlier.agent_digest, self.agent_digest):
            was_sample = not could_not_start and earlier.end not in OUTAGE_ENDS
            self.resampled += earlier.resampled + was_sample
        self.replies += earlier.replies
        self.truncated_replies += earlier.truncated_replies
