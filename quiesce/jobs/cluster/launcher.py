"""Runs the servers of a job in relays on a Ray cluster, and replaces the relays that are lost.

The servers are divided into shards, at first one for each node. A shard's servers keep their names
wherever Ray places its relay, so to the rest of the job a move looks like a restart.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import secrets
import sys
from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Collection, Mapping, Sequence
from pathlib import Path
from typing import Any, Self, cast

import ray
from attrs import define, evolve, field, frozen
from ray.util.scheduling_strategies import NodeAffinitySchedulingStrategy

from quiesce.engine.engine import Engine
from quiesce.engine.preemption import Notice, ray_drain
from quiesce.fsm.ports.outcome import Unavailable
from quiesce.jobs.cluster import nodes
from quiesce.jobs.cluster.appender import AppenderActor
from quiesce.jobs.cluster.network import JobNetwork, ServerAddress
from quiesce.jobs.cluster.relay import Relay, RelayDirectory, RelaySettings, actor_name
from quiesce.jobs.cluster.rows import Appender
from quiesce.jobs.cluster.settings import RayCluster
from quiesce.jobs.errors import JobError
from quiesce.jobs.launching import loaded_code
from quiesce.jobs.launching.launcher import START_TIMEOUT_S, Launcher
from quiesce.jobs.launching.loaded_code import LoadedFile
from quiesce.jobs.launching.servers import (
    TRAINER,
    ServerSpec,
    placeholder_url,
    queue_factory_of,
    server_at,
)
from quiesce.participants.data_plane.log_plane import LogDataPlane
from quiesce.participants.data_plane.plane import CaptureSink
from quiesce.participants.gym.client.client import GymServer, cancel_all
from quiesce.participants.gym.client.fan_out import FanOut
from quiesce.participants.gym.client.job_coordinator import CoordinatorSettings, JobCoordinator
from quiesce.participants.gym.client.ray_handle import RemoteActor
from quiesce.participants.gym.protocol.merge import join_names
from quiesce.util.daemons import to_daemon
from quiesce.util.error_log import ThrottledLog
from quiesce.util.logs import logger

log = logger("quiesce.job")

FORWARDED_VARIABLES = ("OPENAI_", "ANTHROPIC_")  # prefixes; model clients read these
PLACEMENT_OPTIONS = {"scheduling_strategy", "label_selector", "resources"}
RELAY_BYTES = 100 * 2**20  # Ray places an actor at random if it reserves nothing at all.
FIRST_START_ATTEMPTS = 3
MAX_BACKOFF_S = 10.0
POLL_S = 1.0
RESPONSE_TIMEOUT_S = 5.0
STOP_TIMEOUT_S = 10.0
REACH_TIMEOUT_S = 120.0
HAND_OVER_S = 60.0


@frozen(eq=False)
class RelayConnection:
    id: str
    relay: Relay


@define(eq=False)
class _Shard:
    """Servers that run in one relay, and move together.

    Attributes:
        node: The id of the node that its relay runs on, or is meant for.
        started: Done when its first relay has started all servers, or has failed.
        task: Keeps a relay running.
    """

    specs: list[ServerSpec]
    node: str | None = None
    connection: RelayConnection | None = None
    addresses: Mapping[str, ServerAddress] = field(factory=dict)
    started: asyncio.Future[None] = field(factory=asyncio.Future)
    task: asyncio.Task[None] | None = None

    @property
    def names(self) -> list[str]:
        """The names of its servers."""
        return [spec.name for spec in self.specs]

    @property
    def agents(self) -> list[ServerSpec]:
        """Its agent servers."""
        return [spec for spec in self.specs if spec.kind == "agent"]


class RayLauncher(Launcher):
    """Runs the servers of a job on a Ray cluster."""

    def __init__(self, cluster: RayCluster, specs: Sequence[ServerSpec], root: Path) -> None:
        self.root = root
        self._cluster = cluster
        self._specs = specs
        token = secrets.token_hex(32)
        variables = {k: v for k, v in os.environ.items() if k.startswith(FORWARDED_VARIABLES)}
        shared_root = root if cluster.shared_folder else None
        self._settings = RelaySettings(token, cluster.scratch, shared_root, variables, sys.argv)
        self._shards = list[_Shard]()
        self._appender: AppenderActor | Appender | None = None
        self._addresses, self._connections = (
            dict[str, ServerAddress](),
            dict[str, RelayConnection](),
        )
        self._network = JobNetwork(TRAINER, token, lambda: self._addresses)
        self._version = self._sent_version = 0  # of the table of addresses
        self._sending, self._resizing, self._handing_over = (asyncio.Lock() for _ in range(3))
        self._actor_class: Any = ray.remote(Relay)
        settings = CoordinatorSettings(
            servers=[_gym_server(spec) for spec in specs],
            token=token,
            is_busy=lambda name: self._connection_to(name).relay.is_busy(name),
            transport=self._network.transport(server_at),
            fan_out=FanOut(self._relay_of, RelayDirectory().forward),
        )
        self.gym = JobCoordinator(settings)

    @contextlib.asynccontextmanager
    async def connected(self, sink: CaptureSink) -> AsyncIterator[Self]:
        """Join the cluster, and stop all servers after the block. `sink` gets captured tokens."""
        await to_daemon(nodes.connect, self._cluster.address, self.root)
        self._own_node = ray.get_runtime_context().get_node_id()
        writer = cast("LogDataPlane", sink).writer
        async with contextlib.AsyncExitStack() as stack:
            runtime_env = self._cluster.actor_options.get("runtime_env")
            self._appender = actor = AppenderActor(writer, self._own_node, runtime_env)
            stack.push_async_callback(actor.stop)
            self._settings = evolve(self._settings, queue=queue_factory_of(sink))
            if await actor.sees_log():
                self._settings = evolve(self._settings, appender=actor.handle)
            else:
                log.warning(
                    "A Ray actor on the driver's node cannot write to the job's folder, so "
                    "rollouts wait whenever the driver holds the GIL. Run the driver as Ray's "
                    "user, and in its container."
                )
                await actor.stop()
                self._appender = Appender(writer, ray.util.get_node_ip_address())
                stack.callback(self._appender.close)
                self._settings = evolve(self._settings, appender=self._appender.address())
            # Servers admit the trainer because it is in the table, even without a port.
            self._addresses = {TRAINER: ServerAddress(TRAINER, "")}
            try:
                yield self
            finally:
                await self.gym.close()
                await cancel_all(shard.task for shard in self._shards)

    async def start(self) -> None:
        """Start the servers, and return when all respond. The root must be locked by now.

        Raises:
            JobError: A server cannot start, or the trainer cannot reach it.
        """
        await self._add(self._specs)
        try:
            await self.gym.until_up(REACH_TIMEOUT_S)
        except Unavailable as error:
            advice = "The nodes must accept each other's connections on all TCP ports."
            raise JobError(f"{error.detail}. {advice}") from error

    async def notices(self) -> list[Notice]:
        return [await to_daemon(ray_drain)]

    # -- planned changes -----------------------------------------------------------------------

    async def resize(self, engine: Engine, workers: int) -> None:
        """Start more agent servers, or stop some after their rollouts have moved to the others."""
        async with self._resizing:
            agents = [spec for shard in self._shards for spec in shard.agents]
            if surplus := [f"agent/{number}" for number in range(workers, len(agents))]:
                async with self._handing_over:
                    await engine.hand_over(*surplus, seconds=HAND_OVER_S)
                    await self._remove(surplus)
            elif new := [evolve(agents[0], name=f"agent/{n}") for n in range(len(agents), workers)]:
                await self._add(new)
                try:
                    # A save that has already listed its servers would miss the new ones' rollouts.
                    async with engine.exclusive("resize"):
                        await self.gym.add_agents([*map(_gym_server, new)], REACH_TIMEOUT_S)
                except BaseException:
                    await self._remove({spec.name for spec in new} - {*await self.gym.agents()})
                    raise

    @contextlib.asynccontextmanager
    async def maintaining(self, engine: Engine) -> AsyncIterator[None]:
        vacating = asyncio.create_task(self._vacate_draining_nodes(engine))
        leaving = asyncio.create_task(self._leave_nodes_without_cpus(engine))
        try:
            yield
        finally:
            await cancel_all([vacating, leaving])

    async def _leave_nodes_without_cpus(self, engine: Engine) -> None:
        """Move servers off nodes without CPUs once there are others, until cancelled."""
        if not PLACEMENT_OPTIONS.isdisjoint(self._cluster.actor_options):
            return
        errors = ThrottledLog(log)
        settled = set[str | None]()  # nodes that have CPUs
        tried = set[str]()  # If Ray cannot place a relay on these, another move would not help.
        while True:
            await asyncio.sleep(POLL_S)
            if (used := {shard.node for shard in self._shards}) <= settled:
                continue
            try:
                async with self._handing_over:
                    unfit = await to_daemon(nodes.nodes_without_cpus)
                    settled |= used - unfit
                    better = set(await to_daemon(nodes.usable_nodes)) - unfit
                    shards = [shard for shard in self._shards if shard.node in unfit]
                    if shards and better - tried:
                        await self._vacate(engine, shards, HAND_OVER_S, "has no CPUs on")
                        tried |= better
            except Exception as error:  # noqa: BLE001  The servers keep running where they are.
                errors.record("Could not move the servers to nodes with CPUs", error)

    async def _vacate_draining_nodes(self, engine: Engine) -> None:
        """Move the servers off each node that Ray drains, until cancelled."""
        errors = ThrottledLog(log)
        while True:
            await asyncio.sleep(POLL_S)
            try:
                async with self._handing_over:
                    left_s = await to_daemon(nodes.draining_nodes)
                    shards = [shard for shard in self._shards if shard.node in left_s]
                    # If the trainer's node drains too, its last save needs the servers in place.
                    if shards and self._own_node not in left_s:
                        limit_s = min(left_s[shard.node or ""] for shard in shards) / 2
                        limit_s = min(max(limit_s, 1.0), HAND_OVER_S)
                        await self._vacate(engine, shards, limit_s, "is draining")
            except Exception as error:  # noqa: BLE001  At worst, the node is lost without notice.
                errors.record("Could not move the servers off draining nodes", error)

    async def _vacate(
        self, engine: Engine, shards: Sequence[_Shard], limit_s: float, reason: str
    ) -> None:
        """Save, move the shards' rollouts to other replicas, and restart the shards elsewhere."""
        names = [name for shard in shards for name in shard.names]
        log.warning(
            "Ray %s the node of %s. Moving those servers to other nodes.",
            reason,
            join_names(names),
        )
        with contextlib.suppress(Unavailable):  # The servers of another node may still be moving.
            await self.gym.until_up(limit_s / 2)
        replacements = await self.gym.stand_ins(names, min(RESPONSE_TIMEOUT_S, limit_s / 4))
        await self.gym.stay(names)
        # A server without a replica elsewhere gets its state back from the log.
        if replaceable := [name for name in names if replacements.get(name)]:
            await engine.hand_over(*replaceable, seconds=limit_s)
        else:
            await engine.save_before(limit_s)
        if self._own_node not in await to_daemon(nodes.draining_nodes):
            await cancel_all(shard.task for shard in shards)
            self._launch([shard for shard in shards if shard.specs])

    async def _add(self, specs: Sequence[ServerSpec]) -> None:
        """Spread these servers over new shards, and wait until they listen. Raises JobError."""
        usable = await to_daemon(nodes.usable_nodes)
        workers = sum(spec.kind == "agent" for spec in specs)
        count = min(workers, self._cluster.nodes or len(usable) or 1)
        shards = [_Shard(list(specs[first::count])) for first in range(count)]
        self._shards += shards
        self._launch(shards, usable)
        try:
            async with asyncio.timeout(START_TIMEOUT_S):
                await asyncio.gather(*(shard.started for shard in shards))
        except BaseException as error:
            await self._remove({spec.name for spec in specs})
            if isinstance(error, TimeoutError):
                raise JobError(
                    f"The servers did not start within {START_TIMEOUT_S:g} s. Check with "
                    "`ray status` that the cluster has the resources that they request."
                ) from None
            raise

    async def _remove(self, names: Collection[str]) -> None:
        """Stop these servers, and the relays that have no others."""
        for shard in self._shards:
            shard.specs = [spec for spec in shard.specs if spec.name not in names]
        await cancel_all(shard.task for shard in self._shards if not shard.specs)
        self._shards = [shard for shard in self._shards if shard.specs]
        await self._publish()

    # -- one shard -----------------------------------------------------------------------------

    def _launch(self, shards: Sequence[_Shard], usable: Sequence[str] = ()) -> None:
        """Start the tasks that keep these shards running. `usable` has the nodes, if known."""
        for shard in shards:
            shard.task = asyncio.create_task(self._keep_running(shard, usable))

    async def _keep_running(self, shard: _Shard, usable: Sequence[str]) -> None:
        """Start a relay for the shard, and another whenever it dies, until cancelled."""
        failures = 0
        while True:
            try:
                usable = usable or await to_daemon(nodes.usable_nodes)
                async with self._new_relay(shard, usable) as relay:
                    await relay.start()
                    if not shard.started.done():
                        shard.started.set_result(None)
                    failures = 0
                    while True:
                        await self._add_loaded_code(relay.watch())
            except Exception as error:  # noqa: BLE001  Ray and the user's code raise anything.
                failures, usable = failures + 1, ()
                may_pass = isinstance(error, Unavailable) and failures < FIRST_START_ATTEMPTS
                if not (shard.started.done() or may_pass):
                    shard.started.set_exception(_start_error(error))
                    return
                why = "Its Ray actor is gone." if isinstance(error, Unavailable) else error
                log.warning(
                    "Restarting the relay (the Ray actor) that runs %s. %s",
                    join_names(shard.names),
                    why,
                )
                await self._publish()
                await asyncio.sleep(min(failures - 1, MAX_BACKOFF_S))

    @contextlib.asynccontextmanager
    async def _new_relay(self, shard: _Shard, usable: Sequence[str]) -> AsyncIterator[Relay]:
        """Create a relay, and publish its addresses. After the block, stop and kill it."""
        relay_id, options = secrets.token_hex(8), self._actor_options(shard, usable)
        actor = self._actor_class.options(name=actor_name(relay_id), **options).remote()
        relay = cast("Relay", RemoteActor(actor, f"the relay of {shard.names[-1]}"))
        connection = RelayConnection(relay_id, relay)
        try:
            shard.node, shard.addresses = await relay.open(relay_id, shard.specs, self._settings)
            shard.connection = connection
            await self._publish()
            yield relay
        finally:
            was_open, shard.connection, shard.node = shard.connection is not None, None, None
            try:
                if was_open:
                    with contextlib.suppress(Exception):  # It may be dead, and is killed anyway.
                        await asyncio.wait_for(self._add_loaded_code(relay.stop()), STOP_TIMEOUT_S)
            finally:
                ray.kill(actor)

    async def _add_loaded_code(self, report: Awaitable[dict[str, LoadedFile]]) -> None:
        await to_daemon(loaded_code.add_from_node, self.root / loaded_code.FILE, await report)

    def _actor_options(self, shard: _Shard, usable: Sequence[str]) -> dict[str, Any]:
        """Return Ray's options for a shard's relay, preferring the node with the fewest servers."""
        cpus = len(shard.agents) * self._cluster.cpus_per_worker
        cpus = cpus if cpus < 1 else round(cpus)  # Ray accepts fractions only below 1.
        strategy: object = "SPREAD"
        # Without reserved CPUs, Ray cannot tell which nodes are busy with our servers.
        if usable and not cpus and PLACEMENT_OPTIONS.isdisjoint(self._cluster.actor_options):
            load = Counter(other.node for other in self._shards for _ in other.specs)
            shard.node = min(usable, key=lambda node: (load[node], node == self._own_node))
            strategy = NodeAffinitySchedulingStrategy(shard.node, soft=True)
        options = {"num_cpus": cpus, "memory": RELAY_BYTES, "scheduling_strategy": strategy}
        return {**options, **self._cluster.actor_options}

    # -- addresses -----------------------------------------------------------------------------

    async def _publish(self) -> None:
        """Rebuild the table of addresses, and send it to all relays, once for all callers."""
        self._version += 1
        wanted = self._version
        async with self._sending:
            if self._sent_version >= wanted:
                return
            version = self._version
            self._addresses, self._connections = {TRAINER: self._addresses[TRAINER]}, {}
            for shard in self._shards:
                if shard.connection is not None:
                    self._addresses |= {name: shard.addresses[name] for name in shard.names}
                    self._connections |= dict.fromkeys(shard.names, shard.connection)
            if self._appender is not None:
                self._appender.admit({connection.id for connection in self._connections.values()})
            await self._network.refresh()
            table: Any = ray.put(self._addresses)
            sends = [to.relay.set_addresses(version, table) for to in {*self._connections.values()}]
            # A slow relay still gets the table later, and a dead one is replaced.
            broadcast = asyncio.gather(*sends, return_exceptions=True)
            await asyncio.wait([broadcast], timeout=RESPONSE_TIMEOUT_S)
            self._sent_version = version

    def _relay_of(self, server: str) -> str | None:
        return self._connections[server].id if server in self._connections else None

    def _connection_to(self, server: str) -> RelayConnection:
        """Return the connection to a server's relay, or raise `Unavailable` while it has none."""
        if server not in self._connections:
            raise Unavailable(f"{server} is not running on any node. It is being restarted.")
        return self._connections[server]


def _gym_server(spec: ServerSpec) -> GymServer:
    return GymServer(spec.kind, spec.name, placeholder_url(spec.name))


def _start_error(error: Exception) -> JobError:
    """Return the error for the user when a relay has failed at its first start."""
    return JobError(
        f"{error}\nEach node needs quiesce and the modules of your agent and tools. Install them "
        "there, or send them in Ray's runtime_env."
    )
