"""The coordinator of a `Job`, whose servers are all quiesce's own and have a supervisor."""

from __future__ import annotations

import asyncio
import contextlib
from collections import Counter
from collections.abc import Awaitable, Callable, Mapping, Sequence
from itertools import cycle, filterfalse

import httpx
from attrs import field, frozen

from quiesce.fsm.ports.outcome import Refused, Unavailable
from quiesce.fsm.ports.store import Fence
from quiesce.participants.gym.client.actor import GymCoordinator
from quiesce.participants.gym.client.client import (
    GymServer,
    gather_refusals,
)
from quiesce.participants.gym.client.failover import LoggedSessions
from quiesce.participants.gym.client.fan_out import FanOut
from quiesce.participants.gym.client.health import CHECK_TIMEOUT_S
from quiesce.participants.gym.protocol import recovery, replays, weights, wire

COMPARE_TIMEOUT_S = 0.5
BACKLOG_TIMEOUT_S = 20.0
POLICY_TRIES = 20
CHECK_MODELS_TIMEOUT_S = 10.0  # A policy server waits up to 5 s for a model server.
SYNC_RELAY_SHARE = 0.75  # A server may take half of its time to save its sandboxes.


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
    fan_out: FanOut | None = None


class JobCoordinator(GymCoordinator):
    """Adds the requests by which a job paces its rollouts, syncs its log and shows its progress."""

    def __init__(self, settings: CoordinatorSettings) -> None:
        super().__init__(
            settings.servers,
            settings.token,
            run_token=settings.token,
            transport=settings.transport,
            fan_out=settings.fan_out,
        )
        self._liveness.is_busy = settings.is_busy
        policies = [policy.name for policy in self._client.of("policy")]
        self._policies = cycle(policies)
        self._quick_policy = ""
        self._synced: dict[str, wire.Report] = {}  # the last response of each server

    def allow_any_absence(self, fence: Fence, limit_s: float) -> None:
        """Let this save continue without the servers that take longer than `limit_s`."""
        members = self._liveness.members(fence)
        self._attendance.begin(fence, members, min(limit_s, CHECK_TIMEOUT_S))

    async def find_blocked(self, limit_s: float) -> list[str]:
        """Return the servers that do not respond within `limit_s`."""
        return await self._attendance.find_blocked(sorted(self._liveness.present()), limit_s)

    async def sync_log(
        self, message: recovery.SyncLog, *, is_save: bool, needs_all: bool = False
    ) -> list[wire.Report]:
        """Have the servers bring the log up to date, and return the last report of each.

        Raises:
            Refused: A server has failed, and the save `needs_all`.
        """

        async def sync(server: GymServer) -> None:
            self._synced[server.name] = await self._client.post_for_report(
                server, recovery.SYNC_LOG, message, message.timeout_s
            )

        async def sync_all() -> None:
            servers = self._liveness.members(message.fence if is_save else None)
            messages = dict.fromkeys(filterfalse(self._liveness.is_silent, servers), message)
            wait_s = SYNC_RELAY_SHARE * message.timeout_s
            relayed = await self._client.relay(recovery.SYNC_LOG, messages, wait_s)
            self._synced |= relayed
            calls = {name: sync(server) for name, server in servers.items() if name not in relayed}
            for refusal in (await gather_refusals(calls)).values():
                raise refusal

        with contextlib.suppress(*(() if needs_all else (Refused,))):
            await self._attendance.run(message.fence, sync_all)
        return [self._synced[name] for name in self._liveness.present() if name in self._synced]

    async def count_waiting_calls(self) -> Counter[str]:
        """Add up the status counts of the agent servers that respond promptly."""
        return await self._status_counts("agent")

    async def check_models(self, *, checks_all: bool) -> list[weights.ModelsReport]:
        """Return what the policy servers that respond know of the model servers' weights (U13)."""
        reports = list[weights.ModelsReport]()
        message = weights.CheckModels(
            fence=Fence("none", 0, 0),
            label="check_models",
            timeout_s=CHECK_MODELS_TIMEOUT_S,
            checks_all=checks_all,
        )

        async def check(server: GymServer) -> None:
            report = await self._client.post(
                server, weights.CHECK_MODELS, message, weights.ModelsReport, message.timeout_s
            )
            reports.append(report)

        await gather_refusals({it.name: check(it) for it in self._liveness.of("policy")})
        return reports

    async def spread_weights_state(self) -> None:
        """Send the announced state now. Agent servers pass it on to a restarted policy server."""
        await asyncio.gather(self._status_counts("policy"), self._status_counts("agent"))

    def recall_from_log(self, sessions: LoggedSessions) -> None:
        """Send servers their logged sessions in each restore and recall (F14)."""
        self._failover.logged_sessions = sessions

    async def send_logged(self, server: str, lines: str) -> None:
        """Send a server lines of the log that its next run needs. That run reports any outage."""
        with contextlib.suppress(Unavailable):
            await self._failover.send_logged(self._client.servers[server], recovery.Logged(lines))

    async def replay(
        self, server: str, message: replays.FinishedGroups, timeout_s: float
    ) -> Mapping[str, str]:
        """Return how these finished rollouts end in a replay that sends nothing. Raises Refused."""
        target = self._client.servers[server]
        response = await self._client.post(
            target, replays.ROUTE, message, replays.Outcomes, timeout_s
        )
        return response.by_rollout

    async def restore_logged_sessions(self) -> None:
        """Have the servers stage their logged sessions, for the restore that holds them (F14.7)."""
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
