"""What a job's folder says about a rollout besides its history: its step, marks and restarts."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Sequence
from itertools import chain
from pathlib import Path
from typing import Any

from attrs import frozen
from msgspec.structs import asdict

from quiesce.jobs.reporting import step_log
from quiesce.jobs.reporting.step_log import LoggedRollout, LoggedStep
from quiesce.monitoring.restarts import RestartAccount, RestoredRollout, read_restarts
from quiesce.participants.histories.found import StoredHistory


@frozen
class RolloutContext:
    """A rollout's place in its job.

    Attributes:
        step: Its training step, or for an evaluation the last step before it.
        restarts: Each restart that it has been through, with what that has done to it.
    """

    step: int | None = None
    is_evaluation: bool = False
    marks: Sequence[str] = ()
    restarts: Sequence[tuple[RestartAccount, RestoredRollout]] = ()

    def facts(self) -> dict[str, Any]:
        """Return the fields for JSON output."""
        return {
            "step": self.step,
            "evaluation": self.is_evaluation,
            "marks": list(self.marks),
            "restarts": [
                {"incarnation": restart.incarnation, **asdict(record)}
                for restart, record in self.restarts
            ],
        }


class JobRecords:
    """The steps and restarts of a job or a run. They are empty for a bucket's URL.

    Args:
        source: The folder, or a snapshot, an archive or one of its files in there.

    Attributes:
        has_steps: Whether it is a `Job` that records its steps.
    """

    def __init__(self, source: Path | str) -> None:
        root = root_above(source)
        self.has_steps = (root / step_log.FILE).is_file()
        self.steps = step_log.read_steps(root) if self.has_steps else []
        self.restarts = read_restarts(root)
        self._returned: dict[str, tuple[LoggedStep, LoggedRollout]] = {
            rollout.id: (step, rollout)
            for step in self.steps
            for rollout in chain(*step.groups, *step.dropped.given_up, *step.dropped.rejected)
        }
        self._restored = defaultdict[str, list[tuple[RestartAccount, RestoredRollout]]](list)
        for restart in self.restarts:
            for record in restart.rollouts:
                self._restored[record.id].append((restart, record))

    def restarts_of(self, rollout_id: str) -> Sequence[tuple[RestartAccount, RestoredRollout]]:
        return self._restored.get(rollout_id, ())

    def context_of(self, found: StoredHistory) -> RolloutContext:
        history = found.history
        restarts = self.restarts_of(history.rollout_id)
        step, logged = self._returned.get(history.rollout_id, (None, None))
        # A later start may have played the same id again, for a step that it has not returned yet.
        if step and logged and (step.is_evaluation or found.incarnation <= step.incarnation):
            number = step.step if step.groups else None
            return RolloutContext(number, step.is_evaluation, logged.marks, restarts)
        is_fork = history.parent or found.parent
        is_evaluation = self.has_steps and history.prompt is None and not is_fork
        return RolloutContext(found.step, is_evaluation, (), restarts)


def root_above(source: Path | str) -> Path:
    """Return the job's folder that has this snapshot, archive or file, or else the path itself."""
    path = Path(source).expanduser().absolute()
    return next((up for up in (path, *path.parents[:2]) if (up / "root.json").exists()), path)
