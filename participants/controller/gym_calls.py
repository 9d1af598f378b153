"""What the controller asks of Gym."""

from __future__ import annotations

from collections.abc import Awaitable, Mapping, Sequence
from typing import Protocol, TypeVar

from quiesce.fsm.ports.outcome import Refused
from quiesce.participants.gym.protocol.recovery import Outlook
from quiesce.participants.gym.protocol.wire import Finished, RunReply, RunRequest

T = TypeVar("T")


class GymCalls(Protocol):
    """The NemoGym actor, for the controller. Raises Refused(code) and Unavailable."""

    async def agents(self) -> Sequence[str]: ...
    async def run_rollout(self, server_name: str, request: RunRequest) -> RunReply: ...
    async def acknowledge(
        self, results: Sequence[Finished], timeout_s: float, incarnation: int
    ) -> None: ...
    async def retire(self, rollouts: Sequence[str], timeout_s: float, incarnation: int) -> None: ...


class Recovers(Protocol):
    """What the actor has besides. Whatever stands in for it may leave these out."""

    async def recover(self) -> Outlook: ...
    async def outlook(self) -> Outlook: ...


class Reconciles(Protocol):
    """Optional too. Without these, what a server was not told to forget stays there."""

    async def inventory(self, timeout_s: float, incarnation: int) -> dict[str, tuple[str, ...]]: ...
    async def retire_on(
        self, rollouts: Mapping[str, Sequence[str]], timeout_s: float, incarnation: int
    ) -> None: ...


async def answer_of(call: Awaitable[T]) -> T:
    """Raises Refused whatever went wrong: an odd answer to one call is no bug of the job."""
    try:
        return await call
    except Refused:
        raise
    except Exception as error:
        raise Refused("no_answer", repr(error)) from error
