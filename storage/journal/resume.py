"""The plan by which a run continues a recorded history."""

from __future__ import annotations

from typing import Literal

from attrs import evolve, field, frozen

from quiesce.storage.journal.journal import Journal, Record, truncated
from quiesce.storage.journal.saved_calls import can_rerun_objects
from quiesce.storage.journal.unrecorded import (
    EVENT,
    STEP_CHANGE,
    STEP_FILES,
    rerun_reason,
    side_effect,
)

MAX_GO_BACKS = 3  # a loop whose replay keeps diverging starts over


@frozen(kw_only=True)
class ResumePlan:
    """Everything that distinguishes a fresh, restored, recovered, forked or rewound run.

    Attributes:
        cause: Why the run continues a history, as its journal will note, or "" if it is fresh.
        journal: The calls to replay, or None to begin with an empty journal.
        sessions: "trust" if the tool sessions match that journal. "rebuild_on_demand" if a server
            may have lost one. "rebuild_first" if some are ahead of the journal or belong to
            another rollout, so that no new call may be sent until they are rebuilt.
        stale_sessions: For "rebuild_first", the servers of those sessions.
        go_backs_left: How often a replay that diverges may continue from its last matching call.
            At 0, the rollout starts over instead.
        is_fork: The journal comes from another rollout, so the run cannot start over.
        way: "replay" to repeat the journal's events in order. "rerun" to run live and reuse the
            saved replies. "rerun_with_steps" to execute the recorded steps again as well.
    """

    cause: Literal["", "restored", "recovered", "forked", "rescored"] = ""
    journal: Record | None = field(default=None, repr=False)
    sessions: Literal["trust", "rebuild_on_demand", "rebuild_first"] = "trust"
    stale_sessions: frozenset[str] = frozenset()
    go_backs_left: int = 0
    is_fork: bool = False
    way: Literal["replay", "rerun", "rerun_with_steps"] = "replay"

    @classmethod
    def of_fork(cls, journal: Record, go_backs_left: int) -> ResumePlan:
        """Return the plan for a new fork, whose tool sessions must be rebuilt first.

        `go_backs_left` is how often a replay that diverges may still retry from an earlier turn.
        """
        return cls(
            cause="forked", journal=journal, sessions="rebuild_first", is_fork=True,
            stale_sessions=frozenset(_revisions(Journal(journal))), go_backs_left=go_backs_left,
        )  # fmt: skip

    def with_way(self) -> ResumePlan:
        """Return the plan with the way to resume that its journal needs."""
        if self.cause == "rescored" and self.journal and can_rerun_objects(self.journal):
            return evolve(self, way="rerun_with_steps")  # The new grader may be a method.
        actions = self.journal.unrecorded if self.journal else ()
        lacks_order = any(action.kind == EVENT for action in actions)
        if self.sessions == "rebuild_first":  # Only a replay can rebuild sessions in advance.
            must_rerun = lacks_order and not self.stale_sessions
        else:
            must_rerun = self.way == "replay" and rerun_reason(actions) is not None
        if not must_rerun:
            return self
        # A step may have set up the process or the server that the loop converses with.
        has_set_up = self._has_step_files or (lacks_order and side_effect(actions))
        has_changed_memory = any(action.kind == STEP_CHANGE for action in actions)
        needs_steps = (has_set_up or has_changed_memory) and not self.is_fork
        return evolve(
            self, way="rerun_with_steps" if needs_steps else "rerun", sessions="rebuild_on_demand"
        )

    @property
    def _has_step_files(self) -> bool:
        actions = self.journal.unrecorded if self.journal else ()
        return any(action.kind == STEP_FILES for action in actions)

    @property
    def lacks_step_files(self) -> bool:
        """Whether the run skips steps that have worked on its temporary files."""
        return self._has_step_files and self.way != "rerun_with_steps"

    def has_new_judge(self, diverged: Journal) -> bool:
        """Return whether a rescoring has diverged at a judge, and still needs later turns."""
        if self.cause != "rescored" or self.way != "replay":
            return False
        left = diverged.unclaimed()
        return any(entry.call is not None for entry in left) and left[0].is_other_host

    def running_again(self, diverged: Journal) -> ResumePlan:
        """Return the plan for starting over with the replies of a run that has diverged."""
        return evolve(
            self,
            journal=diverged.record(),
            way="rerun" if self.has_new_judge(diverged) else "rerun_with_steps",
            sessions="rebuild_on_demand",
        )

    def going_back(self, diverged: Journal) -> ResumePlan:
        """Return the plan for retrying a failed replay, up to the last point that matched.

        `diverged` is that replay's journal. Its later calls and events are dropped.
        """
        matched = truncated(diverged.record(), diverged.issued, diverged.delivered)
        revisions = _revisions(Journal(matched))
        ahead = {name for name, last in _revisions(diverged).items() if last != revisions.get(name)}
        # A session may have applied a call whose response the journal lacks (H24).
        dropped = diverged.record().entries[len(matched.entries) :]
        ahead |= {entry.server for entry in dropped if entry.revision is None} & revisions.keys()
        return evolve(
            self, journal=matched, sessions="rebuild_first",
            stale_sessions=self.stale_sessions | ahead, go_backs_left=self.go_backs_left - 1,
        )  # fmt: skip


def _revisions(journal: Journal) -> dict[str, int]:
    """Return the version of each tool session that the recorded calls changed, by server."""
    return {server: revision for server, revision in journal.revisions.items() if revision}
