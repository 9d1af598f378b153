"""Turns a finished operation into its outcome, or raises if it has none."""

from __future__ import annotations

import asyncio
from collections.abc import Mapping

from quiesce.fsm.ports.outcome import (
    Aborted,
    AbortReason,
    InvariantError,
    NotPaused,
    Paused,
    Restored,
    RestoreFailed,
    Saved,
    SaveOutcome,
    Unresolved,
)
from quiesce.fsm.running.execution import Execution
from quiesce.fsm.running.pause_steps import PauseSteps
from quiesce.fsm.running.restore_steps import RestoreSteps
from quiesce.fsm.running.save_steps import SaveSteps
from quiesce.fsm.tables.restore import RESTORE_TAKING_OVER
from quiesce.fsm.tables.save import STAYING

# After these failures, a restore can simply be retried. Any other needs a fix first.
RETRYABLE = frozenset({AbortReason.HOLD_LOST, AbortReason.CANCELLED})


def raise_bug(execution: Execution) -> None:
    """Raise `InvariantError` if the operation recorded a bug. Call it after the release (S9)."""
    bug, cause = execution.operation.bug, execution.cause
    if bug is not None:
        known = cause is not None and cause.reason is AbortReason.BUG
        raise InvariantError(str(cause) if known else repr(bug)) from bug


def save_outcome(execution: Execution, saving: SaveSteps) -> SaveOutcome:
    """Return a save's outcome, or raise for a bug or a cancellation from outside."""
    raise_bug(execution)
    if execution.cancelled:
        raise asyncio.CancelledError
    phases = execution.trace.phases()
    stays = execution.machine.state == STAYING
    unreleased = {} if stays else saving.releasing.unconfirmed()
    if saving.publication is not None and saving.publication.published:
        assert saving.draft is not None
        facts, durable = execution.operation.public_facts(), saving.publication.durable
        waited_s = min(
            execution.pause_s, max(execution.operation.waits_s, default=execution.pause_s)
        )
        return Saved(
            saving.draft.id, durable, phases, execution.pause_s, unreleased, facts,
            saving.draft.size_bytes, not_held=execution.not_held, waited_s=waited_s,
        )  # fmt: skip
    if execution.machine.state == "publish_unresolved":
        assert saving.draft is not None
        return Unresolved(saving.draft.id, phases, unreleased, execution.pause_s)
    assert execution.cause is not None, "an attempt that was not published has a cause"
    return Aborted(execution.cause, phases, unreleased, execution.pause_s)


def failed_pause_outcome(
    execution: Execution, pausing: PauseSteps, unreleased: Mapping[str, frozenset[str]]
) -> NotPaused:
    """Return the outcome of an aborted pause, or raise for a bug or an outside cancellation."""
    raise_bug(execution)
    if execution.cancelled:
        raise asyncio.CancelledError
    assert execution.cause is not None, "a pause that was aborted has a cause"
    return NotPaused(
        pausing.why, execution.cause, execution.trace.phases(), execution.pause_s, unreleased
    )


def pause_outcome(
    execution: Execution, pausing: PauseSteps, unreleased: Mapping[str, frozenset[str]]
) -> Paused:
    """Return the outcome of a pause whose block has run, or raise `InvariantError` for a bug."""
    raise_bug(execution)
    lost = pausing.lost or (execution.cause if execution.machine.state == "aborted" else None)
    phases = execution.trace.phases()
    return Paused(pausing.why, phases, execution.pause_s, pausing.policy_version, lost, unreleased)


def restore_outcome(execution: Execution, restoring: RestoreSteps) -> Restored:
    """Return the outcome of a successful restore.

    Raises:
        InvariantError: The restore hit a bug.
        RestoreFailed: It was rolled back, or some servers did not confirm.
        SnapshotRejected: There is no usable snapshot.
        CancelledError: It was cancelled from outside.
    """
    raise_bug(execution)
    if execution.machine.state == "failed":
        aborted = any(row.target == "aborting" for row in execution.fired)
        release = restoring.rollback_release if aborted else restoring.activation
        unconfirmed = sorted(name for names in release.unconfirmed().values() for name in names)
        step = "The rollback" if aborted else "The switch to the restored state"
        raise RestoreFailed(
            f"{execution.cause or 'the restore did not finish'}. {step} was not confirmed by "
            f"{', '.join(unconfirmed)}. The snapshot is untouched. Restart these servers and call "
            f"{_retry_hint(execution)}"
        )
    if execution.cancelled:
        raise asyncio.CancelledError
    if execution.machine.state == "aborted":
        if (rejected := execution.operation.rejected) is not None:
            if restoring.snapshot is None or rejected.snapshot == restoring.snapshot.id:
                raise rejected
            raise rejected.of(restoring.snapshot.id) from rejected
        assert execution.cause is not None, "a restore that was rolled back has a cause"
        first = "" if execution.cause.reason in RETRYABLE else "fix the cause, then "
        raise RestoreFailed(
            f"{execution.cause}. Everything was rolled back, and the snapshot is untouched. To "
            f"retry, {first}call {_retry_hint(execution)}"
        )
    snapshot = restoring.snapshot
    return Restored(
        None if snapshot is None else snapshot.id,
        None if snapshot is None else snapshot.anchor,
        execution.operation.facts,
        execution.trace.phases(),
    )


def _retry_hint(execution: Execution) -> str:
    """Return the advice on how to retry a failed restore. A `RestoreToken` works only once (R8)."""
    split = execution.machine.table.name == RESTORE_TAKING_OVER.name
    return "restore() without the token, which is used up" if split else "restore() again"
