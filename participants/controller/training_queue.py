"""The replay index, which lists the complete groups and the steps that have claimed them.

It holds only names. The rows are in the data plane, and the rollouts' states are in the ledger.
"""

from __future__ import annotations

from collections.abc import Collection

from attrs import define, field

from quiesce.fsm.ports.outcome import InvariantError


@define
class TrainingQueue:
    """A queue of complete groups, which steps claim in the order of completion.

    Attributes:
        buffered: The complete, unclaimed groups, oldest first.
        claims: The groups that each step has claimed. The key is the step as a decimal string.
    """

    buffered: tuple[str, ...] = ()
    claims: dict[str, tuple[str, ...]] = field(factory=dict)

    def of_step(self, step: int) -> tuple[str, ...] | None:
        """Return the groups that a step has claimed, or None if it has made no claim."""
        return self.claims.get(str(step))

    def add(self, group: str) -> None:
        """Queue a group whose rollouts are all sealed."""
        if group in self.buffered:
            raise InvariantError(f"group {group} is buffered twice")
        self.buffered += (group,)

    def remove(self, group: str) -> None:
        """Remove a dropped group. A group that is not queued is ignored."""
        self.buffered = tuple(name for name in self.buffered if name != group)

    def ready(self, groups: int | Collection[str]) -> tuple[str, ...] | None:
        """Return the groups that `claim` would take, or None if too few are complete.

        Args:
            groups: How many of the oldest complete groups to take, or the names of the groups.
        """
        if isinstance(groups, int):
            return self.buffered[:groups] if groups <= len(self.buffered) else None
        return tuple(groups) if set(groups) <= set(self.buffered) else None

    def claim(self, step: int, groups: int | Collection[str]) -> tuple[str, ...]:
        """Assign this many queued groups, or the named ones, to a step, and return their names."""
        claimed = self.ready(groups)
        if self.of_step(step) is not None or claimed is None:
            raise InvariantError(f"step {step} cannot claim {groups}")
        self.buffered = tuple(group for group in self.buffered if group not in claimed)
        self.claims[str(step)] = claimed
        return claimed

    def trained(self, step: int) -> tuple[str, ...]:
        """Remove and return the groups of a step that has been committed."""
        return self.claims.pop(str(step))

    def roll_back(self, anchor_step: int) -> tuple[tuple[str, ...], tuple[str, ...]]:
        """Clear all claims, and requeue at the front the groups of steps after the anchor (R6).

        Returns:
            The groups of the steps that the anchor contains, and the requeued groups.
        """
        claims = sorted((int(step), groups) for step, groups in self.claims.items())
        kept = tuple(group for step, groups in claims if step <= anchor_step for group in groups)
        undone = tuple(group for step, groups in claims if step > anchor_step for group in groups)
        self.claims, self.buffered = {}, undone + self.buffered
        return kept, undone
