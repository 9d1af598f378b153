"""Lets a save or a pause continue without the servers whose event loops are blocked (L17).

Such a server is *absent*, and the new snapshot *carries* its part forward from the previous one.
"""

from __future__ import annotations

import asyncio
import contextlib
import math
from collections import defaultdict
from collections.abc import Callable, Collection, Coroutine, Iterable, Mapping
from typing import Any, Literal

from attrs import define, evolve, frozen

from quiesce.fsm.ports.outcome import Refused, Unavailable
from quiesce.fsm.ports.store import Fence, FileEntry
from quiesce.fsm.running.timing import now_s
from quiesce.participants.gym.client.client import GymClient, cancel_all
from quiesce.participants.gym.client.health import CHECK_TIMEOUT_S, Liveness
from quiesce.participants.gym.protocol import placement, weights, wire

Occasion = Literal["periodic", "requested", "deadline", "pause"]

PROMPT_S = 0.25  # the shortest time that a server gets to respond
RELEASE_WAIT_S = 0.02  # for a server that is likely to block as soon as it is released
PROBE_TIMEOUT_S = 10.0
LATE_TIMEOUT_S = 3600.0  # A request stays open for as long as its server may be blocked.
SUSPECT_S = 60.0  # how long a server that was blocked is expected to block again
MAX_CARRIES = 4  # After this many in a row, an agent server is held as soon as it responds.
MAX_EARLY_HOLD_S = 10.0
PATIENCE_DECAY = 0.95  # per snapshot
SLICES = 5


@frozen
class _SavedPart:
    """A server's part of the newest snapshot, and how many snapshots have carried it."""

    report: wire.Report
    written_at_s: float
    carries: int = 0


@define
class _Responsiveness:
    """What is known about how promptly one server responds.

    Attributes:
        late_at_s: When it was last found to be blocked.
        patience_s: The time that it gets to respond, if that is longer than the usual one.
        late_hold: Holds the server, apart from the others, once it responds.
        is_held: Whether that hold has begun.
    """

    late_at_s: float = -math.inf
    patience_s: float = 0.0
    probe: asyncio.Task[Any] | None = None
    late_hold: asyncio.Task[None] | None = None
    is_held: bool = False


class Attendance:
    """Decides which servers are absent from an operation, and remembers the parts to carry."""

    def __init__(self, client: GymClient, liveness: Liveness) -> None:
        self._client = client
        self._liveness = liveness
        self._servers = defaultdict[str, _Responsiveness](_Responsiveness)
        self._parts: dict[str, _SavedPart] = {}
        self._next_parts: dict[str, _SavedPart] = {}
        self._tasks = set[asyncio.Task[Any]]()
        self._released_at_s: float | None = None  # the end of the last save or restore
        self._interval_s = 0.0
        # The fields below describe the newest operation that allows absence.
        self._fence: Fence | None = None
        self._occasion: Occasion = "requested"
        self._limit_s = PROMPT_S
        self._optional = set[str]()
        self._absent = set[str]()
        self._prepare: wire.Prepare | None = None  # set once the other servers are held
        self._released = asyncio.Event()

    # -- who takes part ------------------------------------------------------------------------

    async def begin(self, fence: Fence, occasion: Occasion, limit_s: float) -> None:
        """Let this operation continue without servers that take longer than `limit_s`."""
        if fence == self._fence:
            return
        self._released.set()
        self._released = asyncio.Event()
        self._fence = fence
        self._occasion = occasion
        self._absent = set()
        self._prepare = None
        self._interval_s = 0.0 if self._released_at_s is None else now_s() - self._released_at_s
        self._limit_s = min(limit_s, CHECK_TIMEOUT_S)
        if occasion == "pause":
            members = self._liveness.members(fence).values()
            self._optional = {server.name for server in members if server.kind != "policy"}
        else:
            self._optional = self._liveness.members(fence).keys() & self.with_part()
        if occasion in ("periodic", "pause"):
            share_s = self._interval_s / 4 if occasion == "periodic" else 0.0
            self._limit_s = min(self._limit_s, max(PROMPT_S, share_s))
            self.excuse(filter(self.is_blocked, self._optional))
        if occasion == "periodic":
            self._optional -= {
                name for name in self._optional if self._servers[name].patience_s > CHECK_TIMEOUT_S
            }
            suspects = sorted(filter(self.is_suspect, self._optional))
            self.excuse(await self._roll_call(suspects))
            if suspects:  # Further waits would count as the save's cost, and make saves rarer.
                self.hurry()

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
        if self._prepare is not None and self._occasion == "pause":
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

    def is_held(self, name: str) -> bool:
        """Return whether the server is held already, and waits for the next save."""
        return self._servers[name].is_held

    async def run[T](
        self, fence: Fence, step: Callable[[], Coroutine[Any, Any, T]], *, excuses: bool = True
    ) -> T:
        """Run a step that is safe to repeat, and start it again without servers that are blocked.

        If `excuses` is false, the step needs them, and they only become suspects.
        """
        while self.optional(fence):
            task = asyncio.create_task(step())
            watcher = asyncio.create_task(self._until_blocked())
            try:
                await asyncio.wait([task, watcher], return_when=asyncio.FIRST_COMPLETED)
                if not excuses or (task.done() and not isinstance(task.exception(), Unavailable)):
                    return await task
                blocked = await (
                    self._roll_call(sorted(self._optional)) if task.done() else watcher
                )
                if not blocked:
                    return task.result()
                self.excuse(blocked)
            finally:
                await cancel_all([task, watcher])
        return await step()

    def hurry(self) -> None:
        """Wait only briefly for the rest of a periodic save."""
        if self._occasion == "periodic":
            self._limit_s = min(self._limit_s, PROMPT_S)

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
            if blocked := await self._roll_call(quiet):
                return blocked
            pause_s = self._limit_s

    async def _roll_call(self, names: Collection[str]) -> list[str]:
        """Return those of these servers that do not respond in time."""
        limits_s = [self._limit_s]
        if self._occasion == "periodic":
            limits_s += [self._servers[name].patience_s for name in names]
        return await self.find_blocked(names, max(limits_s))

    async def find_blocked(self, names: Collection[str], limit_s: float) -> list[str]:
        """Ping these servers, and return those that do not respond within `limit_s`."""
        since_s = now_s()
        await _wait([self._probe(name) for name in names], limit_s)
        blocked = [name for name in names if not self._liveness.has_responded(name, since_s)]
        for name in blocked:
            server = self._servers[name]
            is_new = self._liveness.has_responded(name, server.late_at_s)
            if is_new and self._client.servers[name].kind == "resource":
                # Holding it early would use up its callers' time limits, so saves wait longer.
                server.patience_s = 2 * max(server.patience_s, PROMPT_S)
            server.late_at_s = now_s()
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
        """Have absent servers held as soon as they respond, if that is needed.

        In a pause, they would otherwise call the model. An agent server that is nearly always
        blocked would otherwise miss every save.
        """
        if message.fence == self._fence:
            self._prepare = message
            self._start_late_holds(self._absent, message)

    def _start_late_holds(self, names: Iterable[str], message: wire.Prepare) -> None:
        for name in sorted(names):
            server = self._servers[name]
            if self._occasion == "pause":
                self.cancel_late_hold(name)
                server.late_hold = self.detach(self._hold_late(name, message, self._released))
            elif self._is_overdue(name) and not _is_running(server.late_hold):
                server.late_hold = self.detach(self._hold_late(name, message, None))

    def _is_overdue(self, name: str) -> bool:
        is_agent = self._client.servers[name].kind == "agent"
        is_periodic = self._occasion == "periodic"
        return is_agent and is_periodic and self._parts[name].carries >= MAX_CARRIES

    async def _hold_late(
        self, name: str, message: wire.Prepare, released: asyncio.Event | None
    ) -> None:
        """Hold a server until `released` is set, or else until the next save is overdue."""
        server = self._servers[name]
        control: dict[str, Any] = {
            "fence": message.fence,
            "label": message.label,
            "timeout_s": message.timeout_s,
        }
        with contextlib.suppress(Refused):
            await self._send(name, f"{wire.CHECKPOINT}/prepare", message)
            if released is None:
                server.is_held = True
                limits_s = 2 * self._interval_s + 1, MAX_EARLY_HOLD_S, message.lease_s / 2
                await asyncio.sleep(min(limits_s))
                server.is_held = False
            else:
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
        server.is_held = False

    def release_absent(self, message: wire.Release, notified: Collection[str]) -> None:
        """End the holds of absent servers, without waiting. `notified` were sent a prepare."""
        if message.fence != self._fence:
            return
        self._released.set()
        if self._occasion != "pause":
            self._released_at_s = now_s()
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

    # -- the parts to carry --------------------------------------------------------------------

    def with_part(self) -> set[str]:
        """Return the servers whose part of the newest snapshot can be carried."""
        liveness = self._liveness
        # The rollouts in a lost replica's part have moved to servers whose parts lack them.
        moved = {
            placement.service_of(name)
            for name in liveness.were_lost & liveness.without_state & self._parts.keys()
            if self._parts[name].report.continuations or self._parts[name].report.finished
        }
        present = self._parts.keys() - liveness.lost
        return {name for name in present if placement.service_of(name) not in moved}

    def carried(self, names: Iterable[str]) -> dict[str, wire.Report]:
        """Return the reports of these servers' parts in the newest snapshot, with their ages."""
        reports = {}
        for name in sorted(self._parts.keys() & names):
            part = self._parts[name]
            age_ms = round(1000 * (now_s() - part.written_at_s))
            reports[name] = evolve(part.report, carried_ms=age_ms)
        return reports

    async def excuse_restarted(self, fence: Fence) -> None:
        """In a save that may be the last, carry agent servers that lack their saved rollouts."""
        if self._occasion != "deadline":
            return
        for name in sorted(self.optional(fence) & self._liveness.without_state):
            now = await self._client.capabilities(self._client.servers[name], self._limit_s)
            if now.kind == "resource" or now.live_runs < len(
                self._parts[name].report.continuations
            ):
                self.excuse([name])

    def stage(self, reports: Mapping[str, wire.Report]) -> None:
        """Note the parts of the snapshot that is being saved or restored."""
        self._next_parts = {
            name: evolve(self._parts[name], carries=self._parts[name].carries + 1)
            if report.carried_ms is not None
            else _SavedPart(report, now_s())
            for name, report in reports.items()
            if self._client.servers[name].kind != "policy"
        }

    def remember(self, files: Iterable[FileEntry], *, restored: bool) -> None:
        """Carry the staged parts from now on. `files` are those of their snapshot."""
        by_server = defaultdict[str, list[FileEntry]](list)
        for file in files:
            owner = placement.service_at(file.path)
            if owner not in self._client.servers:
                owner = "/".join(file.path.split("/")[2:4])
            by_server[owner].append(file)
        self._parts = {
            name: evolve(part, report=evolve(part.report, files=tuple(by_server[name])))
            for name, part in self._next_parts.items()
        }
        self._next_parts = {}
        for name, part in self._parts.items():
            if not part.carries:
                server = self._servers[name]
                server.patience_s = min(server.patience_s, CHECK_TIMEOUT_S) * PATIENCE_DECAY
        if restored:
            self._released_at_s = now_s()


def _is_running(task: asyncio.Task[Any] | None) -> bool:
    return task is not None and not task.done()


async def _wait(tasks: Collection[asyncio.Task[Any]], limit_s: float) -> None:
    """Wait for tasks in slices, so that a stall of this process is not blamed on a server."""
    for _ in range(SLICES):
        if running := list(filter(_is_running, tasks)):
            await asyncio.wait(running, timeout=limit_s / SLICES)
