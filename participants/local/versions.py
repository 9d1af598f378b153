"""Tracks the policy version being served, and the versions that a restore undid."""

from __future__ import annotations

from collections.abc import Sequence

from attrs import evolve, frozen

from quiesce.participants.local.catch_up import Schedule
from quiesce.participants.local.history import UNKNOWN_VERSION, Label, LocalHistory


@frozen
class Provenance:
    """Where the replies of a finished local rollout came from.

    The first two fields have an entry for each recorded call that returned a reply, in the order in
    which the calls began.

    Attributes:
        policy_version: The version of the weights that generated the reply, or -1 for unknown.
        rolled_back: 1 if those weights are newer than the checkpoint of a restore, otherwise 0.
        restored_at: For each restore of the rollout, how many of these calls were made before it.
        started_over: Why the rollout's saved calls were last dropped, or "" if they never were.
        shared_turns: For a fork, how many of these calls it took from its parent.
    """

    policy_version: tuple[int, ...]
    rolled_back: tuple[int, ...]
    restored_at: tuple[int, ...]
    started_over: str
    shared_turns: int = 0

    @property
    def restored(self) -> bool:
        """Whether the rollout continued from a snapshot."""
        return bool(self.restored_at)


class PolicyVersions:
    """The version numbers that the trainer has given to the model's weights.

    Attributes:
        current: The version with which a call that begins now is labelled.
        is_set: Whether the job has ever set a version. None if its snapshot does not say.
        by_step: The version that the model served when each step was reported.
        is_rollback_pending: The restored labels have not been compared with the checkpoint yet.
    """

    def __init__(self, schedule: Schedule) -> None:
        self.is_set = schedule.sets_versions
        self.current = 0 if self.is_set is False else UNKNOWN_VERSION
        self.by_step = {int(step): version for step, version in schedule.versions.items()}
        self.is_rollback_pending = bool(self.is_set)
        self._is_confirmed = False  # the trainer has set a version since the restore

    def set(self, version: int) -> None:
        """Record the version of the weights that the model now serves."""
        self.current, self.is_set, self._is_confirmed = version, True, True

    def mark_unknown(self) -> None:
        """Mark the weights version as unknown, unless the trainer has set one since the restore.

        Call this when the trainer resumes from a step later than any in the restored snapshot.
        """
        if not self._is_confirmed:
            self.current, self.is_set = UNKNOWN_VERSION, self.is_set or None

    def note_step(self, step: int) -> None:
        """Record that `step` has the current version, if one was set since the last restore."""
        if self._is_confirmed:
            self.by_step[step] = self.current

    def of_checkpoint(self, step: int) -> int:
        """Return the weights version recorded for `step` or the nearest earlier step, or else 0."""
        return self.by_step.get(self._last_noted(step), 0)

    def forget_before(self, step: int) -> None:
        """Drop the versions of earlier steps, except the one still in effect at `step`."""
        oldest = self._last_noted(step)
        self.by_step = {at: version for at, version in self.by_step.items() if at >= oldest}

    def provenance(self, history: LocalHistory, calls: Sequence[str]) -> Provenance:
        """Return which weights answered each call, and where the rollout was restored.

        `calls` has the keys of recorded calls in `history`.
        """
        labels = [history.labels.get(call, Label()) for call in calls]
        return Provenance(
            tuple(label.policy_version if self.is_set else 0 for label in labels),
            tuple(int(label.rolled_back) for label in labels),
            tuple(sum(other.restores <= n for other in labels) for n in range(history.restores)),
            history.started_over,
            history.journal.forks[-1].turns if history.journal.forks else 0,
        )

    def _last_noted(self, step: int) -> int:
        """Return the latest step up to `step` with a recorded version, or else `step`."""
        return max((at for at in self.by_step if at <= step), default=step)


def with_rollback(history: LocalHistory, version: int) -> LocalHistory:
    """Return the history with calls newer than this version marked as rolled back."""
    newer = {call: old for call, old in history.labels.items() if old.policy_version > version}
    marked = {call: evolve(label, rolled_back=True) for call, label in newer.items()}
    return history.labelled(marked) if marked else history
