"""Every message between the NemoGym actor and the Gym servers (specs/wire.md).

Data only. Times on the wire are durations in seconds, never instants: hosts disagree about the
time (H3). Servers and the actor both import this module, so it imports neither side.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Any, Literal

from attrs import asdict, field, frozen

from quiesce.fsm.ports.store import Fence, FileEntry
from quiesce.fsm.tables import hold
from quiesce.participants.gym.protocol.ends import OUTAGES, End, end_of
from quiesce.participants.gym.protocol.values import as_json

SCHEMA_VERSION = 1
PREFIX = "/ng-control/v1"
CAPABILITIES = f"{PREFIX}/capabilities"
CHECKPOINT = f"{PREFIX}/checkpoint"  # + /status, /prepare, /drain, ... one route per operation
ACKNOWLEDGE, RETIRE = f"{PREFIX}/acknowledge", f"{PREFIX}/retire"  # the first of agents only
CHECK_ROOT = f"{PREFIX}/check_root"  # optional (W41)

# Headers. The first marks a caller as our client: such a caller understands a refusal (H7).
ROLLOUT = "x-quiesce-rollout"  # p7_g2
RUN = "x-quiesce-run"  # "<incarnation>.<attempt_index>"
LINEAGE = "x-quiesce-lineage"  # attempt_index of the run in which this history began
CALL = "x-quiesce-call"  # call-3: the model call of this rollout's history
AFTER = "x-quiesce-after"  # call-2: the last model call whose reply the caller has; absent: none
REQUEST = "x-quiesce-request"  # one id per resource call; a repeat gets the recorded answer
EXPECT_REVISION = "x-quiesce-expect-revision"
REVISION = "x-quiesce-revision"  # of the session, in a resource server's reply
ROW = "x-quiesce-row"  # key of the token-capture row, in a policy server's reply
MODEL_ERROR = "x-quiesce-model-error"  # in a policy server's reply: it failed despite its status
DURING_PAUSE = "x-quiesce-during-pause"  # `RunRequest.during_pause` of the calling run
STATELESS = "x-quiesce-stateless"  # from the trainer: the stateless services, comma-separated
# A route of policy servers: the caller has stopped waiting for the call that its headers name.
ABANDON = "/x-quiesce/abandon"

# Counts that let a server write its part after the release (H23).
CAPTURES = "captures"  # in the response to prepare: it has the routes `capture` and `sync`
LEDGERS = "ledgers"  # in the response to capture: its files will include a ledger

# Counts in the response to a release (H22).
WAITED_US = "waited_us"  # the sum over all calls that the hold has stopped
LIVE_RUNS = "live_runs"  # of agent servers

NONFINITE_LOGPROB = -9999.0  # in a row, in place of a logprob that is not a finite number

KINDS = ("policy", "agent", "resource")
Kind = Literal["policy", "agent", "resource"]
Isolation = Literal["per_session", "shared"]
# The one place where the order inside Gym is written down (S5): callers first.
STOP_ORDER: tuple[Kind, ...] = ("policy", "agent", "resource")
OPEN_ORDER: tuple[Kind, ...] = ("resource", "policy", "agent")

# Codes of error bodies: {"error": {"code": ..., "detail": ...}}. 409 unless said.
STALE_FENCE, LEASE_EXPIRED = hold.STALE_FENCE, hold.LEASE_EXPIRED
CONFLICT, INVALID_PHASE, FOREIGN_ROOT = hold.CONFLICT, hold.INVALID_PHASE, hold.FOREIGN_ROOT
PARKED = "checkpoint_parked"
STALE_ATTEMPT, LINEAGE_LOST = "stale_attempt", "lineage_lost"
REVISION_MISMATCH, NO_CONTINUATION = "revision_mismatch", "no_continuation"
UNKNOWN_DELTA = "unknown_delta"  # relative to what this server was never told, or forgot
REPLAY_MISMATCH, UNCERTAIN, BUSY = "replay_mismatch", "uncertain", "busy"
TOKENS_MISSING = "tokens_missing"  # 422: the reply has no token ids, and they are required
# 503 and 502: the model server answered with a good status, but did not finish the generation.
GENERATION_ABORTED, GENERATION_FAILED = "generation_aborted", "generation_failed"
NOT_PARKED, RESTART_ONLY, TWO_OWNERS = "not_parked", "restart_only", "two_owners"  # in no refusal
SERVER_LOST, SERVER_AWAY = "server_lost", "server_away"  # the run may be recovered
GIVEN_UP = "given_up"  # said by the actor of an agent server
UNAUTHORIZED, BAD_REQUEST, BAD_STATE = "unauthorized", "bad_request", "invalid_checkpoint_state"
BAD_ANSWER = "bad_answer"  # said by the trainer's side of a server that it does not understand
IO_ERROR = "io_error"  # 500: the disk failed, or the capture sink did
# Refusals after which a history cannot go on: the rollout starts over.
LOST = frozenset({STALE_ATTEMPT, LINEAGE_LOST, REVISION_MISMATCH, CONFLICT, UNCERTAIN})
NO_ROUTE, TOO_LARGE, UNREACHABLE = "no_route", "too_large", "upstream_unreachable"  # 404, 413, 502
FOREIGN, NOT_JSON = "foreign", "not_json"  # 403: a web page calls; 415: another content type
# How `RunReply.error` begins where the loop ended well, with a result that cannot be sent (W39).
UNSENDABLE = "the loop's result is not JSON"
# Keys of /run that are sent only if they are set.
_OPTIONAL = frozenset({"with_journal", "past", "go_back", "during_pause", "journal", "resumptions"})
# The ways in which a run continues a history that an earlier run began.
RESUMPTIONS = ("restored", "recovered", "went_back", "handed_off", "forked")

# Why a rollout starts over (`Restart.reason`), for people who know neither the source nor the
# protocol. Agent and resource servers decide in their `start_over_reason`.
START_OVER = {
    NOT_PARKED: "one of its calls outlasted the save; the trainer's log names the server",
    RESTART_ONLY: "its agent or a server that it used cannot be saved; see that server's log",
    TWO_OWNERS: "two replicas both have state for it",
    "row_missing": "some of its token-capture rows are missing",  # from the data plane
    UNCERTAIN: "a tool call was interrupted, so the tool's state is unknown",
    LINEAGE_LOST: "its policy server restarted and lost its earlier model calls",
    REPLAY_MISMATCH: "its agent behaved differently when it was replayed",
    REVISION_MISMATCH: "its tool server restarted, or returned a different response",
    STALE_ATTEMPT: "it had ended, or a later run had replaced it",
    CONFLICT: "its agent server restarted and lost its history",
    SERVER_LOST: "a server that it used restarted or was declared lost",
    GIVEN_UP: "its agent server was declared lost",
    SERVER_AWAY: "a server that it calls did not answer for a minute",
    BAD_STATE: "a server could not save its state; see that server's log",
    NO_CONTINUATION: "its agent server restarted after the restore and lost it",
}


def explained(reason: str) -> str:
    """A reason for people. The controller's own are words already."""
    return f"{START_OVER[reason]} ({reason})" if reason in START_OVER else reason


def capture_key(rollout_id: str, attempt_index: int) -> str:
    """`p7_g2` for run 0, `p7_g2-a1` for run 1: the key of a run in ledgers and row names."""
    return rollout_id if attempt_index == 0 else f"{rollout_id}-a{attempt_index}"


@frozen(order=True)
class RunId:
    """One run of a rollout: restoring a snapshot twice gives run n+1 twice, told apart by the
    incarnation of the controller (R3)."""

    incarnation: int
    attempt_index: int

    def __str__(self) -> str:
        return f"{self.incarnation}.{self.attempt_index}"

    @classmethod
    def parse(cls, text: str) -> RunId:
        """Raises ValueError on anything but `<int>.<int>`."""
        incarnation, _, attempt = text.partition(".")
        if not (text.isascii() and incarnation.isdigit() and attempt.isdigit()):
            raise ValueError(f"{text[:80]!r} is not a run such as '3.0'")
        return cls(int(incarnation), int(attempt))


@frozen
class Continuation:
    """One line of `continuations.jsonl`: where a parked rollout stands."""

    schema_version: int
    rollout_id: str
    attempt_index: int
    capture_key: str
    last_committed_model_call_id: str | None
    resource_state_revisions: dict[str, int]


@frozen
class Capabilities:
    """Answer to GET capabilities. `mode`: what a snapshot can do with the server's state.
    format_version: of what its codec writes. calls: names of the servers that its loops call."""

    schema_version: int
    kind: Kind
    name: str
    mode: Literal["export", "stateless", "restart_only"]
    isolation: Isolation
    num_workers: int
    phase: str
    instance: str  # a new one with every process start
    live_runs: int
    format_version: int = 1
    calls: tuple[str, ...] = ()


@frozen(kw_only=True)
class Control:
    """What every control message carries. `label` is for people, the fence decides (H1)."""

    fence: Fence
    label: str
    timeout_s: float
    schema_version: int = SCHEMA_VERSION


@frozen(kw_only=True)
class Prepare(Control):
    lease_s: float
    drain: Literal["calls", "none"] = "calls"
    straggler: Literal["abort", "start_over"] = "abort"


@frozen(kw_only=True)
class Drain(Control):
    """Wait up to timeout_s until nothing moves; answers either way."""


@frozen(kw_only=True)
class Renew(Control):
    lease_s: float


@frozen
class Delta:
    """What of a list is said (W20). since: only what changed after that; "": everything. now: how
    both sides call what they know then. gone: names that are no more, by list."""

    since: str = ""
    now: str = ""
    gone: dict[str, tuple[str, ...]] = field(factory=dict)


@frozen(kw_only=True)
class Precopy(Control):
    """Before anybody is held: write what has changed, and say it, so that little is left for the
    pause (H11). continuations: to policy servers, the agents' indexes: which turns the ledger must
    hold; `delta` says which of them. known: the last `Report.delta.now` of this server that its
    asker has; the answer is relative to it where the server knows it too."""

    continuations: tuple[Continuation, ...] = ()
    delta: Delta = Delta()
    known: str = ""


@frozen(kw_only=True)
class Commit(Precopy):
    """folder: name of the unpublished folder below the server's own root (F5: never a path)."""

    folder: str


@frozen(kw_only=True)
class FenceOff(Control):
    """Before a restore: hold what lives, refuse older incarnations. take_over: of another root."""

    lease_s: float
    take_over: bool = False


@frozen(kw_only=True)
class Stage(Control):
    """Restore: read, check and stage the part of `snapshot` (a folder name below the root).
    files: what the manifest says of this server's part. among: not empty where the snapshot was
    taken with other replicas: `files` are the parts of all of them, and this server takes the
    rollouts that it is home to among these. without: rollouts that start over, whatever was saved.
    snapshot "": a start from nothing, which stages nothing; its resume closes the runs of older
    incarnations."""

    snapshot: str
    files: tuple[FileEntry, ...]
    among: tuple[str, ...] = ()
    without: tuple[str, ...] = ()


@frozen(kw_only=True)
class Discard(Control):
    """Drop what is staged for these rollouts: they start over, or nobody knows them."""

    rollouts: tuple[str, ...]


@frozen(kw_only=True)
class Release(Control):
    """resume and rollback. activate: the resume of a restore, which is refused where nothing is
    staged: a server that was started meanwhile must not look restored (R1)."""

    activate: bool = False


# What each checkpoint route takes, by the last part of its path.
OPERATIONS: Mapping[str, type[Control]] = {
    "status": Control,
    "precopy": Precopy,
    "prepare": Prepare,
    "drain": Drain,
    "renew": Renew,
    "commit": Commit,
    "fence": FenceOff,
    "restore": Stage,
    "discard": Discard,
    "resume": Release,
    "rollback": Release,
}


@frozen
class Restart:
    """A rollout that is left out of the snapshot and starts over, with the reason's code."""

    rollout_id: str
    reason: str


@frozen
class Finished:
    """A result that an agent server keeps until it is acknowledged."""

    rollout_id: str
    attempt_index: int
    result_digest: str


@frozen
class Report:
    """Answer to every control operation; each fills in what it has.

    moved: something changed since commit (S4). blockers: at most 100 names of what is waited
    for, of blocker_count in all. files, counts, continuations, revisions ({rollout: revision}),
    rows ({rollout: capture rows that its history names}), finished (retained results; in the answer
    to `Acknowledge`, those that are over), restarts: from drain, commit and restore. delta: how
    much of these four lists is said.
    instance: as in Capabilities; "": whoever wants to know asks for them.
    """

    phase: str
    fence: Fence | None = None
    moved: bool = False
    quiet: bool = True
    blockers: tuple[str, ...] = ()
    blocker_count: int = 0
    files: tuple[FileEntry, ...] = ()
    counts: dict[str, int] = field(factory=dict)
    continuations: tuple[Continuation, ...] = ()
    revisions: dict[str, int] = field(factory=dict)
    rows: dict[str, tuple[str, ...]] = field(factory=dict)
    finished: tuple[Finished, ...] = ()
    restarts: tuple[Restart, ...] = ()
    delta: Delta = Delta()
    instance: str = ""


def _task(given: Mapping[str, Any]) -> dict[str, Any]:
    """Here, so that every sender's task is converted, or refused by key (W39)."""
    task: dict[str, Any] = as_json(given, "task")
    return task


@frozen(kw_only=True)
class RunRequest:
    """The body of POST /run, which asks an agent server to run a rollout.

    The last four fields are sent only if they are set.

    Attributes:
        rollout_id: The rollout's id.
        attempt_index: The number of this run of the rollout, from 0.
        incarnation: The incarnation of the controller that sends it.
        lineage: The `attempt_index` of the run in which this history began. For `fresh`, the two
            are equal.
        expect: What the sender believes that the server has of this rollout. `recovery` accepts
            whatever it can find (R7, L6).
        expect_call: For `continuation`, the last finished model call.
        task: The loop's input.
        with_journal: Whether the reply should include the run's journal.
        past: For `fresh`, the journal that a fork starts from.
        go_back: Whether a replay that diverges continues from the last call that matches.
        during_pause: The pause during which this run may proceed while others are held (U12).
    """

    rollout_id: str
    attempt_index: int
    incarnation: int
    lineage: int
    expect: Literal["fresh", "continuation", "finished", "recovery"]
    expect_call: str | None = None
    task: dict[str, Any] = field(factory=dict, converter=_task)
    with_journal: bool = False
    past: dict[str, Any] | None = field(default=None, repr=False)
    go_back: bool = False
    during_pause: str = ""

    @property
    def run(self) -> RunId:
        return RunId(self.incarnation, self.attempt_index)


@frozen(kw_only=True)
class RunReply:
    """The response to POST /run, which says how a run ended.

    Attributes:
        rollout_id: The rollout's id.
        attempt_index: The number of this run of the rollout, from 0.
        result: What the loop returned.
        result_digest: A digest that identifies the result.
        rows: The keys of the history's token-capture rows, in the order of the calls.
        turns: The number of model calls in the history.
        replayed: How many of those calls were answered from the journal.
        error: Why the run has no result, if it has none.
        journal: The run's journal. It is sent only on request.
        resumptions: For each way in which the history was resumed (`restored`, `recovered`,
            `went_back`, `handed_off`, `forked`), how many turns it had each time. It is sent only
            if there are any.
    """

    rollout_id: str
    attempt_index: int
    result: Any
    result_digest: str
    rows: tuple[str, ...]
    turns: int
    replayed: int
    error: str | None = None
    journal: dict[str, Any] | None = field(default=None, repr=False)
    resumptions: dict[str, tuple[int, ...]] = field(factory=dict)

    @property
    def end(self) -> End:
        """How the run ended: "result", "agent_error", or an outage's cause.

        Only a run that ended with "result" may be trained on (W50).
        """
        return end_of(self.error)

    @property
    def is_outage(self) -> bool:
        """Whether a sandbox or a server failed, and not the agent."""
        return self.end in OUTAGES


def resumptions_by_kind(resumptions: Iterable[tuple[str, int]]) -> dict[str, tuple[int, ...]]:
    """Return a journal's resumptions in the form that `RunReply` has."""
    by_kind: dict[str, tuple[int, ...]] = {}
    for kind, turns in resumptions:
        by_kind[kind] = (*by_kind.get(kind, ()), turns)
    return by_kind


@frozen(kw_only=True)
class Acknowledge:
    """Results that are durable in RL; unknown ones are fine (200). incarnation: whose books say
    so. What an older one sends may arrive after a restore, which has such a result again: it is
    answered, and changes nothing (R4, R9)."""

    incarnation: int
    results: tuple[Finished, ...]


@frozen(kw_only=True)
class Retire:
    """Cancel and close these runs: their group was dropped. To policy and resource servers: forget
    these rollouts, which are over. incarnation: as in `Acknowledge`; newer runs live on."""

    incarnation: int
    rollouts: tuple[str, ...]


def record_of(message: RunRequest | RunReply) -> dict[str, Any]:
    """As `strict.write`, for values of any depth that JSON can have, and without optional keys that
    are not set: a reader that does not know a key refuses it."""
    said = asdict(message, recurse=False).items()
    plain = {key: list(value) if key == "rows" else value for key, value in said}
    if isinstance(message, RunReply):
        plain["resumptions"] = {kind: list(turns) for kind, turns in message.resumptions.items()}
    return {key: value for key, value in plain.items() if value or key not in _OPTIONAL}
