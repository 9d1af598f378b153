"""`BlockingJob`: a `Job` for trainers without an event loop."""

from __future__ import annotations

import asyncio
import contextlib
import contextvars
import threading
from collections.abc import Awaitable, Callable, Iterable, Iterator, Sequence
from concurrent.futures import Future, wait
from functools import partial
from types import TracebackType
from typing import Any, Self, overload

from quiesce.engine.blocking import SIGNALS_EVERY_S
from quiesce.engine.engine import Engine
from quiesce.engine.preemption import Notice, Signal
from quiesce.fsm.ports.config import Duration
from quiesce.fsm.ports.outcome import SaveOutcome
from quiesce.fsm.ports.participant import Generations
from quiesce.fsm.ports.pause_block import inside_pause
from quiesce.fsm.running.pause_steps import ActivePause
from quiesce.jobs.job import CALLING_THREAD, Job
from quiesce.jobs.lifecycle.runtime import default_notices
from quiesce.jobs.lifecycle.weights import RUN_BLOCKING
from quiesce.jobs.playing.verdicts import Keep
from quiesce.jobs.reporting.notices import shorten_traceback
from quiesce.jobs.results import Group, Rollout
from quiesce.models.apis.api import Action
from quiesce.models.sampling import Sampling
from quiesce.participants.controller.steps import Task


class BlockingJob:
    """A `Job` without `async` and `await`. It takes the same arguments. Use it with `with`.

    The job runs in a thread of its own, so rollouts and saves continue while you train. After
    SIGTERM it saves at once, and the next call raises `Preempted`.
    """

    def __init__(
        self, *folder: Any, notices: Sequence[Notice] | None = None, **options: Any
    ) -> None:
        all_notices = default_notices() if notices is None else notices
        self._signals = [notice for notice in all_notices if isinstance(notice, Signal)]
        # This thread catches the signals, and the job's thread only polls for them.
        polled = [
            _Polled(source) if isinstance(source, Signal) else source for source in all_notices
        ]
        self._job = self._new_job(*folder, notices=polled, **options)
        self._is_running = False
        self._stack = contextlib.ExitStack()
        self._task = Future[asyncio.Task[Any]]()  # holds the job open, in the job's thread
        self._ready, self._ended = Future[None](), Future[None]()

    @property
    def step(self) -> int:
        """The last step whose rollouts were returned. See `Job.step`.

        Right after the job starts, it is the step of the checkpoint that you should load.
        """
        return self._read(lambda: self._job.step)

    @property
    def engine(self) -> Engine:
        """The engine that saves the job. Run its async methods with `call`."""
        return self._read(lambda: self._job.engine)

    @property
    def costs(self) -> dict[str, float]:
        """What crashes and outages have cost so far. See `Job.costs`."""
        return self._read(lambda: self._job.costs)

    def metrics(self, groups: Iterable[Group] | None = None) -> dict[str, float]:
        """Return the figures of the last step as a flat dict. See `Job.metrics`."""
        return self._read(lambda: self._job.metrics(groups))

    def play(self, step: int, tasks: Iterable[Task]) -> list[Group]:
        """Play the rollouts of one step, and return a group for each task. See `Job.play`."""
        return self.call(lambda: self._job.play(step, tasks))

    def stream(
        self, groups_per_step: int, *, max_staleness: int = 1, keep: Keep | None = None
    ) -> Iterator[list[Group]]:
        """Yield the groups of each step while later rollouts keep playing. See `Job.stream`."""
        steps = self._job.stream(groups_per_step, max_staleness=max_staleness, keep=keep)
        while (groups := self.call(lambda: anext(steps, None))) is not None:
            yield groups

    def skip_update(self, *, step: int | None = None) -> None:
        """Say that a step has left the weights as they were. See `Job.skip_update`."""
        skipped = self.step if step is None else step
        self._read(lambda: self._job.skip_update(step=skipped))

    @overload
    def new_weights(
        self,
        push: Callable[[], object],
        *,
        step: int | None = None,
        generations: Generations = "finish",
        timeout_s: Duration | None = None,
    ) -> ActivePause: ...

    @overload
    def new_weights(
        self,
        *,
        step: int | None = None,
        generations: Generations = "finish",
        timeout_s: Duration | None = None,
    ) -> contextlib.AbstractContextManager[ActivePause]: ...

    def new_weights(
        self,
        push: Callable[[], object] | None = None,
        *,
        step: int | None = None,
        generations: Generations = "finish",
        timeout_s: Duration | None = None,
    ) -> ActivePause | contextlib.AbstractContextManager[ActivePause]:
        """Pause all rollouts while `push` or a `with` block loads weights. See `Job.new_weights`.

        `push` runs in the calling thread. For a restarted model server, it runs again in the thread
        that waits for rollouts.
        """
        if push is None:
            return self._updating(step, generations, timeout_s)
        step = self.step if step is None else step
        return self.call(
            lambda: self._job.new_weights(
                push, step=step, generations=generations, timeout_s=timeout_s
            )
        )

    @contextlib.contextmanager
    def _updating(
        self, step: int | None, generations: Generations, timeout_s: Duration | None
    ) -> Iterator[ActivePause]:
        step = self.step if step is None else step
        pause = self._job.new_weights(step=step, generations=generations, timeout_s=timeout_s)
        with self._entered(pause) as active, inside_pause(active.fence):
            yield active

    def checkpoint(
        self, save: Callable[[], object] = lambda: None, *, step: int | None = None
    ) -> SaveOutcome:
        """Write your checkpoint, and a snapshot that belongs to it. See `Job.checkpoint`.

        `save` runs in the calling thread.
        """
        step = self.step if step is None else step
        with self._entered(self._job._checkpointing(step)) as outcomes:
            save()
        return outcomes[0]

    def save(self) -> SaveOutcome:
        """Take a snapshot now. See `Job.save`."""
        return self.call(self._job.save)

    def resize(self, workers: int) -> None:
        """Change the number of agent workers of a job on a cluster. See `Job.resize`."""
        self.call(lambda: self._job.resize(workers))

    def evaluate(
        self, tasks: Iterable[Task], *, samples: int = 1, sampling: Sampling | None = None
    ) -> list[Group]:
        """Play rollouts that belong to no step. See `Job.evaluate`.

        To evaluate during training, call it in another thread.
        """
        return self.call(lambda: self._job.evaluate(tasks, samples=samples, sampling=sampling))

    def fork(
        self,
        rollout: Rollout | str,
        turn: int | None = None,
        *,
        n: int | None = None,
        actions: Sequence[Action | None] | None = None,
    ) -> Group:
        """Play new rollouts that share the first turns of another one. See `Job.fork`."""
        return self.call(lambda: self._job.fork(rollout, turn, n=n, actions=actions))

    def call[T](self, function: Callable[[], Awaitable[T]]) -> T:
        """Run an async function in the job's thread, and return its result.

        Raises:
            ValueError: The job is not running.
            Preempted: A preemption notice has stopped the job.
        """
        if not self._ready.done():
            raise ValueError("The job is not running. Use it inside `with BlockingJob(...)`.")

        caller = _CallingThread()

        async def run() -> T:
            CALLING_THREAD.set(caller.id)
            RUN_BLOCKING.set(caller.run)
            return await function()

        future, coroutine = Future[T](), run()
        try:
            future = asyncio.run_coroutine_threadsafe(coroutine, self._task.result().get_loop())
        except RuntimeError:  # the event loop is closed
            coroutine.close()
        try:
            caller.serve_until(future, self._ended)
            succeeded = future.done() and not future.cancelled() and future.exception() is None
            if succeeded or self._is_running:
                return future.result()
        finally:
            future.cancel()
        self._join()
        raise ValueError("The job has ended. Use it inside `with BlockingJob(...)`.")

    def __enter__(self) -> Self:
        if self._task.done():
            raise ValueError("A BlockingJob can be entered once. Make another one.")
        with contextlib.ExitStack() as stack:
            for signal in self._signals:
                stack.enter_context(signal.caught())
            threading.Thread(target=self._run, name="quiesce", daemon=True).start()
            stack.callback(self._stop)
            _wait_for_one(self._ready, self._ended)
            if self._ready.done():
                self._stack = stack.pop_all()
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        self._stack.__exit__(kind, error, traceback)
        if isinstance(error, KeyboardInterrupt):
            shorten_traceback(self._job._runtime.root, error)

    def _new_job(self, *folder: Any, **options: Any) -> Job:
        return Job(*folder, **options)

    def _run(self) -> None:
        """Run the job's event loop in this thread, and record how it ended."""
        try:
            asyncio.run(self._hold())
        except asyncio.CancelledError:
            self._ended.set_result(None)
        except BaseException as error:  # noqa: BLE001  raised in the trainer's thread
            self._ended.set_exception(error)

    async def _hold(self) -> None:
        """Enter the async job, signal that it is ready, and keep it open until cancelled."""
        task = asyncio.current_task()
        assert task is not None
        self._task.set_result(task)
        async with self._job:
            self._is_running = True
            self._ready.set_result(None)
            try:
                await asyncio.Future()
            finally:
                self._is_running = False

    def _stop(self) -> None:
        """Stop the job, wait for it, and raise any error that ended it."""
        task = self._task.result()
        if self._is_running or not self._ready.done():
            with contextlib.suppress(RuntimeError):  # the event loop is closed
                task.get_loop().call_soon_threadsafe(task.cancel)
        self._join()

    def _join(self) -> None:
        """Wait until the job has stopped, and raise the error that stopped it."""
        _wait_for_one(self._ended)
        self._ended.result()

    def _read[T](self, getter: Callable[[], T]) -> T:
        """Call `getter` in the job's thread, and return its result."""

        async def read() -> T:
            return getter()

        return self.call(read)

    @contextlib.contextmanager
    def _entered[T](self, manager: contextlib.AbstractAsyncContextManager[T]) -> Iterator[T]:
        """Make an async context manager blocking. It enters and exits in the job's thread."""
        value = self.call(manager.__aenter__)
        try:
            yield value
        except BaseException as error:
            details = type(error), error, error.__traceback__
            self.call(lambda: manager.__aexit__(*details))
            raise
        self.call(lambda: manager.__aexit__(None, None, None))


class _CallingThread:
    """A thread that waits in `BlockingJob.call`, and meanwhile runs functions for that call."""

    def __init__(self) -> None:
        self.id = threading.get_ident()
        self._request = Future[tuple[Callable[[], object], Future[object]]]()

    async def run(self, function: Callable[[], object]) -> object:
        """From the job's thread, have this thread call a function."""
        result = Future[object]()
        self._request.set_result((partial(contextvars.copy_context().run, function), result))
        return await asyncio.wrap_future(result)

    def serve_until(self, *futures: Future[Any]) -> None:
        """Run the requested functions, until any of the futures is done."""
        while True:
            _wait_for_one(self._request, *futures)
            if not self._request.done():
                return
            function, result = self._request.result()
            self._request = Future()
            if result.set_running_or_notify_cancel():
                try:
                    result.set_result(function())
                except Exception as error:  # noqa: BLE001  raised in the job's thread
                    result.set_exception(error)


class _Polled:
    """A notice that polls a `Signal` whose handler another thread has installed."""

    def __init__(self, signal: Signal) -> None:
        self._signal, self.__name__ = signal, repr(signal)

    def __call__(self) -> float | None:
        """Return the seconds left after the signal, or None if it has not arrived."""
        return self._signal()


def _wait_for_one(*futures: Future[Any]) -> None:
    """Block until any of the futures is done, waking regularly so that signals are handled."""
    while not any(future.done() for future in futures):
        wait(futures, timeout=SIGNALS_EVERY_S, return_when="FIRST_COMPLETED")


def async_job_of(job: Job | BlockingJob) -> Job:
    return job._job if isinstance(job, BlockingJob) else job
