"""The messages between the coordinator and the Gym servers (specs/wire.md).

This module holds only data. Times are sent as durations in seconds, never as timestamps, because
the clocks of hosts differ (H3). Both the servers and the coordinator import this module, so it
imports neither of them.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from contextlib import suppress
from typing import Any, Literal

from attrs import asdict, field, frozen

from quiesce.fsm.ports.outcome import Refused
from quiesce.fsm.ports.store import Fence, FileEntry
from quiesce.fsm.tables import hold
from quiesce.participants.gym.protocol.ends import (
    AGENT_ERROR,
    BAD_RESULT,
    OUTAGES,
    End,
    ErrorKind,
    RunError,
    end_of,
)
from quiesce.storage.journal.values import encode_task
from quiesce.util.errors import BadValue
from quiesce.util.json_values import as_json, is_json

SCHEMA_VERSION = 1
PREFIX = "/ng-control/v1"
CAPABILITIES = f"{PREFIX}/capabilities"
CHECKPOINT = f"{PREFIX}/checkpoint"  # + /status, /prepare, /drain, ... one route per operation
# only agent servers have ACKNOWLEDGE
ACKNOWLEDGE, RETIRE = f"{PREFIX}/acknowledge", f"{PREFIX}/retire"
CHECK_ROOT = f"{PREFIX}/check_root"  # optional (W41)
TERMINAL = "quiesce-terminal"  # the service that runs the commands of a job's terminal agents

# Headers. ROLLOUT also marks the caller as our own client, which understands a refusal (H7).
ROLLOUT = "x-quiesce-rollout"  # the rollout id, such as p7_g2
RUN = "x-quiesce-run"  # "<incarnation>.<attempt_index>"
LINEAGE = "x-quiesce-lineage"  # attempt_index of the run in which this history began
CALL = "x-quiesce-call"  # such as call-3: the number of this model call in the history
AFTER = "x-quiesce-after"  # such as call-2: the last call whose reply the caller has, if any
DIGEST = "x-quiesce-digest"  # of a long model request, which the policy server then need not hash
HOLDS_IMAGES = "x-quiesce-holds-images"  # the caller's journal has this request's images
REQUEST = "x-quiesce-request"  # one id per resource call; a retry gets the recorded response
EXPECT_REVISION = "x-quiesce-expect-revision"
REVISION = "x-quiesce-revision"  # the session's revision, in a resource server's reply
ROW = "x-quiesce-row"  # key of the token-capture row, in a policy server's reply
MODEL_ERROR = "x-quiesce-model-error"  # in a policy server's reply: it failed despite its status
RESENT = "x-quiesce-resent"  # a lost policy server may have begun to generate this call
PROBE = "x-quiesce-probe"  # in a request that checks a server: the rollout whose call has failed
NO_REPLY = "x-quiesce-no-reply"  # in the 502 of a job's proxy: the tool has not answered
FROM_APP = "x-quiesce-from-app"  # in an error reply: an app that the job serves has chosen it
SAMPLED_AGAIN = "x-quiesce-sampled-again"  # in a policy server's reply: it replaces a lost sample
DURING_PAUSE = "x-quiesce-during-pause"  # `RunRequest.during_pause` of the calling run
SAMPLING = "x-quiesce-sampling"  # `RunRequest.sampling` of the calling run, as JSON
SAMPLING_REFUSED = "x-quiesce-sampling-refused"  # in a reply: our sampling has caused this error
STATELESS = "x-quiesce-stateless"  # from the trainer: the stateless services, comma-separated
# A route of policy servers. It cancels the model call that the request's headers identify.
ABANDON = "/x-quiesce/abandon"
TAKE = "/x-quiesce/take"  # says how much of a live stream the agent has taken (W14)
REST = "/x-quiesce/rest"  # gives what follows the first part of a live stream (W14)
TRIAL = "/x-quiesce/trial"  # at a policy server: lets one suspect call of a job be sent at a time
IMAGES = "/x-quiesce/images"  # at a policy server: the images that a rollout's rows omit

# What policy servers have counted in token mode since they started.
TOKEN_COUNTS = (
    "token_mode_calls", "token_mode_fallbacks", "calls_continued", "tokens_continued",
    "calls_regenerated", "tokens_regenerated",
)  # fmt: skip

# In an agent server's response to status: how many calls wait to be sent again, and why.
RATE_LIMITED_CALLS = "rate_limited_calls"
RETRIED_CALLS = "retried_calls"

# Counts in the response to a release (H22).
WAITED_US = "waited_us"  # the total waiting time of all calls that the hold has stopped
LIVE_RUNS = "live_runs"  # the unfinished runs of an agent server

NONFINITE_LOGPROB = -9999.0  # in a row, in place of a logprob that is not a finite number

KINDS = ("policy", "agent", "resource")
Kind = Literal["policy", "agent", "resource"]
Isolation = Literal["per_session", "shared"]
ResumeMethod = Literal["replay", "handoff", "memory"]
# The only definition of the order in which servers are stopped and reopened. Callers stop first
# (S5).
STOP_ORDER: tuple[Kind, ...] = ("policy", "agent", "resource")
OPEN_ORDER: tuple[Kind, ...] = ("resource", "policy", "agent")

# Codes of error bodies: {"error": {"code": ..., "detail": ...}}. The status is 409 unless noted.
STALE_FENCE, LEASE_EXPIRED = hold.STALE_FENCE, hold.LEASE_EXPIRED
CONFLICT, INVALID_PHASE, FOREIGN_ROOT = hold.CONFLICT, hold.INVALID_PHASE, hold.FOREIGN_ROOT
PARKED = "checkpoint_parked"
STALE_ATTEMPT, LINEAGE_LOST = "stale_attempt", "lineage_lost"
REVISION_MISMATCH, NO_CONTINUATION = "revision_mismatch", "no_continuation"
UNKNOWN_DELTA = "unknown_delta"  # the server never received the delta's base, or has lost it
REPLAY_MISMATCH, UNCERTAIN, BUSY = "replay_mismatch", "uncertain", "busy"
TOKENS_MISSING = "tokens_missing"  # 422: the reply has no token ids, and they are required
# 503 and 502: the model server returned a success status, but did not finish the generation.
GENERATION_ABORTED, GENERATION_FAILED = "generation_aborted", "generation_failed"
GENERATION_ERROR = "generation_error"  # 502: it finished with an error, which the sample may cause
REPLY_INCOMPLETE = "reply_incomplete"  # 502: it lacks token data that its server otherwise gives
# These are reasons for a rollout to start over, rather than errors of a control request.
NOT_PARKED, RESTART_ONLY, TWO_OWNERS = "not_parked", "restart_only", "two_owners"
SERVER_LOST, SERVER_AWAY = "server_lost", "server_away"  # the run may be recovered
NOT_RECORDED = "not_recorded"  # a rollout that is scored again needs a new reply
WORKER_RESTARTED = "worker_restarted"  # likewise, and the recovery counts towards no limit
NEEDS_REPAIR = "needs_repair"  # the run is suspended until a person has repaired the set-up
WITHHELD = "withheld"  # the run is suspended, and its next run repeats a failed call
# The run continues. Its request is to be sent again, with its group's finished members or with
# those of other groups.
NEEDS_PARTNERS = "needs_partners"
NEEDS_PEERS = "needs_peers"
STUCK = "stuck"  # its whole group has to start over
STILL_STUCK = "still_stuck"  # that has not helped, so the rollout is given up
SPLIT_GROUP = "split_group"  # its group starts over with its logged replies
UNLOGGED_CHANGE = "unlogged_change"  # likewise; raised in the trainer
GROUP_START_OVERS = frozenset({STUCK, SPLIT_GROUP, UNLOGGED_CHANGE})
NEEDS_PAUSED = "needs_paused"  # an evaluation waits for a rollout that its pause holds
WAITED_IN_VAIN = frozenset({STUCK, STILL_STUCK, NEEDS_PAUSED})
NO_CAPACITY = "no_capacity"  # an environment cannot begin another session yet
GIVEN_UP = "given_up"  # raised by the coordinator when it has declared an agent server lost
UNAUTHORIZED, BAD_REQUEST, BAD_STATE = "unauthorized", "bad_request", "invalid_checkpoint_state"
BAD_ANSWER = "bad_answer"  # raised in the trainer for a response that it cannot use
IO_ERROR = "io_error"  # 500: the disk failed, or the capture sink did
# After one of these refusals a history cannot continue, so the rollout starts over.
LOST = frozenset({STALE_ATTEMPT, LINEAGE_LOST, REVISION_MISMATCH, CONFLICT, UNCERTAIN})
NO_ROUTE, TOO_LARGE, UNREACHABLE = "no_route", "too_large", "upstream_unreachable"  # 404, 413, 502
FOREIGN, NOT_JSON = "foreign", "not_json"  # 403: sent by a web page; 415: wrong content type
# The prefix of `RunReply.error` if the loop returned a result that cannot be sent as JSON (W39).
UNSENDABLE = "the loop's result is not JSON"
# Keys of /run that are sent only if they are set.
_OPTIONAL = frozenset(
    {
        "with_journal",
        "result_pickle",
        "past",
        "go_back",
        "during_pause",
        "after_repair",
        "sampling",
        "sharing",
        "logged",
        "after_restore",
        "group",
        "journal",
        "resumptions",
        "other_models",
        "has_effects",
        "clock_lag_s",
        "error_kind",
        "frames",
        "images",
        "refusal",
        "refused_in",
        "is_unsampled",
    }
)
WENT_BACK = "went_back"
RAN_AGAIN = "ran_again"
REPEATED_EFFECTS = "repeated_effects"
REGENERATED = "regenerated"
SERVER_ERROR = "server_error"
UNCERTAIN_TURNS = "uncertain_turns"
UNCERTAIN_TIMES = "uncertain_times"
UNCERTAIN_SESSION = "uncertain_session"
# The ways in which a run continues a history after something has interrupted it.
RESUMPTIONS = (
    "restored",
    "recovered",
    WENT_BACK,
    "handed_off",
    "forked",
    RAN_AGAIN,
    REPEATED_EFFECTS,
    REGENERATED,
    SERVER_ERROR,
    UNCERTAIN_TURNS,
    UNCERTAIN_TIMES,
    UNCERTAIN_SESSION,
)

# Why a rollout starts over (`Restart.reason`), worded for users who know neither the source nor the
# protocol. Agent and resource servers choose the reason in their `start_over_reason`.
START_OVER = {
    NOT_PARKED: "one of its calls outlasted the save; the job's log names the server",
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
    WORKER_RESTARTED: "its worker was restarted",
    SERVER_AWAY: "a server that it calls did not answer for a minute",
    STUCK: "its group waited in memory for something that a crash had taken away",
    STILL_STUCK: "it waits in memory for a rollout of another group that cannot be replayed",
    SPLIT_GROUP: "a crash made it repeat a call without its siblings, and the tool did not answer",
    UNLOGGED_CHANGE: "a crash may have lost a change to its session by a call without a rollout",
    BAD_STATE: "a server could not save its state; see that server's log",
    NO_CONTINUATION: "its agent server restarted after the restore and lost it",
}


def describe_reason(reason: str) -> str:
    """Describe a reason code for users. The controller's reasons are plain text already."""
    return f"{START_OVER[reason]} ({reason})" if reason in START_OVER else reason


def group_of(rollout_id: str) -> str:
    """Return `p7` for `p7_g2`. A rollout with another kind of id is a group of its own."""
    return rollout_id.rpartition("_g")[0] or rollout_id


def capture_key(rollout_id: str, attempt_index: int) -> str:
    """Return the key prefix of a run's token rows: `p7_g2` for run 0, `p7_g2-a1` for run 1."""
    return rollout_id if attempt_index == 0 else f"{rollout_id}-a{attempt_index}"


@frozen(order=True)
class RunId:
    """Identifies one run of a rollout.

    Restoring a snapshot twice starts run n+1 twice. The controller's incarnation tells the two
    apart (R3).
    """

    incarnation: int
    attempt_index: int

    def __str__(self) -> str:
        return f"{self.incarnation}.{self.attempt_index}"

    @classmethod
    def parse(cls, text: str) -> RunId:
        """Parse `<incarnation>.<attempt_index>`. Raises ValueError for anything else.

        The first number counts the trainer's starts and restores, and the second the rollout's
        runs.
        """
        incarnation, _, attempt = text.partition(".")
        if not (text.isascii() and incarnation.isdigit() and attempt.isdigit()):
            raise ValueError(f"{text[:80]!r} is not a run id such as '3.0'")
        return cls(int(incarnation), int(attempt))


@frozen
class Continuation:
    """The position of a parked rollout. It is one line of `continuations.jsonl`."""

    schema_version: int
    rollout_id: str
    attempt_index: int
    capture_key: str
    last_committed_model_call_id: str | None
    resource_state_revisions: dict[str, int]


@frozen
class Capabilities:
    """The response to GET capabilities, in which a server describes itself.

    Attributes:
        mode: What a snapshot can do with the server's state.
        instance: An id that changes each time the server's process starts.
        format_version: The version of the format that its codec writes.
        calls: The names of the servers that its agent loops call.
    """

    schema_version: int
    kind: Kind
    name: str
    mode: Literal["export", "stateless", "restart_only"]
    isolation: Isolation
    num_workers: int
    phase: str
    instance: str
    live_runs: int
    format_version: int = 1
    calls: tuple[str, ...] = ()


@frozen(kw_only=True)
class Control:
    """The fields that every control message has.

    Attributes:
        fence: Identifies the hold. Servers reject older fences (H1).
        label: A name for logs and error messages. It has no other effect.
    """

    fence: Fence
    label: str
    timeout_s: float
    schema_version: int = SCHEMA_VERSION


@frozen(kw_only=True)
class Prepare(Control):
    """Stop accepting new work. The server responds at once, and `drain` does the waiting."""

    lease_s: float
    drain: Literal["calls", "none"] = "calls"
    straggler: Literal["abort", "start_over"] = "abort"


@frozen(kw_only=True)
class Drain(Control):
    """Wait up to `timeout_s` for work in flight to stop. `Report.quiet` says whether it did."""


@frozen(kw_only=True)
class Renew(Control):
    """Extend the hold's lease to `lease_s` seconds from now."""

    lease_s: float


@frozen
class Delta:
    """Says whether the lists in a message are complete, or contain only changes (W20).

    Attributes:
        since: The id of the version that the changes apply to, or "" if the lists are complete.
        now: The id of the version that results from this message.
        gone: For each list, the rollouts that were removed from it.
    """

    since: str = ""
    now: str = ""
    gone: dict[str, tuple[str, ...]] = field(factory=dict)


@frozen(kw_only=True)
class Precopy(Control):
    """Write and report what has changed before the hold begins, to shorten the pause (H11).

    Attributes:
        continuations: The agents' continuations. They tell a policy server which turns its ledger
            must contain.
        delta: Whether `continuations` is complete or contains only changes.
        known: The last `Report.delta.now` that the sender received from this server. If the server
            still knows that version, its response contains only the changes since then.
    """

    continuations: tuple[Continuation, ...] = ()
    delta: Delta = Delta()
    known: str = ""


@frozen(kw_only=True)
class Commit(Precopy):
    """Write the server's part of the snapshot.

    Attributes:
        folder: The name of the unpublished folder below the server's own root, never a path (F5).
    """

    folder: str


@frozen(kw_only=True)
class FenceOff(Control):
    """Before a restore, hold all running work and start to reject older incarnations.

    Attributes:
        take_over: Whether to proceed even if the server has live rollouts of another root.
    """

    lease_s: float
    take_over: bool = False


@frozen(kw_only=True)
class Stage(Control):
    """Read, check and stage the server's part of a snapshot, for a restore.

    Attributes:
        snapshot: The name of the snapshot's folder below the root. "" means a fresh start, which
            stages nothing. The resume that follows still closes the runs of older incarnations.
        files: The manifest's entries for this server's part.
        among: The current replicas, if the snapshot was taken with different ones. `files` then
            lists the parts of all replicas that saved, and this server takes the rollouts whose
            home it is among the current ones.
        without: The rollouts that start over, whatever was saved for them.
    """

    snapshot: str
    files: tuple[FileEntry, ...]
    among: tuple[str, ...] = ()
    without: tuple[str, ...] = ()


@frozen(kw_only=True)
class Discard(Control):
    """Drop what is staged for these rollouts, which start over or are unknown to the controller."""

    rollouts: tuple[str, ...]


@frozen(kw_only=True)
class Release(Control):
    """End a hold. This is the body of both `resume` and `rollback`.

    Attributes:
        activate: Whether this resume completes a restore. It is then refused if nothing is staged,
            so that a server that restarted meanwhile does not appear restored (R1).
    """

    activate: bool = False


# The message type of each checkpoint route, by the last segment of its path.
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
    """A rollout that is left out of the snapshot and starts over, with a code for the reason."""

    rollout_id: str
    reason: str


@frozen
class ResultRef:
    """Identifies a result that an agent server retains until it is acknowledged."""

    rollout_id: str
    attempt_index: int
    result_digest: str


@frozen
class WireReport:
    """The response to every control operation. Each operation fills in the fields that apply.

    The fields from `files` to `restarts` are set by drain, commit and restore.

    Attributes:
        moved: Whether anything in the server's part has changed since the commit (S4).
        blockers: The names of what the server is waiting for, at most 100.
        blocker_count: The total number of blockers.
        revisions: The revision of each rollout's session.
        rows: The keys of the token-capture rows in each rollout's history.
        finished: The retained results. In the response to `Acknowledge`, the results whose rollouts
            are over.
        delta: Whether `continuations`, `revisions`, `rows` and `finished` are complete or contain
            only changes.
        instance: As in `Capabilities`. If it is "", the caller has to request the capabilities.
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
    finished: tuple[ResultRef, ...] = ()
    restarts: tuple[Restart, ...] = ()
    delta: Delta = Delta()
    instance: str = ""


# Released trainers refuse unknown keys in a report, so these fields travel as counts. For each:
# the count's name, the field's type, and the value that a missing count stands for.
_SENT_AS_COUNTS: Mapping[str, tuple[str, type, object]] = {
    "can_capture": ("captures", bool, False),
    "has_ledger": ("ledgers", bool, None),
    "delays_shutdown": ("delays_shutdown", bool, False),
    "runs_aligning": ("aligning", int, 0),
    "runs_in_tools": ("stateless_calls", int, 0),
}


@frozen
class Report(WireReport):
    """A report as servers and coordinators use it. Only its `WireReport` is sent.

    Attributes:
        can_capture: After prepare, whether the server supports `capture` and `sync` (H23).
        has_ledger: After capture, whether its files will include a ledger.
        delays_shutdown: After resume, whether the server can wait for a save after SIGTERM (S21).
        runs_aligning: The saved branches whose sessions do not match their journals yet.
        runs_in_tools: After the drain of a weight update, the runs that are still calling a tool.
    """

    can_capture: bool = False
    has_ledger: bool | None = None
    delays_shutdown: bool = False
    runs_aligning: int = 0
    runs_in_tools: int = 0

    @classmethod
    def from_wire(cls, sent: WireReport) -> Report:
        values = asdict(sent, recurse=False)
        counts = values["counts"] = dict(sent.counts)
        for name, (key, kind, _) in _SENT_AS_COUNTS.items():
            if key in counts:
                values[name] = kind(counts.pop(key))
        return cls(**values)

    def to_wire(self) -> WireReport:
        values = asdict(self, recurse=False)
        counts = values["counts"] = dict(self.counts)
        for name, (key, _, missing) in _SENT_AS_COUNTS.items():
            if (value := values.pop(name)) != missing:
                counts[key] = int(value)
        return WireReport(**values)


def _task(value: Mapping[str, Any]) -> dict[str, Any]:
    """Encode a task, or raise an error that names the bad key (W39).

    JSON data counts as encoded already, as it is in a request that a server reads.
    """
    with suppress(BadValue):  # It has NaN.
        if is_json(value):
            return dict(as_json(value, "task"))
    return dict(encode_task(value))


@frozen
class Partner:
    """A finished rollout. Its journal is None if the trainer does not have it."""

    rollout_id: str
    attempt_index: int
    is_member: bool
    task: dict[str, Any] = field(converter=_task, repr=False)
    journal: dict[str, Any] | None = field(repr=False)


@frozen
class Sharing:
    """With whom a run may have shared the memory of an earlier process.

    Attributes:
        finished: The members of its group that have finished on this server.
        was_stuck: Whether its group has started over with the reason `stuck`.
        partners: The answer to `needs_partners` or `needs_peers`.
    """

    group: str
    finished: tuple[str, ...] = ()
    was_stuck: bool = False
    partners: tuple[Partner, ...] | None = None


@frozen(kw_only=True)
class RunRequest:
    """The body of POST /run, which asks an agent server to run a rollout.

    The fields after `task` are sent only if they are set.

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
        after_repair: For `recovery`, whether a run that has failed is replayed, instead of
            answering with its error again.
        sampling: Parameters for this run's model calls, which replace the policy server's.
        sharing: A job sets it once a member of the run's group has been interrupted.
        logged: For `recovery`, the journal that an earlier run wrote to a job's log, as lines of
            journals.jsonl (F14).
        after_restore: For `recovery`, a restore has brought the rollout back from that log.
        group: In a job, a name that only the members of its group share.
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
    after_repair: bool = False
    sampling: dict[str, float] = field(factory=dict)
    sharing: Sharing | None = None
    logged: str = field(default="", repr=False)
    after_restore: bool = False
    group: str = ""

    @property
    def run(self) -> RunId:
        """The run's id, which counts the trainer's starts and restores and the rollout's runs."""
        return RunId(self.incarnation, self.attempt_index)


@frozen(kw_only=True)
class RunReply:
    """The response to POST /run, which says how a run ended.

    Attributes:
        rollout_id: The rollout's id.
        attempt_index: The number of this run of the rollout, from 0.
        result: What the loop returned, as JSON data.
        result_digest: A digest that identifies the result.
        rows: The keys of the history's token-capture rows, in the order of the calls.
        turns: The number of model calls in the history.
        replayed: How many of those calls were answered from the journal.
        error: Why the run has no result, if it has none.
        journal: The run's journal. It is sent only on request, or if the rows need its images.
        resumptions: For each way in which the history was resumed (`restored`, `recovered`,
            `went_back`, `handed_off`, `forked`, `ran_again`, `repeated_effects`), how many turns it
            had each time. It is sent only if there are any.
        other_models: The model of each call that is no turn because its model is not trained. It
            is sent only if there are any.
        has_effects: Whether the agent did something that no restore undoes, such as starting a
            process. It is sent only if it is true.
        clock_lag_s: By how many whole seconds its date lagged at its end. It is not sent if 0.
        error_kind: What kind of failure `error` describes. It is sent only with an error.
        frames: Where the agent's exception was raised. It is sent only if there was one.
        images: By id, the images that the rows omit. It is sent only if the run has ended its
            worker, so that `journal` is incomplete.
        refusal: The error of its first model call. It is sent only if the run has no turn, and
            the model had answered no agent yet.
        refused_in: The number of the run that got that error. It is not sent if 0.
        is_unsampled: Whether the model is known to have refused it without sampling anything.
        result_pickle: What `result` has changed. It is sent only if there is something.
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
    other_models: tuple[str, ...] = ()
    has_effects: bool = False
    clock_lag_s: int = 0
    error_kind: ErrorKind | None = None
    frames: str = field(default="", repr=False)
    images: dict[str, Any] = field(factory=dict, repr=False)
    refusal: str = ""
    refused_in: int = 0
    is_unsampled: bool = False
    result_pickle: str = field(default="", repr=False)

    @property
    def end(self) -> End:
        """How the run ended: "result", "agent_error", or an outage's cause.

        Only a run that ended with "result" may be trained on (W50).
        """
        if self.error is None or self.error_kind is None:
            return end_of(self.error)
        return next((cause for cause in OUTAGES if cause == self.error_kind), AGENT_ERROR)

    @property
    def is_outage(self) -> bool:
        """Whether a sandbox or a server failed, and not the agent."""
        return self.end in OUTAGES


class RepairRefusal(Refused):
    """A run is suspended. `cause` is its `detail` without the names of the server and the run."""

    def __init__(self, detail: str, cause: str) -> None:
        super().__init__(NEEDS_REPAIR, detail)
        self.cause = cause


def error_in(reply: RunReply) -> RunError | None:
    """Return why the run has no result. Only the replies of older releases lack the kind."""
    if reply.error is None or (end := reply.end) == "result":
        return None
    kind = reply.error_kind or (BAD_RESULT if reply.error.startswith(UNSENDABLE) else end)
    return RunError(kind, reply.error, reply.frames)


def resumptions_by_kind(resumptions: Iterable[tuple[str, int]]) -> dict[str, tuple[int, ...]]:
    """Group (kind, turn) pairs by kind, as in {"restored": (2, 5)}.

    Each pair says how a rollout was resumed, and after how many turns.
    """
    by_kind: dict[str, tuple[int, ...]] = {}
    for kind, turns in resumptions:
        by_kind[kind] = (*by_kind.get(kind, ()), turns)
    return by_kind


@frozen(kw_only=True)
class Acknowledge:
    """Drop these results, which the trainer has stored durably. Unknown results are no error.

    Attributes:
        incarnation: The incarnation of the controller that sends it. A message from an older one
            may arrive after a restore has brought such a result back, so it succeeds but changes
            nothing (R4, R9).
    """

    incarnation: int
    results: tuple[ResultRef, ...]


@frozen(kw_only=True)
class Retire:
    """Forget these rollouts.

    An agent server cancels and closes their runs, because their group was dropped. A policy or
    resource server drops its state for them, because they are over.

    Attributes:
        incarnation: The incarnation of the controller that sends it. Runs of later incarnations are
            not affected.
    """

    incarnation: int
    rollouts: tuple[str, ...]


def to_json_data(message: RunRequest | RunReply) -> dict[str, Any]:
    """Convert a message to JSON data, leaving out the optional keys that are not set.

    Older readers refuse keys that they do not know. Unlike `strict.write`, this handles values of
    any depth that JSON can have.
    """
    fields = asdict(message, recurse=False).items()
    plain: dict[str, Any] = {key: list(value) if key == "rows" else value for key, value in fields}
    if isinstance(message, RunReply):
        plain["other_models"] = list(message.other_models)
        plain["resumptions"] = {kind: list(turns) for kind, turns in message.resumptions.items()}
    elif (sharing := message.sharing) is not None:
        plain["sharing"] = asdict(sharing, recurse=False) | {"finished": list(sharing.finished)}
        if sharing.partners is not None:
            plain["sharing"]["partners"] = [asdict(it, recurse=False) for it in sharing.partners]
    return {key: value for key, value in plain.items() if value or key not in _OPTIONAL}
