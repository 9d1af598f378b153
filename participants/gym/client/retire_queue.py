"""Tells policy and resource servers which rollouts are over, so that they forget them."""

from __future__ import annotations

import asyncio
import contextlib
from collections import defaultdict, deque
from collections.abc import Collection

from quiesce.fsm.ports.outcome import Refused
from quiesce.participants.gym.client.client import GymClient, cancel_all
from quiesce.participants.gym.client.health import Liveness
from quiesce.participants.gym.protocol import placement, wire

TIMEOUT_S = 60.0
MAX_WAITING = 1000  # queued messages per server; beyond that the oldest are dropped


class RetireQueue:
    """Tells servers in the background to forget ended rollouts, one message at a time each.

    Delivery is best effort. The controller's next reconciliation repeats what was missed.
    """

    def __init__(self, client: GymClient, liveness: Liveness) -> None:
        self._client, self._liveness = client, liveness
        called = (name for name, server in client.servers.items() if server.kind != "agent")
        self._services = tuple(placement.services(called).values())
        self._waiting = defaultdict[str, deque[wire.Retire]](lambda: deque(maxlen=MAX_WAITING))
        self._tasks: dict[str, asyncio.Task[None]] = {}

    def enqueue(self, rollouts: Collection[str], incarnation: int) -> None:
        """Queue a "forget these rollouts" message for each replica that may hold their state.

        If a service has ever lost a replica, all of its remaining replicas get the message.
        `incarnation` counts the trainer's starts and restores; runs of a later one are not
        affected.
        """
        at_home = defaultdict[str, list[str]](list)
        for replicas in self._services:
            if placement.service_of(replicas[0]) in self._liveness.ever_lost and rollouts:
                at_home |= {name: [*rollouts] for name in {*replicas} - self._liveness.lost}
                continue
            for rollout_id in rollouts:
                at_home[placement.home(rollout_id, replicas)].append(rollout_id)
        for name, ids in at_home.items():
            message = wire.Retire(incarnation=incarnation, rollouts=tuple(ids))
            self._waiting[name].append(message)
            task = self._tasks.get(name)
            if task is None or task.done():
                self._tasks[name] = asyncio.create_task(self._send_all(name))

    async def _send_all(self, name: str) -> None:
        """Send this server's queued messages in order, ignoring failures."""
        server, waiting = self._client.servers[name], self._waiting[name]
        while waiting:
            with contextlib.suppress(Refused):
                await self._client.post_for_report(
                    server, wire.RETIRE, waiting.popleft(), TIMEOUT_S
                )

    async def aclose(self) -> None:
        """Stop sending, and drop the queued messages."""
        await cancel_all(self._tasks.values())
