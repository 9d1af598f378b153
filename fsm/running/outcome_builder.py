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
from quiesce.fsm.running.execution import Drive
from quiesce.fsm.running.pause_steps import Pausing
from quiesce.fsm.running.restore_steps import Restoring
from quiesce.fsm.running.save_steps import Saving
from quiesce.fsm.tables.restore import RESTORE_TAKING_OVER
from quiesce.fsm.tables.save import STAYING

# After these failures, a restore can simply be retried. Any other needs a fix first.
PASSES = frozenset({AbortReason.HOLD_LOST, AbortReason.CANCELLED})


def raise_bug(drive: Drive) -> None:
    """Raise `InvariantError` if the operation recorded a bug. Call it after the release (S9)."""
    bug, cause = drive.operation.bug, drive.cause
    if bug is not None:
        known = cause is not None and cause.reason is AbortReason.BUG
        raise InvariantError(str(cause) if known else repr(bug)) from bug


def of_save(drive: Drive, saving: Saving) -> SaveOutcome:
    """Return a save's outcome, or raise for a bug or a cancellation from outside."""
    raise_bug(drive)
    if drive.cancelled:
        raise asyncio.CancelledError
    phases = drive.trace.phases()
    stays = drive.machine.state == STAYING
    unreleased = {} if stays else saving.releasing.silent()
    if saving.publication is not None and saving.publication.published:
        assert saving.draft is not None
        facts, durable = drive.operation.public_facts(), saving.publication.durable
        waited_s = min(drive.pause_s, max(drive.operation.waits_s, default=drive.pause_s))
        return Saved(
            saving.draft.id, durable, phases, drive.pause_s, unreleased, facts,
            saving.draft.size_bytes, not_held=drive.not_held, waited_s=waited_s,
        )  # fmt: skip
    if drive.machine.state == "publish_unresolved":
        assert saving.draft is not None
        return Unresolved(saving.draft.id, phases, unreleased, drive.pause_s)
    assert drive.cause is not None, "an attempt that was not published has a cause"
    return Aborted(drive.cause, phases, unreleased, drive.pause_s)


def of_failed_pause(
    drive: Drive, pausing: Pausing, unreleased: Mapping[str, frozenset[str]]
) -> NotPaused:
    """Return the outcome of an aborted pause, or raise for a bug or an outside cancellation."""
    raise_bug(drive)
    if drive.cancelled:
        raise asyncio.CancelledError
    assert drive.cause is not None, "a pause that was aborted has a cause"
    return NotPaused(pausing.why, drive.cause, drive.trace.phases(), drive.pause_s, unreleased)


def of_pause(drive: Drive, pausing: Pausing, unreleased: Mapping[str, frozenset[str]]) -> Paused:
    """Return the outcome of a pause whose block has run, or raise `InvariantError` for a bug."""
    raise_bug(drive)
    lost = pausing.lost or (drive.cause if drive.machine.state == "aborted" else None)
    phases = drive.trace.phases()
    return Paused(pausing.why, phases, drive.pause_s, pausing.policy_version, lost, unreleased)


def of_restore(drive: Drive, restoring: Restoring) -> Restored:
    """Return the outcome of a successful restore.

    Raises:
        InvariantError: The restore hit a bug.
        RestoreFailed: It was rolled back, or some servers did not confirm.
        SnapshotRejected: There is no usable snapshot.
        CancelledError: It was cancelled from outside.
    """
    raise_bug(drive)
    if drive.machine.state == "failed":
        aborted = any(row.target == "aborting" for row in drive.machine.fired)
        release = restoring.dropping if aborted else restoring.activation
        silent = sorted(name for names in release.silent().values() for name in names)
        raise RestoreFailed(
            f"{drive.cause or 'activation'}: not confirmed by {', '.join(silent)}; start these "
            f"servers afresh and call {_anew(drive)}, the snapshot is untouched"
        )
    if drive.cancelled:
        raise asyncio.CancelledError
    if drive.machine.state == "aborted":
        if (rejected := drive.operation.rejected) is not None:
            if restoring.snapshot is None or rejected.snapshot == restoring.snapshot.id:
                raise rejected
            raise rejected.of(restoring.snapshot.id) from rejected
        assert drive.cause is not None, "a restore that was rolled back has a cause"
        first = "" if drive.cause.reason in PASSES else "put that right, then "
        raise RestoreFailed(
            f"{drive.cause}; everything was rolled back, the snapshot is untouched: "
            f"{first}call {_anew(drive)}"
        )
    snapshot = restoring.snapshot
    return Restored(
        None if snapshot is None else snapshot.id,
        None if snapshot is None else snapshot.anchor,
        drive.operation.facts,
        drive.trace.phases(),
    )


def _anew(drive: Drive) -> str:
    """Return the call to suggest after a failed restore, which uses up its token (R8)."""
    split = drive.machine.table.name == RESTORE_TAKING_OVER.name
    return "restore() without the token, which is used up" if split else "restore() again"
