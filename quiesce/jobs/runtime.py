"""The life of a job: start its servers, restore it, keep saving it, and stop it."""

from __future__ import annotations

import contextlib
import functools
import threading
import time
from collections.abc import AsyncIterator, Callable, Mapping, Sequence
from pathlib import Path
from typing import Any, Self

from quiesce.engine import Engine
from quiesce.fsm.ports.config import EngineConfig
from quiesce.fsm.ports.outcome import Aborted, Anchor, Saved, SaveOutcome, Unresolved
from quiesce.fsm.ports.participant import Participant
from quiesce.fsm.ports.store import Store
from quiesce.jobs.errors import Preempted
from quiesce.jobs.local_launcher import local_servers
from quiesce.jobs.servers import ServerSpec
from quiesce.participants.controller.controller import RlController
from quiesce.participants.controller.participant import Controller
from quiesce.participants.data_plane.barrier import AsyncBarrier
from quiesce.participants.data_plane.memory import MemoryDataPlane
from quiesce.participants.data_plane.participant import DataPlanePart
from quiesce.participants.gym.participant import Gym
from quiesce.preemption import Notice, Signal

DEFAULTS = {
    "snapshot_attempt_interval_s": 2.0,
    "drain": "none",
    "release_at": "cut",
    "max_consecutive_failures": 30,  # at this interval, three would be a hiccup of the disk
}
MAX_PAUSED_SHARE = 0.05
MAX_BURST_S = 5.0
MAX_PACED_WAIT_S = 600.0
LAST_SAVE_S = 20.0


def config_of(given: EngineConfig | Mapping[str, Any] | None) -> EngineConfig:
    """Return a `Config` as it is, and a mapping on top of a job's defaults."""
    if isinstance(given, EngineConfig):
        return given
    return EngineConfig.from_mapping({**DEFAULTS, **(given or {})})


class PauseBudget:
    """Limits the share of the time for which saves hold the rollouts.

    It is a token bucket, so that one slow save, as at the start of a job, does not delay the next.
    """

    def __init__(self) -> None:
        self._left_s, self._updated_s = MAX_BURST_S, 0.0

    def spend(self, pause_s: float, now_s: float) -> float:
        """Record a pause that has just ended, and return how long to wait before the next."""
        earned_s = (now_s - self._updated_s) * MAX_PAUSED_SHARE
        left_s = min(self._left_s + earned_s, MAX_BURST_S) - pause_s
        self._left_s, self._updated_s = max(left_s, -MAX_PACED_WAIT_S * MAX_PAUSED_SHARE), now_s
        return max(0.0, -self._left_s / MAX_PAUSED_SHARE)


class PacedEngine(Engine):
    """Saves less often while saves are expensive, as they are with slow tools or long rollouts."""

    @functools.cached_property
    def _pause_budget(self) -> PauseBudget:
        return PauseBudget()

    def _least_wait_s(self, outcome: SaveOutcome) -> float:
        pause_s = outcome.pause_s if isinstance(outcome, Saved | Aborted | Unresolved) else 0.0
        return self._pause_budget.spend(pause_s, time.monotonic())


class Runtime:
    """The servers, the data plane and the engine of a job. Use it with `async with`."""

    def __init__(self, store: Store, specs: Sequence[ServerSpec], config: EngineConfig) -> None:
        if not isinstance(root := getattr(store, "root", None), Path):
            raise ValueError(f"A job needs a folder, or a store that has one, not {store!r:.80}.")
        self.root, self.plane, self.barrier = root, MemoryDataPlane(), AsyncBarrier()
        self._store, self._specs, self._config = store, specs, config
        self._stack = contextlib.AsyncExitStack()

    async def __aenter__(self) -> Self:
        launcher = local_servers(self._specs, self.root, self.plane)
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
        """Lock the store, and return its engine. A second trainer is refused here."""
        ours = [Gym([self.gym]), DataPlanePart(self.plane), Controller(rl)]
        engine = PacedEngine(
            self._config, self._store, [*ours, *participants],
            barrier=self.barrier, anchor=anchor, kept_anchors=kept_anchors,
        )  # fmt: skip
        self._stack.push_async_callback(engine.close)
        await engine.open()
        return engine

    async def start_servers(self) -> None:
        await self._servers.start()


def default_notices() -> list[Notice]:
    """Return SIGTERM, which only the main thread can catch."""
    return [Signal()] if threading.current_thread() is threading.main_thread() else []


@contextlib.asynccontextmanager
async def saving(engine: Engine, notices: Sequence[Notice]) -> AsyncIterator[None]:
    """Save on a timer, on a notice, and when the block ends in any way.

    Raises:
        Preempted: A notice has come. The block was cancelled, unless it had ended by then.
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
