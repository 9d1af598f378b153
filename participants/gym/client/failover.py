"""Has the remaining servers read what a lost one had saved, while the job keeps running (L3)."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator, Sequence
from itertools import chain

from attrs import evolve, frozen

from quiesce.fsm.ports.logs import logger
from quiesce.fsm.ports.outcome import Refused, Unavailable
from quiesce.fsm.ports.store import FileEntry
from quiesce.fsm.tables import hold
from quiesce.participants.gym.client.client import GymClient, GymServer, cancel_all, now_s, together
from quiesce.participants.gym.client.health import Health, Presence
from quiesce.participants.gym.protocol import placement, recovery, wire

log = logger("quiesce.gym")

LOOKS = 6  # health checks within `lost_after_s`
READ_TIMEOUT_S = 300.0


@frozen
class _Told:
    """The last recall that one process of a server has received."""

    instance: str | None
    lost: tuple[str, ...]
    files: tuple[FileEntry, ...]


class Failover:
    """Watches the servers' health, and sends each one the recall that it has not received yet."""

    def __init__(self, client: GymClient, presence: Presence, health: Health) -> None:
        self._client, self._presence, self._health = client, presence, health
        self._every_s = presence.lost_after_s / LOOKS
        self._newest = recovery.Recall(incarnation=0)
        self._told: dict[str, _Told] = {}
        self.writers: dict[str, str] = {}  # the process that wrote each part of the last commit
        self._telling: dict[str, asyncio.Task[None]] = {}
        self._turn = asyncio.Lock()  # held while sending recalls, but not while waiting for a probe
        self._recovering, self._begun, self._done = asyncio.Lock(), 0, 0
        self._watching: asyncio.Task[None] | None = None
        self._checking_links: asyncio.Task[None] | None = None

    async def remember(self, newest: recovery.Recall, *, restored: bool, unsettled: bool) -> None:
        """Record the newest snapshot, from which the state of lost servers is recovered.

        Args:
            unsettled: Whether the restored snapshot has rollouts that need to be recovered.
        """
        presence = self._presence
        try:
            if not restored:
                await self.catch_up()
        finally:
            self._newest = newest
            writers = {} if restored else self.writers
            anew = {name for name, it in writers.items() if presence.instances.get(name) != it}
            presence.emptied &= presence.lost | anew
        if restored:
            self._told, presence.losses = {}, unsettled or bool(presence.lost)
            presence.ever_lost &= set(map(placement.service_of, presence.lost))

    async def recover(self) -> recovery.Outlook:
        """Run a new health check, have replicas load lost servers' state, and return the health.

        Concurrent callers share one check, because thousands of runs may call at once.
        """
        asked = self._begun
        async with self._recovering:
            if self._done <= asked:
                self._begun += 1
                await self._look(wanted=True)
                self._done = self._begun
        return self.outlook()

    async def _look(self, *, wanted: bool) -> None:
        """Check the servers, and announce losses. `wanted` forces a read of the saved state."""
        await self._presence.look(self._every_s, self._presence.lost_after_s)
        async with self._turn:
            await self._tell_all(wanted=wanted)

    def outlook(self) -> recovery.Outlook:
        """Return which servers are lost, unreachable or paused, without making any request."""
        presence = self._presence
        silent = {name for name in presence.present() if not presence.answers(name)}
        held = {name for name, said in presence.said.items() if said.phase != hold.OPEN}
        return recovery.Outlook(
            frozenset(presence.lost), frozenset(silent), frozenset(held),
            presence.losses, bool(self._reading()), frozenset(presence.ever_lost),
            presence.loss_count,
        )  # fmt: skip

    async def catch_up(self) -> None:
        """Have servers load lost state now, before a newer snapshot replaces its source."""
        if self._has_what_was_lost():
            async with self._turn:
                await self._tell_all()

    def _has_what_was_lost(self) -> bool:
        """Return whether the newest snapshot has files of a server that has lost its state."""
        servers = self._client.servers
        return any(self._parts(servers[name], [name]) for name in self._presence.emptied)

    async def leave(self, names: Sequence[str]) -> None:
        """Move the rollouts of these servers to other replicas, and clear their state (L11)."""
        async with self._turn:
            self._presence.leave(names)
            await self._tell_all()
            left = self._presence.leaving.intersection(names)
            await together({name: self._empty(self._client.servers[name]) for name in left})

    @contextlib.asynccontextmanager
    async def watching(self, agent: str) -> AsyncIterator[None]:
        """Wrap a /run call, and raise Refused(given_up) if its server is declared lost."""
        presence = self._presence
        self.watch()
        if agent not in presence.lost:
            with contextlib.suppress(TimeoutError):
                async with presence.runs.calling(agent):
                    try:
                        yield
                    except Unavailable:
                        presence.miss(agent)
                        raise
                return
        raise Refused(wire.GIVEN_UP, f"{agent} is given up")

    def watch(self) -> None:
        """Start background health checks, which continue as long as there is a reason for them."""
        if self._watching is None or self._watching.done():
            self._watching = asyncio.create_task(self._watch())

    async def _watch(self) -> None:
        """Check servers and links periodically, while runs are in flight or a server is down."""
        presence, next_s, is_first = self._presence, now_s() + self._every_s, True
        while True:
            await asyncio.sleep(next_s - now_s())
            is_troubled = presence.broken or self.outlook().silent & presence.replicas
            may_return = presence.lost and (is_first or any(map(presence.answers, presence.lost)))
            if not (presence.runs.any_in_flight or is_troubled or may_return):
                return
            next_s, is_first = now_s() + self._every_s, False
            if self._checking_links is None or self._checking_links.done():
                callers = [name for name in presence.instances if not presence.is_silent(name)]
                checking = self._health.check_links(callers, self._health.patience_s)
                self._checking_links = asyncio.create_task(checking)
            if presence.replicas:  # Only a replica can be declared lost.
                await self._look(wanted=False)

    async def _tell_all(self, *, wanted: bool = False) -> None:
        """Take back lost servers that respond again, and tell the others what state to load.

        Agents go last, so that sessions have been read before agents send calls to them.

        Args:
            wanted: Whether a run is waiting for the snapshot to be read.
        """
        presence, servers = self._presence, self._client.servers
        if not presence.losses:
            return
        back = [servers[name] for name in presence.lost if presence.answers(name)]
        await together({server.name: self._take_back(server) for server in back})
        reads = wanted or self._has_what_was_lost()
        for kind in ("resource", "agent"):
            for name, server in presence.present().items():
                if server.kind == kind and presence.answers(name) and name not in self._reading():
                    self._telling[name] = asyncio.create_task(self._tell(server, reads=reads))
            if reading := self._reading():
                await asyncio.wait(reading.values(), timeout=self._every_s)
            if self._reading():
                break  # the next health check continues from here
        for name in presence.lost:
            presence.runs.interrupt(name)

    def _reading(self) -> dict[str, asyncio.Task[None]]:
        """Return the requests to load lost state that are in flight to responsive servers."""
        tasks = self._telling.items()
        return {
            name: task for name, task in tasks if not task.done() and self._presence.answers(name)
        }

    async def _take_back(self, server: GymServer) -> None:
        """Clear a lost server that responds again, and let it take new rollouts."""
        if await self._empty(server):
            self._presence.lost.discard(server.name)
            log.warning("%s is back, and takes new rollouts", server.name)

    async def _empty(self, server: GymServer) -> bool:
        """Have a server drop its state, which has moved, and return whether it did (L7)."""
        self._presence.runs.interrupt(server.name)
        self._told.pop(server.name, None)
        message = recovery.Recall(incarnation=self._newest.incarnation, forget=True)
        try:
            await self._client.tell(server, recovery.RECALL, message, self._every_s)
        except Refused as refusal:
            # A server without this route is empty only if it has restarted.
            return refusal.code == wire.NO_ROUTE and server.name in self._presence.anew
        return True

    async def _tell(self, server: GymServer, *, reads: bool) -> None:
        """Tell a server which ones are lost and which files to load, unless it already knows."""
        presence, name = self._presence, server.name
        instance, lost = presence.instances.get(name), tuple(sorted(presence.lost))
        told = self._told.get(name)
        told = told if told is not None and told.instance == instance else None
        # A resource server needs its own part too, because a lost agent leaves sessions that are
        # ahead of its saved runs.
        own = [name] * (server.kind == "resource" or name in presence.emptied)
        files = self._parts(server, [*lost, *own]) if reads else ()
        if told is not None and told.lost == lost and files in ((), told.files):
            return
        among = {*presence.services[placement.service_of(name)]} - presence.lost
        message = evolve(self._newest, files=files, lost=lost, among=tuple(sorted(among)))
        try:
            await self._client.tell(server, recovery.RECALL, message, READ_TIMEOUT_S)
        except Unavailable:
            return  # the next health check finds out why
        except Refused as refusal:
            log.warning("rollouts go on without the snapshot: %s", refusal)
        self._told[name] = _Told(instance, lost, files)

    def _parts(self, server: GymServer, owners: Sequence[str]) -> tuple[FileEntry, ...]:
        """Return the newest snapshot's files of the `owners` in this server's service."""
        service = placement.service_of(server.name)
        parts = placement.parts_of(server.kind, service, self._newest.files)
        return tuple(chain.from_iterable(parts.get(owner, ()) for owner in owners))

    async def aclose(self) -> None:
        await cancel_all([*self._telling.values(), self._watching, self._checking_links])
        await self._presence.aclose()
