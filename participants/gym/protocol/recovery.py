"""The messages for continuing a job after a server is lost (specs/recover.md)."""

from __future__ import annotations

from attrs import field, frozen

from quiesce.fsm.ports.store import FileEntry
from quiesce.participants.gym.protocol.wire import EXPECT_REVISION, PREFIX, REQUEST, Control

RECALL = f"{PREFIX}/recall"  # optional: without it, rollouts start over
LOGGED = f"{PREFIX}/logged"  # only on the servers of a job
SYNC_LOG = f"{PREFIX}/sync-log"  # takes the place of `commit` on those servers
LINKS = f"{PREFIX}/links"  # optional: without it, a broken link looks like a slow call
INVENTORY = f"{PREFIX}/inventory"  # optional: without it, a missed `retire` is never repeated
DATA_PLANE = "the data plane"  # in `Links`; no server can have this name

# A refusal: the session's calls cannot be repeated, so it has been replaced by an empty one.
SESSION_REPLACED = "session_replaced"

# Headers.
REPEAT = "x-quiesce-repeat"  # on /run: an earlier request for this run may have arrived
RECOVERING = "x-quiesce-recovering"  # on a call: an earlier run may have made it already
CHAIN = "x-quiesce-chain"  # on a resource reply: a digest of the session's calls and responses
EXPECT_CHAIN = "x-quiesce-expect-chain"
REBUILT_BY = "x-quiesce-rebuilt-by"  # names the rebuild that has made a session's last change
EXPECT_REBUILT_BY = "x-quiesce-expect-rebuilt-by"
NOT_REBUILT = "no"
REWIND = "x-quiesce-rewind"  # skip this call, and rewind the session to at most this revision
REBUILD = "x-quiesce-rebuild"  # skip this call, and begin to rebuild the restored session
REBUILD_TO = "x-quiesce-rebuild-to"  # beside REBUILD: the revision at which the journal ends
LAST_CALL = "x-quiesce-last-call"  # on a refusal: the effects of later journal entries are lost
# On a resource call. "yes": refuse it with `checkpoint_parked` if it cannot begin now. "wait": do
# not apply it, and refuse it in that way once it could begin.
MAY_DEFER = "x-quiesce-may-defer"
# On a resource call that may overlap others: the request ids of all calls that its run has open to
# the session, oldest first and including its own (W97).
OPEN_CALLS = "x-quiesce-open-calls"
# On a stateless call: its name, and those of the run's other calls to that tool whose outcomes the
# log may lack.
UNANSWERED = "x-quiesce-unanswered"
GROUP = "x-quiesce-group"  # with that: the name of the run's group
REPEATS = "x-quiesce-repeats"  # on a stateless call: the name of a lost run's call that it repeats
CUT_OFF = "x-quiesce-cut-off"  # on a stateless or attached call: an earlier try may be answered
# On its response: other members may have been answered with it. The caller records it after a GET
# of ANSWERS_LOGGED. It is OVERTAKEN if they may have been answered with a lost try instead.
GROUP_ANSWER = "x-quiesce-group-answer"
SHARED = "shared"
OVERTAKEN = "overtaken"
ANSWERS_LOGGED = "/x-quiesce/answers-logged"
UNFINISHED = "x-quiesce-unfinished"  # on that: the number of a call whose stream has not ended
# A GET of this, with UNANSWERED, returns that verdict for a call that has got no response.
WAS_OVERTAKEN = "/x-quiesce/was-overtaken"
# On a session's first call: a lost run may have made it, with the same ids.
REPLAYED = "x-quiesce-replayed"
RESCORED = "x-quiesce-rescored"  # on a resource call: its session is rebuilt for a new score
SESSION = "x-quiesce-session"  # on a call to an attached tool: the rollout header to pass on
NO_REVISION = "999999999"  # No session is ever at it.
# A server that does not know the first header refuses the request, because of the others (W23).
REBUILD_HEADERS = {REBUILD: "yes", REQUEST: "rebuild", EXPECT_REVISION: NO_REVISION}


def call_name(number: int, digest: str) -> str:
    """Return the name of a stateless call. Without a digest, its answer must not be stored."""
    return f"{number}-{digest}"


def call_number_in(name: str) -> str:
    return name.partition("-")[0]


def digest_in(name: str) -> str:
    return name.partition("-")[2]


@frozen(kw_only=True)
class Recall:
    """Read parts of a snapshot, and cache them for rollouts that may need to be recovered.

    It pauses nothing, and does not change running rollouts.

    Attributes:
        incarnation: As in `Retire`.
        files: The files of `snapshot` to read.
        lost: The replicas that must no longer be called.
        among: The remaining replicas. From the parts of lost ones, this server takes the rollouts
            whose home it is among these.
        forget: This server was declared lost, and must drop all its state.
    """

    incarnation: int
    snapshot: str = ""
    files: tuple[FileEntry, ...] = ()
    lost: tuple[str, ...] = ()
    among: tuple[str, ...] = ()
    forget: bool = False


@frozen
class Logged:
    """Take these lines of a job's log, which have sessions, save points, tokens or blobs (F14).

    Attributes:
        ends_restore: They are staged for the restore in progress, and not cached for a recovery.
    """

    lines: str = field(repr=False)
    ends_restore: bool = False


@frozen(kw_only=True)
class SyncLog(Control):
    """Append to the job's log whatever it still lacks, and report what a crash would cost.

    Attributes:
        states: The digests of the sandbox states outside the log that its lines refer to.
    """

    states: tuple[str, ...] = ()


@frozen
class Outlook:
    """What the coordinator knows about the health of its servers.

    Attributes:
        lost: The servers that were declared lost.
        silent: The servers that are unreachable or cut off, but not declared lost.
        held: The servers that are in a save, a pause or a restore.
        losses: Whether any server was lost or restarted since the restore.
        reading: Whether any server is still processing a recall.
        displaced: The services that have had to continue without one of their replicas.
        loss_count: Increases whenever a server is lost or restarted.
    """

    lost: frozenset[str] = frozenset()
    silent: frozenset[str] = frozenset()
    held: frozenset[str] = frozenset()
    losses: bool = False
    reading: bool = False
    displaced: frozenset[str] = frozenset()
    loss_count: int = 0


@frozen(kw_only=True)
class CheckLinks:
    """Probe the servers that this one has calls in flight to, or has failed to reach."""

    timeout_s: float


@frozen
class Links:
    """The response to `CheckLinks`: the servers that did not respond in time, or `DATA_PLANE`."""

    unreachable: tuple[str, ...] = ()


@frozen(kw_only=True)
class TakeInventory:
    """List the rollouts up to this incarnation that the server has state for."""

    incarnation: int


@frozen
class Inventory:
    """The response to `TakeInventory`."""

    rollouts: tuple[str, ...] = ()
