"""The protocols through which the controller calls Gym."""

from __future__ import annotations

from collections.abc import Awaitable, Mapping, Sequence
from typing import Protocol, TypeVar

from quiesce.fsm.ports.outcome import Refused
from quiesce.participants.gym.protocol.recovery import Outlook
from quiesce.participants.gym.protocol.wire import Finished, RunReply, RunRequest

T = TypeVar("T")


class GymCalls(Protocol):
    """The `NemoGymActor` methods that the controller needs. They raise Refused or Unavailable."""

    async def agents(self) -> Sequence[str]:
        """Return the names of the agent servers."""

    async def run_rollout(self, server_name: str, request: RunRequest) -> RunReply:
        """Run one rollout on this agent server, and return its reply."""

    async def acknowledge(
        self, results: Sequence[Finished], timeout_s: float, incarnation: int
    ) -> None:
        """Tell the agent servers to delete these results, which the trainer has stored."""

    async def retire(self, rollouts: Sequence[str], timeout_s: float, incarnation: int) -> None:
        """Cancel these rollouts on the servers, because their group was dropped."""


class Recovers(Protocol):
    """Optional actor methods for recovery from lost servers. A substitute may omit them."""

    async def recover(self) -> Outlook:
        """Check the servers' health, and have the remaining ones load what lost ones had saved."""

    async def outlook(self) -> Outlook:
        """Return what is known about the servers' health, without making any request."""


class Reconciles(Protocol):
    """Optional actor methods for cleanup. Without them, a missed `retire` leaks server state."""

    async def inventory(self, timeout_s: float, incarnation: int) -> dict[str, tuple[str, ...]]:
        """Return the ids of the rollouts that each server has state for, by server name."""

    async def retire_on(
        self, rollouts: Mapping[str, Sequence[str]], timeout_s: float, incarnation: int
    ) -> None:
        """Have each server forget the rollouts that are listed under its name."""


async def answer_of(call: Awaitable[T]) -> T:
    """Await a call to Gym, and convert any error to `Refused`.

    An unexpected response to one call must not be treated as a bug that ends the job.
    """
    try:
        return await call
    except Refused:
        raise
    except Exception as error:
        raise Refused("no_answer", repr(error)) from error
