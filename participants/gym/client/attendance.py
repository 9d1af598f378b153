"""Lets a pause, or a job's save, continue without servers whose event loops are blocked (L17).

Such a server is *absent*. If the others are held, so is it, as soon as it responds.
"""

from __future__ import annotations

import asyncio
import contextlib
import math
from collections import defaultdict
from collections.abc import Callable, Collection, Coroutine, Iterable
from typing import Any

from attrs import define, evolve

from quiesce.fsm.ports.outcome import Refused, Unavailable
from quiesce.fsm.ports.store import Fence
from quiesce.fsm.running.timing import now_s
from quiesce.participants.gym.client.client import GymClient, cancel_all
from quiesce.participants.gym.client.health import Liveness
from quiesce.participants.gym.protocol import weights, wire

PROMPT_S = 0.25  # the shortest time that a server gets to respond
RELEASE_WAIT_S = 0.02  # for a server that is likely to block as soon as it is released
PROBE_TIMEOUT_S = 10.0
LATE_TIMEOUT_S = 3600.0  # A request stays open for as long as its server may be blocked.
SUSPECT_S = 60.0  # how long a server that was blocked is expected to block again
SLICES = 5


@define
class _Responsiveness:
    """What is known about how promptly one server responds.

    Attributes:
        late_at_s: When it was last found to be blocked.
        late_hold: Holds the server, apart from the others, once it responds.
    """

    late_at_s: float = -math.inf
    probe: asyncio.Task[Any] | None = None
    late_hold: asyncio.Task[None] | None = None


class Attendance:
    """Decides which servers are absent from an operation."""

    def __init__(self, client: GymClient, liveness: Liveness) -> None:
        self._client = client
        self._liveness = liveness
        self._servers = defaultdict[str, _Responsiveness](_Responsiveness)
        self._tasks = set[asyncio.Task[Any]]()
        # The fields below describe the newest operation that allows absence.
        self._fence: Fence | None = None
        self._limit_s = PROMPT_S
        self._optional = set[str]()
        self._absent = set[str]()
        self._prepare: wire.Prepare | None = None  # set once the other servers are held
        self._released = asyncio.Event()

    # -- who takes part ------------------------------------------------------------------------

    def begin(self, fence: Fence, optional: Iterable[str], limit_s: float) -> None:
        """Let this operation continue without those optional servers that exceed `limit_s`."""
        if fence == self._fence:
            return
        self._released.set()
        self._released = asyncio.Event()
        self._fence = fence
        self._absent = set()
        self._prepare = None
        self._limit_s = limit_s
        self._optional = set(optional)
        self.excuse(filter(self.is_blocked, self._optional))

    def optional(self, fence: Fence) -> set[str]:
        """Return the servers that take part in this operation, but that it can do without."""
        return self._optional if fence == self._fence else set()

    def absent(self, fence: Fence | None) -> set[str]:
        return self._absent if fence == self._fence else set()

    def excuse(self, names: Iterable[str]) -> None:
        """Continue the current operation without these servers."""
        assert self._fence is not None
        new = {*names} - self._absent
        self._absent |= new
        self._optional -= self._absent
        self._liveness.exclude(self._fence, self._absent)
        if self._prepare is not None:
            self._start_late_holds(new, self._prepare)

    def is_blocked(self, name: str) -> bool:
        """Return whether the server was late, and has still not responded."""
        server = self._servers[name]
        return _is_running(server.probe) and not self._liveness.has_responded(
            name, server.late_at_s
        )

    def is_suspect(self, name: str) -> bool:
        """Return whether the server was blocked recently."""
        return now_s() - self._servers[name].late_at_s < SUSPECT_S

    async def run[T](self, fence: Fence, step: Callable[[], Coroutine[Any, Any, T]]) -> T:
        """Run a step that is safe to repeat, and start it again without blocked servers."""
        while self.optional(fence):
            task = asyncio.create_task(step())
            watcher = asyncio.create_task(self._until_blocked())
            try:
                await asyncio.wait([task, watcher], return_when=asyncio.FIRST_COMPLETED)
                if task.done() and not isinstance(task.exception(), Unavailable):
                    return await task
                blocked = await (
                    self.find_blocked(sorted(self._optional), self._limit_s)
                    if task.done()
                    else watcher
                )
                if not blocked:
                    return task.result()
                self.excuse(blocked)
            finally:
                await cancel_all([task, watcher])
        return await step()

    async def _until_blocked(self) -> list[str]:
        """Wait until optional servers are blocked. A quick step causes no request here."""
        pause_s = PROMPT_S / 2
        expected = set(self._optional)
        while True:
            since_s = now_s()
            await asyncio.sleep(pause_s)
            if excused := expected & self._absent:  # A renewal may run beside the step.
                return sorted(excused)
            quiet = [
                n for n in sorted(self._optional) if not self._liveness.has_responded(n, since_s)
            ]
            if blocked := await self.find_blocked(quiet, self._limit_s):
                return blocked
            pause_s = self._limit_s

    async def find_blocked(self, names: Collection[str], limit_s: float) -> list[str]:
        """Ping these servers, and return those that do not respond within `limit_s`."""
        since_s = now_s()
        await _wait([self._probe(name) for name in names], limit_s)
        blocked = [name for name in names if not self._liveness.has_responded(name, since_s)]
        for name in blocked:
            self._servers[name].late_at_s = now_s()
        return blocked

    def _probe(self, name: str) -> asyncio.Task[Any]:
        """Return a ping of this server that is in flight."""
        server = self._servers[name]
        if server.probe is None or not self.is_blocked(name):
            address = self._client.servers[name]
            server.probe = self.detach(self._client.capabilities(address, PROBE_TIMEOUT_S))
        return server.probe

    # -- holds of absent servers ---------------------------------------------------------------

    def after_prepare(self, message: wire.Prepare) -> None:
        """Have absent servers held as soon as they respond, or they would call the model."""
        if message.fence == self._fence:
            self._prepare = message
            self._start_late_holds(self._absent, message)

    def _start_late_holds(self, names: Iterable[str], message: wire.Prepare) -> None:
        for name in sorted(names):
            self.cancel_late_hold(name)
            hold = self._hold_late(name, message, self._released)
            self._servers[name].late_hold = self.detach(hold)

    async def _hold_late(self, name: str, message: wire.Prepare, released: asyncio.Event) -> None:
        """Hold a server until `released` is set."""
        control: dict[str, Any] = {
            "fence": message.fence,
            "label": message.label,
            "timeout_s": message.timeout_s,
        }
        with contextlib.suppress(Refused):
            await self._send(name, f"{wire.CHECKPOINT}/prepare", message)
            drain = evolve(wire.Drain(**control), timeout_s=0.0)
            await self._send(name, f"{wire.CHECKPOINT}/drain", drain)
            if self._client.servers[name].kind == "agent":
                with contextlib.suppress(Refused):  # The route is optional.
                    await self._send(name, weights.STOP_CLOCKS, wire.Control(**control))
            renewal = wire.Renew(**control, lease_s=message.lease_s)
            while not released.is_set():
                await self._send(name, f"{wire.CHECKPOINT}/renew", renewal)
                with contextlib.suppress(TimeoutError):
                    await asyncio.wait_for(released.wait(), message.lease_s / 3)
        await self._send(name, f"{wire.CHECKPOINT}/resume", wire.Release(**control))

    def cancel_late_hold(self, name: str) -> None:
        """Forget a server's late hold, because it is sent a newer one with its own release."""
        server = self._servers[name]
        if server.late_hold is not None:
            server.late_hold.cancel()
        server.late_hold = None

    def release_absent(self, message: wire.Release, notified: Collection[str]) -> None:
        """End the holds of absent servers, without waiting. `notified` were sent a prepare."""
        if message.fence != self._fence:
            return
        self._released.set()
        for name in sorted(self._absent.intersection(notified)):
            server = self._servers[name]
            if not _is_running(server.late_hold):
                self.detach(self._send(name, f"{wire.CHECKPOINT}/resume", message))

    async def release(self, name: str, request: Coroutine[Any, Any, None]) -> None:
        """Wait briefly for a release, since the work that it resumes may block the response."""
        task = self.detach(request)
        await _wait([task], RELEASE_WAIT_S if self.is_suspect(name) else PROMPT_S)
        if task.done():
            task.result()
        else:
            self.detach(self.find_blocked([name], PROMPT_S))

    async def _send(self, name: str, route: str, message: wire.Control) -> None:
        address = self._client.servers[name]
        await self._client.post_for_report(address, route, message, LATE_TIMEOUT_S)

    def detach[T](self, work: Coroutine[Any, Any, T]) -> asyncio.Task[T]:
        """Run a request in the background. If it fails, a newer fence or the lease ends a hold."""
        task = asyncio.create_task(work)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)
        task.add_done_callback(lambda done: done.cancelled() or done.exception())
        return task

    async def aclose(self) -> None:
        await cancel_all(self._tasks)


def _is_running(task: asyncio.Task[Any] | None) -> bool:
    return task is not None and not task.done()


async def _wait(tasks: Collection[asyncio.Task[Any]], limit_s: float) -> None:
    """Wait for tasks in slices, so that a stall of this process is not blamed on a server."""
    for _ in range(SLICES):
        if running := list(filter(_is_running, tasks)):
            await asyncio.wait(running, timeout=limit_s / SLICES)
