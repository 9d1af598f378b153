"""Recorded steps, which run once in the agent's process and store their result in the journal.

Use a step for work that a replay must not repeat, such as a side effect through a library, a costly
computation or direct I/O. Do not use one to change memory that the loop reads later, because a
replay returns the result without doing the work. Calls through `http` need no step, because they
are already journaled.
"""

from __future__ import annotations

import asyncio
import functools
import hashlib
import inspect
import json
import threading
from collections.abc import Callable
from contextvars import Context, copy_context
from typing import Any, ParamSpec, TypeVar, overload

from quiesce.participants import open_files
from quiesce.participants.replay import call_inputs, step_warnings
from quiesce.participants.replay.blocking import call_blocking
from quiesce.participants.replay.callers import unrecorded_step
from quiesce.participants.replay.context import (
    CURRENT,
    STEP_GENERATORS,
    STEP_OF,
    current_run,
)
from quiesce.participants.replay.seeding import SeededGenerators
from quiesce.participants.replay.step_process import outcome_in_process
from quiesce.participants.rollouts.journal import Failure
from quiesce.participants.rollouts.json_values import dumps
from quiesce.participants.rollouts.reply import Reply
from quiesce.participants.rollouts.unrecorded import STEP_FILES, STEP_FILES_ADVICE

P = ParamSpec("P")
T = TypeVar("T")


class StepFailed(Exception):
    """The function of a `step` raised, returned a result that is not JSON, or lost its process.

    The journal stores only the error's text, so the first run and a replay both raise this.
    """


@overload
def step(
    work: Callable[P, T], *, process: bool = False, timeout_s: float | None = None
) -> Callable[P, T]: ...


@overload
def step(
    *, process: bool = False, timeout_s: float | None = None
) -> Callable[[Callable[P, T]], Callable[P, T]]: ...


def step(
    work: Callable[P, T] | None = None, *, process: bool = False, timeout_s: float | None = None
) -> Any:
    """Record a function's result, so that a replay returns it without calling the function again.

    Use it as `@step` or as `step(work)(arguments)`, for I/O and other work in an agent loop that a
    replay cannot repeat. Outside a rollout, the function is simply called.

    The result is stored as JSON and returned as JSON reads it, so a tuple or an array becomes a
    list. If the function raises, or its result is not JSON, the call raises `StepFailed`.

    Args:
        work: The function, which sees the real clock, and real randomness unless the rollout has
            set a seed. A coroutine function stays one. Any other function blocks the event loop or
            thread that calls it.
        process: Call the function in a forked process, also outside a rollout. It has a main thread
            and real randomness there, and a crash raises `StepFailed`.
        timeout_s: Kill that process after this many seconds, and raise `StepFailed`.

    Returns:
        A function that takes the same arguments as `work`, or a decorator if `work` is omitted.

    Raises:
        ValueError: `timeout_s` is not positive, or is given without `process`.
    """
    if timeout_s is not None and not process:
        raise ValueError("A step's timeout_s needs process=True, as only a process can be stopped.")
    if timeout_s is not None and not timeout_s > 0:
        raise ValueError(f"A step's timeout_s must be positive or None, but is {timeout_s!r}.")
    if work is None:
        return functools.partial(step, process=process, timeout_s=timeout_s)
    name = f"{work.__module__}.{getattr(work, '__qualname__', type(work).__name__)}"

    @functools.wraps(work)
    async def asynchronous(*args: P.args, **kwargs: P.kwargs) -> Any:
        """Return the step's recorded result, or await `work` and record its result."""
        run = _current_scheduler()
        bound: Any = functools.partial(work, *args, **kwargs)
        outcome = functools.partial(_await_outcome, bound)
        if process:
            outcome = functools.partial(_await_process, lambda: asyncio.run(bound()), timeout_s)
        if run is None:
            with unrecorded_step():
                return _result(name, await outcome()) if process else await bound()
        inputs = _inputs(run, bound)
        digest = _digest(args, kwargs)
        with step_warnings.watching(name, bound):
            return _result(name, await run.transport.step(name, digest, outcome, inputs))

    @functools.wraps(work)
    def blocking(*args: P.args, **kwargs: P.kwargs) -> Any:
        """Return the step's recorded result, or call `work` and record its result."""
        run = _current_scheduler()
        bound: Any = functools.partial(work, *args, **kwargs)
        if run is None:
            with unrecorded_step():
                if process:
                    return _result(name, _call_process(bound, timeout_s, threading.Event()))
                return bound()
        digest = _digest(args, kwargs)
        inputs = _inputs(run, bound)
        if process:
            in_process = run.transport.step(
                name, digest, lambda: _await_process(bound, timeout_s), inputs
            )
            return _result(name, call_blocking(in_process, run))
        with step_warnings.watching(name, bound):
            if run.loop.is_this_thread():
                outcome = run.transport.step_now(name, digest, lambda: _call_outcome(bound), inputs)
                return _result(name, outcome)
            in_thread = run.transport.step(
                name, digest, lambda: asyncio.to_thread(_call_outcome, bound), inputs
            )
            return _result(name, call_blocking(in_thread, run))

    return asynchronous if inspect.iscoroutinefunction(work) else blocking


def _current_scheduler() -> Any:
    """Return the current run's scheduler, or raise `CancelledError` if a newer run replaced it.

    A run is replaced when its rollout goes back to an earlier turn. A `@step` function in the old
    run's `finally` block must not then clean up what the new run needs.
    """
    scheduler = CURRENT.get()
    if scheduler is not None and scheduler.over and scheduler.superseded:
        raise asyncio.CancelledError
    return current_run()


def context_outside_runs() -> Context:
    """Return a copy of the current context that belongs to no run."""
    context = copy_context()
    context.run(CURRENT.set, None)
    return context


def context_of_step(seeded: SeededGenerators | None, number: int) -> Context:
    """Return the context of a step, which shares only the seeded generators with its run."""
    context = context_outside_runs()
    context.run(STEP_OF.set, CURRENT.get())
    if seeded is not None and not seeded.is_single_stream:
        context.run(STEP_GENERATORS.set, (seeded, f"step {number}"))
    return context


def _release_generators() -> None:
    if (generators := STEP_GENERATORS.get()) is not None:
        seeded, name = generators
        seeded.end_step(name)


async def _await_outcome(bound: Callable[[], Any]) -> Reply | Failure:
    """Await a step's function, and return a `Reply` with its JSON result, or a `Failure`."""
    try:
        return _reply(await bound())
    except Exception as error:  # noqa: BLE001  # every error is passed on to the loop
        return _failure(error)
    finally:
        _release_generators()


def _call_outcome(bound: Callable[[], Any]) -> Reply | Failure:
    """Call a step's function, and return a `Reply` with its JSON result, or a `Failure`."""
    try:
        return _reply(bound())
    except Exception as error:  # noqa: BLE001  # every error is passed on to the loop
        return _failure(error)
    finally:
        _release_generators()


async def _await_process(bound: Callable[[], Any], timeout_s: float | None) -> Reply | Failure:
    cancelled = threading.Event()
    try:
        return await asyncio.to_thread(_call_process, bound, timeout_s, cancelled)
    finally:
        cancelled.set()


def _call_process(
    bound: Callable[[], Any], timeout_s: float | None, cancelled: threading.Event
) -> Reply | Failure:
    try:
        return outcome_in_process(lambda: _call_outcome(bound), timeout_s, cancelled)
    except OSError as error:
        return _failure(error)


def _reply(result: Any) -> Reply:
    """Wrap a step's result as a 200 reply with a JSON body, the form that the journal stores."""
    return Reply(200, (), dumps(result, "result").encode())


def _failure(error: Exception) -> Failure:
    """Convert an exception to the class name and message that the journal stores."""
    kind = open_files.FAILED_STEP if open_files.is_shortage(error) else type(error).__name__
    return Failure(kind, str(error))


def _result(name: str, outcome: Reply | Failure) -> Any:
    """Return a step's decoded JSON result, or raise `StepFailed` for a failure."""
    step_warnings.check_outcome(name, outcome)
    if isinstance(outcome, Failure):
        raise StepFailed(f"{outcome.kind}: {outcome.message}")
    return json.loads(outcome.body)


def _inputs(run: Any, bound: functools.partial[Any]) -> str:
    """Return the digest of a step's inputs, and note if it is given the run's temporary files."""
    # No hook would see a server or a C library write there for the step.
    if run.temporary_files.are_named_in(call_inputs.plain_values([bound.args, bound.keywords])):
        run.note_unrecorded(STEP_FILES, "passes its temporary files to a step", STEP_FILES_ADVICE)
    return call_inputs.of_step(bound)


def _digest(args: Any, kwargs: Any) -> str:
    """Hash a step's arguments so that a replay notices a change. Return "" if they are not JSON."""
    try:
        return hashlib.sha256(json.dumps([args, kwargs], sort_keys=True).encode()).hexdigest()
    except (TypeError, ValueError):
        return ""
