"""What is said when a server is lost and the job goes on (specs/recover.md). Data only."""

from __future__ import annotations

from attrs import frozen

from quiesce.fsm.ports.store import FileEntry
from quiesce.participants.gym.protocol.wire import PREFIX

RECALL = f"{PREFIX}/recall"  # optional: without it, rollouts start over
LINKS = f"{PREFIX}/links"  # optional: without it, a broken link looks like a slow call
INVENTORY = f"{PREFIX}/inventory"  # optional: without it, a missed `retire` is not made up for
DATA_PLANE = "the data plane"  # in `Links`; no server can have this name

# Headers.
REPEAT = "x-quiesce-repeat"  # of /run: an earlier try of this run may have arrived
RECOVERING = "x-quiesce-recovering"  # of a call: an earlier run may have made it
CHAIN = "x-quiesce-chain"  # of a resource server's reply: digest of the session's calls and answers
EXPECT_CHAIN = "x-quiesce-expect-chain"
REWIND = "x-quiesce-rewind"  # do not make this call: put the session back to this revision at most


@frozen(kw_only=True)
class Recall:
    """Read these parts of `snapshot`, and keep them for rollouts that come to be recovered. It
    holds nobody, and changes nothing that runs. lost: the replicas that nobody calls.
    among: of their parts, this server takes the rollouts that it is home to among these. forget:
    this server was given up, and drops all that it has. incarnation: as in `Retire`."""

    incarnation: int
    snapshot: str = ""
    files: tuple[FileEntry, ...] = ()
    lost: tuple[str, ...] = ()
    among: tuple[str, ...] = ()
    forget: bool = False


@frozen
class Outlook:
    """What the actor knows of its servers. lost: given up. silent: not answering, and not given up.
    held: in a save, a pause or a restore. losses: was any lost or started anew since the restore?
    reading: is any still busy with a recall? displaced: services that have had to go on without a
    replica. loss_count: grows whenever a server is lost or restarted."""

    lost: frozenset[str] = frozenset()
    silent: frozenset[str] = frozenset()
    held: frozenset[str] = frozenset()
    losses: bool = False
    reading: bool = False
    displaced: frozenset[str] = frozenset()
    loss_count: int = 0


@frozen(kw_only=True)
class CheckLinks:
    """Probe the servers that this one has calls in flight to, or has failed to reach (L15)."""

    timeout_s: float


@frozen
class Links:
    """The answer to `CheckLinks`: the servers that did not respond in time, or `DATA_PLANE`."""

    unreachable: tuple[str, ...] = ()


@frozen(kw_only=True)
class TakeInventory:
    """List the rollouts up to this incarnation that the server has state for (L16)."""

    incarnation: int


@frozen
class Inventory:
    """The answer to `TakeInventory`."""

    rollouts: tuple[str, ...] = ()
