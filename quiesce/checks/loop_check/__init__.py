"""Restores an agent loop at every turn and compares it with an uninterrupted run."""

from quiesce.checks.loop_check.report import LoopReport
from quiesce.models.apis.api import ToolCall

__all__ = ["LoopReport", "ToolCall"]
