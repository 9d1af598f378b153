"""Fetches a parent's state and delivers it to the servers of its forks (specs/branch.md)."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any, TypeVar

from quiesce.fsm.ports.outcome import Refused
from quiesce.participants.gym.client.client import GymClient, GymServer, together
from quiesce.participants.gym.client.presence import Presence
from quiesce.participants.gym.protocol import branching, placement, wire

T = TypeVar("T")


class ForkCalls:
    """The methods of `NemoGymActor` for forks."""

    _client: GymClient
    _presence: Presence

    async def lookup(self, rollout_id: str, timeout_s: float) -> branching.Copy:
        """Return a copy of a rollout's journal, or of its result if it has finished.

        Raises:
            Refused: No agent server has the rollout. The code is `unknown_rollout`.
        """
        copies = await self._copies(self._presence.of("agent"), rollout_id, timeout_s)
        found = [copy for copy in copies.values() if copy.journal or copy.reply]
        if not found:
            why = "it has not begun, or it is over; keep_rollouts keeps the finished ones"
            raise Refused(branching.UNKNOWN_ROLLOUT, f"no agent server has {rollout_id}: {why}")
        # A server may still have an older run of a rollout that moved, so take the latest.
        return max(found, key=lambda copy: (copy.reply or copy).attempt_index)

    async def sessions(self, rollout_id: str, timeout_s: float) -> dict[str, Any]:
        """Return a copy of each of the rollout's sessions that can be copied, by service."""
        copies = await self._copies(self._homes(rollout_id).values(), rollout_id, timeout_s)
        return {placement.service_of(at): it.session for at, it in copies.items() if it.session}

    async def offer(self, request: wire.RunRequest, timeout_s: float) -> None:
        """Announce a fork to its resource servers, with its parent's sessions.

        Raises:
            Refused: A server cannot fork sessions. The code is `not_forkable`.
        """
        name, homes = request.rollout_id, self._homes(request.rollout_id)
        offers = {
            homes[service]: branching.Offer(rollout_id=name, lineage=request.lineage, session=it)
            for service, it in (request.past or {}).get("sessions", {}).items()
            if service in homes
        }
        await together(
            {
                server.name: self._if_served(server, branching.OFFER, it, wire.Report, timeout_s)
                for server, it in offers.items()
            }
        )

    def _homes(self, rollout_id: str) -> dict[str, GymServer]:
        services = placement.services(server.name for server in self._presence.of("resource"))
        homes = {service: placement.home(rollout_id, at) for service, at in services.items()}
        return {service: self._client.servers[name] for service, name in homes.items()}

    async def _copies(
        self, servers: Iterable[GymServer], rollout_id: str, timeout_s: float
    ) -> dict[str, branching.Copy]:
        message = branching.Lookup(rollout_id=rollout_id)
        copies = await together(
            {
                at.name: self._if_served(at, branching.LOOKUP, message, branching.Copy, timeout_s)
                for at in servers
            }
        )
        return {name: copy for name, copy in copies.items() if copy is not None}

    async def _if_served(
        self, server: GymServer, route: str, message: Any, answer: type[T], timeout_s: float
    ) -> T | None:
        """Call an optional route, and return None if the server does not have it."""
        try:
            return await self._client.ask(server, route, message, answer, timeout_s)
        except Refused as refusal:
            if refusal.code != wire.NO_ROUTE:
                raise
            return None
