"""Learns which servers have got SIGTERM, and keeps them serving until they are released (S21).

Each server that supports this has one request open, so nothing is sent while all is well.
"""

from __future__ import annotations

import asyncio
import contextlib
import math
from collections.abc import Iterable, Mapping

from attrs import frozen

from quiesce.fsm.ports.outcome import Refused
from quiesce.fsm.running.timing import now_s
from quiesce.participants.gym.client.client import GymClient, cancel_all
from quiesce.participants.gym.client.health import Liveness
from quiesce.participants.gym.protocol import shutdown, wire

MIN_RETRY_S, MAX_RETRY_S = 0.1, 10.0
RELEASE_TIMEOUT_S = 1.0


@frozen
class Shutdowns:
    """The state of the servers that delay their shutdown and are not declared lost.

    Attributes:
        left_s: How much longer each server that got SIGTERM waits, by name.
        others: How many have not got it.
    """

    left_s: Mapping[str, float]
    others: int


class ShutdownWatcher:
    """Watches one coordinator's servers for SIGTERM."""

    def __init__(self, client: GymClient, liveness: Liveness) -> None:
        self._client, self._liveness = client, liveness
        self._supported = set[str]()
        self._tasks: dict[str, asyncio.Task[None]] = {}
        self._watch_calls = 0
        self._end_s: dict[str, float] = {}  # when each server that got SIGTERM stops waiting
        self._signalled = asyncio.Event()

    def note(self, name: str, resumed: wire.Report) -> None:
        """Record from a server's response to a resume whether it can be watched."""
        if resumed.delays_shutdown:
            self._supported.add(name)
            self._start(name)

    async def watch(self) -> None:
        """Watch the servers until cancelled, and then release them."""
        self._watch_calls += 1
        try:
            for name in self._supported:
                self._start(name)
            await asyncio.Future()
        finally:
            self._watch_calls -= 1
            if not self._watch_calls:
                await self.aclose()

    async def shutdowns(self, *, wait: bool) -> Shutdowns:
        """Return the servers' state. With `wait`, first wait until one has got SIGTERM."""
        while wait and not self._end_s:
            self._signalled.clear()
            await self._signalled.wait()
        left_s = {name: end_s - now_s() for name, end_s in self._end_s.items()}
        present = self._supported & self._liveness.present().keys()
        return Shutdowns(left_s, len(present - left_s.keys()))

    async def release(self, names: Iterable[str]) -> None:
        """Let those of these servers exit that have got SIGTERM."""
        ours = [name for name in names if self._end_s.pop(name, None) is not None]
        await asyncio.gather(*map(self._release, ours))

    async def aclose(self) -> None:
        tasks, self._tasks = self._tasks, {}
        await cancel_all(tasks.values())
        # Disconnecting is not enough, because a forked data loader may hold a copy of the socket.
        await asyncio.gather(*map(self._release, tasks))

    def _start(self, name: str) -> None:
        if self._watch_calls and (name not in self._tasks or self._tasks[name].done()):
            self._tasks[name] = asyncio.create_task(self._watch_server(name))

    async def _watch_server(self, name: str) -> None:
        """Keep a request open to the server, also across its restarts."""
        retry_s = MIN_RETRY_S
        while name in self._client.servers:
            began_s = now_s()
            try:
                await self._watch_process(name)
            except Refused as refusal:  # Health checks report a server that is down.
                if refusal.code == wire.NO_ROUTE:
                    break
            was_up = now_s() - began_s > MAX_RETRY_S
            retry_s = MIN_RETRY_S if was_up else min(2 * retry_s, MAX_RETRY_S)
            await asyncio.sleep(retry_s)
        self._supported.discard(name)

    async def _watch_process(self, name: str) -> None:
        """Wait until the server gets SIGTERM, and then until it stops waiting."""
        # The second request gets the current time left: the trainer may have blocked this loop.
        if not (await self._send(name, "watch") and (left_s := await self._send(name, "watch"))):
            return
        if name in self._liveness.lost:  # No save needs it, as after a hand-over.
            await self._release(name)
            return
        self._end_s[name] = now_s() + left_s
        self._signalled.set()
        try:
            await self._send(name, "stay", left_s)
        finally:
            self._end_s.pop(name, None)

    async def _release(self, name: str) -> None:
        with contextlib.suppress(Refused):  # It has exited, or does when its grace period ends.
            await self._send(name, "release", RELEASE_TIMEOUT_S)

    async def _send(
        self, name: str, action: shutdown.ShutdownAction, timeout_s: float = math.inf
    ) -> float:
        """Send the action, and return how much longer the server waits."""
        if (server := self._client.servers.get(name)) is None:
            return 0.0
        message = shutdown.DelayShutdown(action=action)
        response = await self._client.post(
            server, shutdown.ROUTE, message, shutdown.GraceLeft, timeout_s
        )
        return response.left_s
