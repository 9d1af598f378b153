"""The training queue, which lists the complete groups and the steps that have claimed them.

It holds only names. The rows are in the data plane, and the rollouts' states are in the ledger.
`AnchorCheck` compares those steps with the steps of the trainer's checkpoints.
"""

from __future__ import annotations

from collections.abc import Collection

from attrs import define, field

from quiesce.fsm.ports.outcome import Anchor, InvariantError
from quiesce.participants.controller.ledger import Totals
from quiesce.util.logs import logger

_log = logger("quiesce.controller")

SAME_NUMBER = (
    "Give a step the same number in claim() or play(), in commit() or saved(), and in "
    "Anchor(step, ...). Count from 1, because step 0 is the model before training"
)


@define
class TrainingQueue:
    """A queue of complete groups, which steps claim in the order of completion.

    Attributes:
        buffered: The complete, unclaimed groups, oldest first.
        claims: The groups that each step has claimed. The key is the step as a decimal string.
    """

    buffered: tuple[str, ...] = ()
    claims: dict[str, tuple[str, ...]] = field(factory=dict)

    def claimed_by(self, step: int) -> tuple[str, ...] | None:
        """Return the groups that a step has claimed, or None if it has made no claim."""
        return self.claims.get(str(step))

    def add(self, group: str) -> None:
        """Queue a group whose rollouts have all finished and stored their training rows."""
        if group in self.buffered:
            raise InvariantError(f"Group {group} is already in the training queue.")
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
        if self.claimed_by(step) is not None or claimed is None:
            raise InvariantError(
                f"Step {step} cannot claim the requested groups ({groups}). Either the step has "
                "already claimed its groups, or the requested ones are not all complete."
            )
        self.buffered = tuple(group for group in self.buffered if group not in claimed)
        self.claims[str(step)] = claimed
        return claimed

    def trained(self, step: int) -> tuple[str, ...]:
        """Remove and return the groups of a step that has been committed."""
        return self.claims.pop(str(step))

    def roll_back(self, anchor_step: int) -> tuple[tuple[str, ...], tuple[str, ...]]:
        """After a restore, requeue the groups that must be trained on again (R6).

        Those are the groups of steps after `anchor_step`, the step of the restored checkpoint. They
        go to the front of the queue. All steps' claims are cleared.

        Returns:
            The groups of the steps that the checkpoint contains, and the requeued groups.
        """
        claims = sorted((int(step), groups) for step, groups in self.claims.items())
        trained = tuple(group for step, groups in claims if step <= anchor_step for group in groups)
        undone = tuple(group for step, groups in claims if step > anchor_step for group in groups)
        self.claims, self.buffered = {}, undone + self.buffered
        return trained, undone


class AnchorCheck:
    """Compares the steps that a trainer claims and commits with its checkpoints' steps (R12).

    It remembers which steps had claimed their rows when the current checkpoint first appeared.
    """

    def __init__(self) -> None:
        self._anchor: Anchor | None = None
        self._claimed_before = frozenset[str]()
        self._warned = False

    def observe(self, anchor: Anchor | None, queue: TrainingQueue) -> None:
        """Record the trainer's checkpoint `anchor`, if new, and which steps have their batch.

        A step that takes its batch from `queue` later cannot be part of that checkpoint.
        """
        if anchor != self._anchor:
            self._anchor, self._claimed_before = anchor, frozenset(queue.claims)

    def late_steps(self, queue: TrainingQueue) -> tuple[int, ...]:
        """Return the steps that the trainer's checkpoint wrongly appears to include.

        Their numbers are at most the checkpoint's step, but they took their batches only after the
        checkpoint was written.
        """
        if self._anchor is None:
            return ()
        later = map(int, queue.claims.keys() - self._claimed_before)
        return tuple(sorted(step for step in later if step <= self._anchor.step))

    def warn_of_mismatch(self, queue: TrainingQueue, totals: Totals) -> None:
        """Warn if the step of the trainer's checkpoint is not the last committed step.

        A checkpoint that is behind makes the snapshot impossible to restore, and is logged every
        time. A checkpoint that is ahead is logged only once.
        """
        if self._anchor is None or not (queue.claims or totals.trained or totals.trained_step):
            return
        step, committed = self._anchor.step, totals.trained_step
        if step < committed:
            _log.warning(
                "This snapshot cannot be restored. Its anchor (the trainer's checkpoint) is step "
                "%d, but the rows up to step %d have been committed and deleted. Commit and set "
                "the anchor in the same engine.exclusive() block. %s.",
                *(step, committed, SAME_NUMBER),
            )
        elif not self._warned and (step > committed or self.late_steps(queue)):
            self._warned = True
            _log.warning(
                "The anchor is step %d, but the trainer has not committed that step. The anchor "
                "names the trainer's checkpoint, so a restore may treat the step as trained and "
                "discard its rollouts. %s.",
                *(step, SAME_NUMBER),
            )
