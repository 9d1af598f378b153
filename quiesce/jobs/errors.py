"""The exceptions of a job."""

from __future__ import annotations

import signal

from quiesce.fsm.ports.outcome import QuiesceError, SaveOutcome


class JobError(QuiesceError):
    """A job cannot start or continue. The message says why, and what to do."""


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
