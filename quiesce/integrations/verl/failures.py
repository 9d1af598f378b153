"""Notices when no group can be trained on, so that verl does not draw prompts for ever."""

from __future__ import annotations

from collections.abc import Collection

from quiesce.participants.controller.evidence import MIN_TASKS


class FailureStreak:
    """The groups that have ended without a usable rollout since one last had any.

    Attributes:
        groups: Their names.
    """

    def __init__(self) -> None:
        self.groups: list[str] = []
        self._awaited: set[str] = set()

    def note(self, group: str, playing: Collection[str], *, has_failed: bool) -> bool:
        """Add a group that has ended, and return whether the set-up seems to be broken.

        Failures end sooner than successes. So the groups that were `playing` at the first failure
        must have ended too.
        """
        if not has_failed:
            self.groups = []
            return False
        if not self.groups:
            self._awaited = set(playing)
        self.groups.append(group)
        self._awaited.intersection_update(playing)
        self._awaited.discard(group)
        return len(self.groups) >= MIN_TASKS and not self._awaited
