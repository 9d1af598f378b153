"""Restores an agent loop at every turn and compares it with an uninterrupted run.

`check.py` runs, traces and compares the loop, and `report.py` presents the result. `model.py` is
the scripted model, and `servers.py` connects the Gym servers in one process.
"""

from quiesce._testing.loop_check.report import LoopReport
from quiesce.storage.journal.model_apis.api import ToolCall

__all__ = ["LoopReport", "ToolCall"]
