"""Compares the step numbers that a trainer claims and commits with those of its anchors (R12)."""

from __future__ import annotations

from quiesce.fsm.ports.logs import logger
from quiesce.fsm.ports.outcome import Anchor
from quiesce.participants.controller.ledger import Totals
from quiesce.participants.controller.training_queue import TrainingQueue

_log = logger("quiesce.controller")

SAME_NUMBER = (
    "Give a step the same number in claim() or play(), in commit() or saved(), and in "
    "Anchor(step, ...). Count from 1, because step 0 is the model before training"
)


class AnchorCheck:
    """Remembers which steps had claimed their rows when the current anchor first appeared."""

    def __init__(self) -> None:
        self._anchor: Anchor | None = None
        self._claimed_before = frozenset[str]()
        self._warned = False

    def observe(self, anchor: Anchor | None, replay: TrainingQueue) -> None:
        """If the trainer's checkpoint is a new one, note which steps have already claimed rows."""
        if anchor != self._anchor:
            self._anchor, self._claimed_before = anchor, frozenset(replay.claims)

    def late_steps(self, replay: TrainingQueue) -> tuple[int, ...]:
        """Return the steps that claimed their rows after the anchor's checkpoint was written.

        Only steps that the anchor's number covers are included. The checkpoint cannot contain them.
        """
        if self._anchor is None:
            return ()
        later = map(int, replay.claims.keys() - self._claimed_before)
        return tuple(sorted(step for step in later if step <= self._anchor.step))

    def warn_of_mismatch(self, replay: TrainingQueue, totals: Totals) -> None:
        """Warn at every snapshot that cannot be restored, and once for any other mismatch."""
        if self._anchor is None or not (replay.claims or totals.trained or totals.trained_step):
            return
        step, committed = self._anchor.step, totals.trained_step
        if step < committed:
            _log.warning(
                "This snapshot cannot be restored. Its anchor is step %d, but the rows up to step "
                "%d have been committed and deleted. Commit and set the anchor in the same "
                "engine.exclusive() block. %s.",
                *(step, committed, SAME_NUMBER),
            )
        elif not self._warned and (step > committed or self.late_steps(replay)):
            self._warned = True
            _log.warning(
                "The anchor is step %d, but the trainer has not committed that step. A restore may "
                "take it as trained and discard its rollouts. %s.",
                *(step, SAME_NUMBER),
            )
