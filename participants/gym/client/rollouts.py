"""The NemoGym actor's methods for running rollouts and for handling lost servers."""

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
    """The methods of `NemoGymActor` that may be called at any time, not only during a hold."""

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
        """Tell the agent servers to drop these results, which the trainer has stored durably.

        An agent server that never had a result ignores it. The policy and resource servers are then
        told to forget the rollouts that have ended (W3).

        Args:
            results: The results to drop.
            timeout_s: How long each server may take to respond.
            incarnation: The incarnation of the controller that stored them.
        """
        message = wire.Acknowledge(incarnation=incarnation, results=tuple(results))

        async def tell(agent: GymServer) -> None:
            report = await self._client.tell(agent, wire.ACKNOWLEDGE, message, timeout_s)
            self._retiring.tell({result.rollout_id for result in report.finished}, incarnation)

        await together({agent.name: tell(agent) for agent in self._presence.of("agent")})

    async def retire(self, rollouts: Sequence[str], timeout_s: float, incarnation: int) -> None:
        """Cancel and close the runs of these rollouts, because their group was dropped.

        The policy and resource servers are then told to forget them (W3).

        Args:
            rollouts: The ids of the rollouts.
            timeout_s: How long each server may take to respond.
            incarnation: The controller's incarnation. Runs of later ones are not affected.

        Raises:
            Refused: An agent server failed. This is raised only after all have been tried.
        """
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
        """Return the rollouts that each server has state for, skipping servers that fail (L16)."""
        presence, found = self._presence, {}
        if presence.lost - presence.leaving:
            self._recalling.watch()  # This clears the state of a lost server that is back.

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
        """Have each of these servers forget the rollouts listed for it. Failures are ignored."""
        messages = {
            self._client.servers[name]: wire.Retire(incarnation=incarnation, rollouts=tuple(over))
            for name, over in rollouts.items()
        }
        # Agents go first, because a live run would recreate its state on the other servers.
        for kinds in (("agent",), ("policy", "resource")):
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
        """Set what runs do if their replay diverges, as chosen for the last restore.

        The actor stores the choice, so that it applies with any controller.
        """
        self._goes_back = choice == "go_back"

    async def unanswered(self) -> tuple[str, ...]:
        """Return the servers whose response is overdue, and what the draining servers wait for."""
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
        """Record the snapshot from which the state of lost servers is recovered from now on.

        Args:
            newest: The snapshot that was just published or restored.
            restored: Whether it was restored.
            unsettled: Whether the restored snapshot has rollouts that need to be recovered.
        """
        self._health.published()
        await self._recalling.remember(newest, restored=restored, unsettled=unsettled)

    async def recover(self) -> Outlook:
        """Check the servers' health, and have the remaining ones read what lost ones had saved."""
        return await self._recalling.recover()

    async def outlook(self) -> Outlook:
        """Return what is known about the servers' health, without making any request."""
        return self._recalling.outlook()

    async def look(self, timeout_s: float) -> tuple[str, ...]:
        """Declare lost the replicas that do not respond within `timeout_s`, and return their names.

        A replica is declared lost only if another one of its service responds.
        """
        return tuple(await self._presence.look(timeout_s, 0.0))

    async def check_members(self, fence: Fence, timeout_s: float | None = None) -> None:
        """Check the health of the servers in a hold, and of the links between them.

        Args:
            fence: The hold's fence.
            timeout_s: How long a server may take to respond. The default adapts to the servers.

        Raises:
            Unresponsive: A server is lost, unreachable, or cut off from another.
        """
        try:
            await self._health.check(list(self._presence.members(fence)), timeout_s)
        except Refused:
            self._recalling.watch()  # Without runs in flight, nothing else would declare it lost.
            raise

    async def stand_ins(self, names: Sequence[str], timeout_s: float) -> dict[str, list[str]]:
        """Return the healthy replicas that could replace each of these servers.

        Servers of other actors are ignored. If every server has a replacement, none of them counts
        as a replacement for others until `stay` is called.
        """
        await self._presence.look(timeout_s, self._presence.lost_after_s)
        ours = filter(self._client.servers.__contains__, names)
        found = {name: sorted({*self._presence.stand_ins(name)} - {*names}) for name in ours}
        if all(found.values()):
            self._presence.departing.update(found)
        return found

    async def stay(self, names: Sequence[str]) -> None:
        """Let these servers replace others again, after `stand_ins`."""
        self._presence.departing.difference_update(names)

    async def leave(self, names: Sequence[str]) -> None:
        """Continue without these servers until they restart. Those of other actors are ignored."""
        await self._recalling.leave([name for name in names if name in self._client.servers])
