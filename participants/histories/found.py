"""A history, and what the place where it was found says about it."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING, Any, Literal, NamedTuple

from attrs import frozen

from quiesce.participants.gym.protocol.loose_json import finite, mapping

if TYPE_CHECKING:  # every `quiesce` command imports this module
    from quiesce.participants.histories.history import History

Kind = Literal["loop", "program", "local"]
State = Literal[
    "reserved", "running", "starts_over", "finished", "sealed", "claimed", "trained", "dropped"
]


class Head(NamedTuple):
    """Which run it is. incarnation: of the controller that knew it."""

    rollout_id: str
    incarnation: int
    run: int


@frozen(kw_only=True)
class Found:
    """source: the id of a snapshot, or the path of a kept file. incarnation: of the controller that
    wrote it there. reason: why it starts over, or was dropped. turns, tokens (generated), parent:
    where something else than its journal says them."""

    history: History
    state: State
    source: str
    incarnation: int
    kind: Kind = "loop"
    reason: str | None = None
    turns: int | None = None
    tokens: int | None = None
    parent: str | None = None

    @property
    def head(self) -> Head:
        return Head(self.history.rollout_id, self.incarnation, self.history.run)

    @property
    def reward(self) -> float | None:
        """None unless its result has a finite number by that name."""
        return finite(mapping(self.history.result).get("reward"))


def generated(*rows: Mapping[str, Any]) -> int | None:
    """How many tokens the model generated, by capture or training rows; None if they have none."""
    columns = [row.get("token_ids") for row in rows]
    return (
        sum(len(ids) for ids in columns if isinstance(ids, Sequence) and type(ids) is not str)
        or None
    )


def names_of(head: Head) -> tuple[str, str, str]:
    """What a run may be called, the shortest first: `p7_g2`, `p7_g2@1`, `p7_g2@3.1`."""
    rollout, incarnation, run = head
    return rollout, f"{rollout}@{run}", f"{rollout}@{incarnation}.{run}"
