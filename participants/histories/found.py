"""A history, and what the place where it was found says about it."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Literal

from attrs import frozen

from quiesce.participants.histories.history import History
from quiesce.participants.histories.kept_lines import Head

Kind = Literal["loop", "program", "local"]
State = Literal[
    "reserved", "running", "starts_over", "finished", "sealed", "claimed", "trained", "dropped"
]


@frozen(kw_only=True)
class Found:
    """source: the id of a snapshot, or the path of a kept file. incarnation: of the controller that
    wrote it there. reason: why it starts over, or was dropped. turns, tokens: model calls and
    generated tokens, where they are known from somewhere else than the journal."""

    history: History
    state: State
    source: str
    incarnation: int
    kind: Kind = "loop"
    reason: str | None = None
    turns: int | None = None
    tokens: int | None = None

    @property
    def head(self) -> Head:
        return Head(self.history.rollout_id, self.incarnation, self.history.run)

    @property
    def reward(self) -> float | None:
        """None unless its result has a number by that name."""
        result = self.history.result
        reward = result.get("reward") if isinstance(result, Mapping) else None
        return reward if type(reward) in (int, float) else None


def names_of(head: Head) -> tuple[str, str, str]:
    """What a run may be called, the shortest first: `p7_g2`, `p7_g2@1`, `p7_g2@3.1`."""
    rollout, incarnation, run = head
    return rollout, f"{rollout}@{run}", f"{rollout}@{incarnation}.{run}"
