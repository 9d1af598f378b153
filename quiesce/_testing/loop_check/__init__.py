"""Restores an agent loop at every turn and compares it with an uninterrupted run."""

from quiesce._testing.loop_check.report import LoopReport
from quiesce.storage.journal.model_apis.api import ToolCall

__all__ = ["LoopReport", "ToolCall"]
