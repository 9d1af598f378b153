"""Restores an agent loop at every turn and compares it with an uninterrupted run.

`check.py` runs it whole, and cut at every turn; `model.py` answers in place of a model;
`observed.py` sees what the loop asked and heard; `steady.py` gives all its lives the same clock
and randomness; `servers.py` has the Gym servers in one process.
"""

from quiesce.participants.gym.servers.policy.formats.reply_format import ToolCall
from quiesce.participants.testing.loop_check.check import check_loop
from quiesce.participants.testing.loop_check.report import LoopReport

__all__ = ["LoopReport", "ToolCall", "check_loop"]
