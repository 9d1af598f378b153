"""The `checkpointed` decorator, which saves the sessions of an environment class."""

from __future__ import annotations

import inspect
import json
from collections.abc import Callable, Collection, Iterator
from contextlib import contextmanager
from functools import wraps
from typing import Any, TypeVar

from attrs import define, frozen

from quiesce.participants.local.fingerprints import Fingerprint
from quiesce.participants.local.outside_state import OutsideState
from quiesce.participants.local.pickles import Holder
from quiesce.participants.local.playing import (
    BRANCH,
    CURRENT,
    ENCLOSING_CALL,
    ActiveRun,
    current_run,
    digest,
    recording_to,
)
from quiesce.participants.local.run import LiveSession, Outcome, SessionCall
from quiesce.participants.local.states import StateExporter

C = TypeVar("C", bound=type)
Function = Callable[..., Any]


def checkpointed(
    *methods: str,
    leave_out: Collection[str] = (),
    session: Function | None = None,
    complete: bool = False,
) -> Callable[[C], C]:
    """Decorate an environment class so that `play` saves its calls and the state after each.

    A restore loads the state and skips the calls. If the pickle may omit some of the state, it
    makes the calls again instead, and starts the rollout over if a reply differs. The class is
    changed in place, and so are its subclasses.

    Args:
        methods: The names of all methods that change the session.
        leave_out: Attributes that are not saved, such as a tokenizer, and arguments that are not
            compared, such as a random id.
        session: Needed if rollouts share one instance. It takes the method's arguments and returns
            the object or dict that holds this rollout's state.
        complete: Declares that the pickle has all of the session's state, even if, for example, the
            class holds a client or calls a server. A restore then trusts it without verification.
            Test the declaration with `quiesce.testing.check_local_loop`.

    Returns:
        The class decorator.

    Raises:
        ValueError: No method is named, a name is not that of a plain method of the class, or
            `complete` is not a bool.
    """
    if not methods or not all(isinstance(name, str) for name in methods):
        raise ValueError('name the methods that change the session: @checkpointed("reset", "step")')
    left_out = frozenset([leave_out] if isinstance(leave_out, str) else leave_out)
    if type(complete) is not bool:
        raise ValueError(f"complete must be True or False, not {complete!r}")
    options = _Options(methods, left_out, session, complete)
    wrappers: list[Function] = []

    def wrap(kind: Any, *, inherited_init: bool = False) -> None:
        """Wrap the methods of a class and of all its subclasses.

        An unwrapped override would run during a replay and see a state that is not yet restored.
        """
        names = {**dict.fromkeys(methods, _saving), **({} if session else {"__init__": _claiming})}
        for name, wrapper in names.items():
            function = getattr(kind, name)
            is_wanted = name != "__init__" or inherited_init or name in vars(kind)
            if is_wanted and function not in wrappers:
                method = _Method(name, inspect.signature(function), options)
                wrappers.append(wrapper(function, method))
                setattr(kind, name, wrappers[-1])
        for subclass in kind.__subclasses__():
            wrap(subclass)

    def decorate(kind: Any) -> Any:
        """Wrap the named methods of the class, and of its present and future subclasses."""
        for name in methods:
            if not inspect.isfunction(inspect.getattr_static(kind, name, None)):
                raise ValueError(f"{kind.__qualname__} has no plain method {name!r} to checkpoint")
        own = vars(kind).get("__init_subclass__")

        def on_subclass(subclass: Any, /, **options: Any) -> None:
            """Run the original `__init_subclass__`, then wrap the new subclass's methods."""
            hook = own.__get__(None, subclass) if own else super(kind, subclass).__init_subclass__
            hook(**options)
            wrap(subclass)

        kind.__init_subclass__ = classmethod(on_subclass)
        wrap(kind, inherited_init=True)
        return kind

    return decorate


@frozen
class _Options:
    """The arguments of `checkpointed`."""

    methods: tuple[str, ...]
    leave_out: frozenset[str]
    session: Function | None
    complete: bool

    def watch(self, instance: object) -> OutsideState | None:
        """Start watching the globals and files that an environment uses, which its pickle lacks.

        Returns None if the user has declared the pickle complete.
        """
        if self.complete:
            return None
        outside = OutsideState()
        if self.session is None:
            outside.watch_classes([type(instance)])
        else:
            outside.watch_shared(instance, self.methods)
        return outside

    def open(
        self,
        active: ActiveRun,
        instance: object,
        holder: object,
        init_arguments: Any,
        outside: OutsideState | None,
    ) -> None:
        """Start recording an environment's calls and state in the running rollout.

        `holder` has the state to save: `instance`, or the object that the `session` option selects.
        `outside` watches the globals and files in use. After a restore, the environment is
        identified by `init_arguments` and the calls that preceded it.
        """
        active.claim(holder)
        names = ("__init__", *self.methods) if self.leave_out else ()
        signatures = [inspect.signature(getattr(type(instance), name)) for name in names]
        parameters = {name for signature in signatures for name in signature.parameters}
        state = StateExporter(
            Holder(holder, self.leave_out), outside, parameters, is_loops_own=holder is not instance
        )
        active.run.open_session(state, digest([BRANCH.get(), init_arguments], "arguments"))


@define
class _Call:
    """One call of a checkpointed method. `outcome` is the saved one, or None until it is made."""

    active: ActiveRun
    session: LiveSession
    call: SessionCall
    arguments: _Arguments
    outcome: Outcome | None

    @contextmanager
    def recording(self) -> Iterator[None]:
        """Wrap the real call, which the block makes, and record its result or exception."""
        number = self.session.begin(self.call)
        try:
            with recording_to(None):
                yield
        except Exception as error:  # noqa: BLE001  re-raised to the loop
            self.outcome = Outcome(error, raised=True)
        assert self.outcome is not None, "the block sets it"
        if name := self.arguments.find_changed():  # a skipped call would not change it (E12)
            self.session.note_changed_argument(name)
        self.session.record(number, self.outcome)
        # An exception is saved with the next call, and so only if the loop survives it.
        if not self.outcome.raised:
            self.active.send_soon()

    def result(self) -> Any:
        """Return the call's saved or new value, or raise its exception."""
        assert self.outcome is not None, "it was saved, or has been made"
        return self.outcome.result()


class _Arguments:
    """The arguments of one call, as they were when it began.

    Attributes:
        as_json: The JSON text of each argument, or None if it is not JSON.
        digests: The digests of arguments that are other data, such as arrays and dataclasses. An
            object that is compared by identity has none, because it is seldom the same in two
            processes.
    """

    def __init__(self, values: dict[str, Any], holder: object) -> None:
        self._values, self._holder = values, holder
        self.as_json = {name: _json(value) for name, value in values.items()}
        self.digests = {
            name: Fingerprint(value, {"session": holder}).digest
            for name, value in values.items()
            if self.as_json[name] is None and _is_compared_by_value(type(value))
        }

    def as_request(self) -> bytes:
        """Return the arguments as a JSON object, with the class name of each that is not JSON."""
        members = (
            f"{json.dumps(name)}: {text or json.dumps(f'[{type(self._values[name]).__name__}]')}"
            for name, text in self.as_json.items()
        )
        return f"{{{', '.join(members)}}}".encode()

    def find_changed(self) -> str:
        """Return the name of an argument that has changed since the call began, or ""."""
        now = _Arguments(self._values, self._holder)
        texts, new_texts = self.as_json | self.digests, now.as_json | now.digests
        return next((name for name in texts if texts[name] != new_texts[name]), "")


@frozen
class _Method:
    """An environment's method that `checkpointed` records and replays."""

    name: str
    signature: inspect.Signature
    options: _Options

    def call(self, args: tuple[Any, ...], kwargs: dict[str, Any]) -> _Call | None:
        """Prepare a call, with its saved outcome if there is one.

        Return None outside `play` or inside another saved call, where nothing is recorded.
        """
        instance, options = args[0], self.options
        if (active := current_run(instance)) is None:
            if enclosing := ENCLOSING_CALL.get():
                enclosing.note_use(instance)
            return None
        if CURRENT.get(None) is None:
            # This thread has no context, so any recorded call in flight may have started it (E12).
            for enclosing in active.enclosing_calls.copy():
                enclosing.note_use(instance)
        holder = instance if options.session is None else options.session(*args, **kwargs)
        if id(holder) not in active.run.sessions:
            options.open(active, instance, holder, {}, options.watch(instance))
        session = active.run.sessions[id(holder)]
        if not session.is_used:
            active.check_first_call(session, self.name)
        arguments = self.arguments(args, kwargs, holder)
        key = f"{self.name}:{digest(arguments.as_json, 'arguments')}"
        if CURRENT.get(None):  # a pool thread's context would leak it into other rollouts
            BRANCH.set(digest([BRANCH.get(), session.name, key], "call"))
        data = digest(arguments.digests, "arguments") if arguments.digests else ""
        # The loop may write its action into a holder that it passes, and that is not compared.
        is_compared = holder is instance and None not in arguments.as_json.values()
        call = SessionCall(key, data, is_compared, arguments.as_request())
        return _Call(active, session, call, arguments, session.replayed(call))

    def arguments(self, args: Any, kwargs: Any, holder: object) -> _Arguments:
        """Return the call's arguments by name, without `self`, `holder` and excluded ones."""
        _, *by_position = self.signature.bind_partial(*args).arguments.items()
        values = {
            name: value
            for name, value in [*by_position, *kwargs.items()]
            if name not in self.options.leave_out and value is not holder
        }
        return _Arguments(values, holder)


def _is_compared_by_value(kind: Any) -> bool:
    """Return whether the class overrides `__eq__`, instead of comparing by identity."""
    return kind.__eq__ is not object.__eq__


def _json(value: Any) -> str | None:
    """Return the value as JSON with sorted keys, or None if it is not serializable."""
    try:
        return json.dumps(value, sort_keys=True)
    except (TypeError, ValueError):
        return None


def _saving(function: Function, method: _Method) -> Function:
    """Wrap a method so that its calls are recorded and replayed."""

    @wraps(function)
    async def asynchronous(*args: Any, **kwargs: Any) -> Any:
        """Return the saved outcome of the call, or await the method and record its outcome."""
        if (call := method.call(args, kwargs)) is None:
            return await function(*args, **kwargs)
        if call.outcome is None:
            with call.recording():
                call.outcome = Outcome(await function(*args, **kwargs))
        return call.result()

    @wraps(function)
    def blocking(*args: Any, **kwargs: Any) -> Any:
        """Return the saved outcome of the call, or call the method and record its outcome."""
        if (call := method.call(args, kwargs)) is None:
            return function(*args, **kwargs)
        if call.outcome is None:
            with call.recording():
                call.outcome = Outcome(function(*args, **kwargs))
        return call.result()

    return asynchronous if inspect.iscoroutinefunction(function) else blocking


def _claiming(init: Function, method: _Method) -> Function:
    """Wrap an environment's `__init__` so that calls to each new instance are recorded.

    Saved calls are looked up by the constructor's arguments, so an instance never receives those of
    an environment that was created with other arguments (E4).
    """

    @wraps(init)
    def __init__(*args: Any, **kwargs: Any) -> None:  # noqa: N807
        """Run the real constructor and, inside `play`, start recording the new instance."""
        if (active := current_run()) is None:
            if enclosing := ENCLOSING_CALL.get():
                enclosing.created.add(id(args[0]))
            return init(*args, **kwargs)  # type: ignore[no-any-return]
        init_arguments = method.arguments(args, kwargs, args[0]).as_json
        outside = method.options.watch(args[0])
        with recording_to(None):  # methods that the constructor calls must run again in a replay
            init(*args, **kwargs)
        if id(args[0]) not in active.run.sessions:
            method.options.open(active, args[0], args[0], init_arguments, outside)
        return None

    return __init__
