"""`BlockingEngine`: the methods of `Engine` for trainers without an event loop."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Callable, Coroutine, Iterable, Iterator, Mapping
from concurrent.futures import wait
from contextlib import AbstractAsyncContextManager, contextmanager
from typing import Any, overload

from attrs import frozen

from quiesce.engine.engine import Engine
from quiesce.engine.estimate import Estimate
from quiesce.engine.preemption import Notice, NoticePoller, Preemption
from quiesce.fsm.ports.config import Duration, EngineConfig
from quiesce.fsm.ports.outcome import Cause, Paused, Restored, SaveOutcome
from quiesce.fsm.ports.participant import Generations, IfDiverged, Outcome, Participant
from quiesce.fsm.ports.pause_block import inside_pause
from quiesce.fsm.ports.store import Store
from quiesce.fsm.ports.token import RestoreToken
from quiesce.fsm.running.engine import KeptAnchors, Then, Until
from quiesce.fsm.running.locks import deadlock_error
from quiesce.fsm.running.operation_steps import AnchorSource
from quiesce.fsm.running.pause_steps import ActivePause
from quiesce.fsm.running.restore_steps import AnchorWanted, IfBad, IfForeign, IfNone, SnapshotWanted
from quiesce.fsm.running.trace import Trace
from quiesce.participants.data_plane.plane import Barrier

# Keep waits short, because Python handles a signal that arrives just before a wait only after it.
SIGNALS_EVERY_S = 1.0


@frozen
class _Running:
    """The task that runs periodic saves, and the event that tells it to stop."""

    task: asyncio.Task[None]
    leave: asyncio.Event


class BlockingPause:
    """The pause that `BlockingEngine.paused` yields. It is the blocking form of `ActivePause`."""

    def __init__(self, active: ActivePause, engine: BlockingEngine) -> None:
        self._active, self._engine = active, engine

    @property
    def lost(self) -> Cause | None:
        """Why a participant did not stay paused, or None if none is known to have resumed."""
        return self._active.lost

    @property
    def outcome(self) -> Paused | None:
        """How the pause ended, or None until the block has ended."""
        return self._active.outcome

    def set_policy_version(self, version: int) -> None:
        """Label later model calls with this version. See `ActivePause.set_policy_version`."""
        self._engine.call(self._active.set_policy_version(version))


class BlockingEngine:
    """An `Engine` for synchronous trainers. Use it from one thread, and call `close` at the end.

    It takes the arguments of `Engine`, and runs that engine in its own thread. Participants' hooks,
    `anchor` and `kept_anchors` are called in that thread. Change trainer state that a `cut` hook
    reads only inside `hold_off` or `exclusive`. Other hooks can run during those blocks, so they
    need a lock for state that they share with the trainer.

    A background error, such as a bug or too many failed saves, is raised in the trainer's thread by
    the next `save`, `hold_off`, `exclusive`, `paused` or `check`, or on leaving `running`. Several
    errors are raised as an ExceptionGroup.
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
        self._engine = Engine(
            config, store, participants, barrier=barrier, anchor=anchor, kept_anchors=kept_anchors
        )
        self._running: _Running | None = None
        self._blocks: list[str] = []  # the `with` blocks that the trainer is inside
        self._calls: set[asyncio.Task[Any]] = set()
        self._loop = asyncio.new_event_loop()
        # A daemon thread, so that a trainer that dies without `close` does not hang. Its holds then
        # end when their leases expire.
        self._thread = threading.Thread(target=self._run_loop, name="quiesce", daemon=True)
        self._thread.start()

    # -- the methods of Engine -------------------------------------------------------------------

    def save(self, then: Then = "resume") -> SaveOutcome:
        """Try to take a snapshot now. See `Engine.save`."""
        self.check()
        return self.call(self._engine.save(then))

    def save_before(self, seconds: Duration, then: Then = "resume") -> SaveOutcome:
        """Save within a deadline, even after a background error. See `Engine.save_before`."""
        self._check_no_deadlock("save_before")
        return self.call(self._engine.save_before(seconds, then))

    def hand_over(self, *servers: str, seconds: Duration = 60.0) -> SaveOutcome:
        """Move the rollouts of these servers to other replicas. See `Engine.hand_over`."""
        self._check_no_deadlock("hand_over")
        return self.call(self._engine.hand_over(*servers, seconds=seconds))

    def estimate(self) -> Estimate | None:
        """Estimate how long a save would take. See `Engine.estimate`."""
        return self.call(self._engine.estimate())

    @contextmanager
    def until_preempted(self, *notices: Notice) -> Iterator[Preemption]:
        """Save when a preemption notice arrives. See `Engine.until_preempted`.

        The block cannot be cancelled, so leave it yourself once `Preemption.noticed` is true.
        """
        poller = NoticePoller(notices, self._engine.save_before, self._engine.participants)
        with poller.catching(), self.entered(poller.watching()):
            yield poller.preemption

    def let_go(self) -> Mapping[str, frozenset[str]]:
        """End the pause left by `save(then="stay_paused")` or `restore(until=...)`.

        See `Engine.let_go`.

        Returns:
            The servers that have not confirmed their release, by participant.
        """
        return self.call(self._engine.let_go())

    @overload
    def restore(
        self,
        *,
        snapshot: SnapshotWanted = ...,
        anchor: AnchorWanted | None = ...,
        if_none: IfNone = ...,
        if_bad: IfBad = ...,
        if_foreign: IfForeign = ...,
        if_diverged: IfDiverged = ...,
        until: Until,
    ) -> RestoreToken: ...
    @overload
    def restore(
        self,
        token: RestoreToken | None = None,
        *,
        snapshot: SnapshotWanted = ...,
        anchor: AnchorWanted | None = ...,
        if_none: IfNone = ...,
        if_bad: IfBad = ...,
        if_foreign: IfForeign = ...,
        if_diverged: IfDiverged = ...,
        until: None = ...,
    ) -> Restored: ...
    def restore(
        self,
        token: RestoreToken | None = None,
        *,
        snapshot: SnapshotWanted = None,
        anchor: AnchorWanted | None = None,
        if_none: IfNone = "raise",
        if_bad: IfBad = "raise",
        if_foreign: IfForeign = "refuse",
        if_diverged: IfDiverged = "start_over",
        until: Until | None = None,
    ) -> Restored | RestoreToken:
        """Restore the newest snapshot, or go back to a chosen one. See `Engine.restore`."""
        self._check_no_deadlock("restore")
        # The type is widened because `Engine.restore` tells its overloads apart at run time.
        restore: Callable[..., Coroutine[Any, Any, Restored | RestoreToken]] = self._engine.restore
        return self.call(
            restore(
                token,
                snapshot=snapshot,
                anchor=anchor,
                if_none=if_none,
                if_bad=if_bad,
                if_foreign=if_foreign,
                if_diverged=if_diverged,
                until=until,
            )
        )

    @property
    def last_trace(self) -> Trace | None:
        """The timeline of the latest operation, even if it is still in progress."""
        return self._engine.last_trace

    def listen(self, listener: Callable[[Outcome], None]) -> None:
        """Call `listener` with each outcome, in the engine's thread. See `Engine.listen`."""
        self._engine.listen(listener)

    def status(self) -> dict[str, object]:
        """Return what the engine is doing and waiting for. See `Engine.status`."""
        return self.call(_as_coroutine(self._engine.status))

    @contextmanager
    def hold_off(self, why: str) -> Iterator[None]:
        """Skip all saves while the block runs. See `Engine.hold_off`.

        If a save is already reading the trainer's state, the block starts after that read has
        ended. The wait is limited by `Config.cut_timeout_s`.
        """
        self.check()
        holding = self._engine.hold_off(why)
        self.call(_as_coroutine(holding.__enter__))
        try:
            self.call(self._engine.cut_over())
            yield
        finally:
            self.call(_as_coroutine(holding.__exit__, None, None, None))

    @contextmanager
    def exclusive(self, what: str) -> Iterator[list[SaveOutcome]]:
        """Prevent saves while the block runs, then save once. See `Engine.exclusive`.

        `what` is a label for the block's work. The yielded list receives the save's outcome.
        """
        self.check()
        self._check_no_deadlock("exclusive")
        with self.entered(self._engine.exclusive(what)) as outcomes, self._inside("exclusive"):
            yield outcomes

    @contextmanager
    def paused(
        self, why: str, *, generations: Generations = "finish", timeout_s: Duration | None = None
    ) -> Iterator[BlockingPause]:
        """Pause all rollouts while the block runs. See `Engine.paused` for the arguments.

        The block may make blocking calls, because the engine's thread keeps the servers' pause from
        timing out.
        """
        self.check()
        if "paused" in self._blocks:
            raise deadlock_error("paused", "paused")
        pause = self._engine.paused(why, generations=generations, timeout_s=timeout_s)
        with self.entered(pause) as active, self._inside("paused"), inside_pause(active.fence):
            yield BlockingPause(active, self)

    @contextmanager
    def running(self) -> Iterator[None]:
        """Save periodically while the block runs. See `Engine.running`.

        An error cannot cancel the block, so call `check` in it regularly.
        """
        self._running = self.call(self._start())
        try:
            yield
        finally:
            running, self._running = self._running, None
            self.call(_as_coroutine(running.leave.set))
            self.call(asyncio.wait({running.task}))
            _raise_task_error(running.task)

    def check(self) -> None:
        """Raise any error that has occurred in the background since `running` was entered."""
        if self._running is not None and self._running.task.done():
            _raise_task_error(self._running.task)

    def close(self) -> None:
        """Close the engine and end its thread. Safe to repeat. See `Engine.close`."""
        if self._loop.is_closed():
            return
        self._check_no_deadlock("close")
        try:
            self.call(self._cancel_calls_and_close())
        finally:
            self._loop.call_soon_threadsafe(self._loop.stop)
            self._thread.join()

    # -- running the trainer's own async code in the engine's thread -----------------------------

    def call[T](self, coroutine: Coroutine[Any, Any, T]) -> T:
        """Run a coroutine in the engine's thread, and return its result.

        Use this method to call any async object that the trainer shares with participants, such as
        the rollout controller. A KeyboardInterrupt cancels the coroutine.

        Raises:
            ValueError: The engine is closed.
        """
        if self._loop.is_closed():
            coroutine.close()
            raise ValueError("this engine is closed. Create a new BlockingEngine")
        future = asyncio.run_coroutine_threadsafe(self._tracked(coroutine), self._loop)
        try:
            while not wait({future}, timeout=SIGNALS_EVERY_S).done:
                pass
            return future.result()
        except BaseException:
            future.cancel()
            raise

    @contextmanager
    def entered[T](self, manager: AbstractAsyncContextManager[T]) -> Iterator[T]:
        """Enter an asynchronous context manager in the engine's thread, and leave it there."""
        value = self.call(manager.__aenter__())
        try:
            yield value
        except BaseException as error:
            leaving = manager.__aexit__(type(error), error, error.__traceback__)
            if not self.call(leaving):
                raise
        else:
            self.call(manager.__aexit__(None, None, None))

    # -- internals -------------------------------------------------------------------------------

    def _run_loop(self) -> None:
        """Run the event loop. This is the body of the engine's thread."""
        with asyncio.Runner(loop_factory=lambda: self._loop) as runner:
            runner.get_loop().run_forever()

    async def _tracked[T](self, coroutine: Coroutine[Any, Any, T]) -> T:
        """Await the coroutine, and track its task so that `close` can cancel it."""
        task = asyncio.current_task()
        assert task is not None, "a coroutine always runs in a task"
        self._calls.add(task)
        try:
            return await coroutine
        finally:
            self._calls.discard(task)

    async def _cancel_calls_and_close(self) -> None:
        """Cancel the coroutines that `call` left running, then close the engine.

        The trainer is blocked in `close`, so nothing waits for them. They remain when Ctrl-C
        arrives at a moment when `call` cannot cancel them.
        """
        interrupted = [task for task in self._calls if task is not asyncio.current_task()]
        for task in interrupted:
            task.cancel()
        if interrupted:
            await asyncio.wait(interrupted)
        await self._engine.close()

    async def _start(self) -> _Running:
        """Start periodic saves in a background task, and wait until they are running."""
        loop = asyncio.get_running_loop()
        entered, leave = loop.create_future(), asyncio.Event()

        async def run() -> None:
            async with self._engine.running():
                entered.set_result(None)
                await leave.wait()

        task = loop.create_task(run())
        await asyncio.wait({task, entered}, return_when=asyncio.FIRST_COMPLETED)
        if task.done():
            _raise_task_error(task)
        return _Running(task, leave)

    @contextmanager
    def _inside(self, block: str) -> Iterator[None]:
        """Record that the trainer is inside the named `with` block, to detect deadlocks."""
        self._blocks.append(block)
        try:
            yield
        finally:
            self._blocks.remove(block)

    def _check_no_deadlock(self, what: str) -> None:
        """Raise if the trainer is inside `exclusive` or `paused`, where `what` would deadlock."""
        if self._blocks:
            raise deadlock_error(what, self._blocks[0])


async def _as_coroutine[T](function: Callable[..., T], *arguments: Any) -> T:
    """Wrap a plain function call in a coroutine, so that it can run in the engine's thread."""
    return function(*arguments)


def _raise_task_error(task: asyncio.Task[None]) -> None:
    """Raise the task's error, if any, unwrapping exception groups that have a single member."""
    error = None if task.cancelled() else task.exception()
    while isinstance(error, BaseExceptionGroup) and len(error.exceptions) == 1:
        error = error.exceptions[0]
    if error is not None:
        raise error
