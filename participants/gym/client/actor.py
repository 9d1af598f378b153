"""The coordinator, through which the trainer makes all HTTP requests to Gym servers.

The class runs in process or as a Ray actor (`start_actor`), so its methods are coroutines that take
and return plain attrs data. The order between kinds of server comes only from `wire.STOP_ORDER` and
`wire.OPEN_ORDER` (S5). A job may have several coordinators, each with its own servers.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections import defaultdict
from collections.abc import Callable, Coroutine, Iterable, Iterator, Mapping, Sequence
from functools import partial
from typing import Any

import httpx
from attrs import evolve

from quiesce.fsm.ports.outcome import NotReleased, Refused, Unavailable
from quiesce.fsm.ports.participant import IfDiverged
from quiesce.fsm.ports.store import Fence
from quiesce.participants.gym.client import topology
from quiesce.participants.gym.client.attendance import (
    LATE_TIMEOUT_S,
    PROMPT_S,
    Attendance,
)
from quiesce.participants.gym.client.client import (
    GymClient,
    GymServer,
    Timing,
    cancel_all,
    gather_all,
    gather_or_cancel,
    gather_refusals,
)
from quiesce.participants.gym.client.failover import Failover
from quiesce.participants.gym.client.fan_out import FanOut
from quiesce.participants.gym.client.health import HealthChecker, Liveness
from quiesce.participants.gym.client.policy_index import PolicyIndex
from quiesce.participants.gym.client.retire_queue import RetireQueue
from quiesce.participants.gym.client.shutdowns import Shutdowns, ShutdownWatcher
from quiesce.participants.gym.protocol import branching, merge, placement, recovery, weights, wire
from quiesce.participants.gym.protocol.deltas import DeltaReceiver, expand_report
from quiesce.participants.gym.protocol.recovery import Outlook, Recall
from quiesce.util.secrets import bearer

Reports = dict[str, wire.Report]  # by server name
LeftS = Callable[[], float]

LOST_AFTER_S = 60.0
RECHECK_S = 2.0  # the timeout for a server that failed its last health check
RELEASE_POLL_S = 0.5
POLL_S = 1.0  # one long poll of a drain
POLL_UP_S, UP_PAUSE_S = 5.0, 0.2  # the timeout and the delay for polling a server that starts
POLL_PAUSE_S = 0.02  # between polls, to avoid a busy loop if a server responds at once
# These codes mean that the hold has ended or never began, so a release has succeeded (H1, H3).
ALREADY_RELEASED = frozenset({wire.STALE_FENCE, wire.LEASE_EXPIRED, wire.FOREIGN_ROOT})
OFFER_TIMEOUT_S = 60.0
RELAY_WAIT_S = 2.0  # how long a stuck relay may delay a step of a pause


class _HeldServers:
    """The servers that were sent the newest request to pause, and which confirmed it (S6)."""

    def __init__(self) -> None:
        # By fence and server name, the instance id of the process that confirmed the hold. It is ""
        # if the server reported no id, and None if it has not confirmed.
        self._sent: dict[Fence, dict[str, str | None]] = {}

    def add(self, fence: Fence, name: str) -> None:
        """Record that a server is asked to join the pause `fence`, and forget older pauses."""
        self._sent = {fence: self._sent.get(fence, {})}  # a newer hold ends the older (H1)
        self._sent[fence].setdefault(name, None)

    def confirm(self, fence: Fence, name: str, instance: str = "") -> None:
        """Record that this server has confirmed its pause, with the id of its process."""
        if name in self._sent.get(fence, ()):
            self._sent[fence][name] = instance

    def remove(self, fence: Fence, name: str) -> None:
        """Record that this server has resumed."""
        self._sent.get(fence, {}).pop(name, None)

    def confirmed(self, fence: Fence | None) -> dict[str, str]:
        """Return the process instance id, or "", of each server that confirmed this pause."""
        servers = {} if fence is None else self._sent.get(fence, {})
        return {name: instance for name, instance in servers.items() if instance is not None}

    def to_release(self, fence: Fence, all_servers: Iterable[str]) -> frozenset[str]:
        """Return the servers asked to join the pause `fence`, or all if that pause is unknown."""
        return frozenset(self._sent.get(fence, all_servers))


class GymCoordinator:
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
        fan_out: Sends control messages through relays. `Job` passes one on a cluster.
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
        fan_out: FanOut | None = None,
    ) -> None:
        pauses = {} if retry_pauses_s is None else {"retry_pauses_s": retry_pauses_s}
        client = GymClient(
            servers, token, run_token=run_token, transport=transport, fan_out=fan_out, **pauses
        )
        self._client, self._liveness = client, Liveness(client, lost_after_s)
        self._retire_queue = RetireQueue(client, self._liveness)
        self._health = HealthChecker(client, self._liveness)
        self._failover = Failover(client, self._liveness, self._health)
        self._attendance = Attendance(client, self._liveness)
        self._releasing: dict[str, tuple[Fence, asyncio.Task[None]]] = {}  # by server
        self._goes_back = False
        self._shutdowns = ShutdownWatcher(client, self._liveness)
        self._held_servers = _HeldServers()
        # The fence of the last precopy, and `Liveness.without_state` at that time.
        self._settled: tuple[Fence | None, frozenset[str]] = None, frozenset()
        self._capabilities: dict[str, wire.Capabilities] = {}  # the latest of each server
        self._checked: dict[str, wire.Capabilities] | None = None  # the last that fit together
        self._waits: dict[str, Mapping[str, int]] = {}  # each server's counts at the last release
        self._captures = set[str]()  # the servers that supported `capture` at the last prepare
        # the servers that have yet to report their files
        self._captured: dict[Fence, set[str]] = {}
        self._receivers = defaultdict[str, DeltaReceiver](DeltaReceiver)
        policies = [policy.name for policy in client.of("policy")]
        self._indexed: object = None  # what the index was last built from
        self._index = PolicyIndex(policies)

    async def discover_checkpoint_capabilities(
        self, timeout_s: float, held: Fence | None = None
    ) -> dict[str, wire.Capabilities]:
        """Return each server's capabilities, and check that the servers can be saved together.

        Args:
            timeout_s: How long each server may take to respond.
            held: The id of the current pause, if any. To shorten the pause, cached capabilities
                are used for each server process that confirmed this pause.

        Raises:
            Refused: The servers cannot be saved together. The code is `not_checkpointable`, and the
                message lists every problem and its fix.
        """
        servers, holders = self._liveness.members(held), self._held_servers.confirmed(held)
        if held in self._captured:  # The snapshot describes the processes that wrote it.
            holders = self._failover.writers
        by_name = {
            name: capabilities
            for name, capabilities in self._capabilities.items()
            if capabilities.instance and capabilities.instance == holders.get(name)
        }
        absent = {name: self._capabilities[name] for name in self._attendance.absent(held)}
        by_name |= await gather_or_cancel(
            {
                name: self._client.capabilities(server, timeout_s)
                for name, server in servers.items()
                if name not in by_name
            }
        )
        self._capabilities = found = {name: by_name[name] for name in servers} | absent
        modes = {placement.service_of(name): server.mode for name, server in found.items()}
        if stateless := sorted(name for name, mode in modes.items() if mode == "stateless"):
            self._client.context[wire.STATELESS] = ",".join(stateless)
        if found != self._checked:
            if problems := topology.problems(self._client.servers, found):
                raise Refused("not_checkpointable", "; ".join(problems))
            self._checked = found
        return found

    async def until_up(self, timeout_s: float) -> None:
        """Wait until every server responds, for servers that start together with the trainer.

        Raises:
            Unavailable: A server is still unreachable after `timeout_s`.
            Refused: A server cannot take part in snapshots. This is raised at once.
        """
        left_s = _countdown(timeout_s)
        while True:
            try:
                await self.discover_checkpoint_capabilities(POLL_UP_S)
                return
            except Unavailable:
                if not left_s():
                    raise
            await asyncio.sleep(min(UP_PAUSE_S, left_s()))

    # -- save ----------------------------------------------------------------------------------

    async def _allow_absence(self, fence: Fence) -> None:
        """Let this pause continue without agent and resource servers that are late."""
        members = self._liveness.members(fence).values()
        optional = (server.name for server in members if server.kind != "policy")
        self._attendance.begin(fence, optional, PROMPT_S)

    async def precopy(self, message: wire.Precopy) -> Reports:
        """Have the servers write their changed state early, so that a save pauses less (H11)."""
        reports = await self._collect(lambda _: "precopy", message)
        self._settled = message.fence, frozenset(self._liveness.without_state)
        await self._failover.catch_up()
        return reports

    async def prepare_checkpoint(self, message: wire.Prepare, **for_policies: Any) -> Reports:
        """Have the servers stop accepting new work. This returns at once, and `drain` waits.

        Args:
            message: The request for all servers.
            **for_policies: Fields of the message to override for policy servers.
        """
        self._health.before_hold()
        await self._attendance.run(message.fence, partial(self._await_suspects, message))
        if not all(map(self._liveness.is_healthy, self._liveness.members(message.fence))):
            # Do not hold the others while one server is known to be unhealthy.
            await self.check_members(message.fence, min(RECHECK_S, message.timeout_s / 4))
        hold = partial(self._hold, "prepare", message, **for_policies)
        reports = await self._attendance.run(message.fence, hold)
        self._attendance.after_prepare(message)
        if self._attendance.absent(message.fence):
            self._failover.watch()
        self._captures = {name for name, report in reports.items() if report.can_capture}
        fence, emptied = self._settled
        agents = {agent.name for agent in self._liveness.of("agent", message.fence)}
        if fence == message.fence and (
            restarted := agents & self._liveness.without_state - emptied
        ):
            why = (
                f"{merge.join_names(restarted)} has just restarted, and its rollouts are not "
                "recovered yet. Try the save again."
            )
            raise Unavailable(why)  # The snapshot would lack those rollouts.
        return reports

    async def _await_suspects(self, message: wire.Prepare) -> None:
        """Wait for the servers that are likely to be blocked, before the others are held.

        Agent servers among them are held at once, which keeps them responsive (H5).
        """
        calls: dict[str, Coroutine[Any, Any, object]] = {}
        for name in sorted(self._attendance.optional(message.fence)):
            server = self._client.servers[name]
            if not (self._attendance.is_suspect(name) or self._liveness.is_silent(name)):
                continue
            if server.kind == "agent":
                self._held_servers.add(message.fence, name)
                self._attendance.cancel_late_hold(name)
                calls[name] = self._client.operate("prepare", server, message)
            else:
                calls[name] = self._client.capabilities(server, message.timeout_s)
        await gather_or_cancel(calls)

    async def drain(self, message: wire.Drain) -> Reports:
        """Wait for the work in flight on policy and agent servers, then on resource servers.

        Raises:
            Refused: Work is still in flight at the deadline. The code is `not_parked`, and the
                message names at most 100 rollouts of each server.
        """
        return await self._attendance.run(
            message.fence, partial(self._drain, message, "not_parked")
        )

    async def renew(self, message: wire.Renew, *, past_losses: bool = False) -> Reports:
        """Extend the time for which each paused server may stay paused.

        Args:
            message: The request for all servers.
            past_losses: Whether to complete the other requests after one has failed.
        """
        held = self._held_servers.confirmed(message.fence).keys() - self._liveness.leaving
        gather = gather_all if past_losses else gather_or_cancel

        async def renew_present() -> Reports:
            present = held - self._attendance.absent(message.fence)
            return await self._operate_all("renew", present, message, gather)

        if past_losses:  # The servers write nothing, so one may become absent at any time.
            return await self._attendance.run(message.fence, renew_present)
        return await renew_present()

    async def commit_checkpoint(self, message: wire.Commit) -> Reports:
        """Have each server write its state to the snapshot, and return the reports by name.

        Agent and resource servers go first, because policy servers need to know at which model call
        each rollout was saved. `merge.commit_facts` derives from the reports which rollouts are
        left out.
        """
        self._captures = set()
        return await self.capture_checkpoint(message)

    async def capture_checkpoint(self, message: wire.Commit) -> Reports:
        """Have each server serialize its state for a snapshot, and return the reports (H23).

        Servers that support background writes respond before their files are on disk. Call
        `sync_checkpoint` to wait for those files.
        """
        reports = await self._collect(
            lambda name: "capture" if name in self._captures else "commit", message
        )
        self._captured = {message.fence: self._captures & reports.keys()}
        self._failover.writers = {name: report.instance for name, report in reports.items()}
        return reports

    async def sync_checkpoint(self, message: wire.Control) -> Reports:
        """Wait until the servers have fsynced their snapshot files, and return their reports.

        Call this after `capture_checkpoint`. Each report lists the server's files.
        """
        return await self._operate_all("sync", self._captured[message.fence], message)

    async def resume_checkpoint(self, message: wire.Release) -> tuple[Timing, ...]:
        """Resume every server that was asked to pause, even if some of them fail (S6).

        A server whose pause has already ended counts as resumed. With `message.activate` it is a
        failure instead, because that server has not switched to the restored state.

        Returns:
            The timings of the slowest requests since the attempt began.

        Raises:
            NotReleased: Some servers did not confirm the release. The error has their names.
        """
        over = frozenset[str]() if message.activate else ALREADY_RELEASED
        return await self._release("resume", message, over)

    async def last_waits(self) -> list[Mapping[str, int]]:
        """Return each server's counts of how long the last pause made its calls wait (H22)."""
        return list(self._waits.values())

    async def abort_checkpoint(self, message: wire.Release) -> tuple[Timing, ...]:
        """Resume the paused servers after an aborted save, and return the slowest timings."""
        return await self.resume_checkpoint(message)

    # -- restore -------------------------------------------------------------------------------

    async def wrong_roots(self, message: wire.Control) -> dict[str, str]:
        """Return the servers that cannot write to the trainer's snapshot folder, and why (W41).

        Other failures are ignored here, because `fence` reports them.
        """
        post, servers = self._client.post_for_report, self._liveness.members(message.fence).items()
        refusals = await gather_refusals(
            {
                name: post(server, wire.CHECK_ROOT, message, message.timeout_s)
                for name, server in servers
            }
        )
        return {
            name: refusal.detail
            for name, refusal in refusals.items()
            if refusal.code == wire.IO_ERROR
        }

    async def fence(self, message: wire.FenceOff) -> Reports:
        """Pause all servers for a restore, and wait until their calls in flight have ended.

        Raises:
            Refused: Work that cannot be skipped did not end in time. The code is `busy` (H8).
        """
        left_s = _countdown(message.timeout_s)
        await self._hold("fence", message)
        drain = wire.Drain(fence=message.fence, label=message.label, timeout_s=left_s())
        return await self._drain(drain, wire.BUSY, "; if this persists, restart that server")

    async def restore_checkpoint(
        self, message: wire.Stage, *, _carried: Sequence[str] = ()
    ) -> Reports:
        """Have the policy, agent and resource servers load the snapshot, in that order.

        They do not use the loaded state until they are resumed. Each server gets the files that it
        saved, or its share of what other replicas saved.
        """

        async def stage(server: GymServer, unnarrowed: wire.Stage) -> wire.Report:
            """Have one server load its share of the snapshot's files."""
            members = self._liveness.members(unnarrowed.fence)
            own = placement.narrow_stage(server.kind, server.name, members, unnarrowed)
            if not own.files and placement.service_of(server.name) in carried:
                own = evolve(own, snapshot="")  # It was absent from every save since the start.
            return await self._client.operate("restore", server, own)

        carried = {*map(placement.service_of, _carried)}
        return await self._call_in_order(message, stage)

    async def take_over(self, fence: Fence) -> tuple[str, ...]:
        """Adopt a restore that another coordinator began, and return the servers' names.

        This coordinator can then extend and end the servers' pause, whose id is `fence`.
        """
        for name in self._client.servers:
            self._held_servers.add(fence, name)
            self._held_servers.confirm(fence, name)
        return tuple(self._client.servers)

    async def discard_continuations(self, message: wire.Discard) -> Reports:
        """Have every server drop the state that a restore has loaded for these rollouts."""
        return await self._call_in_order(message, partial(self._client.operate, "discard"))

    async def rollback(self, message: wire.Release) -> tuple[Timing, ...]:
        """Undo a failed restore: have every server drop the state it loaded, and resume.

        All servers are tried, even if some fail. It returns and raises the same as
        `resume_checkpoint`.
        """
        return await self._release("rollback", message, ALREADY_RELEASED)

    # -- fan-out -------------------------------------------------------------------------------

    async def _relay(self, operation: str, messages: Mapping[str, wire.Control]) -> Reports:
        """Send an operation through the relays, if any, and return the reports that arrive."""
        if not messages:
            return {}
        wait_s = next(iter(messages.values())).timeout_s
        wait_s = wait_s + RELAY_WAIT_S if operation == "drain" else min(wait_s / 2, RELAY_WAIT_S)
        # A silent server may be on a dead node, whose relay would hold up its whole branch.
        responsive = {name: m for name, m in messages.items() if not self._liveness.is_silent(name)}
        responsive = {n: m for n, m in responsive.items() if not self._attendance.is_suspect(n)}
        return await self._client.relay(f"{wire.CHECKPOINT}/{operation}", responsive, wait_s)

    async def _operate_all(
        self,
        operation: str,
        names: Iterable[str],
        message: wire.Control,
        gather: Callable[..., Coroutine[Any, Any, Reports]] = gather_or_cancel,
    ) -> Reports:
        """Send an operation to these servers: directly to those that the relays do not reach."""
        operate, servers = self._client.operate, self._client.servers
        relayed = await self._relay(operation, messages := dict.fromkeys(names, message))
        missed = [name for name in messages if name not in relayed]
        return relayed | await gather({n: operate(operation, servers[n], message) for n in missed})

    async def _collect[P: wire.Precopy](
        self, operation_for: Callable[[str], str], message: P
    ) -> Reports:
        """Have all servers write their state for a snapshot, and return their reports by name.

        `operation_for` maps a server's name to the operation to send, such as "precopy". Policy
        servers go last, because they need to know at which model call each rollout was saved.
        """

        async def collect(kind: wire.Kind) -> Reports:
            names = [server.name for server in self._liveness.of(kind, message.fence)]
            timed = evolve(message, timeout_s=left_s())
            return await self._request_reports({name: operation_for(name) for name in names}, timed)

        left_s = _countdown(message.timeout_s)
        both = await gather_or_cancel({"agent": collect("agent"), "resource": collect("resource")})
        agents = both["agent"]
        claims = [(report.continuations, report.finished) for report in agents.values()]
        if claims != self._indexed:
            self._index.update(merge.continuations(agents))
            self._indexed = claims
        policies = merge.drop_false_lineage_lost(await collect("policy"))
        return both["agent"] | policies | both["resource"]

    async def _request_reports[P: wire.Precopy](
        self, operations: Mapping[str, str], message: P
    ) -> Reports:
        """Send each server its operation, and return its complete report.

        Both sides send only what the other does not have yet (W20).
        """
        operate, servers, reports = self._client.operate, self._client.servers, Reports()

        def request_for(name: str) -> P:
            own = evolve(message, known=self._receivers[name].now)
            return self._index.attach(name, own) if servers[name].kind == "policy" else own

        def receive(name: str, report: wire.Report) -> None:
            reports[name] = expand_report(report, self._receivers[name])

        def forget(name: str) -> None:
            self._receivers[name].forget()
            self._index.forget(name)

        async def request(name: str) -> None:
            try:
                receive(name, await operate(operations[name], servers[name], requests[name]))
            except Refused as refusal:
                if refusal.code != wire.UNKNOWN_DELTA:
                    raise
                forget(name)  # It has restarted, so send everything.
                receive(name, await operate(operations[name], servers[name], request_for(name)))

        requests = {name: request_for(name) for name in operations}
        try:
            await gather_or_cancel({name: request(name) for name in requests})
        finally:
            for name in requests.keys() - reports.keys():
                forget(name)  # It is unknown what arrived, so exchange everything next time.
        return {name: reports[name] for name in requests}

    async def _call_in_order[M: wire.Control](
        self,
        message: M,
        call: Callable[[GymServer, M], Coroutine[Any, Any, wire.Report]],
    ) -> Reports:
        """Call the policy, agent and resource servers, in that order, under one deadline."""
        reports = Reports()
        for servers, timed in self._in_stop_order(message):
            reports |= await gather_or_cancel({at.name: call(at, timed) for at in servers})
        return reports

    def _in_stop_order[M: wire.Control](self, message: M) -> Iterator[tuple[list[GymServer], M]]:
        """Yield the servers of each kind, and the message with the time that is left by then."""
        left_s = _countdown(message.timeout_s)
        for kind in wire.STOP_ORDER:
            if servers := self._liveness.of(kind, message.fence):
                yield servers, evolve(message, timeout_s=left_s())

    async def _hold(self, operation: str, message: wire.Control, **for_policies: Any) -> Reports:
        """Send all servers an operation that pauses them, and record which ones confirm it.

        `for_policies` overrides fields of `message` for the policy servers only.
        """

        def confirm(name: str, report: wire.Report) -> None:
            self._held_servers.confirm(message.fence, name, report.instance)
            reports[name] = report

        async def hold_directly(server: GymServer, own: wire.Control) -> None:
            confirm(server.name, await self._client.operate(operation, server, own))

        reports = Reports()
        for servers, timed in self._in_stop_order(message):
            own = evolve(timed, **for_policies) if servers[0].kind == "policy" else timed
            for server in servers:  # This comes before sending, so no release misses one (S6).
                self._held_servers.add(message.fence, server.name)
                self._attendance.cancel_late_hold(server.name)
            relayed = await self._relay(operation, {server.name: own for server in servers})
            for name, report in relayed.items():
                confirm(name, report)
            await gather_or_cancel(
                {at.name: hold_directly(at, own) for at in servers if at.name not in relayed}
            )
        return reports

    async def _drain(self, message: wire.Drain, code: str, advice: str = "") -> Reports:
        """Wait for all servers' calls in flight. At the deadline, raise `Refused` with `code`."""
        left_s, reports = _countdown(message.timeout_s), Reports()
        # Policy and agent servers wait for each other. Resource servers freeze last, when no
        # rollout calls them any more.
        for kinds in (wire.STOP_ORDER[:2], wire.STOP_ORDER[2:]):
            servers = [
                server for kind in kinds for server in self._liveness.of(kind, message.fence)
            ]
            poll = evolve(message, timeout_s=min(POLL_S, left_s()))
            relayed = await self._relay("drain", {server.name: poll for server in servers})
            reports |= {name: report for name, report in relayed.items() if report.quiet}
            servers = [server for server in servers if server.name not in reports]
            reports |= await gather_or_cancel(
                {server.name: self._poll_until_quiet(server, message, left_s) for server in servers}
            )
            if names := merge.blockers(reports):
                raise Refused(code, f"{names}{advice}")
        return reports

    async def _poll_until_quiet(
        self, server: GymServer, message: wire.Drain, left_s: LeftS
    ) -> wire.Report:
        """Poll until the server has no calls in flight, or the deadline has passed."""
        while True:
            poll = evolve(message, timeout_s=min(POLL_S, left_s()))
            report = await self._client.operate("drain", server, poll)
            self._client.timings.record_blockers(server.name, report.blockers)
            if report.quiet or left_s() <= POLL_PAUSE_S:
                return report
            await asyncio.sleep(POLL_PAUSE_S)

    async def _release(
        self, operation: str, message: wire.Release, success_codes: frozenset[str]
    ) -> tuple[Timing, ...]:
        """Resume the paused servers, kind by kind. Refusals with `success_codes` are ignored."""

        def note_released(name: str, report: wire.Report) -> None:
            self._waits[name] = report.counts
            self._shutdowns.note(name, report)
            self._held_servers.remove(message.fence, name)

        async def release_one(server: GymServer, timed: wire.Release) -> None:
            """Resume one server, and stop tracking it as paused."""
            try:
                note_released(server.name, await self._client.operate(operation, server, timed))
            except Refused as refusal:
                if refusal.code not in success_codes:
                    raise
                self._held_servers.remove(message.fence, server.name)

        async def release_promptly(server: GymServer, timed: wire.Release) -> None:
            if server.name in self._attendance.optional(message.fence):
                request = release_one(server, evolve(timed, timeout_s=LATE_TIMEOUT_S))
                await self._attendance.release(server.name, request)
            else:
                await self._while_responsive(release_one, server, timed)

        targets = self._held_servers.to_release(message.fence, self._client.servers)
        targets -= self._liveness.lost  # their holds end when their leases expire
        self._attendance.release_absent(message, targets)
        targets -= self._attendance.absent(message.fence)
        left_s, failures = _countdown(message.timeout_s), dict[str, Refused]()
        self._waits = {}
        for kinds_left, kind in zip((3, 2, 1), wire.OPEN_ORDER, strict=True):
            # Each kind gets a share of the time, so that an unreachable server cannot use up all of
            # it.
            timed = evolve(message, timeout_s=left_s() / kinds_left)
            servers = [server for server in self._client.of(kind) if server.name in targets]
            is_restore = operation == "rollback" or message.activate
            wait = release_one if is_restore else release_promptly
            with contextlib.suppress(Refused):  # The direct request reports it.
                relayed = await self._relay(operation, {server.name: timed for server in servers})
                for name, report in relayed.items():
                    note_released(name, report)
                servers = [server for server in servers if server.name not in relayed]
            failures |= await gather_refusals(
                {server.name: wait(server, timed) for server in servers}
            )
        if failures:
            raise NotReleased(frozenset(failures), "; ".join(map(str, failures.values())))
        return self._client.timings.take()

    async def _while_responsive(
        self,
        release_one: Callable[[GymServer, wire.Release], Coroutine[Any, Any, None]],
        server: GymServer,
        message: wire.Release,
    ) -> None:
        """Resume a server with `release_one`, or raise `Unavailable` if it goes silent.

        The request stays open in the background after that error. A server that comes back then
        resumes at once, instead of waiting for its pause to expire.
        """
        name, liveness, left_s = server.name, self._liveness, _countdown(message.timeout_s)
        fence, task = self._releasing.get(name, (None, None))
        poll_s = 0.0
        if task is None or task.done() or fence != message.fence or not liveness.is_silent(name):
            await cancel_all([task])
            extended = evolve(message, timeout_s=max(message.timeout_s, liveness.lost_after_s))
            task = asyncio.create_task(release_one(server, extended))
            task.add_done_callback(lambda done: done.cancelled() or done.exception())
            self._releasing[name], poll_s = (message.fence, task), RELEASE_POLL_S
        while not (await asyncio.wait([task], timeout=min(poll_s, left_s())))[0]:
            if left_s() and not liveness.is_silent(name):
                await liveness.ping([name], min(self._health.timeout_s, left_s()))
            if not task.done() and (liveness.is_silent(name) or not left_s()):
                self._failover.watch()
                raise Unavailable(
                    f"{server} did not answer POST {wire.CHECKPOINT}/resume in time. "
                    "Check that it is running, and read its log"
                )
        task.result()

    # -- rollouts --------------------------------------------------------------------------------

    async def acknowledge(
        self, results: Sequence[wire.ResultRef], timeout_s: float, incarnation: int
    ) -> None:
        """Tell the agent servers to drop these results, which the trainer has stored durably.

        An agent server that never had a result ignores it. The policy and resource servers are then
        told to forget the rollouts that have ended (W3).

        Args:
            results: The results to drop.
            timeout_s: How long each server may take to respond.
            incarnation: The trainer's start number, which rises with each start or restore.
        """
        message = wire.Acknowledge(incarnation=incarnation, results=tuple(results))

        unclaimed = {result.rollout_id for result in results}

        def retire_finished(report: wire.Report) -> None:
            ended = {result.rollout_id for result in report.finished}
            unclaimed.difference_update(ended)
            self._retire_queue.enqueue(ended, incarnation)

        async def acknowledge_on(agent: GymServer, timeout_s: float = timeout_s) -> None:
            post = self._client.post_for_report
            retire_finished(await post(agent, wire.ACKNOWLEDGE, message, timeout_s))

        agents, wait_s = self._liveness.of("agent"), min(timeout_s / 2, RELAY_WAIT_S)
        suspects = [agent for agent in agents if self._attendance.is_suspect(agent.name)]
        agents = [agent for agent in agents if not self._attendance.is_suspect(agent.name)]
        messages = {agent.name: message for agent in agents}
        relayed = await self._client.relay(wire.ACKNOWLEDGE, messages, wait_s)
        for report in relayed.values():
            retire_finished(report)
        await gather_or_cancel(
            {agent.name: acknowledge_on(agent) for agent in agents if agent.name not in relayed}
        )
        # A save waits for this method, so it must not wait for a server that may be blocked (L17).
        for agent in suspects if unclaimed else ():
            self._attendance.detach(acknowledge_on(agent, LATE_TIMEOUT_S))

    async def retire(self, rollouts: Sequence[str], timeout_s: float, incarnation: int) -> None:
        """Cancel and close the runs of these rollouts, because their group was dropped.

        The policy and resource servers are then told to forget them (W3).

        Args:
            rollouts: The ids of the rollouts.
            timeout_s: How long each server may take to respond.
            incarnation: The trainer's start number. Runs of later starts are not affected.

        Raises:
            Refused: An agent server failed. This is raised only after all have been tried.
        """
        message = wire.Retire(incarnation=incarnation, rollouts=tuple(rollouts))
        agents, post = self._liveness.of("agent"), self._client.post_for_report
        for rollout_id in rollouts:
            self._client.unanswered.pop(rollout_id, None)
        refusals = await gather_refusals(
            {agent.name: post(agent, wire.RETIRE, message, timeout_s) for agent in agents}
        )
        self._retire_queue.enqueue(rollouts, incarnation)
        for refusal in refusals.values():
            raise refusal

    async def inventory(self, timeout_s: float, incarnation: int) -> dict[str, tuple[str, ...]]:
        """Return the rollouts that each server has state for, skipping servers that fail.

        `incarnation` counts the trainer's starts and restores. Rollouts that belong to a later one
        are not listed.
        """
        liveness, found = self._liveness, {}
        if liveness.lost - liveness.leaving:
            self._failover.watch()  # This clears the state of a lost server that is back.

        async def add_inventory(server: GymServer) -> None:
            """Add the rollouts that this server has state for to `found`."""
            message = recovery.TakeInventory(incarnation=incarnation)
            route, kind = recovery.INVENTORY, recovery.Inventory
            response = await self._client.post(server, route, message, kind, timeout_s)
            found[server.name] = response.rollouts

        await gather_refusals({name: add_inventory(at) for name, at in liveness.present().items()})
        return found

    async def retire_on(
        self, rollouts: Mapping[str, Sequence[str]], timeout_s: float, incarnation: int
    ) -> None:
        """Have each of these servers forget the rollouts listed for it. Failures are ignored.

        `rollouts` maps server names to rollout ids. `incarnation` counts the trainer's starts and
        restores; runs that belong to a later one are not affected.
        """
        messages = {
            self._client.servers[name]: wire.Retire(incarnation=incarnation, rollouts=tuple(ids))
            for name, ids in rollouts.items()
        }
        # Agents go first, because a live run would recreate its state on the other servers.
        for kinds in (("agent",), ("policy", "resource")):
            await gather_refusals(
                {
                    server.name: self._client.post_for_report(
                        server, wire.RETIRE, message, timeout_s
                    )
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
            raise Refused("unknown_server", "The list of servers has no agent server. Add one.")
        return tuple(agent.name for agent in agents)

    async def run_rollout(self, server_name: str, request: wire.RunRequest) -> wire.RunReply:
        """Run one rollout on an agent server, without a time limit, and return its reply."""
        server = self._client.servers.get(server_name)
        if server is None or server.kind != "agent":
            agents = ", ".join(agent.name for agent in self._client.of("agent"))
            raise Refused(
                "unknown_server",
                f"There is no agent server {server_name!r}. The agent servers are: {agents}.",
            )
        if request.expect == "recovery" and server_name in self._liveness.without_state:
            # Otherwise the server would find nothing to recover, and begin the rollout anew.
            await self._failover.catch_up()
        if request.past is not None:
            await self.offer(request, OFFER_TIMEOUT_S)
            request = evolve(request, past={"journal": request.past.get("journal")})
        replays = request.expect in ("continuation", "recovery") or request.past is not None
        if self._goes_back and replays and request.attempt_index:
            request = evolve(request, go_back=True)
        async with self._failover.watching(server_name):
            while True:
                with contextlib.suppress(TimeoutError):
                    async with self._liveness.connections.calling(server_name):
                        return await self._client.run(server, request)
                # The server was restarted. A repeat joins the run if the new process has it.
                self._client.unanswered[request.rollout_id] = request.run

    async def if_diverged(self, choice: IfDiverged) -> None:
        """Set what restored rollouts do if their replay differs from the saved run.

        The coordinator stores the choice, so that it applies with any controller.
        """
        self._goes_back = choice == "go_back"

    async def unanswered(self) -> tuple[str, ...]:
        """Return the servers whose response is overdue, and what the draining servers wait for."""
        return self._client.timings.unanswered()

    async def close(self) -> None:
        """Stop the background work, and close the connections to the servers."""
        await cancel_all(task for _, task in self._releasing.values())
        await self._attendance.aclose()
        await self._shutdowns.aclose()
        await self._failover.aclose()
        await self._retire_queue.aclose()
        await self._client.aclose()

    # -- lost servers (specs/recover.md) -------------------------------------------------------

    async def remember(
        self, newest: Recall, *, restored: bool = False, unsettled: bool = False
    ) -> None:
        """Record the snapshot from which the state of lost servers is recovered from now on.

        Args:
            newest: The snapshot that was just published or restored.
            restored: True if the snapshot was just restored, and False if it was just saved.
            unsettled: Whether the restored snapshot lacks tool or model state of some rollouts,
                which must be rebuilt as if their server had been lost.
        """
        self._health.published()
        await self._failover.remember(newest, restored=restored, unsettled=unsettled)

    async def recover(self) -> Outlook:
        """Check the servers' health, and have the remaining ones read what lost ones had saved."""
        return await self._failover.recover()

    async def outlook(self) -> Outlook:
        """Return what is known about the servers' health, without making any request."""
        return self._failover.outlook()

    async def look(self, timeout_s: float) -> tuple[str, ...]:
        """Declare lost the replicas that do not respond within `timeout_s`, and return their names.

        A replica is declared lost only if another one of its service responds.
        """
        return tuple(await self._liveness.declare_unreachable_lost(timeout_s, 0.0))

    async def check_members(self, fence: Fence, timeout_s: float | None = None) -> None:
        """Check the health of the servers in a pause, and of the links between them.

        Args:
            fence: The id of the pause.
            timeout_s: How long a server may take to respond. The default adapts to the servers.

        Raises:
            Unresponsive: A server is lost, unreachable, or cut off from another.
        """
        members = self._liveness.members(fence)
        try:
            await self._health.check(list(members), timeout_s)
        except Refused:
            self._failover.watch()  # Without runs in flight, nothing else would declare it lost.
            if self._attendance.absent(fence).isdisjoint(members):
                raise

    async def stand_ins(self, names: Sequence[str], timeout_s: float) -> dict[str, list[str]]:
        """Return, for each server about to leave, the healthy replicas that can take its work.

        If all servers in `names` have such a replica, they are marked as leaving. Until `stay` is
        called, they are then not chosen to replace other servers. Servers of other coordinators are
        ignored.
        """
        await self._liveness.declare_unreachable_lost(timeout_s, self._liveness.lost_after_s)
        ours = filter(self._client.servers.__contains__, names)
        found = {name: sorted({*self._liveness.replacements(name)} - {*names}) for name in ours}
        if all(found.values()):
            self._liveness.departing.update(found)
        return found

    async def stay(self, names: Sequence[str]) -> None:
        """Cancel the planned departure of these servers, so they may replace others again.

        This undoes `stand_ins`.
        """
        self._liveness.departing.difference_update(names)

    async def leave(self, names: Sequence[str]) -> None:
        """Continue without these servers until they restart. Unknown names are ignored."""
        await self._failover.leave([name for name in names if name in self._client.servers])

    async def add_agents(self, servers: Sequence[GymServer], timeout_s: float) -> None:
        """Add agent servers to a running job, including ones that left it and have restarted.

        Call it inside `Engine.exclusive`, and then call the controller's `refresh_agents`. A server
        that does not respond within `timeout_s` is treated like any other that is unreachable.

        Raises:
            ValueError: A server is not an agent server, or listens on a Unix socket.
        """
        if any(server.kind != "agent" or server.socket for server in servers):
            raise ValueError(
                "Only agent servers with a URL can be added while a job runs. One of these "
                "servers is of another kind, or listens on a Unix socket."
            )
        self._client.add(servers)
        self._liveness.update_services()
        names, left_s = {server.name for server in servers}, _countdown(timeout_s)
        await self._liveness.ping(names, timeout_s)
        # This also tells the new servers which replicas they must not call.
        while names & (await self.recover()).lost and left_s():  # noqa: ASYNC110
            await asyncio.sleep(UP_PAUSE_S)

    # -- servers that get SIGTERM (S21) ----------------------------------------------------------

    async def watch_shutdowns(self) -> None:
        """Have servers that get SIGTERM wait for `allow_shutdown`, until this call is cancelled."""
        await self._shutdowns.watch()

    async def shutdowns(self, *, wait: bool = False) -> Shutdowns:
        """Return which servers have got SIGTERM. With `wait`, first wait until there is one."""
        return await self._shutdowns.shutdowns(wait=wait)

    async def allow_shutdown(self, names: Sequence[str]) -> None:
        """Let these servers exit if they have got SIGTERM. Unknown names are ignored."""
        await self._shutdowns.release(names)

    # -- forks ------------------------------------------------------------------------------------

    async def lookup(self, rollout_id: str, timeout_s: float) -> branching.Copy:
        """Return a copy of a rollout's journal, or of its result if it has finished.

        Raises:
            Refused: No agent server has the rollout. The code is `unknown_rollout`.
        """
        copies = await self._copies(self._liveness.of("agent"), rollout_id, timeout_s)
        found = [copy for copy in copies.values() if copy.journal or copy.reply]
        if not found:
            why = "It has not begun, or it is over. Use keep_rollouts to keep finished rollouts."
            raise Refused(branching.UNKNOWN_ROLLOUT, f"No agent server has {rollout_id}. {why}")
        # A server may still have an older run of a rollout that moved, so take the latest.
        return max(found, key=lambda copy: (copy.reply or copy).attempt_index)

    async def sessions(self, rollout_id: str, timeout_s: float) -> dict[str, Any]:
        """Return a copy of each of the rollout's sessions that can be copied, by service."""
        copies = await self._copies(self._homes(rollout_id).values(), rollout_id, timeout_s)
        return {
            placement.service_of(name): copy.session
            for name, copy in copies.items()
            if copy.session
        }

    async def offer(self, request: wire.RunRequest, timeout_s: float) -> None:
        """Send resource servers the tool sessions that a forked rollout may start from.

        `request` is the fork's run request, which holds copies of the original rollout's sessions.

        Raises:
            Refused: A server cannot fork sessions. The code is `not_forkable`.
        """
        name, homes = request.rollout_id, self._homes(request.rollout_id)
        offers = {
            homes[service]: branching.Offer(rollout_id=name, lineage=request.lineage, session=item)
            for service, item in (request.past or {}).get("sessions", {}).items()
            if service in homes
        }
        await gather_or_cancel(
            {
                server.name: self._post_if_served(
                    server, branching.OFFER, item, wire.WireReport, timeout_s
                )
                for server, item in offers.items()
            }
        )

    def _homes(self, rollout_id: str) -> dict[str, GymServer]:
        """Return the resource server that hosts this rollout's session, for each service."""
        services = placement.services(server.name for server in self._liveness.of("resource"))
        homes = {
            service: placement.home(rollout_id, replicas) for service, replicas in services.items()
        }
        return {service: self._client.servers[name] for service, name in homes.items()}

    async def _copies(
        self, servers: Iterable[GymServer], rollout_id: str, timeout_s: float
    ) -> dict[str, branching.Copy]:
        """Fetch each server's copy of the rollout's state, skipping servers without that route."""
        message = branching.Lookup(rollout_id=rollout_id)
        copies = await gather_or_cancel(
            {
                server.name: self._post_if_served(
                    server, branching.LOOKUP, message, branching.Copy, timeout_s
                )
                for server in servers
            }
        )
        return {name: copy for name, copy in copies.items() if copy is not None}

    async def _post_if_served[T](
        self, server: GymServer, route: str, message: Any, response_type: type[T], timeout_s: float
    ) -> T | None:
        """Call an optional route, and return None if the server does not have it."""
        try:
            return await self._client.post(server, route, message, response_type, timeout_s)
        except Refused as refusal:
            if refusal.code != wire.NO_ROUTE:
                raise
            return None

    # -- weight updates: each tries every server before it reports failures ----------------------

    async def announce_weights(self, state: weights.WeightsState) -> None:
        """Send the weights' version and update status in a header of all later requests (U9)."""
        self._client.context[weights.HEADER] = state.encoded()

    async def before_update(self, message: weights.BeforeUpdate) -> None:
        """Tell the paused policy servers that the trainer may now update the weights."""
        for refusal in await self._post_optional("policy", weights.BEFORE_UPDATE, message):
            raise refusal

    async def after_update(self, message: wire.Control) -> list[str]:
        """Reset the models' prefix caches after a weight update; return error texts."""
        return await self._failover.reset_caches(message)

    async def stop_clocks(self, message: wire.Control) -> None:
        """Stop the clocks of agent loops that wait for a paused model, to avoid timeouts."""
        for refusal in await self._post_optional("agent", weights.STOP_CLOCKS, message):
            raise refusal

    async def freeze_models(self, message: wire.Control) -> dict[str, wire.Report]:
        """Pause the model servers mid-generation, until their policy servers resume (U6)."""
        policies = self._liveness.of("policy", message.fence)
        return await self._post_to_all(policies, weights.FREEZE, message)

    async def abort_generations(self, message: wire.Control) -> dict[str, wire.Report]:
        """End the generations in flight. Their calls are sent again after the pause."""
        policies = self._liveness.of("policy", message.fence)
        return await self._post_to_all(policies, weights.ABORT_GENERATIONS, message)

    async def set_policy_version(self, message: weights.NewWeights) -> dict[str, wire.Report]:
        """Have the policy servers label new model calls with this version (U8)."""
        # One that was declared lost during the pause learns it with its next request (U9).
        return await self._post_to_all(self._liveness.of("policy"), weights.POLICY_VERSION, message)

    async def _post_to_all(
        self, policies: Iterable[GymServer], route: str, message: wire.Control
    ) -> dict[str, wire.Report]:
        """POST a message to these policy servers, even if some fail, and return their reports."""
        post = self._client.post_for_report
        return await gather_all(
            {policy.name: post(policy, route, message, message.timeout_s) for policy in policies}
        )

    async def _post_optional(
        self, kind: wire.Kind, route: str, message: wire.Control
    ) -> list[Refused]:
        """POST `message` to all servers of this kind, and return their errors.

        A server that does not implement `route` is not counted as an error.
        """
        post, servers = self._client.post_for_report, self._liveness.of(kind, message.fence)
        refusals = await gather_refusals(
            {server.name: post(server, route, message, message.timeout_s) for server in servers}
        )
        return [refusal for refusal in refusals.values() if refusal.code != wire.NO_ROUTE]


def _countdown(timeout_s: float) -> LeftS:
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
    """Start a `GymCoordinator` as a Ray actor, and return its handle.

    By default Ray does not restart it, because a new coordinator would not know which servers are
    paused. It accepts 10,000 concurrent calls and reserves no CPU.

    Args:
        servers: As for `GymCoordinator`.
        token: As for `GymCoordinator`.
        options: Ray actor options that override these defaults.
        run_token: As for `GymCoordinator`.
        lost_after_s: As for `GymCoordinator`.
    """
    import ray

    for name, value in (("token", token), ("run_token", run_token)):
        bearer(value, name)  # fail here, and not later in the actor's process
    defaults = {"max_restarts": 0, "max_task_retries": 0, "max_concurrency": 10_000, "num_cpus": 0}
    actor = ray.remote(GymCoordinator).options(**(defaults | dict(options or {})))
    return actor.remote(servers, token, run_token=run_token, lost_after_s=lost_after_s)
