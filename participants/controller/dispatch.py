"""How the controller sends rollouts to Gym: when, to which server, and through which calls."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Coroutine, Mapping, Sequence
from typing import Any, Protocol

from quiesce.fsm.ports.outcome import Refused
from quiesce.participants.controller.ledger import LedgerEntry
from quiesce.participants.controller.loader import Loader
from quiesce.participants.gym.protocol.ends import SANDBOX
from quiesce.participants.gym.protocol.placement import home, service_of
from quiesce.participants.gym.protocol.recovery import Outlook
from quiesce.participants.gym.protocol.wire import ResultRef, RunReply, RunRequest
from quiesce.util.errors import BadValue

Route = Callable[[Mapping[str, Any]], str]
NO_ANSWER = "no_answer"  # The reason for a start-over when the server did not respond.


class ChangeNotifier:
    """Wakes all tasks that wait for a change.

    Call `next_event()` before checking the state, and wait on its event afterwards. That way no
    notification in between is lost.
    """

    def __init__(self) -> None:
        self._event = asyncio.Event()

    def next_event(self) -> asyncio.Event:
        """Return the event that the next `notify` sets."""
        return self._event

    def notify(self) -> None:
        """Wake all tasks that are waiting for a change."""
        event, self._event = self._event, asyncio.Event()
        event.set()


class DispatchGate:
    """Controls whether work may be sent. An open gate can still exclude some servers.

    Waiting on it holds no resource, so a wait can be cancelled safely.
    """

    def __init__(self) -> None:
        self._notifier = ChangeNotifier()
        self.closed = True
        self._unavailable: frozenset[str] = frozenset()

    def close(self) -> None:
        """Stop work from being sent to any server."""
        self.closed = True
        self._notifier.notify()

    def open(self, unavailable: frozenset[str] = frozenset()) -> None:
        """Allow work to be sent to all servers except those named in `unavailable`."""
        self.closed, self._unavailable = False, unavailable
        self._notifier.notify()

    @property
    def excluded(self) -> frozenset[str]:
        """The servers that get no work although the gate is open."""
        return frozenset() if self.closed else self._unavailable

    async def wait_excluding(self) -> None:
        """Wait until the gate is open and excludes at least one server."""
        while not self.excluded:
            await self._notifier.next_event().wait()

    def admit(self, server: str) -> None:
        """Stop excluding this server."""
        if server in self._unavailable:
            self._unavailable -= {server}
            self._notifier.notify()

    def allows(self, server: str) -> bool:
        """Return whether work may be sent to this server now."""
        return not self.closed and server not in self._unavailable

    async def wait_for_server(self, *servers: str) -> str:
        """Wait until work may be sent to one of these servers, and return the first such server.

        The result holds only at the moment of return, so send immediately.
        """
        while not (allowed := [server for server in servers if self.allows(server)]):
            await self._notifier.next_event().wait()
        return allowed[0]

    async def wait_open(self) -> None:
        """Wait until the gate is open."""
        while self.closed:
            await self._notifier.next_event().wait()

    async def while_open(self, work: Coroutine[Any, Any, object]) -> None:
        """Run `work`, but cancel it if the gate closes.

        A save or restore closes the gate, and needs the servers' state to stay unchanged (S4).
        """
        working, stopped = asyncio.create_task(work), asyncio.create_task(self.wait_closed())
        try:
            await asyncio.wait({working, stopped}, return_when=asyncio.FIRST_COMPLETED)
        finally:
            working.cancel()
            stopped.cancel()
            await asyncio.gather(working, stopped, return_exceptions=True)

    async def wait_closed(self) -> None:
        """Wait until the gate is closed."""
        while not self.closed:
            await self._notifier.next_event().wait()


class GymCalls(Protocol):
    """The `GymCoordinator` methods that the controller needs. They raise Refused or Unavailable."""

    async def agents(self) -> Sequence[str]:
        """Return the names of the agent servers."""

    async def run_rollout(self, server_name: str, request: RunRequest) -> RunReply:
        """Run one rollout on this agent server, and return its reply."""

    async def acknowledge(
        self, results: Sequence[ResultRef], timeout_s: float, incarnation: int
    ) -> None:
        """Tell the agent servers to delete these results, which the trainer has stored."""

    async def retire(self, rollouts: Sequence[str], timeout_s: float, incarnation: int) -> None:
        """Cancel these rollouts on the servers, because their group was dropped."""


class RecoveryCalls(Protocol):
    """Optional `GymCoordinator` methods for recovery from lost servers."""

    async def recover(self) -> Outlook:
        """Check the servers' health, and load lost servers' saved state into their replicas."""

    async def outlook(self) -> Outlook:
        """Return what is known about the servers' health, without making any request."""


class CleanupCalls(Protocol):
    """Optional `GymCoordinator` methods that find and delete server state of ended rollouts."""

    async def inventory(self, timeout_s: float, incarnation: int) -> dict[str, tuple[str, ...]]:
        """Return the ids of the rollouts that each server has state for, by server name.

        `incarnation` is the trainer's start number, which grows at each start or restore.
        """

    async def retire_on(
        self, rollouts: Mapping[str, Sequence[str]], timeout_s: float, incarnation: int
    ) -> None:
        """Have each server forget the rollouts that are listed under its name."""


async def call_gym[T](call: Awaitable[T]) -> T:
    """Await a call to Gym, and convert any error to `Refused`.

    An unexpected response to one call must not be treated as a bug that ends the job.
    """
    try:
        return await call
    except Refused:
        raise
    except Exception as error:
        raise Refused("no_answer", repr(error)) from error


def candidates(
    entry: LedgerEntry, servers: Sequence[str], route: Route | None, loader: Loader
) -> Sequence[str]:
    """Return the agent servers that may take this run, best first.

    A run that continues earlier turns must stay on its server. A run that starts from the prompt
    may use any server that suits its task. Without that fallback, one dead server would fail every
    group, because each group's rollouts are spread over the servers.
    """
    if not entry.starts_fresh:
        return (entry.server,)
    if route is not None:
        servers = _replicas_for_task(loader.task(entry.prompt), route, servers)
    own = entry.server if entry.server in servers else home(entry.rollout_id, servers)
    first = servers.index(own) + (entry.reason == NO_ANSWER)
    first += entry.reason == SANDBOX  # Sandboxes may be failing on only one host.
    return (*servers[first:], *servers[:first])


def _replicas_for_task(task: Mapping[str, Any], route: Route, servers: Sequence[str]) -> list[str]:
    """Return the replicas of the agent that `route` names, or raise `BadValue` (W39)."""
    try:
        agent = route(task)
    except Exception as error:
        raise BadValue("route(task)", f"raised {error!r}") from error
    if replicas := [server for server in servers if service_of(server) == agent]:
        return replicas
    agents = ", ".join(sorted(set(map(service_of, servers))))
    raise BadValue("route(task)", f"returned {agent!r}, but the agents are {agents}")
