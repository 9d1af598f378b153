"""Reports the recorded calls that local rollouts lose, and wrong step numbers (R12)."""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Mapping

from quiesce.fsm.ports.outcome import Anchor
from quiesce.participants.local.catch_up import group_of
from quiesce.participants.local.history import LocalHistory
from quiesce.util.logs import logger

log = logger("quiesce.local")

SAME_NUMBER = (
    "Give a step the same number in consumed(), in saved() or after_checkpoint(), and in "
    "Anchor(step, ...). Count from 1, because step 0 is the model before training"
)


class LostCallTracker:
    """Counts the recorded calls that are unsaved or lost, and warns of inconsistent step numbers.

    The engine sets the callbacks `on_redone` and `on_start_over`, which take a cause and a number
    of recorded calls.
    """

    def __init__(self) -> None:
        self.on_redone: Callable[[str, int], None] = lambda *_: None
        self.on_start_over: Callable[[str, int], None] = lambda *_: None
        # Each of these holds a number of calls per rollout.
        self._at_cut: dict[str, int] = {}
        self._in_snapshot: dict[str, int] = {}
        self._discarded: dict[str, int] = {}
        self._checkpoint: int | None = None  # the step of the last saved()
        self._begun_since_checkpoint = set[str]()  # group names
        self._warned = set[str]()
        self._is_recording_unchecked = True

    # -- snapshots -----------------------------------------------------------------------------

    def cut(self, histories: Iterable[LocalHistory], anchor: Anchor | None) -> None:
        """Note the call counts of the snapshot being taken, and warn if its step looks wrong."""
        self._at_cut = _call_counts(histories)
        if anchor is not None and self._checkpoint not in (None, anchor.step):
            self._warn_once(
                "The anchor is step %d, but the last saved() named step %d, so a restore may fail, "
                "or saved rollouts may start over.",
                *(anchor.step, self._checkpoint),
            )

    def published(self) -> None:
        """Count the calls of the snapshot that was just published as saved."""
        self._in_snapshot = self._at_cut

    def logged(self, histories: Iterable[LocalHistory]) -> None:
        """Count all calls of these histories as saved, because the write-ahead log has them."""
        self._in_snapshot = self._at_cut = _call_counts(histories)

    def restored(self, histories: Iterable[LocalHistory]) -> None:
        """Reset the tracker after a restore, counting these histories' calls as saved."""
        self._in_snapshot, self._discarded, self._checkpoint = _call_counts(histories), {}, None

    def unsaved_calls(self, histories: Mapping[str, LocalHistory]) -> int:
        """Return how many calls a crash would lose now."""
        saved = self._in_snapshot
        return sum(
            max(0, history.call_count - saved.get(name, 0)) for name, history in histories.items()
        )

    # -- the trainer ---------------------------------------------------------------------------

    def checkpointed(self, step: int, discarded: Iterable[LocalHistory]) -> None:
        """Note that the trainer has saved its checkpoint of `step`.

        `discarded` has the restored rollouts that are dropped without being resumed, because the
        checkpoint was already trained on them.
        """
        if step != self._checkpoint:
            self._checkpoint, self._begun_since_checkpoint, self._discarded = step, set(), {}
        if counts := _call_counts(discarded):
            log.info(
                "Discarding %d restored rollouts because the trainer's checkpoint of step %d "
                "already includes them.",
                len(counts),
                step,
            )
            self._discarded |= counts

    def consumed(self, step: int, groups: Iterable[str]) -> None:
        """Note that `step` trained on these groups, and warn if the step number looks too low.

        A group that began after a checkpoint cannot belong to a step that the checkpoint covers.
        """
        covered = self._checkpoint is not None and step <= self._checkpoint
        if covered and not self._begun_since_checkpoint.isdisjoint(groups):
            self._warn_once(
                "Step %d consumes rollouts that began after the checkpoint of step %d, so a "
                "restore would discard them as trained.",
                *(step, self._checkpoint),
            )

    def check_recording(self, step: int, groups: Collection[str]) -> None:
        """Warn once if a step has used these groups before the job has recorded any call."""
        if groups and self._is_recording_unchecked:
            self._is_recording_unchecked = False
            log.warning(
                "Step %d has consumed rollouts (of group %r, for example), but no model call was "
                "recorded, so a crash would lose them. Check that this release of your trainer "
                "calls play() and recorded(), and that consumed() comes after them.",
                *(step, min(groups)),
            )

    # -- a rollout -----------------------------------------------------------------------------

    def begun(self, name: str) -> None:
        """Note that a rollout begins, and report it if its saved calls were discarded."""
        if self._checkpoint is not None:
            self._begun_since_checkpoint.add(group_of(name))
        if calls := self._discarded.pop(name, 0):
            self.on_redone("step_mismatch", calls)
            self._warn_once(
                "The trainer plays %s again, whose saved calls were discarded because the "
                "checkpoint of step %d should contain them.",
                *(name, self._checkpoint),
            )

    def recorded(self) -> None:
        """Note that a rollout has made or replayed a recorded call."""
        self._is_recording_unchecked = False

    def started_over(self, history: LocalHistory, cause: str) -> None:
        """Report the history's calls as lost, because its rollout restarts from its prompt."""
        self._in_snapshot.pop(history.name, None)
        self.on_start_over(cause, history.call_count)

    def forgotten(self, groups: Iterable[str]) -> None:
        """Stop tracking groups that the trainer will not play again."""
        self._begun_since_checkpoint.difference_update(groups)

    def _warn_once(self, message: str, *arguments: object) -> None:
        """Log a warning about mismatched step numbers, once for each message template."""
        if message not in self._warned:
            self._warned.add(message)
            log.warning("%s %s.", message % arguments, SAME_NUMBER)


def _call_counts(histories: Iterable[LocalHistory]) -> dict[str, int]:
    """Return the number of recorded calls by rollout name."""
    return {history.name: history.call_count for history in histories}
