"""The lifecycle of a job: start its servers, restore it, keep saving it, and stop it."""

from __future__ import annotations

import contextlib
import threading
from collections.abc import AsyncIterator, Callable, Mapping, Sequence
from contextvars import ContextVar
from typing import Any, Self

from quiesce.engine.engine import Engine
from quiesce.engine.preemption import Notice, Signal
from quiesce.fsm.ports.config import EngineConfig
from quiesce.fsm.ports.outcome import (
    Aborted,
    Anchor,
    PauseFailed,
    Restored,
    RestoreFailed,
    Unavailable,
)
from quiesce.fsm.ports.participant import Facts, Participant
from quiesce.fsm.ports.store import Store
from quiesce.jobs.checks.queues import queue_part, reserving_queue
from quiesce.jobs.cluster.settings import RayCluster
from quiesce.jobs.errors import Preempted
from quiesce.jobs.launching.launcher import START_TIMEOUT_S, Launcher
from quiesce.jobs.launching.local_launcher import LocalLauncher
from quiesce.jobs.launching.servers import KeptState, ServerSpec
from quiesce.jobs.lifecycle.checkpoint_state import CheckpointState, is_shared_state
from quiesce.jobs.lifecycle.engine import JobEngine
from quiesce.jobs.lifecycle.growth import DiskWarning
from quiesce.jobs.lifecycle.gym import Hold, JobGym
from quiesce.jobs.lifecycle.tail_upload import uploading_tail
from quiesce.jobs.playing.controllers import JobController, JobControllerPart
from quiesce.jobs.playing.ledger_log import QueueingBarrier
from quiesce.jobs.reporting.key_digests import KeyDigests
from quiesce.jobs.workers.users_keys import DEFAULT_KEY, users_value
from quiesce.participants.data_plane.log_participant import LogPart
from quiesce.participants.data_plane.log_plane import LogDataPlane
from quiesce.storage.folder.access import modes_for
from quiesce.storage.folder.store import FolderStore, root_key_of
from quiesce.util.importing import missing_extra
from quiesce.util.logs import logger

log = logger("quiesce.job")

DEFAULTS = {
    "snapshot_attempt_interval_s": "auto",
    "drain": "none",
    "release_at": "cut",
    # A failed save is retried soon, so a brief disk problem would reach the default of three.
    "max_consecutive_failures": 60,
}
LAST_SAVE_S = 20.0
RESTORE_RETRIES = 3
FIRST_SAVE_TRIES = 3


def config_of(config: EngineConfig | Mapping[str, Any] | None) -> EngineConfig:
    """Return a job's defaults, changed by the keys that the user has given."""
    given = config.given if isinstance(config, EngineConfig) else config
    return EngineConfig.from_mapping({**DEFAULTS, **(given or {})})


def default_backend(
    store: FolderStore, specs: Sequence[ServerSpec], cluster: RayCluster | None
) -> tuple[Launcher, LogPart]:
    """Return what runs a job's servers, and the participant that holds its log."""
    rows = LogPart(LogDataPlane(store.root, root_key=root_key_of(store)))
    if cluster is None:
        return LocalLauncher(specs, store.root), rows
    try:
        from quiesce.jobs.cluster.launcher import RayLauncher
    except ModuleNotFoundError as error:
        raise missing_extra("A job on a cluster", "cluster", error) from error
    return RayLauncher(cluster, specs, store.root), rows


# Set this to give `Job` and `quiesce run` another launcher or data plane, as the simulation does.
BACKEND = ContextVar("backend", default=default_backend)


class Runtime:
    """The servers, the data plane and the engine of a job. Use it with `async with`."""

    def __init__(
        self,
        store: Store,
        specs: Sequence[ServerSpec],
        config: EngineConfig,
        cluster: RayCluster | None = None,
        data_plane: object = None,
    ) -> None:
        if not isinstance(store, FolderStore):
            raise ValueError(
                "A job keeps its log in a folder, so it needs a path, a FolderStore or a "
                f"BucketStore, not {store!r:.80}."
            )
        self.root = store.root
        self.specs = specs
        self.launcher, self._plane_part = BACKEND.get()(store, specs, cluster)
        self._has_queue = data_plane is not None
        if self._has_queue:
            self._plane_part = queue_part(data_plane, store, cluster)
        self.plane = self._plane_part.plane
        self.barrier = QueueingBarrier()
        self._store = store
        self._config = config
        self._stack = contextlib.AsyncExitStack()

    async def __aenter__(self) -> Self:
        """Prepare the servers without starting them. They are stopped on exit."""
        async with contextlib.AsyncExitStack() as stack:
            if self._has_queue:
                await stack.enter_async_context(reserving_queue())
            stack.push_async_callback(self.plane.close)
            await stack.enter_async_context(self.launcher.connected(self.plane))
            self._stack = stack.pop_all()
        self.gym = self.launcher.gym
        return self

    async def __aexit__(self, *_: object) -> None:
        await self._stack.aclose()

    async def open(
        self,
        rl: JobController,
        *,
        participants: Sequence[Participant] = (),
        logged: Sequence[Participant] = (),
        anchor: Callable[[], Anchor] | None = None,
        kept_anchors: Callable[[], Sequence[int]] | None = None,
    ) -> JobEngine:
        """Build the job's engine, and lock its snapshot folder against a second trainer.

        `participants` are extra components to save, and so are `logged`, which also log their
        changes and so need no periodic saves. `anchor` returns the trainer's latest
        checkpoint, and `kept_anchors` the training steps whose snapshots must be retained.
        """
        states = {spec.state for spec in self.specs}
        if any(map(is_shared_state, participants)):
            states.add(KeptState.SHARED_BY_ALL)
        self._plane_part.has_tail = KeptState.SHARED_BY_ALL not in states
        hold = Hold.RESPONSIVE if self._plane_part.is_copied_in_saves else Hold.NONE
        if states & {KeptState.SHARED, KeptState.SHARED_BY_ALL}:
            hold = Hold.ALL
        has_cache = any(not isinstance(each, CheckpointState) for each in participants)
        logs_all_work = states == {KeptState.LOGGED} and hold is Hold.NONE and not has_cache
        self.gym_part = JobGym(self.gym, self.plane, hold, rl.settings.checkpoint_step)
        ours = [self.gym_part, self._plane_part, JobControllerPart(rl)]
        engine = JobEngine(
            self._config,
            self._store,
            [*ours, *participants, *logged],
            barrier=self.barrier,
            anchor=anchor,
            kept_anchors=kept_anchors,
            gym=self.gym_part,
            rows=self._plane_part,
            logs_all_work=logs_all_work,
        )
        self._stack.push_async_callback(engine.close)
        await engine.open()
        mode = modes_for(self._store.access).file
        self._stack.enter_context(rl.using_root(self.root, mode, root_key_of(self._store)))
        keys = [*(spec.masked_key for spec in self.specs), users_value(DEFAULT_KEY)]
        with contextlib.suppress(OSError):  # A full disk must not prevent a restore.
            KeyDigests(self.root).add(filter(None, keys))
        return engine

    async def restore(self, engine: Engine, **options: Any) -> Restored:
        """Call `engine.restore`, and retry once a server that has died in it is back."""
        retries_left = RESTORE_RETRIES
        while True:
            try:
                restored: Restored = await engine.restore(**options)
                return restored
            except RestoreFailed as error:
                if not retries_left:
                    error.add_note(f"The job has tried the restore {RESTORE_RETRIES + 1} times.")
                    raise
                log.warning("The restore failed, and the job tries it again: %s", error)
            retries_left -= 1
            await self.gym.until_up(START_TIMEOUT_S)

    @contextlib.asynccontextmanager
    async def writing_ahead(self, engine: JobEngine, rl: JobController) -> AsyncIterator[None]:
        """Take the snapshot that the tail continues, and log the ledger in the block (F14)."""
        assert rl.log is not None
        engine.listen(rl.log.note_outcome)
        for _ in range(FIRST_SAVE_TRIES):  # After those, the timer keeps trying.
            if not isinstance(await engine.save_in_turn(), Aborted):
                break
        async with rl.log.running(), uploading_tail(self._store, self.plane, rl):
            yield

    async def forecast(self) -> Facts:
        """Return the servers' counts of what a crash would cost now."""
        return await self.gym_part.forecast()

    def warn_if_version_is_unknown(self) -> None:
        """Call this before rollouts start. A restore comes before the weights are loaded."""
        self.gym_part.before_rollouts()

    @contextlib.asynccontextmanager
    async def running(self, engine: Engine, notices: Sequence[Notice]) -> AsyncIterator[None]:
        """Save periodically while the block runs, and move servers off hosts that shut down.

        Raises:
            Preempted: One of `notices`, or of the launcher's own, announced a shutdown.
        """
        notices = [*notices, *await self.launcher.notices()]
        async with (
            DiskWarning(self.root).watching(),
            _saving(engine, notices),
            self.launcher.maintaining(engine),
        ):
            yield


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
    if isinstance(error, PauseFailed | Unavailable) and preemption.noticed:
        # The last save interrupts a pause, and servers may have got the same signal.
        raise Preempted(preemption.outcome) from error
    raise error
