"""Keeps a restore from making a parallel call look like the retry of a failed one.

A restore can change the order of calls. So the order of earlier runs stands, unless one task now
makes the two calls one after the other.
"""

from __future__ import annotations

from quiesce.replay.subtasks import Subtask
from quiesce.servers.agent.runs import LoopRun
from quiesce.servers.runs.calls import Outcome
from quiesce.servers.runs.outages import needs_repair
from quiesce.servers.runs.service_router import ServiceRouter
from quiesce.storage.journal.journal import Entry
from quiesce.storage.journal.saved_calls import calls_before_failure
from quiesce.util.reply import Reply


class CallOrder:
    """Records in a run's journal which calls precede each failed call to a model."""

    def __init__(self, run: LoopRun, router: ServiceRouter) -> None:
        self._run = run
        self._router = router
        self._owners: dict[int, Subtask] = {}  # of the failed calls whose saved order counts

    def note_failure(self, entry: Entry, outcome: Outcome) -> None:
        """Note that the executing subtask receives this failure."""
        run = self._run
        earlier = entry.preceded_by
        # The saved order may hide a real fallback, so it costs only one wait for a server's error.
        has_waited = self._router.retries.setback_of(run.rollout_id).is_for(entry.server)
        is_5xx = isinstance(outcome, Reply) and outcome.status >= 500
        marks_row = is_5xx or not needs_repair(entry, outcome)
        if run.plan.journal and not (has_waited and marks_row):
            earlier = calls_before_failure(run.plan.journal, entry)
        run.journal.note_failure_received(entry, earlier)
        if earlier:
            self._owners[entry.number] = run.scheduler.subtasks.executing().owner

    def note_call(self, entry: Entry, sender: Subtask) -> None:
        """Note a call that this run makes after the failures that it has received so far."""
        if not self._owners:
            return
        journal = self._run.journal
        original = self._original_of(entry)
        for number, owner in self._owners.items():
            failed = journal.entry(number)
            kind = failed.server, failed.method, failed.route, failed.digest
            if sender.owner is owner:
                journal.note_order(failed, entry, is_reaction=True)
            elif failed.is_preceded_by(original) and not entry.is_kind(*kind):
                journal.note_order(failed, entry, is_reaction=False)

    def _original_of(self, entry: Entry) -> int:
        """Return the number of the dropped saved call that a new one repeats, or else its own."""
        saved = self._run.plan.journal.entries if self._run.plan.journal else ()
        if entry.number > len(saved):
            kind = entry.server, entry.method, entry.route, entry.digest
            last = next((call for call in reversed(saved) if call.is_kind(*kind)), entry)
            if self._run.journal.entry(last.number).unused:
                return last.number
        return entry.number
