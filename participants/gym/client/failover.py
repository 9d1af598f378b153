"""Has the remaining servers read what a lost one had saved, while the job keeps running (L3)."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator, Callable, Sequence
from itertools import chain

from attrs import evolve, frozen

from quiesce.fsm.ports.outcome import Refused, Unavailable
from quiesce.fsm.ports.store import FileEntry
from quiesce.fsm.running.timing import now_s
from quiesce.fsm.tables import hold
from quiesce.participants.gym.client.client import (
    GymClient,
    GymServer,
    cancel_all,
    gather_or_cancel,
    gather_refusals,
)
from quiesce.participants.gym.client.health import HealthChecker, Liveness
from quiesce.participants.gym.protocol import placement, recovery, weights, wire
from quiesce.util.logs import logger

log = logger("quiesce.gym")

CHECKS_PER_TIMEOUT = 6  # health checks within `lost_after_s`
READ_TIMEOUT_S = 300.0

# Yields batches of a job's logged sessions, given their service and a filter for their rollouts.
LoggedSessions = Callable[[str, Callable[[str], bool]], AsyncIterator[str]]


@frozen
class _SentRecall:
    """The last notice of lost servers and their files that a server's process has received."""

    instance: str | None
    lost: tuple[str, ...]
    files: tuple[FileEntry, ...]


class Failover:
    """Watches the servers' health, and tells each which are lost and which files to load."""

    def __init__(self, client: GymClient, liveness: Liveness, health: HealthChecker) -> None:
        self._client, self._liveness, self._health = client, liveness, health
        self._every_s = liveness.lost_after_s / CHECKS_PER_TIMEOUT
        self._newest = recovery.Recall(incarnation=0)
        self._sent_recalls: dict[str, _SentRecall] = {}
        self.writers: dict[str, str] = {}  # the process that wrote each part of the last commit
        self.logged_sessions: LoggedSessions | None = None
        self._missed_updates: dict[str, wire.Control] = {}  # by policy server that is lost
        self._recall_tasks: dict[str, asyncio.Task[None]] = {}
        # This is held while sending recalls, but not while waiting for a probe.
        self._recall_lock = asyncio.Lock()
        self._recovering, self._begun, self._done = asyncio.Lock(), 0, 0
        self._watching: asyncio.Task[None] | None = None
        self._checking_links: asyncio.Task[None] | None = None

    async def remember(self, newest: recovery.Recall, *, restored: bool, unsettled: bool) -> None:
        """Record the newest snapshot, from which the state of lost servers is recovered.

        Args:
            restored: True if the snapshot was just restored, and False if it was just saved.
            unsettled: Whether the restored snapshot lacks tool or model state of some rollouts,
                which must be rebuilt as if their server had been lost.
        """
        liveness = self._liveness
        try:
            if not restored:
                await self.catch_up()
        finally:
            self._newest = newest
            writers = {} if restored else self.writers
            restarted = {
                name
                for name, instance in writers.items()
                if liveness.instances.get(name) != instance
            }
            liveness.without_state &= liveness.lost | restarted
        if restored:
            self._sent_recalls, liveness.losses = {}, unsettled or bool(liveness.lost)
            liveness.ever_lost &= set(map(placement.service_of, liveness.lost))
        if restored and self.logged_sessions is not None:  # They have staged what the log has.
            for name, instance in liveness.instances.items():
                self._sent_recalls[name] = _SentRecall(instance, (), ())

    async def recover(self) -> recovery.Outlook:
        """Run a new health check, have replicas load lost servers' state, and return the health.

        Concurrent callers share one check, because thousands of runs may call at once.
        """
        begun_before = self._begun
        async with self._recovering:
            if self._done <= begun_before:
                self._begun += 1
                await self._check_servers(wanted=True)
                self._done = self._begun
        return self.outlook()

    async def _check_servers(self, *, wanted: bool) -> None:
        """Declare unreachable servers lost, and tell the remaining ones which they are.

        If `wanted`, they also load the lost servers' rollouts from the newest snapshot, because a
        run is waiting for them.
        """
        await self._liveness.declare_unreachable_lost(self._every_s, self._liveness.lost_after_s)
        async with self._recall_lock:
            await self._send_recalls(wanted=wanted)

    def outlook(self) -> recovery.Outlook:
        """Return which servers are lost, unreachable or paused, without making any request."""
        liveness = self._liveness
        silent = {name for name in liveness.present() if not liveness.is_healthy(name)}
        held = {
            name
            for name, capabilities in liveness.capabilities.items()
            if capabilities.phase != hold.OPEN
        }
        return recovery.Outlook(
            frozenset(liveness.lost), frozenset(silent), frozenset(held),
            liveness.losses, bool(self._recalls_in_flight()), frozenset(liveness.ever_lost),
            liveness.loss_count,
        )  # fmt: skip

    async def catch_up(self) -> None:
        """Have replicas load lost servers' state from the newest snapshot, before the next save."""
        if self._has_lost_state():
            async with self._recall_lock:
                await self._send_recalls()

    def _has_lost_state(self) -> bool:
        """Return whether the newest snapshot has files of a server that has lost its state."""
        servers = self._client.servers
        return any(self._parts(servers[name], [name]) for name in self._liveness.without_state)

    async def leave(self, names: Sequence[str]) -> None:
        """Move the rollouts of these servers to other replicas, and clear their state."""
        async with self._recall_lock:
            self._liveness.leave(names)
            await self._send_recalls()
            left = self._liveness.leaving.intersection(names)
            await gather_or_cancel(
                {name: self._clear_server(self._client.servers[name]) for name in left}
            )

    @contextlib.asynccontextmanager
    async def watching(self, agent: str) -> AsyncIterator[None]:
        """Interrupt the block's /run request if the server named `agent` is declared lost.

        The block then raises `Refused` with the code `given_up`.
        """
        liveness = self._liveness
        self.watch()
        if agent not in liveness.lost:
            with contextlib.suppress(TimeoutError):
                async with liveness.runs.calling(agent):
                    try:
                        yield
                    except Unavailable:
                        liveness.mark_unreachable(agent)
                        raise
                return
        raise Refused(wire.GIVEN_UP, f"The agent server {agent} was declared lost.")

    def watch(self) -> None:
        """Start periodic health checks, which last while runs are in flight or a server is down."""
        if self._watching is None or self._watching.done():
            self._watching = asyncio.create_task(self._watch())

    async def _watch(self) -> None:
        """Check servers and links periodically, while runs are in flight or a server is down."""
        liveness, next_s, is_first = self._liveness, now_s() + self._every_s, True
        while True:
            await asyncio.sleep(next_s - now_s())
            has_fault = liveness.broken or self.outlook().silent & liveness.replicas
            may_return = liveness.lost and (
                is_first or any(map(liveness.is_healthy, liveness.lost))
            )
            if not (liveness.runs.any_in_flight or has_fault or may_return):
                return
            next_s, is_first = now_s() + self._every_s, False
            if self._checking_links is None or self._checking_links.done():
                callers = [name for name in liveness.instances if not liveness.is_silent(name)]
                checking = self._health.check_links(callers, self._health.timeout_s)
                self._checking_links = asyncio.create_task(checking)
            # Only a replica can be declared lost, but any policy server may need its logged tokens.
            if liveness.replicas or self.logged_sessions is not None:
                await self._check_servers(wanted=False)

    async def _send_recalls(self, *, wanted: bool = False) -> None:
        """Readmit lost servers that respond again, and have replicas load lost servers' state.

        Agent servers load last, so that sessions and tokens are ready before agents need them.

        Args:
            wanted: Whether a run is waiting to be recovered. If so, the snapshot is loaded even if
                no server is known to have lost saved state.
        """
        liveness, servers = self._liveness, self._client.servers
        if not liveness.losses:
            return
        back = [servers[name] for name in liveness.lost if liveness.is_healthy(name)]
        await gather_or_cancel({server.name: self._readmit(server) for server in back})
        reads = wanted or self._has_lost_state()
        for kinds in (("resource", "policy"), ("agent",)):
            for name, server in liveness.present().items():
                if (
                    server.kind in kinds
                    and liveness.is_healthy(name)
                    and name not in self._recalls_in_flight()
                ):
                    self._recall_tasks[name] = asyncio.create_task(
                        self._send_recall(server, reads=reads)
                    )
            if reading := self._recalls_in_flight():
                await asyncio.wait(reading.values(), timeout=self._every_s)
            if self._recalls_in_flight():
                break  # the next health check continues from here
        for name in liveness.lost:
            liveness.runs.interrupt(name)

    def _recalls_in_flight(self) -> dict[str, asyncio.Task[None]]:
        """Return the requests to load lost state that are in flight to responsive servers."""
        tasks = self._recall_tasks.items()
        return {
            name: task
            for name, task in tasks
            if not task.done() and self._liveness.is_healthy(name)
        }

    async def _readmit(self, server: GymServer) -> None:
        """Clear a lost server that responds again, and let it take new rollouts."""
        if await self._clear_server(server) and await self._reset_stale_caches(server):
            self._liveness.lost.discard(server.name)
            log.warning("%s responds again, and takes new rollouts.", server.name)

    async def reset_caches(self, message: wire.Control) -> list[str]:
        """Have the policy servers reset their models' prefix caches, and describe each failure.

        A policy server that is currently lost gets the request when it comes back, before it takes
        rollouts again. Raises Refused(cache_stale).
        """
        calls, route = {}, weights.AFTER_UPDATE
        for policy in self._client.of("policy"):
            if policy.name in self._liveness.lost:
                self._missed_updates[policy.name] = message
            else:
                calls[policy.name] = self._client.post_for_report(
                    policy, route, message, message.timeout_s
                )
        refusals = (await gather_refusals(calls)).values()
        problems = []
        for refusal in refusals:
            of_model_server = refusal.detail.rpartition(f"{route}: ")[2]
            if refusal.code == weights.CACHE_STALE:
                raise Refused(refusal.code, of_model_server)
            if refusal.code == weights.CACHE_NOT_RESET:
                problems.append(of_model_server)
            elif refusal.code != wire.NO_ROUTE:
                problems.append(refusal.detail)
        return problems

    async def _reset_stale_caches(self, server: GymServer) -> bool:
        """Repeat a cache reset that a server has missed. Return False if it is unreachable."""
        while (missed := self._missed_updates.get(server.name)) is not None:
            message = evolve(missed, timeout_s=self._every_s)
            try:
                await self._client.post_for_report(
                    server, weights.AFTER_UPDATE, message, self._every_s
                )
            except Unavailable:
                return False
            except Refused as refusal:
                if refusal.code != wire.NO_ROUTE:
                    log.warning(
                        "%s missed a weight update, and its model server may still use the prefix "
                        "cache of the old weights: %s", server.name, refusal.detail,
                    )  # fmt: skip
            if self._missed_updates[server.name] is missed:  # No other update came meanwhile.
                del self._missed_updates[server.name]
        return True

    async def _clear_server(self, server: GymServer) -> bool:
        """Have a server drop its state, which has moved, and return whether it did (L7)."""
        self._liveness.runs.interrupt(server.name)
        self._sent_recalls.pop(server.name, None)
        message = recovery.Recall(incarnation=self._newest.incarnation, forget=True)
        try:
            await self._client.post_for_report(server, recovery.RECALL, message, self._every_s)
        except Refused as refusal:
            # A server without this route is empty only if it has restarted.
            return refusal.code == wire.NO_ROUTE and server.name in self._liveness.restarted
        return True

    async def _send_recall(self, server: GymServer, *, reads: bool) -> None:
        """Send `server` the list of lost servers, unless it is already up to date.

        If `reads` is true, also name the snapshot files from which to load the lost state.
        """
        liveness, name = self._liveness, server.name
        instance, lost = liveness.instances.get(name), tuple(sorted(liveness.lost))
        sent = self._sent_recalls.get(name)
        sent = sent if sent is not None and sent.instance == instance else None
        # A resource server needs its own part too, because a lost agent leaves sessions that are
        # ahead of its saved runs.
        own = [name] * (server.kind == "resource" or name in liveness.without_state)
        files = self._parts(server, [*lost, *own]) if reads else ()
        if sent is not None and sent.lost == lost and files in ((), sent.files):
            return
        service = placement.service_of(name)
        among = {*liveness.services[service]} - liveness.lost
        message = evolve(self._newest, files=files, lost=lost, among=tuple(sorted(among)))
        # A policy server needs only the tokens that it or one of its replicas has lost.
        is_policy = server.kind == "policy"
        try:
            if not is_policy or name in liveness.restarted or service in liveness.ever_lost:
                async for lines in self._logged_for(server):
                    await self.send_logged(server, recovery.Logged(lines))
            if not is_policy or files:
                await self._client.post_for_report(server, recovery.RECALL, message, READ_TIMEOUT_S)
        except Unavailable:
            return  # the next health check finds out why
        except Refused as refusal:
            log.warning(
                "A server could not load the snapshot for a recovery, so recovered rollouts may "
                "repeat earlier turns: %s",
                refusal,
            )
        self._sent_recalls[name] = _SentRecall(instance, lost, files)

    async def restore_logged_sessions(self) -> None:
        """Have the servers stage their sessions from a job's log (F14.7). Raises Refused."""

        async def send(server: GymServer) -> None:
            async for lines in self._logged_for(server):
                message = recovery.Logged(lines, ends_restore=True)
                await self._client.post_for_report(server, recovery.LOGGED, message, READ_TIMEOUT_S)

        await gather_or_cancel({name: send(at) for name, at in self._liveness.present().items()})

    async def _logged_for(self, server: GymServer) -> AsyncIterator[str]:
        """Yield batches of the sessions in a job's log whose home this server is (F14)."""
        service = placement.service_of(server.name)
        among = {*self._liveness.services[service]} - self._liveness.lost
        if server.kind == "agent" or self.logged_sessions is None or server.name not in among:
            return

        def is_home(name: str) -> bool:
            return placement.home(name, among) == server.name

        async for lines in self.logged_sessions(service, is_home):
            yield lines
        if server.kind == "policy":  # Its calls wait until it knows that it has all (F14.14).
            yield ""

    async def send_logged(self, server: GymServer, message: recovery.Logged) -> None:
        """Send a server lines of the job's log. Raises Unavailable."""
        try:
            await self._client.post_for_report(server, recovery.LOGGED, message, READ_TIMEOUT_S)
        except Unavailable:
            raise
        except Refused as refusal:
            log.warning("Some logged calls are repeated: %s", refusal)

    def _parts(self, server: GymServer, owners: Sequence[str]) -> tuple[FileEntry, ...]:
        """Return the files in the newest snapshot that the replicas named in `owners` saved.

        Only replicas of the same service as `server` count.
        """
        service = placement.service_of(server.name)
        parts = placement.parts_of(server.kind, service, self._newest.files)
        return tuple(chain.from_iterable(parts.get(owner, ()) for owner in owners))

    async def aclose(self) -> None:
        await cancel_all([*self._recall_tasks.values(), self._watching, self._checking_links])
        await self._liveness.aclose()
