"""Work inside the agent's process that is done once: its result is in the journal.

For what a loop does itself and must not do again when it is replayed: an effect through a library,
a costly computation, I/O of its own. Not for work that changes memory which the loop looks at
later: a replay gives the result back and does not do the work, so that memory stays as it was.
Nor around calls through `http`, which are journaled already.
"""

from __future__ import annotations

import asyncio
import functools
import hashlib
import inspect
import json
from collections.abc import Callable
from contextvars import Context, copy_context
from typing import Any, ParamSpec, TypeVar

from quiesce.participants.gym.protocol.reply import Reply
from quiesce.participants.gym.protocol.values import dumps
from quiesce.participants.replay.context import CURRENT, current_run
from quiesce.participants.replay.journal import Failure

P = ParamSpec("P")
T = TypeVar("T")


class StepFailed(Exception):
    """The function of a `step` raised, or returned a result that is not JSON.

    The journal keeps only the error's text, so the first run and a replay both raise this.
    """


def step(work: Callable[P, T]) -> Callable[P, T]:
    """Record a function's result, so that a replay returns it without calling the function again.

    Use it as `@step` or as `step(work)(arguments)`, for I/O and other work in an agent loop that a
    replay cannot repeat. Outside a rollout, the function is simply called.

    The result is stored as JSON and returned as JSON reads it, so a tuple or an array becomes a
    list. If the function raises, or its result is not JSON, the call raises `StepFailed`.

    Args:
        work: The function, which sees the real clock and real randomness. A coroutine function
            stays one. Any other function blocks the event loop or thread that calls it.
    """
    name = f"{work.__module__}.{getattr(work, '__qualname__', type(work).__name__)}"

    @functools.wraps(work)
    async def asynchronous(*args: P.args, **kwargs: P.kwargs) -> Any:
        run = _run_here()
        bound: Any = functools.partial(work, *args, **kwargs)
        if run is None:
            return await bound()
        digest = _digest(args, kwargs)
        return _result(await run.transport.step(name, digest, lambda: _outcome(bound)))

    @functools.wraps(work)
    def blocking(*args: P.args, **kwargs: P.kwargs) -> Any:
        run = _run_here()
        bound: Any = functools.partial(work, *args, **kwargs)
        if run is None:
            return bound()
        digest = _digest(args, kwargs)
        if run.loop.is_this_thread():
            return _result(run.transport.step_now(name, digest, lambda: _ran(bound)))
        aside = run.transport.step(name, digest, lambda: asyncio.to_thread(_ran, bound))
        return _result(asyncio.run_coroutine_threadsafe(aside, run.loop).result())

    made: Any = asynchronous if inspect.iscoroutinefunction(work) else blocking
    return made  # type: ignore[no-any-return]  # of the same form as the work


def _run_here() -> Any:
    """A step in the `finally` of a run that went back must not undo what its successor needs."""
    scheduler = CURRENT.get()
    if scheduler is not None and scheduler.over and scheduler.superseded:
        raise asyncio.CancelledError
    return current_run()


def outside() -> Context:
    """A context as this one, in which nothing is of the run."""
    context = copy_context()
    context.run(CURRENT.set, None)
    return context


async def _outcome(bound: Callable[[], Any]) -> Reply | Failure:
    try:
        return _reply(await bound())
    except Exception as error:  # noqa: BLE001  # whatever it is, the loop is told
        return _failure(error)


def _ran(bound: Callable[[], Any]) -> Reply | Failure:
    try:
        return _reply(bound())
    except Exception as error:  # noqa: BLE001  # whatever it is, the loop is told
        return _failure(error)


def _reply(result: Any) -> Reply:
    return Reply(200, (), dumps(result, "result").encode())


def _failure(error: Exception) -> Failure:
    return Failure(type(error).__name__, str(error))


def _result(outcome: Reply | Failure) -> Any:
    if isinstance(outcome, Failure):
        raise StepFailed(f"{outcome.kind}: {outcome.message}")
    return json.loads(outcome.body)


def _digest(args: Any, kwargs: Any) -> str:
    """Of the arguments where they are JSON: another call of the same step is noticed."""
    try:
        return hashlib.sha256(json.dumps([args, kwargs], sort_keys=True).encode()).hexdigest()
    except (TypeError, ValueError):
        return ""
