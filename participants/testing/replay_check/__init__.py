"""Runs saved histories through today's loop, without a model or tools, and says what differs."""

from quiesce.participants.testing.replay_check.check import replay
from quiesce.participants.testing.replay_check.verdict import Verdict

__all__ = ["Verdict", "replay"]
