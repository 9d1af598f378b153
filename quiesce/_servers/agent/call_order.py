"""Keeps a restore from making a parallel call look like the retry of a failed one (W88).

A restore can change the order of calls. So the order of earlier runs stands, unless this run shows
that a failure has led to a call.
"""

from __future__ import annotations

from typing import NamedTuple

from quiesce._replay import subtasks
from quiesce._replay.subtasks import Subtask
from quiesce._servers.agent.runs import LoopRun
from quiesce._servers.runs.calls import Outcome, path_of
from quiesce._servers.runs.outages import needs_repair
from quiesce._servers.runs.service_router import ServiceRouter
from quiesce.storage.journal.journal import Entry
from quiesce.storage.journal.saved_calls import calls_before_failure


class _Failure(NamedTuple):
    """A failed call to a model, for which the order of earlier runs counts.

    Attributes:
        witness: The subtask that has received it.
        unrepeated: The servers and paths of the saved calls that preceded it in earlier runs, but
            not in this one. A rerun that has dropped such a call makes it again as a new one.
    """

    witness: Subtask
    seen_at: int
    unrepeated: set[tuple[str, str]]


class CallOrder:
    """Records in a run's journal which calls precede each failed call to a model."""

    def __init__(self, run: LoopRun, router: ServiceRouter) -> None:
        self._run = run
        self._router = router
        self._failures: dict[int, _Failure] = {}

    def note_failure(self, entry: Entry, outcome: Outcome) -> None:
        """Note that the executing subtask receives this failure."""
        run = self._run
        saved = run.plan.journal
        earlier = entry.preceded_by
        # The saved order may hide a real fallback, so it costs only one wait for an outage.
        has_waited = self._router.retries.setback_of(run.rollout_id).is_for(entry.server)
        if saved and (not has_waited or needs_repair(entry, outcome)):
            earlier = calls_before_failure(saved, entry)
        run.journal.note_failure_received(entry, earlier)
        if saved and earlier:
            made = run.journal.made
            calls = (call for first, last in earlier for call in saved.entries[first - 1 : last])
            unrepeated = {(call.server, path_of(call)) for call in calls if call.number not in made}
            witness = run.scheduler.subtasks.executing()
            self._failures[entry.number] = _Failure(witness, subtasks.now(), unrepeated)

    def note_call(self, entry: Entry, sender: Subtask) -> None:
        """Note a call that this run makes after the failures that it has received so far."""
        saved = self._run.plan.journal
        is_new = saved is None or entry.number > len(saved.entries)
        for number, failure in self._failures.items():
            if sender.knows_of(failure.witness, failure.seen_at):
                self._run.journal.note_order(number, entry, is_reaction=True)
            elif is_new and (entry.server, path_of(entry)) in failure.unrepeated:
                self._run.journal.note_order(number, entry, is_reaction=False)
