"""The coordinator of a `Job`, whose servers are all quiesce's own and have a supervisor."""

from __future__ import annotations

import contextlib
from collections import Counter
from collections.abc import Awaitable, Callable, Sequence
from itertools import cycle

import httpx
from attrs import field, frozen

from quiesce.fsm.ports.outcome import Refused, Unavailable
from quiesce.fsm.ports.store import Fence
from quiesce.participants.gym.client.actor import GymCoordinator
from quiesce.participants.gym.client.client import (
    FileTransfer,
    GymServer,
    gather_refusals,
)
from quiesce.participants.gym.client.failover import LoggedSessions
from quiesce.participants.gym.client.fan_out import FanOut
from quiesce.participants.gym.client.policy_index import PolicyIndex
from quiesce.participants.gym.protocol import recovery, wire

COMPARE_TIMEOUT_S = 0.5
BACKLOG_TIMEOUT_S = 20.0
POLICY_TRIES = 20


@frozen(kw_only=True)
class CoordinatorSettings:
    """How a job reaches its servers. `GymCoordinator` describes the other fields.

    Attributes:
        token: The bearer token of both the control routes and POST /run.
        is_busy: Asks a server's supervisor whether the server is alive but blocked.
    """

    servers: Sequence[GymServer]
    token: str = field(repr=False)
    is_busy: Callable[[str], Awaitable[bool]] | None = None
    transport: httpx.AsyncBaseTransport | None = None
    transfer: FileTransfer | None = None
    fan_out: FanOut | None = None


class JobCoordinator(GymCoordinator):
    """Adds the requests by which a job paces its rollouts, skips saves and shows its progress."""

    def __init__(self, settings: CoordinatorSettings) -> None:
        super().__init__(
            settings.servers,
            settings.token,
            run_token=settings.token,
            transport=settings.transport,
            transfer=settings.transfer,
            fan_out=settings.fan_out,
        )
        self._liveness.is_busy = settings.is_busy
        policies = [policy.name for policy in self._client.of("policy")]
        # Tell each policy server only of its own rollouts, as all agents are quiesce's.
        self._index = PolicyIndex(policies, by_home=True)
        self._policies = cycle(policies)
        self._quick_policy = ""
        self._last_changed = ""

    async def is_unchanged(self, saved: Fence) -> bool:
        """Return whether every server promptly confirms that it is as this save found it (S7)."""
        names = list(self._liveness.present())
        if self._failover.writers.keys() != {*names} or any(
            map(self._attendance.is_blocked, names)
        ):
            return False
        message = wire.Control(fence=saved, label="status", timeout_s=COMPARE_TIMEOUT_S)
        # A busy job needs only one request, to the server that had changed the last time.
        names.sort(key=self._last_changed.__ne__)
        for wave in names[:1], names[1:]:
            try:
                reports = await self._operate_all("status", wave, message)
            except Refused:
                return False
            for name, report in reports.items():
                if not report.is_unchanged:
                    self._last_changed = name
                    return False
        return True

    async def count_waiting_calls(self) -> Counter[str]:
        """Add up the status counts of the agent servers that respond promptly."""
        return await self._status_counts("agent")

    async def saves_partial_replies(self) -> bool:
        """Return False if every policy server is known to save nothing of an unfinished reply."""
        counts = await self._status_counts("policy")
        return counts[wire.WITHOUT_TOKEN_MODE] < len(self._liveness.of("policy"))

    def recall_from_log(self, sessions: LoggedSessions) -> None:
        """Send tools their logged sessions whenever they are told to read a snapshot's (F14)."""
        self._failover.logged_sessions = sessions

    async def send_logged(self, server: str, lines: str) -> None:
        """Send a server lines of the log that its next run needs. That run reports any outage."""
        with contextlib.suppress(Unavailable):
            await self._failover.send_logged(self._client.servers[server], recovery.Logged(lines))

    async def restore_logged_sessions(self) -> None:
        """Bring the tools' sessions up to the log. Call it before any run is sent (F14.7)."""
        await self._failover.restore_logged_sessions()

    async def _status_counts(self, kind: wire.Kind) -> Counter[str]:
        totals = Counter[str]()
        message = wire.Control(
            fence=Fence("none", 0, 0), label="status", timeout_s=COMPARE_TIMEOUT_S
        )

        async def add_counts(server: GymServer) -> None:
            route = f"{wire.CHECKPOINT}/status"
            report = await self._client.post(
                server, route, message, wire.WireReport, message.timeout_s
            )
            totals.update(report.counts)

        await gather_refusals(
            {server.name: add_counts(server) for server in self._liveness.of(kind)}
        )
        return totals

    async def until_responsive(self, agent: str) -> None:
        """Wait a limited time for a response from this agent server and from a policy server.

        Policy servers share the load evenly, so any one will do. One that hangs is passed over.
        """
        await self._responds(agent, BACKLOG_TIMEOUT_S)
        for _ in range(POLICY_TRIES):
            if await self._responds(self._quick_policy, BACKLOG_TIMEOUT_S / POLICY_TRIES):
                return
            self._quick_policy = next(self._policies, "")

    async def _responds(self, name: str, timeout_s: float) -> bool:
        server = self._client.servers.get(name)
        if server and name not in self._liveness.lost:
            with contextlib.suppress(Refused):
                await self._client.capabilities(server, timeout_s)
                return True
        return False
