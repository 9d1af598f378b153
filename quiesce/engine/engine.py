"""`Engine`: the snapshot engine with periodic saves, a failure limit and status reporting."""

from __future__ import annotations

import asyncio
import os
from collections.abc import AsyncIterator, Callable, Coroutine, Iterable, Mapping
from contextlib import asynccontextmanager
from typing import Any, Literal

from attrs import evolve

from quiesce.engine.estimate import Estimate, Estimator
from quiesce.engine.failures import FailureCounter, warn_if_skipped
from quiesce.engine.preemption import Notice, NoticePoller, Preemption
from quiesce.fsm.ports import config as durations
from quiesce.fsm.ports.config import Duration, EngineConfig
from quiesce.fsm.ports.outcome import Saved, SaveOutcome
from quiesce.fsm.ports.participant import Outcome, Participant
from quiesce.fsm.ports.store import Store
from quiesce.fsm.running.engine import Finish, KeptAnchors, SnapshotEngine, Then
from quiesce.fsm.running.operation_steps import AnchorSource
from quiesce.fsm.running.timing import AutoInterval, SaveBudget, now_s
from quiesce.monitoring.overdue import OverdueWarning
from quiesce.monitoring.watch import StatusReporter
from quiesce.participants.data_plane.plane import Barrier
from quiesce.util.logs import logger
from quiesce.util.parsing import check_choice

log = logger("quiesce")


class Engine(SnapshotEngine):
    """Saves and restores the state of its participants. Use it from one event loop.

    Args:
        config: When to save, the timeouts, and how many snapshots to keep.
        store: Where snapshots go, such as a `FolderStore`.
        participants: Everything whose state belongs in a snapshot.
        barrier: The data plane's barrier. The engine holds it during the cut, the step of a save
            that copies the trainer's own state.
        anchor: Returns the trainer checkpoint that a snapshot taken now belongs to, or None while
            there is none. Saves are skipped while it returns None.
        kept_anchors: Returns the steps of the checkpoints that the trainer still keeps. The newest
            snapshot of each is kept too.

    Raises:
        ValueError: An argument has the wrong type, two participants share a name, or their `calls`
            and `called_by` name an unknown participant or form a cycle.
    """

    _saves_off_warning = (
        "periodic snapshots are off, so only save() and exclusive() take one: set "
        'Config(snapshot_attempt_interval_s="auto"), or the interval from `quiesce plan`'
    )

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
        _check_arguments(config, store, barrier, {"anchor": anchor, "kept_anchors": kept_anchors})
        cut = None if barrier is None else barrier.cut
        super().__init__(
            config, store, participants, barrier=cut, anchor=anchor, kept_anchors=kept_anchors
        )
        self._failures = FailureCounter(config.max_consecutive_failures)
        self.observer = self._watch = StatusReporter(self, self._is_periodic)
        self._estimator = Estimator(getattr(store, "root", None))
        self._overdue = OverdueWarning(self, self._watch)
        self.listen(self._overdue.note)
        self.listen(self._failures.note)
        self.listen(self._estimator.note)
        self._timer_runs = False
        # Inside `until_preempted`: its state, and an event that is set once its block is cancelled.
        self._preemption: tuple[Preemption, asyncio.Event] | None = None

    @asynccontextmanager
    async def running(self) -> AsyncIterator[None]:
        """Save periodically while the block runs.

        Each save starts `snapshot_attempt_interval_s` after the previous one ended. If that is
        "auto", `status()["interval_s"]` has the current interval. Leaving the block aborts a save
        in progress and releases all participants.

        Raises:
            ExceptionGroup: A save hit a bug, or too many saves failed in a row. The block is
                cancelled first, as in a `TaskGroup`.
            ValueError: The engine is already running.
        """
        if self._timer_runs:
            raise ValueError(
                "this engine is running already. Do not enter running() again until its block has "
                "ended"
            )
        await self.open()
        self._warn_if_no_snapshot_will_come()
        self._timer_runs = True
        try:
            async with asyncio.TaskGroup() as group:
                timers = list(map(group.create_task, self._timers()))
                try:
                    yield
                finally:
                    for timer in timers:
                        timer.cancel()
        finally:
            self._timer_runs = False

    async def save_before(self, seconds: Duration, then: Then = "resume") -> SaveOutcome:
        """Save within a deadline, such as before a preemption.

        The save leaves out the rollouts and servers that would make it late, and takes priority
        over other saves and pauses (S14, S15, S16).

        Args:
            seconds: The time allowed, in seconds or as a duration such as "30s".
            then: Whether rollouts resume afterwards, as in `save`.

        Returns:
            The outcome of the save, as for `save`.

        Raises:
            ValueError: This method was called inside an `exclusive` or `paused` block.
        """
        check_choice("then", then, Then)
        return await self._save_before(durations.seconds("seconds", seconds), then)

    async def _save_before(
        self, seconds: float, then: Then, finish: Finish | None = None
    ) -> SaveOutcome:
        """Save within `seconds`, reserving time for writing. Warn if the save is skipped.

        `then` says whether rollouts resume afterwards. `finish` is awaited with the save's outcome.
        """
        budget = SaveBudget(seconds)
        if estimate := await self._estimator.estimate(budget.response_timeout_s / 5):
            budget = evolve(budget, write_s=estimate.write_s)
        outcome = await self._save_within(budget, then, finish)
        warn_if_skipped(outcome, budget.total_s)
        return outcome

    async def hand_over(self, *servers: str, seconds: Duration = 60.0) -> SaveOutcome:
        """Take a snapshot, then move the rollouts of some Gym servers to their other replicas.

        If the save fails, the rollouts are still moved, as if their server had crashed.

        Args:
            *servers: The names of the servers to vacate, such as "tools/1".
            seconds: The time allowed for the snapshot.

        Returns:
            The outcome of the save.

        Raises:
            ValueError: The engine has no `Gym`, a name is unknown, or no other replica can take the
                rollouts. Nothing has changed.
        """
        # Imported here because not every job has a Gym.
        from quiesce.participants.gym.participant import Gym

        budget = SaveBudget(durations.seconds("seconds", seconds))
        gym = next((each for each in self.participants if isinstance(each, Gym)), None)
        if gym is None or not servers or not all(isinstance(name, str) for name in servers):
            raise ValueError(
                'hand_over needs a Gym participant and server names, as in hand_over("tools/1")'
            )

        async def leave(outcome: SaveOutcome) -> None:
            """Move the rollouts off the servers after the save, then let all rollouts resume."""
            try:
                await gym.leave(servers)
            finally:
                if isinstance(outcome, Saved):
                    if self._held is not None:  # The deadline also limits the release (S14).
                        self._held.execution.operation.budget = budget
                    await self.let_go()

        async with gym.handing_over(servers, budget.response_timeout_s):
            left_s = max(budget.end_s - now_s(), budget.response_timeout_s)
            return await self._save_before(left_s, "stay_paused", leave)

    async def estimate(self) -> Estimate | None:
        """Estimate how long a save would take, or return None if nothing was measured yet."""
        return await self._estimator.estimate()

    @asynccontextmanager
    async def until_preempted(self, *notices: Notice) -> AsyncIterator[Preemption]:
        """Run the block until a preemption notice arrives, then save and cancel the block.

        The block keeps running during the save, which is a `save_before` with `then="stay_paused"`.
        The code after the block then runs as usual. The yielded `Preemption` says whether a notice
        came and how the save ended.

        Servers run by `quiesce.gym.serve` wait for a save if they get SIGTERM meanwhile. If all of
        them get it, that is a notice too. Otherwise the block continues after the save (S21).

        Args:
            *notices: Each is a `Signal`, a `ray_drain()`, or a function that returns the seconds
                left, or None if there is no notice. The default is SIGTERM with 30 s of grace.
        """
        poller = NoticePoller(notices, self.save_before, self.participants)
        cancelled = asyncio.Event()

        def cancel_block() -> None:
            block.reschedule(0)
            # The timeout fires in the loop's next iteration, and the block must learn of it first.
            asyncio.get_running_loop().call_soon(cancelled.set)

        with poller.catching():
            outer = self._preemption
            self._preemption = poller.preemption, cancelled
            try:
                async with asyncio.timeout(None) as block, poller.watching(cancel_block):
                    yield poller.preemption
            except TimeoutError:
                if not block.expired():
                    raise
            finally:
                self._preemption = outer
                cancelled.set()

    async def _end_background_hold(self) -> None:
        """Cancel an operation that follows a preemption's last save, along with the block.

        It would otherwise be refused as a misuse, because that save keeps rollouts paused.
        """
        if self._preemption is not None and self._held is not None:
            preemption, cancelled = self._preemption
            if preemption.outcome is not None:
                await cancelled.wait()
                raise asyncio.CancelledError
        await super()._end_background_hold()

    def listen(self, listener: Callable[[Outcome], None]) -> None:
        """Call `listener` on the event loop with the outcome of each save, pause and restore."""
        self._watch.listeners.append(listener)

    def status(self) -> dict[str, object]:
        """Return the current step, its duration and deadline, and what it is waiting for."""
        return self._watch.status()

    def _warn_if_no_snapshot_will_come(self) -> None:
        """Warn if the store has an unrestored snapshot, or if periodic saves are off.

        Neither is an error, because the trainer may still call `restore` or `save` itself.
        """
        if snapshot := getattr(self.store, "unrestored", None):
            log.warning(
                "%s has not been restored, so the first save will raise ValueError: call "
                "engine.restore() before engine.running(), or give a new job an empty root",
                snapshot,
            )
        if self.config.snapshot_attempt_interval_s is None:
            log.warning("%s", self._saves_off_warning)

    def _timers(self) -> list[Coroutine[Any, Any, None]]:
        if (interval_s := self.config.snapshot_attempt_interval_s) is None:
            return []
        return [self._save_periodically(interval_s), self._overdue.watch()]

    async def _save_periodically(self, configured: float | Literal["auto"]) -> None:
        """Save at the configured interval until cancelled."""
        self._timer_task = asyncio.current_task()
        auto = AutoInterval(self.config, now_s())
        try:
            while True:
                interval_s = auto.interval_s if configured == "auto" else configured
                self._watch.set_interval(interval_s)
                await asyncio.sleep(interval_s)
                outcome = await self._save_when_due()
                self._failures.check()
                auto.update(outcome, now_s())
        finally:
            self._watch.set_interval(None)


def _check_arguments(
    config: object, store: object, barrier: object, sources: Mapping[str, object]
) -> None:
    """Raise ValueError for wrong arguments of `Engine` now, rather than in the first save.

    `sources` has the optional arguments that must be functions, by name.
    """
    if not isinstance(config, EngineConfig):
        raise ValueError(
            f"config is a {type(config).__name__}, but must be a Config. Use "
            "Config.from_mapping(...)"
        )
    if isinstance(store, str | os.PathLike):
        raise ValueError(
            f"store is a path, but must be a store object: use FolderStore({os.fspath(store)!r})"
        )
    if missing := [name for name in _STORE_MEMBERS if not hasattr(store, name)]:
        raise ValueError(
            f"{type(store).__name__} is not a store, because it lacks {', '.join(missing)}"
        )
    if barrier is not None and not callable(getattr(barrier, "cut", None)):
        raise ValueError(f"barrier is a {type(barrier).__name__} without cut(): use AsyncBarrier()")
    for name, source in sources.items():
        if source is not None and not callable(source):
            raise ValueError(f"{name} must be a function, because it is called for each snapshot")


_STORE_MEMBERS = tuple(name for name in vars(Store) if not name.startswith("_"))
