"""Logs the outcome of each save, and raises an error after too many failures in a row (S9)."""

from __future__ import annotations

import logging
from collections.abc import Sequence
from itertools import starmap

from quiesce.fsm.ports.outcome import (
    Aborted,
    AbortReason,
    NotPaused,
    Paused,
    Restored,
    Saved,
    SaveOutcome,
    Skipped,
    SkipReason,
    Unresolved,
)
from quiesce.fsm.ports.participant import Outcome
from quiesce.fsm.ports.token import RestoreToken
from quiesce.monitoring.timeline import describe_hold
from quiesce.participants.gym.protocol import wire
from quiesce.util.errors import QuiesceError
from quiesce.util.logs import logger

log = logger("quiesce")

# "Our" failures are those of the trainer's own disk, data plane or process. They count towards the
# limit. Failures of a participant, such as a server that is unreachable or whose disk is full, only
# cause warnings.
TRAINER_REASONS = frozenset(
    {
        AbortReason.IO_ERROR,
        AbortReason.NOT_PUBLISHED,
        AbortReason.BAD_VALUE,
        AbortReason.EXHAUSTED,
    }
)
TRAINER_STEPS = frozenset({"cut", "seal", "discard"})
TRAINER_SKIPS = frozenset(
    {
        SkipReason.NO_ROOM,
        SkipReason.DATA_PLANE,
        SkipReason.PREVIOUS_CUT_RUNNING,
        SkipReason.PUBLISH_UNRESOLVED,
    }
)
# These skips are not failures: no snapshot is needed, one is being taken, or the timer will take
# one next.
HARMLESS_SKIPS = frozenset(
    {
        SkipReason.NOTHING_CHANGED,
        SkipReason.LOGGED,
        SkipReason.ATTEMPT_IN_PROGRESS,
        SkipReason.STAYING_PAUSED,
        SkipReason.PAUSED,
    }
)
_WITH_CHECKPOINTS = "Save the trainer's checkpoints inside `async with engine.exclusive()`."
_CHECK_STORE = "Check the folder's free space and mount, or that its bucket is reachable."
_CHECK_LOAD = "Check the log and load of what was late, or raise that step's timeout in Config."
_LOOK_UP = 'See "Saves keep failing" in docs/reference/failures.md.'
# Advice for the log message, looked up by the refusal's code and then by the reason.
ADVICE = {
    wire.IO_ERROR: "Check that server's disk for free space and errors.",
    wire.NOT_PARKED: "Check the server that these rollouts are waiting for.",
    wire.UNCERTAIN: "Wait until these rollouts have ended, or restart that server.",
    AbortReason.UNAVAILABLE: "If that server is down, restart it at the same address.",
    AbortReason.IO_ERROR: _CHECK_STORE,
    AbortReason.TIMEOUT: _CHECK_LOAD,
    AbortReason.BAD_VALUE: "Change that component so that it no longer saves that value.",
    AbortReason.EXHAUSTED: "Add memory, or run fewer rollouts at once.",
    SkipReason.NO_ROOM: _CHECK_STORE,
    AbortReason.TRAINER_MOVED: _WITH_CHECKPOINTS,
    SkipReason.HELD_OFF: _WITH_CHECKPOINTS,
    SkipReason.OPTIMIZER_COMMIT: _WITH_CHECKPOINTS,
    SkipReason.NO_TRAINER_ANCHOR: "Until there is one, let `anchor` name the initial weights.",
}
MAX_NAMED = 3


class TooManyFailures(QuiesceError):
    """`max_consecutive_failures` saves in a row failed on the trainer's side (S9)."""


class FailureCounter:
    """Counts consecutive failed saves. A successful save resets the count."""

    def __init__(self, limit: int) -> None:
        self._limit = limit
        self._trainer_failures = self._other_failures = 0
        self._last = ""

    def note(self, outcome: Outcome) -> None:
        """Log an outcome, and count it if it is a failed save, periodic or not.

        Restores and pauses are not counted. Most failures are logged at once as warnings with
        advice. Two kinds become warnings only when the count reaches the limit: skips that the
        trainer's side did not cause, and aborts because the trainer's state changed during the
        save.
        """
        if isinstance(outcome, Restored | RestoreToken | NotPaused):  # reported to the caller
            return
        if isinstance(outcome, Paused):
            log.log(
                logging.WARNING if outcome.lost else logging.INFO, "%s", _paused_message(outcome)
            )
        elif isinstance(outcome, Saved):
            self._trainer_failures = self._other_failures = 0
            log.log(
                logging.WARNING if outcome.left_out else logging.INFO, "%s", _saved_message(outcome)
            )
        elif isinstance(outcome, Skipped) and outcome.reason in HARMLESS_SKIPS:
            log.info("no snapshot: %s", _failure_reason(outcome))
        elif _is_trainer_failure(outcome):
            self._trainer_failures += 1
            self._last = _failure_reason(outcome)
            self._warn(
                self._trainer_failures,
                outcome,
                f" The job stops after {self._limit} such failures in a row.",
            )
        else:
            self._other_failures += 1
            # A trainer that was busy is usually ready the next time, so the user need not act.
            busy = AbortReason.TRAINER_MOVED
            failed = isinstance(outcome, Aborted) and outcome.reason is not busy
            if failed or self._other_failures >= self._limit:
                self._warn(self._other_failures, outcome)
            else:
                log.info("no snapshot: %s", _failure_reason(outcome))

    def check(self) -> None:
        """Raise TooManyFailures if the failures on the trainer's side have reached the limit."""
        if self._trainer_failures >= self._limit:
            raise TooManyFailures(f"{self._trainer_failures} saves failed in a row: {self._last}")

    def _warn(self, times: int, outcome: SaveOutcome, more: str = "") -> None:
        """Log that `times` saves in a row failed, with the cause, advice and the text `more`."""
        begun = "no snapshot" if times == 1 else f"{times} saves failed in a row"
        log.warning(
            "%s: %s.%s%s", begun, _failure_reason(outcome).rstrip("."), _advice(outcome), more
        )


def warn_if_skipped(outcome: SaveOutcome, total_s: float) -> None:
    """Warn if a save with a deadline was skipped, because no later save makes up for it."""
    needless = (SkipReason.NOTHING_CHANGED, SkipReason.STAYING_PAUSED)
    if isinstance(outcome, Skipped) and outcome.reason not in needless:
        log.warning(
            "no snapshot was saved within the deadline of %.0f s: %s",
            total_s,
            _failure_reason(outcome),
        )


def _is_trainer_failure(outcome: SaveOutcome) -> bool:
    """Return whether a save failed on the trainer's side, rather than because of a server.

    Only such failures count towards raising `TooManyFailures`.
    """
    if isinstance(outcome, Aborted):
        late = outcome.reason is AbortReason.TIMEOUT and outcome.cause.step in TRAINER_STEPS
        refused = bool(outcome.cause.code)  # a participant's refusal is its own failure
        return late or (outcome.reason in TRAINER_REASONS and not refused)
    if isinstance(outcome, Skipped):
        return outcome.reason in TRAINER_SKIPS
    return isinstance(outcome, Unresolved)


def _saved_message(outcome: Saved) -> str:
    """Return the log message for a successful save, naming any rollouts that it left out."""
    waited = describe_hold(outcome.pause_s, outcome.not_held, f"{outcome.pause_s:.1f} s")
    message = f"saved {outcome.snapshot}: {waited}"
    if not outcome.left_out:
        return message
    by_reason = dict[str, list[str]]()
    for rollout, reason in sorted(outcome.left_out.items()):
        by_reason.setdefault(reason, []).append(rollout)
    reasons = " ".join(starmap(_left_out_message, by_reason.items()))
    return f"{message}. Rollouts that were left out start over after a restore. {reasons}"


def _paused_message(outcome: Paused) -> str:
    """Return the log message for a finished pause."""
    message = f"paused for {outcome.why}: rollouts were held for {outcome.pause_s:.1f} s"
    if outcome.lost is None:
        return message
    return (
        f"{message}, but some rollouts may have run meanwhile: {outcome.lost.detail}; see "
        '"When a hold is lost" in docs/reference/weights.md'
    )


def _left_out_message(reason: str, rollouts: Sequence[str]) -> str:
    """Return a sentence such as `Left out 2 (p0_g0, p0_g1): its tool server restarted`."""
    names = ", ".join(rollouts[:MAX_NAMED]) + ", ..." * (len(rollouts) > MAX_NAMED)
    return f"Left out {len(rollouts)} ({names}): {wire.START_OVER.get(reason, reason)}."


def _advice(outcome: SaveOutcome) -> str:
    """Return advice for a failed save, with a leading space, or "" if none is needed."""
    if not isinstance(outcome, Aborted | Skipped):
        return f" {_CHECK_STORE}"
    if outcome.reason is AbortReason.CANCELLED:  # the trainer cancelled it on purpose
        return ""
    code = outcome.cause.code if isinstance(outcome, Aborted) else ""
    return f" {ADVICE.get(code) or ADVICE.get(outcome.reason, _LOOK_UP)}"


def _failure_reason(outcome: SaveOutcome) -> str:
    """Return the reason why a save did not produce a snapshot, as text."""
    if isinstance(outcome, Aborted):
        return str(outcome.cause)
    if isinstance(outcome, Skipped):
        return (
            f"{outcome.reason.value}: {outcome.detail}" if outcome.detail else outcome.reason.value
        )
    return "it is not known yet whether the snapshot was published"
