"""The outcomes of saves, pauses and restores, their reasons, and quiesce's errors.

A save that fails returns an outcome instead of raising. Exceptions are for cases such as a bug
(`InvariantError`), a wrong call (`ValueError`) or an unusable snapshot (`SnapshotRejected`).
"""

from __future__ import annotations

import enum
from collections.abc import Mapping
from typing import Any

from attrs import field, frozen

from quiesce.util.errors import QuiesceError
from quiesce.util.logs import plain


class Refused(QuiesceError):
    """A participant declined a request: it is busy or unable, or the request is outdated.

    Attributes:
        code: A short identifier for programs, such as `sandbox_busy`.
        detail: A sentence for people that names the rollout, the server or the file.
    """

    def __init__(self, code: str, detail: str = "") -> None:
        super().__init__(f"{code}: {detail}" if detail else code)
        self.code, self.detail = code, detail


class Unavailable(Refused):
    """A server is unreachable or did not respond in time, so what it did is unknown."""

    def __init__(self, detail: str) -> None:
        super().__init__("unavailable", detail)


class Unresponsive(Unavailable):
    """A server stopped responding during a pause, which ends early so that others can continue."""

    CODE = "unresponsive"

    def __init__(self, detail: str) -> None:
        Refused.__init__(self, self.CODE, detail)


class NotReleased(Refused):
    """Some servers did not confirm that they were released.

    Attributes:
        names: The servers that have not confirmed.
    """

    def __init__(self, names: frozenset[str], detail: str = "") -> None:
        super().__init__("not_released", detail or ", ".join(sorted(names)))
        self.names = names


class InvariantError(QuiesceError):
    """A bug in quiesce or a participant caused an unexpected error or an impossible state (S9)."""


DAMAGED = "replace it with an intact copy, or use an older snapshot with restore(if_bad='older')"
OTHER_RELEASE = "restore it with the release that wrote it, or start in a new folder"


class SnapshotRejected(QuiesceError):
    """A snapshot cannot be used. The message says why, and what to do (R2).

    Attributes:
        snapshot: The snapshot's id.
        what: The file or part that is at fault.
        why: What is wrong with it.
        way_out: What to do about it. It is empty if `why` already says so.
        reason: The message without the snapshot's id.
    """

    def __init__(self, snapshot: str, what: str, why: str, way_out: str = DAMAGED) -> None:
        then = f"; {way_out}" if way_out else ""
        self.reason = f"{what}: {why}{then}"
        super().__init__(f"snapshot {snapshot!r} is refused: {self.reason}")
        self.snapshot, self.what, self.why, self.way_out = snapshot, what, why, way_out

    def of(self, snapshot: str) -> SnapshotRejected:
        """Return a copy that names this snapshot, for errors from code that reads only one part."""
        return SnapshotRejected(snapshot, self.what, self.why, self.way_out)


class RestoreFailed(QuiesceError):
    """A restore was rolled back, or not every server confirmed it. The snapshot is unchanged.

    The message names any servers that must be restarted, and the call to try next (R5).
    """


class PauseFailed(QuiesceError):
    """Not all participants could be paused, so the block of `Engine.paused` has not run.

    Rollouts continue (U1).

    Attributes:
        outcome: The `NotPaused` with the cause.
    """

    def __init__(self, outcome: NotPaused) -> None:
        super().__init__(
            f"no pause for {outcome.why}: {outcome.cause}. The block has not run, and rollouts "
            f"continue. Fix the cause, then enter paused() again."
        )
        self.outcome = outcome


class SkipReason(enum.Enum):
    """Why a save did not start. No rollout was paused (S7)."""

    ATTEMPT_IN_PROGRESS = "another attempt is in progress"
    NOTHING_CHANGED = "nothing changed since the last snapshot"
    LOGGED = "the job's log has all work since the last snapshot"
    OPTIMIZER_COMMIT = "the trainer is committing an optimizer step"
    HELD_OFF = "the trainer holds snapshots off"
    NO_TRAINER_ANCHOR = "no trainer checkpoint exists that this snapshot could belong to"
    RELEASE_PENDING = "some servers have not confirmed that they resumed after the last pause"
    STAYING_PAUSED = "rollouts stay paused since the last snapshot: call let_go()"
    PAUSED = "the trainer is inside of paused()"
    PUBLISH_UNRESOLVED = "it is not known yet whether an earlier snapshot was published"
    PREVIOUS_CUT_RUNNING = "an earlier save that missed its deadline is still running"
    NO_ROOM = "the unpublished folder could not be made"
    DATA_PLANE = "a part of the data plane is gone"
    PARTICIPANT = "a component asked to skip"


class AbortReason(enum.Enum):
    """Why a save ended before it published a snapshot. The previous snapshot remains valid."""

    REFUSED = "a component refused"
    UNAVAILABLE = "a component could not be reached"
    TIMEOUT = "a step missed its deadline"
    HOLD_LOST = "a hold ended, or something moved under it, before the cut was done"
    CANCELLED = "cancelled from outside"
    IO_ERROR = "reading or writing failed"
    NOT_PUBLISHED = "the rename did not happen"
    TRAINER_MOVED = "the trainer was changing its state at the cut"
    BAD_VALUE = "a component handed over what a snapshot cannot hold"
    EXHAUSTED = "memory or the stack ran out"
    BUG = "a component or the engine broke a rule"


class Skip(Exception):
    """Raise this in `Participant.preflight` to skip a save before anything is paused."""

    def __init__(self, reason: SkipReason, detail: str = "") -> None:
        super().__init__(f"{reason.value}: {detail}" if detail else reason.value)
        self.reason, self.detail = reason, detail


@frozen
class Anchor:
    """The trainer checkpoint that a snapshot belongs to.

    Attributes:
        step: The checkpoint's training step, 0 or more.
        fingerprint: A non-empty text that identifies the weights, such as their digest.
    """

    step: int
    fingerprint: str

    def __attrs_post_init__(self) -> None:
        if type(self.step) is not int or self.step < 0:
            raise ValueError(f"Anchor.step must be an int >= 0, not {self.step!r}")
        if not isinstance(self.fingerprint, str) or not self.fingerprint:
            raise ValueError(
                "Anchor.fingerprint must be a non-empty string, such as a digest of the weights"
            )


@frozen
class Cause:
    """Why an operation was aborted, or why a participant did not stay paused.

    Attributes:
        step: The step that was running, such as "drain".
        reason: The kind of failure.
        participant: The participant that reported it, or None for the engine itself.
        detail: A description for people.
        code: The `Refused.code`, if a participant refused.
    """

    step: str
    reason: AbortReason
    participant: str | None
    detail: str
    code: str = ""

    def __str__(self) -> str:
        who = f" by {self.participant}" if self.participant else ""
        return plain(f"{self.reason.value} in {self.step!r}{who}: {self.detail}")


@frozen
class Skipped:
    """The outcome of a save that did not start. Nothing was paused or written.

    Attributes:
        reason: Why it was skipped.
        detail: More about the reason, for people.
    """

    reason: SkipReason
    detail: str = ""


def is_needless(outcome: object) -> bool:
    """Return whether a save was skipped because a restore would already find all work."""
    needless = SkipReason.NOTHING_CHANGED, SkipReason.LOGGED
    return isinstance(outcome, Skipped) and outcome.reason in needless


def left_out(facts: Mapping[str, Mapping[str, Any]]) -> dict[str, str]:
    """Return the rollouts that a snapshot leaves out, each with its reason.

    `facts` has the dict that each participant's hooks returned. Its optional key `restarts` names
    the rollouts that could not be saved completely, which start over after a restore (S13).
    """
    found: dict[str, str] = {}
    for reported in facts.values():
        if isinstance(restarts := reported.get("restarts"), Mapping):
            found |= {name: str(why) for name, why in restarts.items()}
    return found


@frozen
class Saved:
    """The outcome of a save that published a snapshot.

    Attributes:
        snapshot: The snapshot's id.
        durable: Whether its directory entry is on disk too. Old snapshots are pruned only then.
        phases: The seconds that each step took, in order.
        pause_s: How long rollouts were held, or 0 if the save held none.
        unreleased: For each participant, the servers that have not confirmed their release.
        facts: What each participant reported about its part.
        size_bytes: The size of its files, including those that it shares with older snapshots.
        silent: The servers that `save_before` left out because they did not respond.
        not_held: The participants whose rollouts kept running, such as local rollouts.
        waited_s: How long the average rollout waited. It is less than `pause_s` if model calls
            continued during the pause.
    """

    snapshot: str
    durable: bool
    phases: Mapping[str, float]
    pause_s: float
    unreleased: Mapping[str, frozenset[str]] = field(factory=dict)
    facts: Mapping[str, Mapping[str, Any]] = field(factory=dict)
    size_bytes: int = 0
    silent: tuple[str, ...] = ()
    not_held: tuple[str, ...] = ()
    waited_s: float = 0.0

    @property
    def left_out(self) -> dict[str, str]:
        """The rollouts that start over if this snapshot is restored, each with a reason code."""
        return left_out(self.facts)


@frozen
class Aborted:
    """The outcome of a save that ended before it published a snapshot.

    Attributes:
        cause: What ended it.
        phases: The seconds that each step took, in order.
        unreleased: For each participant, the servers that have not confirmed their release. All
            others have resumed.
        pause_s: How long rollouts were held.
    """

    cause: Cause
    phases: Mapping[str, float]
    unreleased: Mapping[str, frozenset[str]] = field(factory=dict)
    pause_s: float = 0.0

    @property
    def reason(self) -> AbortReason:
        """Why the save was aborted, as a code. It is short for `cause.reason`."""
        return self.cause.reason


@frozen
class Unresolved:
    """The outcome of a save that timed out during the rename that publishes its snapshot.

    Rollouts have been released. Further saves are skipped until it is known whether the snapshot
    was published (S2).

    Attributes:
        snapshot: The id that the snapshot has if it is published.
        phases: The seconds that each step took, in order.
        unreleased: For each participant, the servers that have not confirmed their release.
        pause_s: How long rollouts were held.
    """

    snapshot: str
    phases: Mapping[str, float]
    unreleased: Mapping[str, frozenset[str]] = field(factory=dict)
    pause_s: float = 0.0


@frozen
class Paused:
    """The outcome of a pause whose block ran, whether or not the block raised.

    Attributes:
        why: The label that was passed to `Engine.paused`.
        phases: The seconds that each step took. `phases["hold"]` is the block itself.
        pause_s: How long rollouts were held.
        policy_version: The last version that the block set, if any.
        lost: Why a participant was not held until the end, or could not confirm that it was (U3).
        unreleased: For each participant, the servers that have not confirmed their release.
    """

    why: str
    phases: Mapping[str, float]
    pause_s: float
    policy_version: int | None = None
    lost: Cause | None = None
    unreleased: Mapping[str, frozenset[str]] = field(factory=dict)


@frozen
class NotPaused:
    """The outcome of a pause that failed before its block ran.

    Attributes:
        why: The label that was passed to `Engine.paused`.
        cause: What ended it.
        phases: The seconds that each step took, in order.
        pause_s: How long rollouts were held.
        unreleased: For each participant, the servers that have not confirmed their release.
    """

    why: str
    cause: Cause
    phases: Mapping[str, float]
    pause_s: float
    unreleased: Mapping[str, frozenset[str]] = field(factory=dict)


@frozen
class Restored:
    """The outcome of a successful restore. All participants are active.

    Attributes:
        snapshot: The id of the restored snapshot, or None if the job started without one.
        anchor: The trainer checkpoint whose weights you must load now, if there is one (R6).
        facts: What each participant reported about its part.
        phases: The seconds that each step took, in order.
    """

    snapshot: str | None
    anchor: Anchor | None
    facts: Mapping[str, Mapping[str, Any]]
    phases: Mapping[str, float]


SaveOutcome = Saved | Skipped | Aborted | Unresolved
"""Any outcome that a save can return."""
