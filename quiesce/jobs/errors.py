"""The exceptions of a job."""

from __future__ import annotations

import signal
from typing import Any

from quiesce.fsm.ports.outcome import Refused, SaveOutcome
from quiesce.util.errors import QuiesceError


class JobError(QuiesceError):
    """A job cannot start or continue. The message says why, and what to do."""


class SetupError(JobError, Refused):
    """Rollouts have stopped for a fault that a person must repair, such as a key or a bug.

    They are not scored. After the repair, the same call continues them, even in a new process.
    """

    def __str__(self) -> str:
        return self.detail


class RolloutsFailed(JobError):
    """Some rollouts of an evaluation or a fork have failed, in a job with `on_error="retry"`.

    Attributes:
        groups: What the call would have returned without `on_error="retry"`, as a list of groups.
    """

    def __init__(self, message: str, groups: list[list[Any]]) -> None:
        super().__init__(message)
        self.groups = groups


class Preempted(SystemExit):
    """A job received a preemption notice, such as SIGTERM, tried a final save, and stopped.

    Unless you catch it, the process exits with status 143, so the code after the job does not run
    as if training had finished.

    Attributes:
        outcome: The outcome of the final save.
    """

    def __init__(self, outcome: SaveOutcome | None) -> None:
        super().__init__(128 + signal.SIGTERM)
        self.outcome = outcome
