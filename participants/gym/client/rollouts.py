"""What the NemoGym actor does at any time: it runs rollouts, and goes on without lost servers."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Mapping, Sequence

from attrs import evolve

from quiesce.fsm.ports.outcome import Refused
from quiesce.fsm.ports.participant import IfDiverged
from quiesce.fsm.ports.store import Fence
from quiesce.participants.gym.client.client import (
    GymClient,
    GymServer,
    cancel_all,
    past_failures,
    together,
)
from quiesce.participants.gym.client.forks import ForkCalls
from quiesce.participants.gym.client.health import Health
from quiesce.participants.gym.client.presence import Presence
from quiesce.participants.gym.client.recalling import Recalling
from quiesce.participants.gym.client.retiring import Retiring
from quiesce.participants.gym.protocol import recovery, wire
from quiesce.participants.gym.protocol.recovery import Outlook, Recall

OFFER_TIMEOUT_S = 60.0


class RolloutCalls(ForkCalls):
    def __init__(self, client: GymClient, lost_after_s: float) -> None:
        self._client, self._presence = client, Presence(client, lost_after_s)
        self._retiring = Retiring(client, self._presence)
        self._health = Health(client, self._presence)
        self._recalling = Recalling(client, self._presence, self._health)
        self._releasing: dict[str, tuple[Fence, asyncio.Task[None]]] = {}  # by server
        self._goes_back = False

    async def acknowledge(
        self, results: Sequence[wire.Finished], timeout_s: float, incarnation: int
    ) -> None:
        """These results are durable in RL, say the books of that incarnation. Agents that never
        had them answer 200. What an agent had, the other servers are told to forget (W3)."""
        message = wire.Acknowledge(incarnation=incarnation, results=tuple(results))

        async def tell(agent: GymServer) -> None:
            report = await self._client.tell(agent, wire.ACKNOWLEDGE, message, timeout_s)
            self._retiring.tell({result.rollout_id for result in report.finished}, incarnation)

        await together({agent.name: tell(agent) for agent in self._presence.of("agent")})

    async def retire(self, rollouts: Sequence[str], timeout_s: float, incarnation: int) -> None:
        """Cancel and close these rollouts' runs: their group was dropped. Goes past failures, and
        then tells the other servers to forget them (W3)."""
        message = wire.Retire(incarnation=incarnation, rollouts=tuple(rollouts))
        agents, tell = self._presence.of("agent"), self._client.tell
        for rollout_id in rollouts:
            self._client.unanswered.pop(rollout_id, None)
        refusals = await past_failures(
            {agent.name: tell(agent, wire.RETIRE, message, timeout_s) for agent in agents}
        )
        self._retiring.tell(rollouts, incarnation)
        for refusal in refusals.values():
            raise refusal

    async def inventory(self, timeout_s: float, incarnation: int) -> dict[str, tuple[str, ...]]:
        """Return the rollouts that each server has state for, leaving out those that fail (L16)."""
        presence, found = self._presence, {}
        if presence.lost - presence.leaving:
            self._recalling.watch()  # One that is back gets emptied.

        async def ask(server: GymServer) -> None:
            message = recovery.TakeInventory(incarnation=incarnation)
            route, kind = recovery.INVENTORY, recovery.Inventory
            answer = await self._client.ask(server, route, message, kind, timeout_s)
            found[server.name] = answer.rollouts

        await past_failures({name: ask(at) for name, at in presence.present().items()})
        return found

    async def retire_on(
        self, rollouts: Mapping[str, Sequence[str]], timeout_s: float, incarnation: int
    ) -> None:
        """Have each of these servers forget its rollouts. Failures are ignored."""
        messages = {
            self._client.servers[name]: wire.Retire(incarnation=incarnation, rollouts=tuple(over))
            for name, over in rollouts.items()
        }
        for kinds in (("agent",), ("policy", "resource")):  # A run would make its state again.
            await past_failures(
                {
                    server.name: self._client.tell(server, wire.RETIRE, message, timeout_s)
                    for server, message in messages.items()
                    if server.kind in kinds
                }
            )

    async def agents(self) -> tuple[str, ...]:
        """Return the names of the agent servers.

        Raises:
            Refused: There is none. The code is `unknown_server`.
        """
        if not (agents := self._client.of("agent")):
            raise Refused("unknown_server", "there is no agent server: list one")
        return tuple(agent.name for agent in agents)

    async def run_rollout(self, server_name: str, request: wire.RunRequest) -> wire.RunReply:
        """Run one rollout on an agent server, without a time limit, and return its reply."""
        server = self._client.servers.get(server_name)
        if server is None or server.kind != "agent":
            known = ", ".join(agent.name for agent in self._client.of("agent"))
            raise Refused("unknown_server", f"no agent server {server_name!r} (known: {known})")
        if request.past is not None:
            await self.offer(request, OFFER_TIMEOUT_S)
            request = evolve(request, past={"journal": request.past.get("journal")})
        replays = request.expect in ("continuation", "recovery") or request.past is not None
        if self._goes_back and replays and request.attempt_index:
            request = evolve(request, go_back=True)
        async with self._recalling.watching(server_name):
            while True:
                with contextlib.suppress(TimeoutError):
                    async with self._presence.connections.calling(server_name):
                        return await self._client.run(server, request)
                # The server was restarted. A repeat joins the run if the new process has it.
                self._client.unanswered[request.rollout_id] = request.run

    async def if_diverged(self, choice: IfDiverged) -> None:
        """Of the last restore. It is kept here, so that it holds for any controller."""
        self._goes_back = choice == "go_back"

    async def unanswered(self) -> tuple[str, ...]:
        """Servers that have owed an answer for a while, and whom others wait for."""
        return self._client.timings.unanswered()

    async def close(self) -> None:
        """Stop the background work, and close the connections to the servers."""
        await cancel_all(task for _, task in self._releasing.values())
        await self._recalling.aclose()
        await self._retiring.aclose()
        await self._client.aclose()

    # -- lost servers (specs/recover.md) -------------------------------------------------------

    async def remember(
        self, newest: Recall, *, restored: bool = False, unsettled: bool = False
    ) -> None:
        """This snapshot was published or restored: what is lost from now on comes back from it."""
        self._health.published()
        await self._recalling.remember(newest, restored=restored, unsettled=unsettled)

    async def recover(self) -> Outlook:
        """Look who is there, and have them read what lost servers had saved."""
        return await self._recalling.recover()

    async def outlook(self) -> Outlook:
        """As of the last look."""
        return self._recalling.outlook()

    async def look(self, timeout_s: float) -> tuple[str, ...]:
        """Give up, and name, replicas that do not answer in this time while another one does."""
        return tuple(await self._presence.look(timeout_s, 0.0))

    async def check_members(self, fence: Fence, timeout_s: float | None = None) -> None:
        """Raise `Unresponsive` if a server of this hold is lost, silent, or cut off from another.

        Args:
            fence: The hold's fence.
            timeout_s: How long a server may take to answer. The default adapts to the servers.
        """
        try:
            await self._health.check(list(self._presence.members(fence)), timeout_s)
        except Refused:
            self._recalling.watch()  # Without runs in flight, nobody would declare it lost.
            raise

    async def stand_ins(self, names: Sequence[str], timeout_s: float) -> dict[str, list[str]]:
        """For those of these servers that are ours: the other replicas that answer now.

        If all of them have some, they stop being stand-ins themselves until `stay` is called.
        """
        await self._presence.look(timeout_s, self._presence.lost_after_s)
        ours = filter(self._client.servers.__contains__, names)
        found = {name: sorted({*self._presence.stand_ins(name)} - {*names}) for name in ours}
        if all(found.values()):
            self._presence.departing.update(found)
        return found

    async def stay(self, names: Sequence[str]) -> None:
        """End what `stand_ins` began for these servers."""
        self._presence.departing.difference_update(names)

    async def leave(self, names: Sequence[str]) -> None:
        """Go on without those of these servers that are ours, until they are started anew."""
        await self._recalling.leave([name for name in names if name in self._client.servers])
