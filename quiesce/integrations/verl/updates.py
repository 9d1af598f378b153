"""Keeps the number of optimizer steps the same when rollouts have several rows.

verl cuts a batch into mini-batches of a fixed number of rows, so each extra row could add a step.
Here the mini-batches grow by a whole factor instead, which suits all of verl's other divisors too.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any


class FixedUpdates:
    """Makes a `PPOTrainer` update as often as it would with one row for each rollout."""

    def __init__(self, trainer: Any) -> None:
        self._rows = 0
        self._rollouts = 0
        self._factor = 1
        self._ranks = 1
        self._balance = trainer._balance_batch
        self._usual_multiple = trainer._get_required_batch_multiple
        trainer._balance_batch = self._balanced
        trainer._get_required_batch_multiple = self._multiple
        actor = trainer.actor_rollout_wg
        actor.update_actor = partial(self._update, actor.update_actor)
        if trainer.use_critic:
            critic = trainer.critic_wg
            critic.train_mini_batch = partial(self._update, critic.train_mini_batch)

    def _balanced(self, batch: Any, *others: Any, **named: Any) -> Any:
        self._rows = len(batch.keys)
        self._rollouts = len({key.rpartition("_")[0] for key in batch.keys})  # uid_member_row
        batch = self._balance(batch, *others, **named)
        if self._factor > 1:
            is_padding = [bool(tag.get("is_padding")) for tag in batch.tags]
            batch.reorder(_with_even_padding(is_padding, self._ranks))
        return batch

    def _multiple(self, dp_size: int) -> int:
        """Return the number of rows to which verl pads the batch that it is balancing."""
        usual: int = self._usual_multiple(dp_size)
        usual_rows = usual * math.ceil(self._rollouts / usual)
        self._factor = math.ceil(self._rows / usual_rows)
        self._ranks = dp_size
        return usual_rows * self._factor

    def _update(self, update: Callable[[Any], Any], batch: Any) -> Any:
        # `global_batch_size` stays, so losses that average over sequences divide by rollouts.
        batch.extra_info["mini_batch_size"] *= self._factor
        return update(batch)


def _with_even_padding(is_padding: Sequence[bool], ranks: int) -> list[int]:
    """Return an order that spreads each rank's padding, so that no mini-batch has only that."""
    size = len(is_padding) // ranks
    order: list[int] = []
    for start in range(0, len(is_padding), size):
        places: dict[int, float] = {}
        for kind in (False, True):
            rows = [row for row in range(start, start + size) if is_padding[row] == kind]
            places |= {row: number / len(rows) for number, row in enumerate(rows)}
        order += sorted(places, key=places.__getitem__)
    return order
