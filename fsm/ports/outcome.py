"""How an attempt ended, as data: outcomes, and closed lists of reasons.

An attempt that goes wrong is an answer, not an exception. What is raised is a bug
(`InvariantError`), a wrong call (`ValueError`), or a snapshot that may not be used
(`SnapshotRejected`).
"""

from __future__ import annotations

import enum
from collections.abc import Mapping
from typing import Any

from attrs import field, frozen

from quiesce.fsm.ports.plain import plain


class QuiesceError(Exception):
    """Base of every error that quiesce raises on purpose.

    It can be pickled whole: an actor's refusal crosses a process border. (Plain exceptions are
    rebuilt from their message alone, which is not what these constructors take.)

    As text, which the interpreter prints when nobody catches it, it is one line without control
    characters: servers, codecs and files have their words in it. Its attributes have them as they
    were said.
    """

    def __str__(self) -> str:
        return plain(super().__str__())

    def __reduce__(self) -> tuple[Any, ...]:
        return _rebuilt, (type(self), self.args, self.__dict__)


def _rebuilt(
    kind: type[QuiesceError], args: tuple[Any, ...], state: dict[str, Any]
) -> QuiesceError:
    error = kind.__new__(kind, *args)
    error.__dict__.update(state)
    return error


class Refused(QuiesceError):
    """A participant says no: it is busy, fenced, or cannot do what was asked.

    `code` is a short word for machines (`sandbox_busy`), `detail` a sentence for people that
    names the rollout, the server or the file.
    """

    def __init__(self, code: str, detail: str = "") -> None:
        super().__init__(f"{code}: {detail}" if detail else code)
        self.code, self.detail = code, detail


class Unavailable(Refused):
    """A server is away or did not answer in time; nothing is known of what it did."""

    def __init__(self, detail: str) -> None:
        super().__init__("unavailable", detail)


class NotReleased(Refused):
    """A release did not reach everybody. `names` are those still silent."""

    def __init__(self, names: frozenset[str], detail: str = "") -> None:
        super().__init__("not_released", detail or ", ".join(sorted(names)))
        self.names = names


class InvariantError(QuiesceError):
    """A bug in quiesce, or in the code of a participant: something that nobody raises on purpose,
    or that the protocol rules out, happened (S9)."""


class BadValue(QuiesceError, ValueError):
    """A participant handed over something that a snapshot cannot hold (S12).

    where: the document, record or fact, and the path of keys (`state.json: loader.cursor[3]`).
    participant: whose it is, where it is not its own hook that raises this.
    """

    def __init__(self, where: str, why: str, participant: str | None = None) -> None:
        super().__init__(f"{where}: {why}")
        self.where, self.why, self.participant = where, why, participant


DAMAGED = "put a whole copy in its place, or go on from an older one: restore(if_bad='older')"
OTHER_RELEASE = "restore it with the release that wrote it, or start from the trainer's checkpoint"


class SnapshotRejected(QuiesceError):
    """A snapshot may not be used: names the snapshot, the file, the reason and a way out (R2).

    way_out: what to do about it, for people; empty where `why` says it. reason: all but the
    snapshot's name.
    """

    def __init__(self, snapshot: str, what: str, why: str, way_out: str = DAMAGED) -> None:
        then = f"; {way_out}" if way_out else ""
        self.reason = f"{what}: {why}{then}"
        super().__init__(f"snapshot {snapshot!r} is refused: {self.reason}")
        self.snapshot, self.what, self.why, self.way_out = snapshot, what, why, way_out

    def of(self, snapshot: str) -> SnapshotRejected:
        """The same, of a snapshot with this id: who reads a part does not know whose it is."""
        return SnapshotRejected(snapshot, self.what, self.why, self.way_out)


class RestoreFailed(QuiesceError):
    """Rolled back everywhere, or not confirmed by every server; the snapshot is untouched (R5). The
    text names the servers to start afresh, if any, and the call that begins anew."""


class PauseFailed(QuiesceError):
    """Not everyone could be held: the block of `paused` has not run, and rollouts go on (U1)."""

    def __init__(self, outcome: NotPaused) -> None:
        super().__init__(
            f"no pause for {outcome.why}: {outcome.cause}. The block has not run, and rollouts "
            f"continue. Fix the cause, then enter paused() again."
        )
        self.outcome = outcome


class SkipReason(enum.Enum):
    """Why an attempt did not start. Nobody was told anything (S7)."""

    ATTEMPT_IN_PROGRESS = "another attempt is in progress"
    NOTHING_CHANGED = "nothing changed since the last snapshot"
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
    PARTICIPANT = "a participant asked to skip"


class AbortReason(enum.Enum):
    """Why an attempt ended before publish. The previous snapshot stays authoritative."""

    REFUSED = "a participant refused"
    UNAVAILABLE = "a participant could not be reached"
    TIMEOUT = "a step missed its deadline"
    HOLD_LOST = "a hold ended, or something moved under it, before the cut was done"
    CANCELLED = "cancelled from outside"
    IO_ERROR = "reading or writing failed"
    NOT_PUBLISHED = "the rename did not happen"
    TRAINER_MOVED = "the trainer was changing its state at the cut"
    BAD_VALUE = "a participant handed over what a snapshot cannot hold"
    EXHAUSTED = "memory or the stack ran out"
    BUG = "a participant or the engine broke a rule"


class Skip(Exception):
    """Raised by `preflight` to leave this attempt out before anybody is told anything."""

    def __init__(self, reason: SkipReason, detail: str = "") -> None:
        super().__init__(f"{reason.value}: {detail}" if detail else reason.value)
        self.reason, self.detail = reason, detail


@frozen
class Anchor:
    """The trainer checkpoint that a snapshot belongs to: step, and a digest of the weights."""

    step: int
    fingerprint: str

    def __attrs_post_init__(self) -> None:
        if type(self.step) is not int or self.step < 0:
            raise ValueError(f"Anchor.step must be an int >= 0, not {self.step!r}")
        if not isinstance(self.fingerprint, str) or not self.fingerprint:
            raise ValueError("Anchor.fingerprint must be a text: a digest of the weights")


@frozen
class Cause:
    """What ended an attempt: the step, the reason, who said so (None: the engine), in words."""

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
    """Nothing was done, nobody was told."""

    reason: SkipReason
    detail: str = ""


def left_out(facts: Mapping[str, Mapping[str, Any]]) -> dict[str, str]:
    """Rollouts that a snapshot is published without, and why: any participant may name those that
    lack something in its fact `restarts` (S13). facts: by participant."""
    found: dict[str, str] = {}
    for said in facts.values():
        if isinstance(restarts := said.get("restarts"), Mapping):
            found |= {name: str(why) for name, why in restarts.items()}
    return found


@frozen
class Saved:
    """A snapshot is published.

    durable: the directory entry is on disk too; pruning waits for that.
    unreleased: per participant, the servers whose release is not confirmed (release_pending).
    phases: seconds per step, in order; `pause_s` is how long rollouts were held, and 0 if the save
    held none. size_bytes: of its files, those that it shares with older snapshots too. silent: the
    servers that `save_before` left out. not_held: the participants whose rollouts kept running,
    such as local ones.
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

    @property
    def left_out(self) -> dict[str, str]:
        """Rollouts that start over after a restore of it, and the code of the reason."""
        return left_out(self.facts)


@frozen
class Aborted:
    """The attempt ended before publish and everyone was released (but for `unreleased`).

    pause_s: as in `Saved`.
    """

    cause: Cause
    phases: Mapping[str, float]
    unreleased: Mapping[str, frozenset[str]] = field(factory=dict)
    pause_s: float = 0.0

    @property
    def reason(self) -> AbortReason:
        return self.cause.reason


@frozen
class Unresolved:
    """The rename is still under way; rollouts were released when the hold ended (S2).

    Further attempts are skipped until `status()` says which way it went. pause_s: as in `Saved`.
    """

    snapshot: str
    phases: Mapping[str, float]
    unreleased: Mapping[str, frozenset[str]] = field(factory=dict)
    pause_s: float = 0.0


@frozen
class Paused:
    """The block of a pause has ended, well or not, and everyone was released (but for
    `unreleased`).

    pause_s: what rollouts waited; `phases["hold"]` of it for the block. policy_version: the last
    that the block set. lost: why somebody was not held to its end, or could not confirm that (U3).
    """

    why: str
    phases: Mapping[str, float]
    pause_s: float
    policy_version: int | None = None
    lost: Cause | None = None
    unreleased: Mapping[str, frozenset[str]] = field(factory=dict)


@frozen
class NotPaused:
    """A pause ended before its block, and everyone was released (but for `unreleased`)."""

    why: str
    cause: Cause
    phases: Mapping[str, float]
    pause_s: float
    unreleased: Mapping[str, frozenset[str]] = field(factory=dict)


@frozen
class Restored:
    """Everything is activated.

    snapshot: the id restored, or None for a start from nothing.
    anchor: the trainer checkpoint whose weights must be loaded now (R6).
    facts: what each participant said of its part.
    """

    snapshot: str | None
    anchor: Anchor | None
    facts: Mapping[str, Mapping[str, Any]]
    phases: Mapping[str, float]


SaveOutcome = Saved | Skipped | Aborted | Unresolved
