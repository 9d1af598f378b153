"""The NemoGym actor: the one place on the trainer's side that talks HTTP to Gym servers.

The class runs in process, or as a Ray actor (`start_actor`): its methods are coroutines, their
arguments and answers plain attrs data. Orders between kinds of server come from `wire.STOP_ORDER`
and `wire.OPEN_ORDER` only (S5). Several actors may be driven at once, each for its own servers.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine, Iterable, Mapping, Sequence
from functools import partial
from typing import Any, TypeVar

import httpx
from attrs import evolve

from quiesce.fsm.ports.outcome import NotReleased, Refused, Unavailable
from quiesce.fsm.ports.store import Fence
from quiesce.participants.gym.client import client, topology
from quiesce.participants.gym.client.client import GymClient, GymServer, past_failures, together
from quiesce.participants.gym.client.notified import Notified
from quiesce.participants.gym.client.rollouts import RolloutCalls
from quiesce.participants.gym.client.timings import Timing
from quiesce.participants.gym.client.weights import WeightUpdates
from quiesce.participants.gym.protocol import merge, placement, wire
from quiesce.participants.gym.protocol.credentials import bearer
from quiesce.participants.gym.protocol.deltas import DeltaReceiver, DeltaSender, completed
from quiesce.participants.gym.protocol.tracked import TrackedDict

M = TypeVar("M", bound=wire.Control)
P = TypeVar("P", bound=wire.Precopy)
Reports = dict[str, wire.Report]  # by name of server
LeftS = Callable[[], float]

LOST_AFTER_S = 60.0
RECHECK_S = 2.0  # for a server that was silent when it was last asked
RELEASE_POLL_S = 0.5
POLL_S = 1.0  # one long poll of a drain
POLL_UP_S, UP_PAUSE_S = 5.0, 0.2  # of a server that starts
POLL_PAUSE_S = 0.02  # between polls: a server that answers at once must not be asked in a circle
# What these codes say of a hold is what a release is for: it is over, or never was (H1, H3).
LET_GO = frozenset({wire.STALE_FENCE, wire.LEASE_EXPIRED, wire.FOREIGN_ROOT})


class NemoGymActor(RolloutCalls, WeightUpdates):
    """The trainer's client for a set of Gym servers. It needs neither NeMo Gym nor Ray.

    Pass it to `Gym` and to the controller. Its methods raise `Refused` if a server declines and
    `Unavailable` if one is unreachable, and name that server. A message's `timeout_s` covers all
    servers together.

    Args:
        servers: The servers' addresses.
        token: The bearer token of their control routes, or None if they have none.
        run_token: The bearer token of POST /run on the agent servers.
        transport: A transport in place of the network.
        retry_pauses_s: The delays between retries of a control request.
        lost_after_s: How long a replica may be unreachable before it is declared lost, and the
            other replicas take its rollouts.
    """

    def __init__(
        self,
        servers: Iterable[GymServer],
        token: str | None,
        *,
        run_token: str | None = None,
        transport: httpx.AsyncBaseTransport | None = None,
        retry_pauses_s: tuple[float, ...] | None = None,
        lost_after_s: float = LOST_AFTER_S,
    ) -> None:
        pauses = {} if retry_pauses_s is None else {"retry_pauses_s": retry_pauses_s}
        client = GymClient(servers, token, run_token=run_token, transport=transport, **pauses)
        super().__init__(client, lost_after_s)
        self._notified = Notified()
        self._settled: tuple[Fence | None, frozenset[str]] = None, frozenset()  # as of precopy
        self._capabilities: dict[str, wire.Capabilities] = {}  # as each server said them last
        self._waits: dict[str, Mapping[str, int]] = {}  # each server's counts at the last release
        self._captures = set[str]()  # the servers that offered this at the last prepare
        self._captured: dict[Fence, set[str]] = {}  # those that have yet to name their files
        self._receivers = {name: DeltaReceiver() for name in self._client.servers}
        self._index = TrackedDict[wire.Continuation]()  # of all agents
        self._senders = {
            policy.name: DeltaSender({"continuations": self._index})
            for policy in self._client.of("policy")
        }

    async def discover_checkpoint_capabilities(
        self, timeout_s: float, held: Fence | None = None
    ) -> dict[str, wire.Capabilities]:
        """What each server can do. Refused("not_checkpointable"): every problem, its way out.

        held: rollouts wait under this hold. What confirmed it is the process that was asked before,
        nearly always, and is not asked again.
        """
        servers, holders = self._presence.members(held), self._notified.confirmed(held)
        known = {
            name: capabilities
            for name, capabilities in self._capabilities.items()
            if capabilities.instance and capabilities.instance == holders.get(name)
        }
        known |= await together(
            {
                name: self._client.capabilities(server, timeout_s)
                for name, server in servers.items()
                if name not in known
            }
        )
        self._capabilities = found = {name: known[name] for name in servers}
        modes = {placement.service_of(name): said.mode for name, said in found.items()}
        if stateless := sorted(name for name, mode in modes.items() if mode == "stateless"):
            self._client.context[wire.STATELESS] = ",".join(stateless)
        if problems := topology.problems(self._client.servers, found):
            raise Refused("not_checkpointable", "; ".join(problems))
        return found

    async def until_up(self, timeout_s: float) -> None:
        """Wait until every server responds, for servers that start together with the trainer.

        Raises:
            Unavailable: A server is still unreachable after `timeout_s`.
            Refused: A server cannot take part in snapshots. This is raised at once.
        """
        left_s = countdown(timeout_s)
        while True:
            try:
                await self.discover_checkpoint_capabilities(POLL_UP_S)
                return
            except Unavailable:
                if not left_s():
                    raise
            await asyncio.sleep(min(UP_PAUSE_S, left_s()))

    # -- save ----------------------------------------------------------------------------------

    async def precopy(self, message: wire.Precopy) -> Reports:
        """Before anybody is held: servers write what has changed, and say it (H11)."""
        reports = await self._collect(lambda _: "precopy", message)
        self._settled = message.fence, frozenset(self._presence.emptied)
        await self._recalling.catch_up()
        return reports

    async def prepare_checkpoint(self, message: wire.Prepare, **for_policies: Any) -> Reports:
        """Close the servers; answers at once. `drain` waits. for_policies: keys that differ."""
        self._health.before_hold()
        if not all(map(self._presence.answers, self._presence.members(message.fence))):
            # Nobody is held for a server that is known to be in trouble (L15).
            await self.check_members(message.fence, min(RECHECK_S, message.timeout_s / 4))
        reports = await self._stop("prepare", message, **for_policies)
        self._captures = {name for name, it in reports.items() if it.counts.get(wire.CAPTURES)}
        fence, emptied = self._settled
        agents = {agent.name for agent in self._presence.of("agent", message.fence)}
        if fence == message.fence and (anew := agents & self._presence.emptied - emptied):
            why = f"{merge.some(anew)} was started anew just now: its rollouts are not back yet"
            raise Unavailable(why)  # L13
        return reports

    async def drain(self, message: wire.Drain) -> Reports:
        """Wait until nothing moves: policy and agents, then resources freeze.

        Refused("not_parked") at the deadline, naming at most 100 rollouts.
        """
        return await self._drain(message, "not_parked")

    async def renew(self, message: wire.Renew, *, past_losses: bool = False) -> Reports:
        """Prolong the lease on every server that confirmed its hold."""
        held = self._notified.confirmed(message.fence).keys() - self._presence.leaving
        return await (client.to_their_ends if past_losses else together)(
            {
                name: self._client.operate("renew", self._client.servers[name], message)
                for name in held
            }
        )

    async def commit_checkpoint(self, message: wire.Commit) -> Reports:
        """Each server writes its part: agents and resources; policy, with the agents' indexes.
        `merge.commit_facts` says which rollouts are left out."""
        self._captures = set()
        return await self.capture_checkpoint(message)

    async def capture_checkpoint(self, message: wire.Commit) -> Reports:
        """Like `commit_checkpoint`, but servers that can do so write after they respond (H23)."""
        reports = await self._collect(
            lambda name: "capture" if name in self._captures else "commit", message
        )
        self._captured = {message.fence: self._captures & reports.keys()}
        self._recalling.writers = {name: report.instance for name, report in reports.items()}
        return reports

    async def sync_checkpoint(self, message: wire.Control) -> Reports:
        """Wait until the captured parts are written and fsynced, and return their files."""
        operate, servers = self._client.operate, self._client.servers
        return await together(
            {
                name: operate("sync", servers[name], message)
                for name in self._captured[message.fence]
            }
        )

    async def resume_checkpoint(self, message: wire.Release) -> tuple[Timing, ...]:
        """Let go. Tries every server that was told (S6), past failures. Returns what was slowest
        since the attempt began.

        With `message.activate`, a hold that is over means that nothing was activated.
        Raises `NotReleased` with the names of those that did not confirm.
        """
        over = frozenset[str]() if message.activate else LET_GO
        return await self._release("resume", message, over)

    async def last_waits(self) -> list[Mapping[str, int]]:
        """Return each server's counts of how long the last hold has made its calls wait (H22)."""
        return list(self._waits.values())

    async def abort_checkpoint(self, message: wire.Release) -> tuple[Timing, ...]:
        """The same routes in the same order as `resume_checkpoint`."""
        return await self.resume_checkpoint(message)

    # -- restore -------------------------------------------------------------------------------

    async def wrong_roots(self, message: wire.Control) -> dict[str, str]:
        """The servers that lack the trainer's root, and why (W41). `fence` reports other faults."""
        tell, servers = self._client.tell, self._presence.members(message.fence).items()
        refusals = await past_failures(
            {name: tell(at, wire.CHECK_ROOT, message, message.timeout_s) for name, at in servers}
        )
        return {name: why.detail for name, why in refusals.items() if why.code == wire.IO_ERROR}

    async def fence(self, message: wire.FenceOff) -> Reports:
        """Hold what still lives, and wait for it. Refused("busy"): what does not end, and nobody
        can get past (H8)."""
        left_s = countdown(message.timeout_s)
        await self._stop("fence", message)
        drain = wire.Drain(fence=message.fence, label=message.label, timeout_s=left_s())
        return await self._drain(drain, wire.BUSY, "; if this persists, restart that server")

    async def restore_checkpoint(self, message: wire.Stage) -> Reports:
        """Policy, agents, resources read and stage; each gets the files of its own part, or its
        share of what other replicas saved."""

        async def stage(server: GymServer, whole: wire.Stage) -> wire.Report:
            members = self._presence.members(whole.fence)
            own = placement.share(server.kind, server.name, members, whole)
            return await self._client.operate("restore", server, own)

        return await self._in_order(message, stage)

    async def take_over(self, fence: Fence) -> tuple[str, ...]:
        """Another actor staged under this fence: its holds are this one's to renew and release.
        The actor that staged them itself knows them already. Returns the servers' names."""
        for name in self._client.servers:
            self._notified.add(fence, name)
            self._notified.confirm(fence, name)
        return tuple(self._client.servers)

    async def discard_continuations(self, message: wire.Discard) -> Reports:
        """Drop what is staged for these rollouts, on every server."""
        return await self._in_order(message, partial(self._client.operate, "discard"))

    async def rollback(self, message: wire.Release) -> tuple[Timing, ...]:
        """Drop what is staged, lift the fence, let go. As `resume_checkpoint`, past failures."""
        return await self._release("rollback", message, LET_GO)

    # -- fan-out -------------------------------------------------------------------------------

    async def _each(
        self,
        kind: wire.Kind,
        left_s: LeftS,
        message: M,
        call: Callable[[GymServer, M], Coroutine[Any, Any, wire.Report]],
    ) -> Reports:
        timed = evolve(message, timeout_s=left_s())
        return await together(
            {at.name: call(at, timed) for at in self._presence.of(kind, message.fence)}
        )

    async def _collect(self, operation_of: Callable[[str], str], message: P) -> Reports:
        """Agents and resources; then policy, with the agents' indexes. Both sides say only what the
        other does not know yet (W20)."""

        async def ask(server: GymServer, timed: P) -> wire.Report:
            try:
                return await ask_for_news(server, timed)
            except Refused as refusal:
                if refusal.code != wire.UNKNOWN_DELTA:
                    raise
                return await ask_for_news(server, timed)  # it was started anew: all of it is said

        async def ask_for_news(server: GymServer, timed: P) -> wire.Report:
            receiver, operation = self._receivers[server.name], operation_of(server.name)
            known = evolve(timed, known=receiver.now)
            if server.kind == "policy":
                known = self._with_index(server.name, known)
            try:
                return completed(await self._client.operate(operation, server, known), receiver)
            except BaseException:
                receiver.forget()  # nobody knows what came: next time everything is said
                if server.kind == "policy":
                    self._senders[server.name].forget()
                raise

        left_s = countdown(message.timeout_s)
        agents, resources = (
            self._each(kind, left_s, message, ask) for kind in ("agent", "resource")
        )
        both = await together({"agent": agents, "resource": resources})
        lines = merge.continuations(both["agent"])
        self._index.become({line.rollout_id: line for line in lines})
        policies = merge.lost_by_all(await self._each("policy", left_s, message, ask))
        return both["agent"] | policies | both["resource"]

    def _with_index(self, policy: str, message: P) -> P:
        changed, delta = self._senders[policy].changes_since(self._senders[policy].now)
        return evolve(message, continuations=tuple(changed["continuations"].values()), delta=delta)

    async def _in_order(
        self,
        message: M,
        call: Callable[[GymServer, M], Coroutine[Any, Any, wire.Report]],
    ) -> Reports:
        left_s, reports = countdown(message.timeout_s), Reports()
        for kind in wire.STOP_ORDER:
            reports |= await self._each(kind, left_s, message, call)
        return reports

    async def _stop(self, operation: str, message: wire.Control, **for_policies: Any) -> Reports:
        async def tell(server: GymServer, timed: wire.Control) -> wire.Report:
            self._notified.add(message.fence, server.name)  # S6: before it is sent
            own = evolve(timed, **for_policies) if server.kind == "policy" else timed
            report = await self._client.operate(operation, server, own)
            self._notified.confirm(message.fence, server.name, report.instance)
            return report

        return await self._in_order(message, tell)

    async def _drain(self, message: wire.Drain, code: str, way_out: str = "") -> Reports:
        left_s, reports = countdown(message.timeout_s), Reports()
        # Policy and agents wait for each other; resources freeze when nobody calls them any more.
        for kinds in (wire.STOP_ORDER[:2], wire.STOP_ORDER[2:]):
            servers = [
                server for kind in kinds for server in self._presence.of(kind, message.fence)
            ]
            reports |= await together(
                {server.name: self._quiet(server, message, left_s) for server in servers}
            )
            if names := merge.blockers(reports):
                raise Refused(code, f"{names}{way_out}")
        return reports

    async def _quiet(self, server: GymServer, message: wire.Drain, left_s: LeftS) -> wire.Report:
        """Polls until the server is quiet, or the deadline has passed."""
        while True:
            poll = evolve(message, timeout_s=min(POLL_S, left_s()))
            report = await self._client.operate("drain", server, poll)
            self._client.timings.heard(server.name, report.blockers)
            if report.quiet or left_s() <= POLL_PAUSE_S:
                return report
            await asyncio.sleep(POLL_PAUSE_S)

    async def _release(
        self, operation: str, message: wire.Release, over: frozenset[str]
    ) -> tuple[Timing, ...]:
        async def let_go(server: GymServer, timed: wire.Release) -> None:
            try:
                report = await self._client.operate(operation, server, timed)
                self._waits[server.name] = report.counts
            except Refused as refusal:
                if refusal.code not in over:
                    raise
            self._notified.remove(message.fence, server.name)

        targets = self._notified.to_release(message.fence, self._client.servers)
        targets -= self._presence.lost  # their leases end their holds
        left_s, silent = countdown(message.timeout_s), dict[str, Refused]()
        self._waits = {}
        for kinds_left, kind in zip((3, 2, 1), wire.OPEN_ORDER, strict=True):
            # A silent server uses up the share of its kind, not the time of those after it.
            timed = evolve(message, timeout_s=left_s() / kinds_left)
            servers = [server for server in self._client.of(kind) if server.name in targets]
            is_restore = operation == "rollback" or message.activate
            wait = let_go if is_restore else partial(self._while_responsive, let_go)
            silent |= await past_failures({server.name: wait(server, timed) for server in servers})
        if silent:
            raise NotReleased(frozenset(silent), "; ".join(map(str, silent.values())))
        return self._client.timings.take()

    async def _while_responsive(
        self,
        let_go: Callable[[GymServer, wire.Release], Coroutine[Any, Any, None]],
        server: GymServer,
        message: wire.Release,
    ) -> None:
        """Release a server, and wait for it only while it responds (L15).

        The request continues in the background, so its rollouts need not wait for their lease.
        """
        name, presence, left_s = server.name, self._presence, countdown(message.timeout_s)
        fence, task = self._releasing.get(name, (None, None))
        poll_s = 0.0
        if task is None or task.done() or fence != message.fence or not presence.is_silent(name):
            await client.cancel_all([task])
            patient = evolve(message, timeout_s=max(message.timeout_s, presence.lost_after_s))
            task = asyncio.create_task(let_go(server, patient))
            task.add_done_callback(lambda done: done.cancelled() or done.exception())
            self._releasing[name], poll_s = (message.fence, task), RELEASE_POLL_S
        while not (await asyncio.wait([task], timeout=min(poll_s, left_s())))[0]:
            if left_s() and not presence.is_silent(name):
                await presence.ping([name], min(self._health.patience_s, left_s()))
            if not task.done() and (presence.is_silent(name) or not left_s()):
                self._recalling.watch()
                raise Unavailable(
                    f"{server} did not answer POST {wire.CHECKPOINT}/resume in time. "
                    "Check that it is running, and read its log"
                )
        task.result()


def countdown(timeout_s: float) -> LeftS:
    """Seconds left of one deadline that several calls share."""
    now_s = asyncio.get_running_loop().time
    end_s = now_s() + timeout_s
    return lambda: max(0.0, end_s - now_s())


def start_actor(
    servers: Sequence[GymServer],
    token: str | None,
    options: Mapping[str, Any] | None = None,
    *,
    run_token: str | None = None,
    lost_after_s: float = LOST_AFTER_S,
) -> Any:
    """Start a `NemoGymActor` as a Ray actor, and return its handle.

    By default Ray does not restart it, because a new actor would not know which servers are held.
    It accepts 10,000 concurrent calls and reserves no CPU.

    Args:
        servers: As for `NemoGymActor`.
        token: As for `NemoGymActor`.
        options: Ray actor options that override these defaults.
        run_token: As for `NemoGymActor`.
        lost_after_s: As for `NemoGymActor`.
    """
    import ray

    for name, given in (("token", token), ("run_token", run_token)):
        bearer(given, name)  # raises here what the actor would raise elsewhere
    ours = {"max_restarts": 0, "max_task_retries": 0, "max_concurrency": 10_000, "num_cpus": 0}
    actor = ray.remote(NemoGymActor).options(**(ours | dict(options or {})))
    return actor.remote(servers, token, run_token=run_token, lost_after_s=lost_after_s)
