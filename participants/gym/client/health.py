"""Finds the server or the link that keeps a hold from making progress (L15)."""

from __future__ import annotations

import contextlib
from collections import Counter
from collections.abc import Collection

from quiesce.fsm.ports.logs import logger
from quiesce.fsm.ports.outcome import Refused, Unresponsive
from quiesce.participants.gym.client.client import GymClient, now_s, together
from quiesce.participants.gym.client.presence import Presence
from quiesce.participants.gym.protocol import recovery, wire
from quiesce.participants.gym.protocol.merge import some

log = logger("quiesce.gym")

PATIENCE_S, MAX_PATIENCE_S = 5.0, 320.0
FALSE_ALARMS = 3


class Health:
    """Runs health checks, in which a server has `patience_s` to respond.

    A healthy server may block its event loop for longer than that in every save. So the timeout
    doubles when a server has failed three holds in a row but was alive each time. The first
    snapshot that does not need the longer timeout resets it.
    """

    def __init__(self, client: GymClient, presence: Presence) -> None:
        self._client, self._presence = client, presence
        self.patience_s = PATIENCE_S
        self._suspects: dict[str, str | None] = {}  # the instance id of each server that timed out
        self._false_alarms = Counter[str]()  # since the last snapshot, by server
        self._was_slow = False
        self._without_route = set[str]()

    async def check(self, members: Collection[str], timeout_s: float | None = None) -> None:
        """Raise `Unresponsive` if one of these servers is lost, unreachable, or cut off."""
        self._check_not_lost(members)
        await together(
            {
                "servers": self._check_servers(members, timeout_s),
                "links": self._check_links_among(members, timeout_s or self.patience_s),
            }
        )
        self._check_not_lost(members)

    def before_hold(self) -> None:
        """Count the servers that were only slow, and double the timeout if that keeps happening."""
        presence = self._presence
        for name, instance in list(self._suspects.items()):
            if not presence.is_silent(name):
                del self._suspects[name]
                self._false_alarms[name] += presence.instances.get(name) == instance
                if self._false_alarms[name] >= FALSE_ALARMS:
                    self.patience_s = min(2 * self.patience_s, MAX_PATIENCE_S)

    def published(self) -> None:
        """Reset the false alarms after a snapshot, and the timeout too if no check was slow."""
        if not self._was_slow:
            self.patience_s = PATIENCE_S
        self._was_slow = False
        self._false_alarms.clear()

    def _check_not_lost(self, members: Collection[str]) -> None:
        """Raise `Unresponsive` if one of these servers has been declared lost."""
        if lost := self._presence.lost.intersection(members):
            raise Unresponsive(f"{some(lost)} was declared lost meanwhile")

    async def _check_servers(self, members: Collection[str], timeout_s: float | None) -> None:
        """Ping these servers, and raise `Unresponsive` if one does not respond in time."""
        began_s = now_s()
        try:
            silent = await self._presence.ping(members, timeout_s or self.patience_s)
        finally:
            self._was_slow |= now_s() - began_s > PATIENCE_S
        if silent:
            if timeout_s is None:
                self._suspects |= {name: self._presence.instances.get(name) for name in silent}
            if len(silent) == 1 and (error := self._presence.errors.get(silent[0])):
                raise Unresponsive(error)
            servers = some(str(self._client.servers[name]) for name in silent)
            raise Unresponsive(f"{servers} does not answer. Check that it runs, and read its log")

    async def _check_links_among(self, members: Collection[str], timeout_s: float) -> None:
        """Raise `Unresponsive` if one of these servers cannot reach a server that it calls."""
        await self.check_links(members, timeout_s)
        broken = [
            f"{caller} cannot reach {callee}"
            for caller, callee in self._presence.broken
            if caller in members and callee not in self._presence.lost
        ]
        if broken:
            raise Unresponsive(f"{some(broken)}. Check the network between them")

    async def check_links(self, callers: Collection[str], timeout_s: float) -> None:
        """Update `Presence.broken` with what these servers report, in about 1.5 `timeout_s`."""
        asked = [
            name
            for name in callers
            if self._client.servers[name].kind != "resource" and name not in self._without_route
        ]
        await together({name: self._update_links(name, timeout_s) for name in asked})

    async def _update_links(self, caller: str, timeout_s: float) -> None:
        """Record which responsive servers `caller` cannot reach, checking new failures twice."""
        broken, began_s = self._presence.broken, now_s()
        known = {callee for its, callee in broken if its == caller}
        with contextlib.suppress(Refused):  # The ping detects a caller that is unreachable itself.
            found = await self._unreachable_from(caller, 0.8 * timeout_s)
            # If the trainer cannot reach a server either, the server is at fault and not the link.
            servers = found & self._client.servers.keys()
            await self._presence.ping(servers, 0.2 * timeout_s)
            found -= {name for name in servers if self._presence.is_silent(name)}
            if found - known:  # Check again, because it may have been blocked until just now.
                found &= await self._unreachable_from(caller, 0.3 * timeout_s)
            for callee in sorted(found - self._presence.lost - known):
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
            links = await self._client.ask(
                server, recovery.LINKS, message, recovery.Links, timeout_s + self.patience_s
            )
        except Refused as refusal:
            if refusal.code == wire.NO_ROUTE:
                self._without_route.add(caller)
            raise
        return {*links.unreachable} & {*self._client.servers, recovery.DATA_PLANE}
