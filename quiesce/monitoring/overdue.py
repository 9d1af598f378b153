"""Warns when work stays unsaved for much longer than it should, whatever the cause."""

from __future__ import annotations

import asyncio
import math

from quiesce.fsm.ports.outcome import Aborted, Paused, Restored, Saved, Skipped, SkipReason
from quiesce.fsm.ports.participant import Outcome
from quiesce.fsm.running.engine import SnapshotEngine
from quiesce.fsm.running.timing import lost_s, now_s
from quiesce.monitoring.watch import StatusReporter, describe_activity
from quiesce.util.logs import logger

log = logger("quiesce")

OVERDUE_S = 30.0
OVERDUE_INTERVALS = 3
CHECKS_PER_LIMIT = 15
WARN_EVERY_S = 300.0


class OverdueWarning:
    """Watches the age of the oldest work that no snapshot holds."""

    def __init__(self, engine: SnapshotEngine, reporter: StatusReporter) -> None:
        self._engine = engine
        self._reporter = reporter
        interval_s = engine.config.snapshot_attempt_interval_s
        fixed_s = interval_s if isinstance(interval_s, int | float) else 0.0
        self._limit_s = max(OVERDUE_S, OVERDUE_INTERVALS * fixed_s)
        self._unsaved_since_s: float | None = None
        self._blocked_s = 0.0
        self._last_save: Saved | Skipped | Aborted | None = None
        self._warned_at_s = -math.inf

    def note(self, outcome: Outcome) -> None:
        """Take account of a finished save, pause or restore."""
        if isinstance(outcome, Saved | Skipped | Aborted):
            self._last_save = outcome
        is_unchanged = isinstance(outcome, Skipped) and outcome.reason is SkipReason.NOTHING_CHANGED
        if is_unchanged or isinstance(outcome, Saved | Restored):
            self._restart_clock()
        if isinstance(outcome, Paused) and self._unsaved_since_s is not None:
            self._unsaved_since_s += outcome.phases.get("hold", 0.0)

    async def watch(self) -> None:
        """Check the age of the unsaved work until cancelled."""
        every_s = self._limit_s / CHECKS_PER_LIMIT
        self._restart_clock()
        while True:
            due_s = now_s() + every_s
            await asyncio.sleep(every_s)
            self._blocked_s += now_s() - due_s
            trace = self._engine.last_trace
            activity = self._engine.activity()
            steps = [*trace.phases(), activity.step] if trace and activity else []
            work = self._reporter.accounts.unsaved_work()
            # Rollouts that the trainer keeps paused do no work that could be lost.
            if self._unsaved_since_s is None or not work or "stay" in steps:
                self._restart_clock()
            elif "hold" not in steps:
                age_s = now_s() - self._unsaved_since_s
                if age_s >= self._limit_s:
                    self._warn(age_s, work, self._cause(age_s))

    def _restart_clock(self) -> None:
        self._unsaved_since_s = now_s() if self._reporter.accounts.unsaved_work() else None
        self._blocked_s = 0.0

    def _cause(self, age_s: float) -> str:
        """Return sentences that say why nothing was saved for `age_s` seconds."""
        activity = self._engine.activity()
        last = self._last_save
        interval_s = self._reporter.interval_s or 0.0
        if self._blocked_s > age_s / 2:
            return (
                f"The job blocked its event loop for {self._blocked_s:.0f} s. Move blocking "
                "code to asyncio.to_thread, or use BlockingJob."
            )
        if activity is not None and activity.since_s > age_s / 2:
            return describe_activity(activity)
        if isinstance(last, Aborted):
            return f"The last save failed ({last.cause})."
        if isinstance(last, Skipped) and last.reason is not SkipReason.NOTHING_CHANGED:
            detail = f" ({last.detail})" if last.detail else ""
            return f"The last save was skipped, because {last.reason.value}{detail}."
        if isinstance(last, Saved) and interval_s > age_s / OVERDUE_INTERVALS:
            slowest = max(last.phases, key=last.phases.__getitem__)
            return (
                f"The interval has grown to {interval_s:.0f} s, because saves are expensive. The "
                f"last took {sum(last.phases.values()):.2f} s, with {slowest!r} as its longest "
                f"step, and cost each rollout {lost_s(last):.2f} s. To save more often, make that "
                "step cheaper, or raise max_lost_share in the config of a Job or an Engine."
            )
        if activity is not None:
            return describe_activity(activity)
        return (
            "The next save is waiting for a checkpoint, or for the store to finish "
            "the previous save."
        )

    def _warn(self, age_s: float, work: str, cause: str) -> None:
        if now_s() - self._warned_at_s >= WARN_EVERY_S:
            self._warned_at_s = now_s()
            log.warning(
                "Saves are overdue. A crash now would lose up to %.0f s of work, for %s. %s",
                age_s,
                work,
                cause,
            )
