"""Tracks which Gym servers respond, have restarted or are declared lost (L2).

Health checks also find the server or the link that keeps a save from making progress.
"""

from __future__ import annotations

import asyncio
import contextlib
import math
from collections import Counter
from collections.abc import Awaitable, Callable, Collection, Iterable, Sequence

from quiesce.fsm.ports.outcome import Refused, Unavailable, Unresponsive
from quiesce.fsm.ports.store import Fence
from quiesce.fsm.running.timing import now_s
from quiesce.participants.gym.client.client import (
    GymClient,
    GymServer,
    cancel_all,
    gather_or_cancel,
)
from quiesce.participants.gym.protocol import placement, recovery, wire
from quiesce.participants.gym.protocol.merge import join_names
from quiesce.util.cancellation import CallCanceller
from quiesce.util.logs import logger

log = logger("quiesce.gym")

CHECK_TIMEOUT_S, MAX_CHECK_TIMEOUT_S = 5.0, 320.0
FALSE_ALARMS = 3
BUSY_TIMEOUT_S = 1.0


class Liveness:
    """The coordinator's view of whether each server is alive.

    Attributes:
        lost: The replicas that the job continues without.
        without_state: The servers that no longer have the state that they saved in the newest
            snapshot.
        ever_lost: The services whose rollouts may be on a replica other than their home.
        losses: Whether any server was lost or restarted.
        capabilities: The latest capabilities of each server.
        runs: The /run calls in flight, which are cancelled when their server is declared lost.
        is_busy: If set, it asks a server's supervisor whether the server is alive but blocked.
    """

    def __init__(self, client: GymClient, lost_after_s: float) -> None:
        if not lost_after_s > 0:
            raise ValueError(f"lost_after_s must be a positive number of seconds: {lost_after_s!r}")
        self._client, self.lost_after_s, self.runs = client, lost_after_s, CallCanceller()
        self.update_services()
        self.lost, self.without_state, self.ever_lost = set[str](), set[str](), set[str]()
        self.losses, self.loss_count = False, 0
        # The /run requests, which are sent again if the server restarts.
        self.connections = CallCanceller()
        self.broken: dict[tuple[str, str], float] = {}  # when each (caller, callee) link broke
        self.departing = set[str]()  # being handed over, so they cannot replace others
        self.capabilities: dict[str, wire.Capabilities] = {}
        self.instances: dict[str, str] = {}
        self.restarted = set[str]()  # restarted since they were last declared lost
        self.leaving = set[str]()  # handed over, and treated as lost although they respond
        self._silent_since_s: dict[str, float] = {}
        self.errors: dict[str, str] = {}  # the error of each server whose last probe failed
        self._responded_at_s: dict[str, float] = {}
        self._probes: dict[asyncio.Task[None], str] = {}
        self._members: tuple[Fence | None, dict[str, GymServer]] = None, {}
        self.is_busy: Callable[[str], Awaitable[bool]] | None = None
        client.on_response = self._record_response

    def update_services(self) -> None:
        """Group the client's servers by service. Call it again after servers were added."""
        self.services = placement.services(self._client.servers)
        self.replicas = {name for names in self.services.values() if names[1:] for name in names}

    def present(self) -> dict[str, GymServer]:
        """Return the servers that are not declared lost, by name."""
        return {
            name: server for name, server in self._client.servers.items() if name not in self.lost
        }

    def members(self, fence: Fence | None) -> dict[str, GymServer]:
        """Return the servers that were not lost when this save, pause or restore began (L8)."""
        if fence is None:
            return self.present()
        if fence != self._members[0]:
            self._members = fence, self.present()
        return self._members[1]

    def exclude(self, fence: Fence, names: Collection[str]) -> None:
        """Continue this save or pause without these servers (L17)."""
        members = self.members(fence).items()
        self._members = fence, {name: server for name, server in members if name not in names}

    def has_responded(self, name: str, since_s: float) -> bool:
        """Return whether the server has answered a control request since this time."""
        return self._responded_at_s.get(name, -math.inf) >= since_s

    def of(self, kind: wire.Kind, fence: Fence | None = None) -> list[GymServer]:
        """Return the servers of this kind that have not been declared lost.

        Given the id of a pause as `fence`, return the servers as of the start of that pause.
        """
        return [server for server in self.members(fence).values() if server.kind == kind]

    def is_healthy(self, name: str) -> bool:
        """Return whether the server can work: it responds, and reaches the servers it calls."""
        responds = name not in self._silent_since_s and name not in self.leaving
        return responds and not self._is_cut_off(name)

    def _is_cut_off(self, name: str) -> bool:
        """Return whether the server is blamed for a broken link.

        The caller is blamed, unless the callee has been declared lost.
        """
        return bool(self.broken) and any(
            name == (callee if callee in self.lost else caller) for caller, callee in self.broken
        )

    def is_silent(self, name: str) -> bool:
        """Return whether the server has missed a request and has not responded since."""
        return name in self._silent_since_s

    def mark_unreachable(self, name: str, since_s: float | None = None) -> None:
        """Mark the server as unreachable until it responds again.

        `since_s` is when the failed request began, by default now. Nothing is marked if the server
        has responded since then, or has never yet answered a control request.
        """
        since_s = now_s() if since_s is None else since_s
        if name in self.instances and self._responded_at_s.get(name, -math.inf) <= since_s:
            self._silent_since_s.setdefault(name, since_s)

    def replacements(self, name: str) -> list[str]:
        """Return the healthy replicas that could take over this server's rollouts now.

        Replicas whose sessions share state (`isolation="shared"`) never qualify.
        """
        replicas = self.services[placement.service_of(name)]
        gone = self.lost | self.departing | {name}
        others = [
            self.capabilities[replica]
            for replica in replicas
            if replica in self.capabilities and replica not in gone
        ]
        return [
            replica.name
            for replica in others
            if self.is_healthy(replica.name) and replica.isolation != "shared"
        ]

    async def ping(self, names: Iterable[str], timeout_s: float) -> list[str]:
        """Return those of these servers that do not respond in time, and are not lost."""
        began_s, probes = now_s(), dict[str, asyncio.Task[None]]()
        for name in names:
            # A probe outlives this call, so that a slow server's late response still counts.
            probe = probes[name] = asyncio.create_task(self._probe(name, began_s))
            self._probes[probe] = name
            probe.add_done_callback(self._probes.pop)
        if waited_for := [probe for name, probe in probes.items() if name not in self.lost]:
            await asyncio.wait(waited_for, timeout=timeout_s)
        for name, probe in probes.items():
            if not probe.done() and name not in self.lost:
                self.mark_unreachable(name, began_s)
        return [name for name in probes if self.is_silent(name) and name not in self.lost]

    async def declare_unreachable_lost(
        self, timeout_s: float, grace_s: float, spared: Collection[str] = ()
    ) -> list[str]:
        """Ping all servers, and return the names of those that are now declared lost.

        A server is declared lost if it has been unresponsive, or had a broken link to another
        server, for at least `grace_s` seconds. A healthy replica must exist to take its rollouts.
        Each ping waits up to `timeout_s`. The `spared` servers need not respond.
        """
        due_s, declared_lost = now_s() - grace_s, []
        await self.ping([name for name in self.instances if name not in spared], timeout_s)
        if grace_s:  # A caller that allows no grace cannot wait for a busy server either.
            await self._excuse_busy()
        for name, since_s in list(self._silent_since_s.items()):
            if name in spared:
                continue
            if since_s <= due_s and self._replace(name, "does not answer"):
                declared_lost.append(name)
                for probe in [probe for probe, target in self._probes.items() if target == name]:
                    probe.cancel()  # Its result is no longer needed.
        for (caller, callee), since_s in list(self.broken.items()):
            if since_s <= due_s and self.lost.isdisjoint((caller, callee)):
                if self._replace(caller, f"cannot reach {callee}"):
                    declared_lost.append(caller)
                elif callee in self.capabilities and self._replace(
                    callee, f"is cut off from {caller}"
                ):
                    declared_lost.append(callee)
        return declared_lost

    async def _excuse_busy(self) -> None:
        """Count the silence of each server that is alive but blocked only from now."""
        if (is_busy := self.is_busy) is None:
            return

        async def check(name: str) -> None:
            with contextlib.suppress(Refused, TimeoutError):
                if await asyncio.wait_for(is_busy(name), BUSY_TIMEOUT_S) and self.is_silent(name):
                    self._silent_since_s[name] = now_s()

        silent = (self._silent_since_s.keys() & self.replicas) - self.lost
        await gather_or_cancel({name: check(name) for name in silent})

    def _replace(self, name: str, why: str) -> bool:
        """Declare the server lost if another replica can take its rollouts."""
        if name in self.lost or not (others := self.replacements(name)):
            return False
        log.warning(
            "%s %s, so it is declared lost. Its rollouts move to %s.", name, why, ", ".join(others)
        )
        self._declare_lost(name)
        return True

    def leave(self, names: Sequence[str]) -> None:
        """Treat these servers as lost until they restart."""
        self.departing.difference_update(names)
        for name in names:
            if self._declare_lost(name):
                self.leaving.add(name)

    def _declare_lost(self, name: str) -> bool:
        """Declare the server lost, unless it is the last replica of its service.

        A snapshot that lacks a whole service cannot be restored (L2).
        """
        service = placement.service_of(name)
        if not {*self.services[service]} - self.lost - {name}:
            return False
        self.lost.add(name)
        self.restarted.discard(name)
        self.ever_lost.add(service)
        self._record_state_loss(name)
        return True

    def _record_state_loss(self, name: str) -> None:
        """Record that this server has lost its state."""
        self.without_state.add(name)
        self.losses = True
        self.loss_count += 1

    async def _probe(self, name: str, began_s: float) -> None:
        """Ping a server by requesting its capabilities, and record whether it responded.

        If the request fails, the server counts as unreachable since the time `began_s`.
        """
        try:
            self.capabilities[name] = await self._client.capabilities(
                self._client.servers[name], self.lost_after_s
            )
        except Refused as refusal:
            if isinstance(refusal, Unavailable) or refusal.code == wire.NO_ROUTE:
                self.mark_unreachable(name, began_s)
                self.errors[name] = refusal.detail
            else:
                self._record_response(name, "")  # a refusal shows that the server is alive

    def _record_response(self, name: str, instance: str) -> None:
        """Record that the server has responded, and detect a restart by its new instance id."""
        self._silent_since_s.pop(name, None)
        self.errors.pop(name, None)
        self._responded_at_s[name] = now_s()
        if instance and self.instances.setdefault(name, instance) != instance:
            log.info("%s has restarted.", name)
            self.instances[name] = instance
            self.leaving.discard(name)
            self.restarted.add(name)
            self._record_state_loss(name)
            self.connections.interrupt(name)  # A host that lost power never closed them.

    async def aclose(self) -> None:
        await cancel_all(self._probes)


class HealthChecker:
    """Runs health checks, in which a server has `timeout_s` to respond.

    A healthy server may block its event loop for longer than that in every save. So the timeout
    doubles when a server has failed three holds in a row but was alive each time. The first
    snapshot that does not need the longer timeout resets it.
    """

    def __init__(self, client: GymClient, liveness: Liveness) -> None:
        self._client, self._liveness = client, liveness
        self.timeout_s = CHECK_TIMEOUT_S
        self._suspects: dict[str, str | None] = {}  # the instance id of each server that timed out
        self._false_alarms = Counter[str]()  # since the last snapshot, by server
        self._was_slow = False
        self._without_route = set[str]()

    async def check(self, members: Collection[str], timeout_s: float | None = None) -> None:
        """Raise `Unresponsive` if one of these servers is lost, unreachable, or cut off."""
        self._check_not_lost(members)
        await gather_or_cancel(
            {
                "servers": self._check_servers(members, timeout_s),
                "links": self._check_links_among(members, timeout_s or self.timeout_s),
            }
        )
        self._check_not_lost(members)

    def before_hold(self) -> None:
        """Before a pause, double the health check timeout if it keeps giving false alarms.

        A false alarm is a server that missed a check, and then responded without having restarted.
        """
        liveness = self._liveness
        for name, instance in list(self._suspects.items()):
            if not liveness.is_silent(name):
                del self._suspects[name]
                self._false_alarms[name] += liveness.instances.get(name) == instance
                if self._false_alarms[name] >= FALSE_ALARMS:
                    self.timeout_s = min(2 * self.timeout_s, MAX_CHECK_TIMEOUT_S)

    def published(self) -> None:
        """After a successful save, forget the servers that were wrongly suspected of being down.

        The health check timeout also returns to its default, unless a check was slow.
        """
        if not self._was_slow:
            self.timeout_s = CHECK_TIMEOUT_S
        self._was_slow = False
        self._false_alarms.clear()

    def _check_not_lost(self, members: Collection[str]) -> None:
        """Raise `Unresponsive` if one of these servers has been declared lost."""
        if lost := self._liveness.lost.intersection(members):
            raise Unresponsive(f"{join_names(lost)} was declared lost during this save or pause")

    async def _check_servers(self, members: Collection[str], timeout_s: float | None) -> None:
        """Ping these servers, and raise `Unresponsive` if one does not respond in time."""
        began_s = now_s()
        try:
            silent = await self._liveness.ping(members, timeout_s or self.timeout_s)
        finally:
            self._was_slow |= now_s() - began_s > CHECK_TIMEOUT_S
        if silent:
            if timeout_s is None:
                self._suspects |= {name: self._liveness.instances.get(name) for name in silent}
            if len(silent) == 1 and (error := self._liveness.errors.get(silent[0])):
                raise Unresponsive(error)
            servers = join_names(str(self._client.servers[name]) for name in silent)
            raise Unresponsive(f"{servers} does not answer. Check that it runs, and read its log")

    async def _check_links_among(self, members: Collection[str], timeout_s: float) -> None:
        """Raise `Unresponsive` if one of these servers cannot reach a server that it calls."""
        await self.check_links(members, timeout_s)
        broken = [
            f"{caller} cannot reach {callee}"
            for caller, callee in self._liveness.broken
            if caller in members and callee not in self._liveness.lost
        ]
        if broken:
            raise Unresponsive(f"{join_names(broken)}. Check the network between them")

    async def check_links(self, callers: Collection[str], timeout_s: float) -> None:
        """Ask these servers which others they cannot reach, and record the broken links.

        This takes up to about 1.5 times `timeout_s`.
        """
        names = [
            name
            for name in callers
            if self._client.servers[name].kind != "resource" and name not in self._without_route
        ]
        await gather_or_cancel({name: self._update_links(name, timeout_s) for name in names})

    async def _update_links(self, caller: str, timeout_s: float) -> None:
        """Record which responsive servers `caller` cannot reach, checking new failures twice."""
        broken, began_s = self._liveness.broken, now_s()
        known = {callee for source, callee in broken if source == caller}
        with contextlib.suppress(Refused):  # The ping detects a caller that is unreachable itself.
            found = await self._unreachable_from(caller, 0.8 * timeout_s)
            # If the trainer cannot reach a server either, the server is at fault and not the link.
            servers = found & self._client.servers.keys()
            await self._liveness.ping(servers, 0.2 * timeout_s)
            found -= {name for name in servers if self._liveness.is_silent(name)}
            if found - known:  # Check again, because it may have been blocked until just now.
                found &= await self._unreachable_from(caller, 0.3 * timeout_s)
            for callee in sorted(found - self._liveness.lost - known):
                if broken.setdefault((caller, callee), began_s) == began_s:
                    log.warning(
                        "%s cannot reach %s, and its rollouts wait. Check the network.",
                        *(caller, callee),
                    )
            for callee in known - found:
                broken.pop((caller, callee), None)

    async def _unreachable_from(self, caller: str, timeout_s: float) -> set[str]:
        """Ask the server `caller` which servers, or the data plane, it cannot reach."""
        server, message = self._client.servers[caller], recovery.CheckLinks(timeout_s=timeout_s)
        try:
            links = await self._client.post(
                server, recovery.LINKS, message, recovery.Links, timeout_s + self.timeout_s
            )
        except Refused as refusal:
            if refusal.code == wire.NO_ROUTE:
                self._without_route.add(caller)
            raise
        return {*links.unreachable} & {*self._client.servers, recovery.DATA_PLANE}
