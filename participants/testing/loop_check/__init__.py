"""Restores an agent loop at every turn and compares it with an uninterrupted run.

`check.py` runs and compares the loop, and `model.py` is the scripted model. `observed.py` traces
the loop's requests and responses, `steady.py` gives every run the same clock and randomness, and
`servers.py` connects the Gym servers in one process.
"""

from quiesce.participants.rollouts.model_apis.api import ToolCall
from quiesce.participants.testing.loop_check.check import check_loop
from quiesce.participants.testing.loop_check.report import LoopReport

__all__ = ["LoopReport", "ToolCall", "check_loop"]
