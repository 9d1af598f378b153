"""The columns of `results.jsonl`."""

from __future__ import annotations

import json
from typing import Any

import msgspec

MARKS = ("ran_again", "repeated_effects", "regenerated", "went_back")
# The columns that say what was measured, with their keys in the summary and their printed labels.
PROVENANCE = {
    "model": ("models", "model"),
    "sampling": ("sampling", "sampling"),
    "agent_digest": ("agent_digests", "agent code"),
}
# The columns that earlier releases did not write, with their values for such lines.
NEWER_COLUMNS = {
    "end": "",
    "attempts": 1,
    **dict.fromkeys(MARKS, False),
    **dict.fromkeys(PROVENANCE, ""),
}
DAMAGED = "damaged"  # the `end` of a result that stands in for a lost line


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
    turns: int = 0
    prompt_tokens: int = 0
    generated_tokens: int = 0
    ran_again: bool = False
    repeated_effects: bool = False
    regenerated: bool = False
    went_back: bool = False
    model: str = ""
    sampling: str = ""
    agent_digest: str = ""
    task: str
    result: str = "null"

    def __post_init__(self) -> None:
        # A failed verifier is an error to report, although its reward still counts in the mean.
        if not self.failed and (error := self.verifier_field("verifier_error")):
            self.status = "failed"
            self.error = f"The verifier gave no reward. {error}"

    def verifier_field(self, name: str) -> Any:
        """Return a field of the result of a Harbor task's verifier, or None."""
        if '"verifier_' not in self.result or '"harbor_task"' not in self.task:
            return None
        result = json.loads(self.result)
        return result.get(name) if isinstance(result, dict) else None

    @property
    def failed(self) -> bool:
        return self.status != "ok"
