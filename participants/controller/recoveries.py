"""Tracks the rollouts that wait for recovery, and counts each once it has continued."""

from __future__ import annotations

from collections.abc import Collection, Iterable

from quiesce.participants.controller.costs import Costs
from quiesce.participants.controller.ledger import RolloutLedger
from quiesce.participants.gym.protocol.wire import RunReply, capture_key
from quiesce.util.cancellation import CallCanceller


class Recoveries:
    """Tracks resubmitted rollouts until they continue.

    A rollout is resubmitted about once a minute while its server is down. All of those runs are one
    recovery, which is complete when a run captures a turn or ends without an outage.

    Attributes:
        unreachable: The servers that did not respond to the last health check.
    """

    def __init__(self, costs: Costs) -> None:
        self._costs = costs
        self._pending: dict[str, list[tuple[int, str]]] = {}  # by rollout: run numbers and causes
        self.unreachable = frozenset[str]()
        self.holds = CallCanceller()  # the waits of failures for evidence, which a loss ends

    def resubmitted(self, rollout_id: str, run: int, cause: str) -> None:
        """Record that the rollout was sent again, as run number `run`, because of `cause`."""
        self._pending.setdefault(rollout_id, []).append((run, cause))

    def waiting(self, ledger: RolloutLedger) -> set[str]:
        """Return the resubmitted rollouts that have not continued, started over or ended."""
        return {
            name
            for name, runs in self._pending.copy().items()  # A metrics thread may call this.
            if (entry := ledger.get(name)) and entry.unfinished and entry.lineage < runs[-1][0]
        }

    def record_turns(self, capture_keys: Iterable[str], ledger: RolloutLedger) -> None:
        """Count each resubmitted rollout as recovered once its new run has made a model call.

        `capture_keys` has the row key of every model call. Rollouts that have ended or started over
        are no longer tracked.
        """
        if not self._pending:
            return
        with_turns, waiting = _runs_of(capture_keys), self.waiting(ledger)
        for name in list(self._pending):
            if name in waiting:
                self._count(name, with_turns)
            else:
                del self._pending[name]

    def record_end(self, reply: RunReply) -> None:
        """Stop tracking a rollout whose run has ended, and count its successful recoveries.

        A resubmitted run has recovered if it made a model call, or ended without a server or
        sandbox failure.
        """
        continued = _runs_of(reply.rows)
        if not reply.is_outage:
            continued.add(capture_key(reply.rollout_id, reply.attempt_index))
        self._count(reply.rollout_id, continued)
        self.forget(reply.rollout_id)

    def forget(self, rollout_id: str) -> None:
        """Stop tracking this rollout, without counting it as recovered."""
        self._pending.pop(rollout_id, None)

    def clear(self) -> None:
        """Stop tracking all resubmitted rollouts, without counting them as recovered."""
        self._pending.clear()

    def _count(self, rollout_id: str, continued: Collection[str]) -> None:
        """Count a recovery for each resubmitted run whose key is in `continued`.

        Each is counted under the cause that first interrupted the rollout.
        """
        stalled: list[tuple[int, str]] = []
        for run, cause in self._pending.pop(rollout_id, ()):
            stalled.append((run, cause))
            if capture_key(rollout_id, run) in continued:
                self._costs.recovered(stalled[0][1])
                stalled = []
        if stalled:
            self._pending[rollout_id] = stalled


def _runs_of(capture_keys: Iterable[str]) -> set[str]:
    """Return the keys of the runs that these per-call token rows belong to."""
    return {key.partition("/")[0] for key in capture_keys}
