"""The routes and messages that only a pause for new weights uses (specs/pause.md)."""

from __future__ import annotations

import zlib
from collections.abc import Mapping
from typing import Literal

import msgspec
from attrs import frozen

from quiesce.fsm.ports.store import Fence
from quiesce.participants.gym.protocol import wire

STOP_CLOCKS = f"{wire.PREFIX}/stop_clocks"  # an optional route of agent servers
FREEZE = f"{wire.PREFIX}/freeze"  # a route of policy servers (U6)
ABORT_GENERATIONS = f"{wire.PREFIX}/abort_generations"  # a route of policy servers
POLICY_VERSION = f"{wire.PREFIX}/policy_version"  # a route of policy servers (U8)
# Optional routes of policy servers, just before the trainer's block and after the weights change.
BEFORE_UPDATE, AFTER_UPDATE = f"{wire.PREFIX}/before_update", f"{wire.PREFIX}/after_update"
CHECK_MODELS = f"{wire.PREFIX}/check_models"  # an optional route of policy servers (U13)
HEADER = "x-quiesce-weights"  # its value is an encoded `WeightsState`
UNKNOWN_VERSION = -1
CANNOT_FREEZE = "cannot_freeze"  # the model server has no known way to pause, or refused to
CACHE_NOT_RESET = "cache_not_reset"  # a prefix cache may still hold what older weights computed
CACHE_STALE = "cache_stale"  # the server is known to have such a cache, and calls would use it
NO_MODEL_SERVER = "no_model_server"  # every model server is outdated
EVERY_SERVER = "*"  # in `WeightsState.outdated`

OutdatedCause = Literal["refused", "reverted", "missed"]
CAUSES: Mapping[OutdatedCause, str] = {
    "refused": "has refused connections, as in a restart",
    "reverted": "has reported an older version of the weights, as after a restart",
    "missed": "has missed the last weight update, or restarted since",
}


@frozen(kw_only=True)
class BeforeUpdate(wire.Control):
    """Announce that the trainer's block, which may update the weights, is about to run.

    Attributes:
        wait_for_tools: Whether stateless tools are still working, and may be using the model (U6).
    """

    wait_for_tools: bool = False


@frozen(kw_only=True)
class NewWeights(wire.Control):
    """Label the model calls that begin from now on with this version (U8)."""

    policy_version: int


@frozen(kw_only=True)
class CheckModels(wire.Control):
    """Ask which model servers may lack the weights of the trainer's last push (U13).

    Attributes:
        checks_all: Whether to check now that the others still take connections.
    """

    checks_all: bool = False


@frozen
class OutdatedServer:
    """A model server that gets no calls until the next push.

    Attributes:
        responds: Whether it has just been found to be up, so that a push can reach it.
    """

    name: str
    cause: OutdatedCause
    responds: bool


@frozen
class ModelsReport:
    """The response to `CheckModels`.

    Attributes:
        push: The value of `WeightsState.push` that it is about.
        is_blocked: Whether calls wait, and every model server is outdated.
    """

    push: str = ""
    outdated: tuple[OutdatedServer, ...] = ()
    is_blocked: bool = False


@frozen(kw_only=True)
class WeightsState:
    """What the trainer knows about the weights in the model servers (U9).

    Every message of the trainer and every model call carries the newest one in a header, so a
    restarted server has it before it labels a token.

    Attributes:
        fence: The pause or restore during which this state began.
        change: Counts the states that have the same fence.
        version: The version of the weights, UNKNOWN_VERSION, or None if the job never set one.
        paused: The pause of `fence` holds the rollouts, so the weights may change at any moment.
        checkpoint_version: After a restore, the version that the restored checkpoint has.
        frozen: A pause has frozen the model servers, and not every policy server has confirmed a
            release since (U6).
        push: Names the last update of this trainer process that set a version, or is "".
        outdated: The `server_key` of each model server that is known to lack that push (U13).
    """

    fence: Fence
    change: int = 0
    version: int | None = None
    paused: bool = False
    checkpoint_version: int | None = None
    frozen: bool = False
    push: str = ""
    outdated: tuple[str, ...] = ()

    def is_outdated(self, server: str) -> bool:
        """Return whether the model server with this name is among `outdated`."""
        return EVERY_SERVER in self.outdated or server_key(server) in self.outdated

    def encoded(self) -> str:
        """Return the state as JSON text, for an HTTP header or a file."""
        return msgspec.json.encode(self).decode()

    @classmethod
    def decoded(cls, text: str | bytes) -> WeightsState | None:
        """Parse the output of `encoded`, or return None if the text is not valid."""
        try:
            state = msgspec.json.decode(text, type=cls)
        except ValueError:
            return None
        return state if UNKNOWN_VERSION <= (state.version or 0) < 1 << 63 else None

    def follows(self, other: WeightsState | None) -> bool:
        """Return whether this state replaces `other`, because it is newer or of another job."""
        if other is None or other.fence.root != self.fence.root:
            return True
        return (self.fence, self.change) > (other.fence, other.change)


def server_key(name: str) -> str:
    """Shorten a model server's name, since a header may have to list hundreds."""
    return f"{zlib.crc32(name.encode()):08x}"


def pause_id(fence: Fence) -> str:
    """Format a pause's id as text, such as "3.7".

    An evaluation run that starts during the pause carries this id, so the pause does not block it.
    """
    return f"{fence.incarnation}.{fence.sequence}"
