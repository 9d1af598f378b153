"""The NemoGym actor, through which the trainer makes all HTTP requests to Gym servers.

The class runs in process or as a Ray actor (`start_actor`), so its methods are coroutines that take
and return plain attrs data. The order between kinds of server comes only from `wire.STOP_ORDER` and
`wire.OPEN_ORDER` (S5). A job may have several actors, each with its own servers.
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
Reports = dict[str, wire.Report]  # by server name
LeftS = Callable[[], float]

LOST_AFTER_S = 60.0
RECHECK_S = 2.0  # the timeout for a server that failed its last health check
RELEASE_POLL_S = 0.5
POLL_S = 1.0  # one long poll of a drain
POLL_UP_S, UP_PAUSE_S = 5.0, 0.2  # the timeout and the delay for polling a server that starts
POLL_PAUSE_S = 0.02  # between polls, to avoid a busy loop if a server responds at once
# These codes mean that the hold has ended or never began, so a release has succeeded (H1, H3).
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
        # The fence of the last precopy, and `Presence.emptied` at that time.
        self._settled: tuple[Fence | None, frozenset[str]] = None, frozenset()
        self._capabilities: dict[str, wire.Capabilities] = {}  # the latest of each server
        self._waits: dict[str, Mapping[str, int]] = {}  # each server's counts at the last release
        self._captures = set[str]()  # the servers that supported `capture` at the last prepare
        # the servers that have yet to report their files
        self._captured: dict[Fence, set[str]] = {}
        self._receivers = {name: DeltaReceiver() for name in self._client.servers}
        self._index = TrackedDict[wire.Continuation]()  # the continuations of all agents
        self._senders = {
            policy.name: DeltaSender({"continuations": self._index})
            for policy in self._client.of("policy")
        }

    async def discover_checkpoint_capabilities(
        self, timeout_s: float, held: Fence | None = None
    ) -> dict[str, wire.Capabilities]:
        """Return each server's capabilities, and check that the servers can be saved together.

        Args:
            timeout_s: How long each server may take to respond.
            held: The fence of the current hold, if any. To shorten the pause, cached capabilities
                are used for each server process that confirmed this hold.

        Raises:
            Refused: The servers cannot be saved together. The code is `not_checkpointable`, and the
                message lists every problem and its fix.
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
        """Have the servers write and report what has changed, before they are held (H11)."""
        reports = await self._collect(lambda _: "precopy", message)
        self._settled = message.fence, frozenset(self._presence.emptied)
        await self._recalling.catch_up()
        return reports

    async def prepare_checkpoint(self, message: wire.Prepare, **for_policies: Any) -> Reports:
        """Have the servers stop accepting new work. This returns at once, and `drain` waits.

        Args:
            message: The request for all servers.
            **for_policies: Fields of the message to override for policy servers.
        """
        self._health.before_hold()
        if not all(map(self._presence.answers, self._presence.members(message.fence))):
            # Do not hold the others while one server is known to be unhealthy (L15).
            await self.check_members(message.fence, min(RECHECK_S, message.timeout_s / 4))
        reports = await self._stop("prepare", message, **for_policies)
        self._captures = {name for name, it in reports.items() if it.counts.get(wire.CAPTURES)}
        fence, emptied = self._settled
        agents = {agent.name for agent in self._presence.of("agent", message.fence)}
        if fence == message.fence and (anew := agents & self._presence.emptied - emptied):
            why = f"{merge.some(anew)} was started anew just now: its rollouts are not back yet"
            raise Unavailable(why)  # The snapshot would lack those rollouts (L13).
        return reports

    async def drain(self, message: wire.Drain) -> Reports:
        """Wait until policy and agent servers are quiet, and then until resource servers are.

        Raises:
            Refused: Work is still in flight at the deadline. The code is `not_parked`, and the
                message names at most 100 rollouts of each server.
        """
        return await self._drain(message, "not_parked")

    async def renew(self, message: wire.Renew, *, past_losses: bool = False) -> Reports:
        """Extend the lease on every server that confirmed its hold.

        Args:
            message: The request for all servers.
            past_losses: Whether to complete the other requests after one has failed.
        """
        held = self._notified.confirmed(message.fence).keys() - self._presence.leaving
        return await (client.to_their_ends if past_losses else together)(
            {
                name: self._client.operate("renew", self._client.servers[name], message)
                for name in held
            }
        )

    async def commit_checkpoint(self, message: wire.Commit) -> Reports:
        """Have each server write its part, and return the reports by server name.

        Agent and resource servers go first, because policy servers need the agents' continuations.
        `merge.commit_facts` derives from the reports which rollouts are left out.
        """
        self._captures = set()
        return await self.capture_checkpoint(message)

    async def capture_checkpoint(self, message: wire.Commit) -> Reports:
        """Commit, but let servers that support it write their files after they respond (H23)."""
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
        """Release every server that was sent this hold, even if some of them fail (S6).

        A hold that has already ended counts as released. With `message.activate` it is a failure
        instead, because that server has activated nothing.

        Returns:
            The timings of the slowest requests since the attempt began.

        Raises:
            NotReleased: Some servers did not confirm the release. The error has their names.
        """
        over = frozenset[str]() if message.activate else LET_GO
        return await self._release("resume", message, over)

    async def last_waits(self) -> list[Mapping[str, int]]:
        """Return each server's counts of how long the last hold has made its calls wait (H22)."""
        return list(self._waits.values())

    async def abort_checkpoint(self, message: wire.Release) -> tuple[Timing, ...]:
        """Release the servers after an aborted save, exactly as `resume_checkpoint` does."""
        return await self.resume_checkpoint(message)

    # -- restore -------------------------------------------------------------------------------

    async def wrong_roots(self, message: wire.Control) -> dict[str, str]:
        """Return the servers that lack the trainer's root, each with the reason (W41).

        Other failures are ignored here, because `fence` reports them.
        """
        tell, servers = self._client.tell, self._presence.members(message.fence).items()
        refusals = await past_failures(
            {name: tell(at, wire.CHECK_ROOT, message, message.timeout_s) for name, at in servers}
        )
        return {name: why.detail for name, why in refusals.items() if why.code == wire.IO_ERROR}

    async def fence(self, message: wire.FenceOff) -> Reports:
        """Hold all servers for a restore, and wait until they are quiet.

        Raises:
            Refused: Work that cannot be skipped did not end in time. The code is `busy` (H8).
        """
        left_s = countdown(message.timeout_s)
        await self._stop("fence", message)
        drain = wire.Drain(fence=message.fence, label=message.label, timeout_s=left_s())
        return await self._drain(drain, wire.BUSY, "; if this persists, restart that server")

    async def restore_checkpoint(self, message: wire.Stage) -> Reports:
        """Have the policy, agent and resource servers stage the snapshot, in that order.

        Each server gets the files of its own part, or its share of what other replicas saved.
        """

        async def stage(server: GymServer, whole: wire.Stage) -> wire.Report:
            members = self._presence.members(whole.fence)
            own = placement.share(server.kind, server.name, members, whole)
            return await self._client.operate("restore", server, own)

        return await self._in_order(message, stage)

    async def take_over(self, fence: Fence) -> tuple[str, ...]:
        """Adopt the holds of a restore that another actor staged, and return the servers' names.

        This actor can then renew and release them. The actor that staged them needs no such call.
        """
        for name in self._client.servers:
            self._notified.add(fence, name)
            self._notified.confirm(fence, name)
        return tuple(self._client.servers)

    async def discard_continuations(self, message: wire.Discard) -> Reports:
        """Drop what is staged for these rollouts, on every server."""
        return await self._in_order(message, partial(self._client.operate, "discard"))

    async def rollback(self, message: wire.Release) -> tuple[Timing, ...]:
        """Drop what is staged and release every server, even if some of them fail.

        It returns and raises the same as `resume_checkpoint`.
        """
        return await self._release("rollback", message, LET_GO)

    # -- fan-out -------------------------------------------------------------------------------

    async def _each(
        self,
        kind: wire.Kind,
        left_s: LeftS,
        message: M,
        call: Callable[[GymServer, M], Coroutine[Any, Any, wire.Report]],
    ) -> Reports:
        """Call all servers of one kind concurrently, with the remaining time as their timeout."""
        timed = evolve(message, timeout_s=left_s())
        return await together(
            {at.name: call(at, timed) for at in self._presence.of(kind, message.fence)}
        )

    async def _collect(self, operation_of: Callable[[str], str], message: P) -> Reports:
        """Send a precopy or a commit to all servers, and return their complete reports.

        Policy servers go last, because they need the agents' continuations. Both sides send only
        what the other does not have yet (W20).
        """

        async def ask(server: GymServer, timed: P) -> wire.Report:
            try:
                return await ask_for_news(server, timed)
            except Refused as refusal:
                if refusal.code != wire.UNKNOWN_DELTA:
                    raise
                return await ask_for_news(server, timed)  # it restarted, so send everything

        async def ask_for_news(server: GymServer, timed: P) -> wire.Report:
            receiver, operation = self._receivers[server.name], operation_of(server.name)
            known = evolve(timed, known=receiver.now)
            if server.kind == "policy":
                known = self._with_index(server.name, known)
            try:
                return completed(await self._client.operate(operation, server, known), receiver)
            except BaseException:
                receiver.forget()  # it is unknown what arrived, so exchange everything next time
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
        """Add the continuations that this policy server does not have yet to the message."""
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
            # before sending, so no release misses it (S6)
            self._notified.add(message.fence, server.name)
            own = evolve(timed, **for_policies) if server.kind == "policy" else timed
            report = await self._client.operate(operation, server, own)
            self._notified.confirm(message.fence, server.name, report.instance)
            return report

        return await self._in_order(message, tell)

    async def _drain(self, message: wire.Drain, code: str, way_out: str = "") -> Reports:
        left_s, reports = countdown(message.timeout_s), Reports()
        # Policy and agent servers wait for each other. Resource servers freeze last, when no
        # rollout calls them any more.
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
        """Poll until the server is quiet or the deadline has passed."""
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
        """Release the servers, kind by kind. The error codes in `over` count as success."""

        async def let_go(server: GymServer, timed: wire.Release) -> None:
            try:
                report = await self._client.operate(operation, server, timed)
                self._waits[server.name] = report.counts
            except Refused as refusal:
                if refusal.code not in over:
                    raise
            self._notified.remove(message.fence, server.name)

        targets = self._notified.to_release(message.fence, self._client.servers)
        targets -= self._presence.lost  # their holds end when their leases expire
        left_s, silent = countdown(message.timeout_s), dict[str, Refused]()
        self._waits = {}
        for kinds_left, kind in zip((3, 2, 1), wire.OPEN_ORDER, strict=True):
            # Each kind gets a share of the time, so that an unreachable server cannot use up all of
            # it.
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
    """Return a function that gives the seconds left until a deadline that several calls share."""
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
        bearer(given, name)  # fail here, and not later in the actor's process
    ours = {"max_restarts": 0, "max_task_retries": 0, "max_concurrency": 10_000, "num_cpus": 0}
    actor = ray.remote(NemoGymActor).options(**(ours | dict(options or {})))
    return actor.remote(servers, token, run_token=run_token, lost_after_s=lost_after_s)
