"""`checkpointed`: the one line that saves the sessions of an environment class."""

from __future__ import annotations

import inspect
import json
from collections.abc import Callable, Collection, Iterator
from contextlib import contextmanager
from functools import wraps
from typing import Any, TypeVar

from attrs import define, frozen

from quiesce.participants.local.playing import (
    BRANCH,
    CURRENT,
    Playing,
    current,
    digest,
    playing_here,
)
from quiesce.participants.local.run import LiveSession, Outcome

C = TypeVar("C", bound=type)
Function = Callable[..., Any]


def checkpointed(
    *methods: str, leave_out: Collection[str] = (), session: Function | None = None
) -> Callable[[C], C]:
    """Class decorator. Inside `play`, each call of these methods is saved with the state that it
    leaves, and is not made again after a restore. The class is changed in place.

    leave_out: attributes that are not saved, such as a tokenizer, and arguments that are not
    compared, such as a random id. session: for an instance that rollouts share; it takes the
    method's arguments and returns the object or dict that has this rollout's state.
    """
    if not methods or not all(isinstance(name, str) for name in methods):
        raise ValueError('name the methods that change the session: @checkpointed("reset", "step")')
    left_out = frozenset([leave_out] if isinstance(leave_out, str) else leave_out)

    def decorate(kind: C) -> C:
        for name in methods:
            if not inspect.isfunction(inspect.getattr_static(kind, name, None)):
                raise ValueError(f"{kind.__qualname__} has no plain method {name!r} to checkpoint")
        for name in methods:
            function = getattr(kind, name)
            method = _Method(name, inspect.signature(function), left_out, session)
            setattr(kind, name, _wrapped(function, method))
        if session is None:
            kind.__init__ = _claiming(kind.__init__)  # type: ignore[misc]
        return kind

    return decorate


@define
class _Call:
    """outcome: the saved one, or None until the call has been made."""

    playing: Playing
    session: LiveSession
    key: str
    outcome: Outcome | None

    @contextmanager
    def made(self) -> Iterator[None]:
        number = self.session.begin(self.key)
        try:
            with current(None):
                yield
        except Exception as error:  # noqa: BLE001  the loop gets it
            self.outcome = Outcome(error, raised=True)
        assert self.outcome is not None, "the block sets it"
        self.session.record(number, self.outcome)
        if not self.outcome.raised:  # saved with the next call, and so only if the loop survives it
            self.playing.tell_soon()

    def result(self) -> Any:
        assert self.outcome is not None, "it was saved, or has been made"
        return self.outcome.result()


@frozen
class _Method:
    name: str
    signature: inspect.Signature
    leave_out: frozenset[str]
    session: Function | None

    def call(self, args: tuple[Any, ...], kwargs: dict[str, Any]) -> _Call | None:
        """None outside of `play`, and inside of another saved call."""
        if (playing := playing_here(args[0])) is None:
            return None
        holder = args[0] if self.session is None else self.session(*args, **kwargs)
        playing.claim(holder)
        session = playing.run.session(holder, self.leave_out, BRANCH.get())
        given = self._arguments(args, kwargs, holder)
        key = f"{self.name}:{digest(given, 'arguments')}"
        if CURRENT.get(None):  # a thread's own context would carry it into other rollouts
            BRANCH.set(digest([BRANCH.get(), session.name, key], "call"))
        saved = session.replayed(key, compared=None not in given.values())
        return _Call(playing, session, key, saved)

    def _arguments(self, args: Any, kwargs: Any, holder: object) -> dict[str, str | None]:
        """As JSON. None for other objects, which are seldom the same in two processes."""
        _, *by_position = self.signature.bind_partial(*args).arguments.items()
        return {
            name: _json(value)
            for name, value in [*by_position, *kwargs.items()]
            if name not in self.leave_out and value is not holder
        }


def _json(value: Any) -> str | None:
    try:
        return json.dumps(value)
    except (TypeError, ValueError):
        return None


def _wrapped(function: Function, method: _Method) -> Function:
    @wraps(function)
    async def asynchronous(*args: Any, **kwargs: Any) -> Any:
        if (call := method.call(args, kwargs)) is None:
            return await function(*args, **kwargs)
        if call.outcome is None:
            with call.made():
                call.outcome = Outcome(await function(*args, **kwargs))
        return call.result()

    @wraps(function)
    def blocking(*args: Any, **kwargs: Any) -> Any:
        if (call := method.call(args, kwargs)) is None:
            return function(*args, **kwargs)
        if call.outcome is None:
            with call.made():
                call.outcome = Outcome(function(*args, **kwargs))
        return call.result()

    return asynchronous if inspect.iscoroutinefunction(function) else blocking


def _claiming(init: Function) -> Function:
    @wraps(init)
    def __init__(self: object, *args: Any, **kwargs: Any) -> None:  # noqa: N807
        playing = playing_here()
        with current(None):  # what it calls of itself has to run in every life
            init(self, *args, **kwargs)
        if playing is not None:
            playing.claim(self)

    return __init__
