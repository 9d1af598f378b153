"""Bugs to plant in the product, keyed by the failure that the oracle must report for each."""

from __future__ import annotations

import inspect
import textwrap

from quiesce.jobs.job import Job
from quiesce.jobs.playing.stream import Stream
from quiesce.participants.controller import restoring
from quiesce.participants.controller.cleanup import Reconciler
from quiesce.participants.controller.controller import RlController
from quiesce.participants.controller.recovery_steps import RecoverySteps
from quiesce.participants.data_plane import joining, log_lines
from quiesce.participants.gym.client.actor import GymCoordinator
from quiesce.participants.gym.client.health import HealthChecker
from quiesce.participants.gym.client.retire_queue import RetireQueue
from quiesce.run import collector
from quiesce.servers.policy.updates import Updates
from quiesce.servers.resource.sessions import CodecAdapter
from quiesce.servers.runs.journal_log import JournalLog
from quiesce.servers.runs.probes import ServiceHealth

# Each edit has a function, a text in its source, and the text that replaces it.
BUGS = {
    "wrong row: token_ids": [
        (joining.join_calls, "name] for call in calls", "name] for call in calls[1:]")
    ],
    "wrong row: states": [
        (CodecAdapter.try_import, "rollout_id, state)\n", "rollout_id, state[:-1])\n")
    ],
    "wrong row: policy_version": [(Updates.current, "else self.version", "else 0")],
    "start-over": [(RecoverySteps.recall, "health = self._health", "return FAILED")],
    "a snapshot silently lacks a rollout": [
        (restoring._entry_after_restore, "if part is None", "if True")
    ],
    "left out of a snapshot": [
        (RlController.until_recovered, 'not hasattr(self.gym, "recover")', "True"),
        (RlController.check_recovered, "self._missed - before", "()"),
    ],
    "a healthy server was held": [(HealthChecker.check, "await gather_or_cancel(", "return dict(")],
    "no last snapshot": [
        (GymCoordinator.look, "await self._liveness.declare_unreachable_lost(timeout_s, 0.0)", "()")
    ],
    "left behind": [
        (RetireQueue.enqueue, "in at_home.items()", "in ()"),
        (Reconciler.run_if_due, "has_ended or not due_in_s", "False"),
    ],
}
JOB_BUGS = {
    "wrong result: tool output": BUGS["wrong row: states"],
    "wrong versions": [(Job._updating.__wrapped__, "Update(version,", "Update(0,")],
    "wrong reward": [(collector.reward_of, "training_rows.reward(reply)", "1.0")],
    "wrong tokens": [(log_lines.decode_rows, "in line.calls", "in line.calls[1:]")],
    "stale tokens": [(Stream.groups, "= count, max_staleness", "= count, max_staleness + 1")],
    "samples are missing": [(Stream.groups, "if not batch:", "if step > 1:")],
    "repeated work: model": [(JournalLog._write, "await self._sink.append_alone(batch)", "pass")],
    "a bad sample is discarded": [
        (ServiceHealth.status, "await probe()", "await probe() if self.failed_status else 500")
    ],
    "wrong result: model status 500": [(ServiceHealth.status, "await probe()", "200")],
    "slow job": [(Job._source, "loader, concurrency=self._concurrency", "loader, concurrency=1")],
}


def plant(failure: str) -> None:
    for function, old, new in (BUGS | JOB_BUGS)[failure]:
        source, scope = textwrap.dedent(inspect.getsource(function)), {**function.__globals__}
        assert source.count(old) == 1, f"{function.__qualname__} must contain {old!r} once."
        exec(compile(source.replace(old, new), "<planted>", "exec"), scope)
        function.__code__ = inspect.unwrap(scope[function.__name__]).__code__
