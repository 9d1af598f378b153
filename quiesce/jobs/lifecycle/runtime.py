"""The lifecycle of a job: start its servers, restore it, keep saving it, and stop it."""

from __future__ import annotations

import contextlib
import json
import threading
from collections.abc import AsyncIterator, Callable, Mapping, Sequence
from contextvars import ContextVar
from pathlib import Path
from typing import Any, Self

from attrs import asdict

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
from quiesce.fsm.ports.participant import Participant
from quiesce.fsm.ports.store import Store
from quiesce.jobs.checks.queues import queue_part, reserving_queue
from quiesce.jobs.cluster.settings import RayCluster
from quiesce.jobs.errors import Preempted
from quiesce.jobs.launching.launcher import START_TIMEOUT_S, Launcher, LogOutOfReach
from quiesce.jobs.launching.local_launcher import LocalLauncher
from quiesce.jobs.launching.servers import ServerSpec, writes_ahead
from quiesce.jobs.lifecycle.engine import JobEngine
from quiesce.jobs.lifecycle.growth import DiskWarning
from quiesce.jobs.playing.controllers import JobController, JobControllerPart
from quiesce.jobs.playing.ledger_log import LedgerLog, QueueingBarrier
from quiesce.jobs.reporting.key_digests import KeyDigests
from quiesce.jobs.workers.variables import DEFAULT_KEY, users_value
from quiesce.participants.data_plane.log_participant import LogPart
from quiesce.participants.data_plane.log_plane import LogDataPlane
from quiesce.participants.data_plane.memory import MemoryDataPlane
from quiesce.participants.data_plane.participant import DataPlanePart
from quiesce.storage.folder.access import modes_for
from quiesce.storage.folder.store import FolderStore, root_key_of
from quiesce.util.importing import missing_extra
from quiesce.util.logs import logger

log = logger("quiesce.job")

DEFAULTS = {
    "snapshot_attempt_interval_s": "auto",
    "drain": "none",
    "release_at": "cut",
    # At one save per second, a brief disk problem would reach the default of three.
    "max_consecutive_failures": 60,
}
LAST_SAVE_S = 20.0
RESTORE_RETRIES = 3
FIRST_SAVE_TRIES = 3


def config_of(config: EngineConfig | Mapping[str, Any] | None) -> EngineConfig:
    """Return a `Config` unchanged, or build one from a mapping and a job's defaults."""
    if isinstance(config, EngineConfig):
        return config
    return EngineConfig.from_mapping({**DEFAULTS, **(config or {})})


def _saves_off_warning(config: EngineConfig) -> str:
    """Return a warning with the argument that has the same settings, and saves periodically."""
    usual = asdict(EngineConfig())
    changed = {
        key: value
        for key, value in asdict(config).items()
        if value not in (usual[key], DEFAULTS.get(key))
    }
    line = f"Pass config={json.dumps(changed)}" if changed else "Leave out `config`"
    return (
        "Periodic saves are off, so a crash loses all turns of the rollouts that are playing. A "
        f"Config object replaces all of a job's defaults, and a dict only its own keys. {line} to "
        "turn them on."
    )


def can_hold_log(store: Store) -> bool:
    """Return whether this store's snapshots can link the segments of a log."""
    return isinstance(store, FolderStore)


def default_backend(
    store: Store, root: Path, specs: Sequence[ServerSpec], cluster: RayCluster | None
) -> tuple[Launcher, DataPlanePart]:
    """Return what runs a job's servers, and the participant that holds its data plane."""
    if cluster is None:
        return LocalLauncher(specs, root), _default_rows(store, root, specs)
    try:
        from quiesce.jobs.cluster.launcher import RayLauncher
    except ModuleNotFoundError as error:
        raise missing_extra("A job on a cluster", "cluster", error) from error
    return RayLauncher(cluster, specs, root, store), _default_rows(store, root, specs)


def _default_rows(store: Store, root: Path, specs: Sequence[ServerSpec]) -> DataPlanePart:
    if isinstance(store, FolderStore):  # Another store cannot link the segments of a log.
        key = root_key_of(store)
        return LogPart(LogDataPlane(root, writes_ahead=writes_ahead(specs), root_key=key))
    return DataPlanePart(MemoryDataPlane())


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
        if not isinstance(root := getattr(store, "root", None), Path):
            raise ValueError(
                "A job needs a folder path, or a store with a local folder (such as FolderStore), "
                f"not {store!r:.80}."
            )
        self.root = root
        self.specs = specs
        if isinstance(store, FolderStore):
            store.saves_often = True
        self.launcher, self._plane_part = BACKEND.get()(store, root, specs, cluster)
        self._has_queue = data_plane is not None
        if self._has_queue:
            self._plane_part = queue_part(data_plane, cluster)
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
            if isinstance(self.plane, LogDataPlane):
                stack.push_async_callback(self.plane.close)
            try:
                await stack.enter_async_context(self.launcher.connected(self.plane))
            except LogOutOfReach as error:
                log.warning("%s Until then, they stay in the driver's memory.", error)
                self._plane_part = DataPlanePart(MemoryDataPlane())
                self.plane = self._plane_part.plane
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
        anchor: Callable[[], Anchor] | None = None,
        kept_anchors: Callable[[], Sequence[int]] | None = None,
    ) -> JobEngine:
        """Build the job's engine, and lock its snapshot folder against a second trainer.

        `participants` are extra components to save. `anchor` returns the trainer's latest
        checkpoint, and `kept_anchors` the training steps whose snapshots must be retained.
        """
        self._gym_part = self.launcher.participant(rl.settings.checkpoint_step)
        ours = [self._gym_part, self._plane_part, JobControllerPart(rl)]
        engine = JobEngine(
            self._config,
            self._store,
            [*ours, *participants],
            barrier=self.barrier,
            anchor=anchor,
            kept_anchors=kept_anchors,
            saves_off_warning=_saves_off_warning(self._config),
        )
        self._stack.push_async_callback(engine.close)
        await engine.open()
        root_key = root_key_of(self._store) if isinstance(self._store, FolderStore) else None
        mode = modes_for(getattr(self._store, "access", "private")).file
        self._stack.enter_context(rl.using_root(self.root, mode, root_key))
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
    async def writing_ahead(
        self, engine: JobEngine, ledger: LedgerLog | None, *, has_cache: bool = False
    ) -> AsyncIterator[None]:
        """Take the snapshot that the tail continues, and log the ledger in the block (F14).

        With `has_cache`, saves stay frequent, because only they have that participant's state.
        """
        if ledger is None:
            yield
            return
        engine.logs_all_work = None if has_cache else self._logs_all_work
        engine.tail_outgrown = ledger.tail_outgrown
        engine.listen(ledger.note_outcome)
        await self.gym.restore_logged_sessions()
        for _ in range(FIRST_SAVE_TRIES):  # After those, the periodic saves keep trying.
            if not isinstance(await engine.save_in_turn(), Aborted):
                break
        # Tools rebuild a session only after a recall, which each run would otherwise stop for.
        await self.gym.recover()
        async with ledger.running():
            yield

    async def _logs_all_work(self) -> bool:
        # Only snapshots reach a bucket, and only they have the tokens of unfinished replies.
        return type(self._store) is FolderStore and not await self.gym.saves_partial_replies()

    def warn_if_version_is_unknown(self) -> None:
        """Call this before rollouts start. A restore comes before the weights are loaded."""
        self._gym_part.before_rollouts()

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
