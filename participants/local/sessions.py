"""`checkpointed`: the one line that saves the sessions of an environment class."""

from __future__ import annotations

import inspect
import json
from collections.abc import Callable, Collection, Iterator
from contextlib import contextmanager
from functools import wraps
from typing import Any, TypeVar

from attrs import define, frozen

from quiesce.participants.local.pickles import Holder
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
    leaves, and is not made again after a restore. The class is changed in place, and so are its
    subclasses.

    leave_out: attributes that are not saved, such as a tokenizer, and arguments that are not
    compared, such as a random id. session: for an instance that rollouts share; it takes the
    method's arguments and returns the object or dict that has this rollout's state.
    """
    if not methods or not all(isinstance(name, str) for name in methods):
        raise ValueError('name the methods that change the session: @checkpointed("reset", "step")')
    left_out = frozenset([leave_out] if isinstance(leave_out, str) else leave_out)
    wrappers: list[Function] = []

    def wrap(kind: Any, *, inherited_init: bool = False) -> None:
        """An override that ran in a replay would see a state that is not restored yet."""
        names = {**dict.fromkeys(methods, _saving), **({} if session else {"__init__": _claiming})}
        for name, wrapper in names.items():
            function = getattr(kind, name)
            is_wanted = name != "__init__" or inherited_init or name in vars(kind)
            if is_wanted and function not in wrappers:
                method = _Method(name, inspect.signature(function), left_out, session)
                wrappers.append(wrapper(function, method))
                setattr(kind, name, wrappers[-1])
        for subclass in kind.__subclasses__():
            wrap(subclass)

    def decorate(kind: Any) -> Any:
        for name in methods:
            if not inspect.isfunction(inspect.getattr_static(kind, name, None)):
                raise ValueError(f"{kind.__qualname__} has no plain method {name!r} to checkpoint")
        own = vars(kind).get("__init_subclass__")

        def on_subclass(subclass: Any, /, **options: Any) -> None:
            hook = own.__get__(None, subclass) if own else super(kind, subclass).__init_subclass__
            hook(**options)
            wrap(subclass)

        kind.__init_subclass__ = classmethod(on_subclass)
        wrap(kind, inherited_init=True)
        return kind

    return decorate


@define
class _Call:
    """outcome: the saved one, or None until the call has been made."""

    playing: Playing
    session: LiveSession
    name: str
    outcome: Outcome | None

    @contextmanager
    def made(self) -> Iterator[None]:
        number = self.session.begin(self.name)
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
        session = self.open(playing, holder, {})
        given = self.arguments(args, kwargs, holder)
        key = f"{self.name}:{digest(given, 'arguments')}"
        if CURRENT.get(None):  # a thread's own context would carry it into other rollouts
            BRANCH.set(digest([BRANCH.get(), session.name, key], "call"))
        saved = session.replayed(key, compared=None not in given.values())
        return _Call(playing, session, key, saved)

    def open(self, playing: Playing, holder: object, made_of: Any) -> LiveSession:
        playing.claim(holder)
        origin = digest([BRANCH.get(), made_of], "arguments")
        return playing.run.session(Holder(holder, self.leave_out), origin)

    def arguments(self, args: Any, kwargs: Any, holder: object) -> dict[str, str | None]:
        """As JSON. None for other objects, which are seldom the same in two processes."""
        _, *by_position = self.signature.bind_partial(*args).arguments.items()
        return {
            name: _json(value)
            for name, value in [*by_position, *kwargs.items()]
            if name not in self.leave_out and value is not holder
        }


def _json(value: Any) -> str | None:
    try:
        return json.dumps(value, sort_keys=True)
    except (TypeError, ValueError):
        return None


def _saving(function: Function, method: _Method) -> Function:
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


def _claiming(init: Function, method: _Method) -> Function:
    """A session is known by what it was made of, so no other task or sibling gets it (E4)."""

    @wraps(init)
    def __init__(*args: Any, **kwargs: Any) -> None:  # noqa: N807
        if (playing := playing_here()) is None:
            return init(*args, **kwargs)  # type: ignore[no-any-return]
        made_of = method.arguments(args, kwargs, args[0])
        with current(None):  # what it calls of itself has to run in every life
            init(*args, **kwargs)
        method.open(playing, args[0], made_of)
        return None

    return __init__
