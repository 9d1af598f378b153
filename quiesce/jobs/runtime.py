"""The lifecycle of a job: start its servers, restore it, keep saving it, and stop it."""

from __future__ import annotations

import asyncio
import contextlib
import threading
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any, Self, TypeVar

from quiesce._engine.engine import Engine
from quiesce._engine.preemption import Notice, Signal, ray_drain
from quiesce.fsm.ports.config import EngineConfig
from quiesce.fsm.ports.daemons import to_daemon
from quiesce.fsm.ports.importing import missing_extra
from quiesce.fsm.ports.outcome import Anchor, SnapshotRejected
from quiesce.fsm.ports.participant import Participant
from quiesce.fsm.ports.store import Store
from quiesce.jobs.cluster.parts import ClusterDataPlanePart, ClusterGym
from quiesce.jobs.cluster.settings import RayCluster
from quiesce.jobs.errors import Preempted
from quiesce.jobs.local_launcher import local_servers
from quiesce.jobs.servers import JobServers, ServerSpec
from quiesce.participants.controller.controller import RlController
from quiesce.participants.controller.participant import Controller
from quiesce.participants.data_plane.barrier import AsyncBarrier
from quiesce.participants.data_plane.memory import MemoryDataPlane
from quiesce.participants.data_plane.participant import DataPlanePart
from quiesce.participants.gym.client.client import cancel_all
from quiesce.participants.gym.participant import Gym

if TYPE_CHECKING:
    from quiesce.jobs.cluster.launcher import RayServers

T = TypeVar("T")

DEFAULTS = {
    "snapshot_attempt_interval_s": "auto",
    "drain": "none",
    "release_at": "cut",
    # At one save per second, a brief disk problem would reach the default of three.
    "max_consecutive_failures": 60,
}
LAST_SAVE_S = 20.0


def config_of(config: EngineConfig | Mapping[str, Any] | None) -> EngineConfig:
    """Return a `Config` unchanged, or build one from a mapping and a job's defaults."""
    if isinstance(config, EngineConfig):
        return config
    return EngineConfig.from_mapping({**DEFAULTS, **(config or {})})


class Runtime:
    """The servers, the data plane and the engine of a job. Use it with `async with`."""

    def __init__(
        self,
        store: Store,
        specs: Sequence[ServerSpec],
        config: EngineConfig,
        cluster: RayCluster | None = None,
    ) -> None:
        if not isinstance(root := getattr(store, "root", None), Path):
            raise ValueError(
                "A job needs a folder path, or a store with a local folder (such as FolderStore), "
                f"not {store!r:.80}."
            )
        self.root, self.plane, self.barrier = root, MemoryDataPlane(), AsyncBarrier()
        self._store, self._specs, self._config = store, specs, config
        self._stack = contextlib.AsyncExitStack()
        self._on_ray = None if cluster is None else _ray_servers(cluster, specs, root, store)

    async def __aenter__(self) -> Self:
        """Prepare the servers without starting them. They are stopped on exit."""
        launcher: contextlib.AbstractAsyncContextManager[JobServers | RayServers] = (
            local_servers(self._specs, self.root, self.plane)
            if self._on_ray is None
            else self._on_ray.connected(self.plane)
        )
        self._servers = await self._stack.enter_async_context(launcher)
        self.gym = self._servers.gym
        return self

    async def __aexit__(self, *_: object) -> None:
        await self._stack.aclose()

    async def open(
        self,
        rl: RlController,
        *,
        participants: Sequence[Participant] = (),
        anchor: Callable[[], Anchor] | None = None,
        kept_anchors: Callable[[], Sequence[int]] | None = None,
    ) -> Engine:
        """Build the job's engine, and lock its snapshot folder against a second trainer.

        `participants` are extra components to save. `anchor` returns the trainer's latest
        checkpoint, and `kept_anchors` the training steps whose snapshots must be retained.
        """
        gym, rows = (ClusterGym, ClusterDataPlanePart) if self._on_ray else (Gym, DataPlanePart)
        ours = [gym([self.gym]), rows(self.plane), Controller(rl)]
        engine = Engine(
            self._config, self._store, [*ours, *participants],
            barrier=self.barrier, anchor=anchor, kept_anchors=kept_anchors,
        )  # fmt: skip
        self._stack.push_async_callback(engine.close)
        await engine.open()
        return engine

    async def start_servers(self) -> None:
        await self._servers.start()

    async def read(self, engine: Engine, reader: Callable[[Path], Awaitable[T]]) -> T:
        """Return `reader(root)`, after downloading files that nodes sent to a bucket, if needed."""
        try:
            return await reader(self.root)
        except SnapshotRejected:
            if self._on_ray is None or self._on_ray.transfer is None:
                raise
        async with engine.exclusive("download"):  # The next snapshot would lack them again.
            await self._on_ray.transfer.complete_newest()
            return await reader(self.root)

    async def resize(self, engine: Engine, workers: int) -> None:
        """Change the number of agent servers. Raises ValueError unless they are on a cluster."""
        if self._on_ray is None:
            raise ValueError(
                "Only a job on a cluster can be resized. Restart this job with Job(workers=...)."
            )
        await self._on_ray.resize(engine, workers)

    @contextlib.asynccontextmanager
    async def running(self, engine: Engine, notices: Sequence[Notice]) -> AsyncIterator[None]:
        """Save periodically while the block runs, and move servers off nodes that Ray is draining.

        Raises:
            Preempted: One of `notices` announced a shutdown, or Ray is draining the trainer's node.
        """
        on_ray = self._on_ray
        async with _saving(engine, [*notices, await to_daemon(ray_drain)] if on_ray else notices):
            tasks = [asyncio.create_task(on_ray.vacate_draining_nodes(engine))] if on_ray else []
            try:
                yield
            finally:
                await cancel_all(tasks)


def _ray_servers(
    cluster: RayCluster, specs: Sequence[ServerSpec], root: Path, store: Store
) -> RayServers:
    """Return the launcher for a cluster. It is imported only now, because Ray is optional."""
    try:
        from quiesce.jobs.cluster.launcher import RayServers
    except ModuleNotFoundError as error:
        raise missing_extra("A job on a cluster", "cluster", error) from error
    return RayServers(cluster, specs, root, store)


def default_notices() -> list[Notice]:
    """Return a SIGTERM notice in the main thread, and none in others, which cannot catch it."""
    return [Signal()] if threading.current_thread() is threading.main_thread() else []


@contextlib.asynccontextmanager
async def _saving(engine: Engine, notices: Sequence[Notice]) -> AsyncIterator[None]:
    """Save periodically, when one of `notices` announces a preemption, and when the block ends.

    Raises:
        Preempted: A preemption was announced. The block was cancelled if it was still running.
    """
    finished = False
    try:
        async with engine.until_preempted(*(notices or [lambda: None])) as preemption:
            try:
                async with engine.running():
                    yield
                finished = True
            finally:
                if not preemption.noticed:
                    await engine.save_before(LAST_SAVE_S, then="stay_paused")
    except BaseExceptionGroup as group:
        # The timer's task group wraps whatever the block raises.
        if len(group.exceptions) > 1:
            raise
        error = group.exceptions[0]
    else:
        if not finished:
            raise Preempted(preemption.outcome)
        return
    raise error
