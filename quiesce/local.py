"""Rollouts that a trainer plays in its own processes: its loop and environments need no servers."""

from quiesce.participants.local.participant import LocalRollouts
from quiesce.participants.local.playing import play, recorded
from quiesce.participants.local.sessions import checkpointed

__all__ = ["LocalRollouts", "checkpointed", "play", "recorded"]
