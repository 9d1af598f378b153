"""The engine as a trainer embeds it: the timer, the failure limit, and its status."""

from __future__ import annotations

import asyncio
import os
from collections.abc import AsyncIterator, Callable, Iterable, Mapping
from contextlib import asynccontextmanager

from attrs import evolve

from quiesce.estimate import Estimate, Estimator
from quiesce.failures import Failures, note_last_save
from quiesce.fsm.ports import config as durations
from quiesce.fsm.ports.config import Duration, EngineConfig
from quiesce.fsm.ports.logs import logger
from quiesce.fsm.ports.observer import Outcome
from quiesce.fsm.ports.outcome import SaveOutcome
from quiesce.fsm.ports.participant import Participant
from quiesce.fsm.ports.spelling import check_choice
from quiesce.fsm.ports.store import Store
from quiesce.fsm.running.budget import Budget, now_s
from quiesce.fsm.running.engine import KeptAnchors, Then
from quiesce.fsm.running.hurry import HurryingEngine
from quiesce.fsm.running.performing import AnchorSource
from quiesce.participants.data_plane.participant import Barrier
from quiesce.preemption import Notice, Preemption, Watcher
from quiesce.watch import Watch

log = logger("quiesce")


class Engine(HurryingEngine):
    """Saves and restores the state of its participants. Use it from one event loop.

    store: where snapshots go, such as a `FolderStore`. barrier: the data plane's barrier, held
    during the cut. anchor: returns the trainer checkpoint that a snapshot taken now belongs to, or
    None while there is none. kept_anchors: returns the steps of the checkpoints that the trainer
    still keeps; the newest snapshot of each is kept too.
    Raises ValueError if the arguments do not fit together.
    """

    def __init__(
        self,
        config: EngineConfig,
        store: Store,
        participants: Iterable[Participant],
        *,
        barrier: Barrier | None = None,
        anchor: AnchorSource | None = None,
        kept_anchors: KeptAnchors | None = None,
    ) -> None:
        _check(config, store, barrier, {"anchor": anchor, "kept_anchors": kept_anchors})
        cut = None if barrier is None else barrier.cut
        super().__init__(
            config, store, participants, barrier=cut, anchor=anchor, kept_anchors=kept_anchors
        )
        self._failures = Failures(config.max_consecutive_failures)
        self.observer = self._watch = Watch(self)
        self._estimator = Estimator(getattr(store, "root", None))
        self.listen(self._failures.note)
        self.listen(self._estimator.note)
        self._timer_runs = False

    @asynccontextmanager
    async def running(self) -> AsyncIterator[None]:
        """Save every `snapshot_attempt_interval_s`, counted from the end of the previous save.

        A bug, or too many consecutive failures, cancels the body and raises an ExceptionGroup, as a
        `TaskGroup` does. Leaving the block aborts a save in progress and releases all participants.
        Raises ValueError if the engine is already running.
        """
        if self._timer_runs:
            raise ValueError("this engine is running already: enter running() once")
        await self.open()
        self._warn_if_no_snapshot_will_come()
        self._timer_runs = True
        try:
            async with asyncio.TaskGroup() as group:
                timer = group.create_task(self._attempts())
                try:
                    yield
                finally:
                    timer.cancel()
        finally:
            self._timer_runs = False

    async def save_before(self, seconds: Duration, then: Then = "resume") -> SaveOutcome:
        """A save that is over within `seconds`. It leaves out the rollouts and servers that would
        make it late (S14, S16), and goes ahead of other saves and pauses (S15).

        then: as in `save`. Raises ValueError inside of `exclusive` or `paused`.
        """
        check_choice("then", then, Then)
        budget = Budget(durations.seconds("seconds", seconds))
        if estimate := await self._estimator.estimate(budget.answer_s / 5):
            budget = evolve(budget, write_s=estimate.write_s)
        outcome = await self._save_within(budget, then)
        note_last_save(outcome, budget.total_s)
        return outcome

    async def hand_over(self, *servers: str, seconds: Duration = 60.0) -> SaveOutcome:
        """Move the rollouts of these Gym servers to their other replicas, by way of a snapshot
        that is over within `seconds` (L11). They move even if it fails, as from lost servers.

        Raises ValueError, and changes nothing, if no other replica can take them.
        """
        from quiesce.participants.gym.participant import Gym  # here: not every job has one

        budget = Budget(durations.seconds("seconds", seconds))
        gym = next((each for each in self.participants if isinstance(each, Gym)), None)
        if gym is None or not servers or not all(isinstance(name, str) for name in servers):
            raise ValueError(
                'hand_over needs a Gym, and names of its servers: hand_over("tools/1")'
            )
        await gym.check_stand_ins(servers, budget.answer_s)
        paused_before = self._held
        outcome = await self.save_before(
            max(budget.end_s - now_s(), budget.answer_s), "stay_paused"
        )
        try:
            await gym.leave(servers)
        finally:
            if self._held is not paused_before:
                await self.let_go()
        return outcome

    async def estimate(self) -> Estimate | None:
        """What a save would cost now; None if no save or restore of this job was measured yet."""
        return await self._estimator.estimate()

    @asynccontextmanager
    async def until_preempted(self, *notices: Notice) -> AsyncIterator[Preemption]:
        """On a notice, `save_before(..., then="stay_paused")` while the block goes on; then cancel
        the block, and go on after it. notices: by default SIGTERM, with 30 s of grace."""
        watcher = Watcher(notices, self.save_before)
        with watcher.catching():
            try:
                async with (
                    asyncio.timeout(None) as block,
                    watcher.watching(lambda: block.reschedule(0)),
                ):
                    yield watcher.preemption
            except TimeoutError:
                if not block.expired():
                    raise

    def listen(self, listener: Callable[[Outcome], None]) -> None:
        """Call this with each outcome of a save or a restore, on the event loop."""
        self._watch.listeners.append(listener)

    def status(self) -> dict[str, object]:
        """The current step, when it began, whom it waits for, its deadline and what follows it."""
        return self._watch.status()

    def _warn_if_no_snapshot_will_come(self) -> None:
        """These are not errors, because the trainer may still call `restore` or `save` itself."""
        if snapshot := getattr(self.store, "unrestored", None):
            log.warning(
                "%s has not been restored, so the first save will raise ValueError: call "
                "engine.restore() before engine.running(), or give a new job an empty root",
                snapshot,
            )
        if self.config.snapshot_attempt_interval_s is None:
            log.warning(
                "periodic snapshots are off, so only save() and exclusive() take one: set "
                'Config(snapshot_attempt_interval_s="10m"), or the interval from `quiesce plan`'
            )

    async def _attempts(self) -> None:
        interval_s = self.config.snapshot_attempt_interval_s
        if interval_s is None:
            return
        wait_s = interval_s
        while True:
            await asyncio.sleep(wait_s)
            outcome = await self._save_when_due()
            self._failures.check()
            wait_s = max(interval_s, self._least_wait_s(outcome))

    def _least_wait_s(self, outcome: SaveOutcome) -> float:  # noqa: ARG002
        """Return how long the timer must wait after this outcome, if the interval is shorter."""
        return 0.0


def _check(config: object, store: object, barrier: object, sources: Mapping[str, object]) -> None:
    """Reject wrong arguments now, rather than in the first save."""
    if not isinstance(config, EngineConfig):
        raise ValueError(f"config is a {type(config).__name__}: use Config.from_mapping(...)")
    if isinstance(store, str | os.PathLike):
        raise ValueError(f"store is a path: use FolderStore({os.fspath(store)!r})")
    if missing := [name for name in _STORE if not hasattr(store, name)]:
        raise ValueError(f"{type(store).__name__} is no store: it has no {', '.join(missing)}")
    if barrier is not None and not callable(getattr(barrier, "cut", None)):
        raise ValueError(f"barrier is a {type(barrier).__name__} without cut(): use AsyncBarrier()")
    for name, source in sources.items():
        if source is not None and not callable(source):
            raise ValueError(f"{name} must be a function: it is asked anew for each snapshot")


_STORE = tuple(name for name in vars(Store) if not name.startswith("_"))
