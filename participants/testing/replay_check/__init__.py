"""Replays saved histories on the current loop, without a model or tools, and reports changes."""

from quiesce.participants.testing.replay_check.check import replay
from quiesce.participants.testing.replay_check.verdict import Verdict

__all__ = ["Verdict", "replay"]
