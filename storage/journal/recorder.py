"""The three recorders of rollouts, and the features that each of them lacks.

They all write a journal, and differ in how they intercept calls and match them in a replay.
Whatever refuses or ignores a feature takes its reason from here, and so does the manual's table.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Literal

from attrs import frozen

from quiesce.storage.journal.journal import Kind

Feature = Literal[
    "restore", "read", "times", "versions", "keep", "replay_check", "go_back", "fork",
    "fork_actions",
]  # fmt: skip


@frozen
class Recorder:
    """Describes how one kind of rollout is recorded.

    Attributes:
        rollouts: What these rollouts are called in messages.
        matches: How a replay finds the recorded reply to a call.
        lacks: For each unsupported feature, a sentence that says why.
    """

    rollouts: str
    matches: str
    lacks: Mapping[Feature, str]

    def explain(self, feature: Feature) -> str:
        """Return a message for a user who has requested a feature that this recorder lacks."""
        return f"{_NAMES[feature]} is not supported for {self.rollouts}. {self.lacks[feature]}"


_NAMES: Mapping[Feature, str] = {
    "go_back": 'if_diverged="go_back"',
    "fork_actions": "Giving a fork its next action",
}
RECORDERS: Mapping[Kind, Recorder] = {
    "loop": Recorder("agent loops", "in order", {}),
    "program": Recorder(
        "programs",
        "by conversation",
        {"go_back": "A snapshot has a program's complete files only at its last save points."},
    ),
    "local": Recorder(
        "local rollouts",
        "by request",
        {"fork_actions": "Their replies are objects of the trainer's own classes."},
    ),
}
