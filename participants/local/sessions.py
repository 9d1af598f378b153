"""The `checkpointed` decorator, which saves the sessions of an environment class."""

from __future__ import annotations

import inspect
import json
from collections.abc import Callable, Collection, Iterator
from contextlib import contextmanager
from functools import wraps
from typing import Any, Literal

from attrs import define, frozen

from quiesce.participants import environment_host
from quiesce.participants.local.fingerprints import MAX_OBJECTS, Fingerprint, Given
from quiesce.participants.local.libraries import has_own_setstate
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
from quiesce.util.parsing import check_choice

Function = Callable[..., Any]
Mode = Literal["pickle", "attach"]


def checkpointed[C: type](
    *methods: str,
    leave_out: Collection[str] = (),
    session: Function | None = None,
    complete: bool = False,
    mode: Mode = "pickle",
    close: str | None = None,
) -> Callable[[C], C]:
    """Decorate an environment class, so that its calls are saved with the state after each.

    A restore loads the state and skips the calls. If the pickle may omit some of the state, it
    makes the calls again instead. This applies to the objects that a rollout creates under a `Job`,
    `quiesce run` or `quiesce.local.play`. The class is changed in place, and so are its subclasses.

    Args:
        methods: The names of all methods that change the session.
        leave_out: Attributes that are not saved, such as a tokenizer, and arguments that are not
            compared, such as a random id.
        session: Needed if rollouts share one instance. It takes the method's arguments and returns
            the object or dict that holds this rollout's state.
        complete: Declares that the pickle has all of the session's state, even if, for example, the
            class holds a client or calls a server. A restore then trusts it without verification.
            Test the declaration with `quiesce run --drill` or `quiesce.testing.check_local_loop`.
        mode: With "attach", the session is in a service that survives a crash, and the pickle only
            names it. A restore calls the object's method `attach()`, which must reconnect, and
            raise if the session is gone. See `call_id` for the call in flight.
        close: The name of the method that ends the session. It is called once the rollout has
            ended or has abandoned the session, unless the agent has called it, and never at a stop.

    Returns:
        The class decorator.

    Raises:
        ValueError: No method is named, a name is not that of a plain method of the class, or an
            option is invalid. `play` also refuses "attach" and `close`.
    """
    if not methods or not all(isinstance(name, str) for name in methods):
        raise ValueError('name the methods that change the session: @checkpointed("reset", "step")')
    left_out = frozenset([leave_out] if isinstance(leave_out, str) else leave_out)
    if type(complete) is not bool:
        raise ValueError(f"complete must be True or False, not {complete!r}")
    check_choice("mode", mode, Mode)
    if session is not None and (mode == "attach" or close is not None):
        raise ValueError(
            'mode="attach" and `close` need one object for each session, not `session`.'
        )
    options = Declaration(methods, left_out, session, complete or mode == "attach", mode, close)
    wrappers: list[Function] = []

    def wrap(kind: Any, *, inherited_init: bool = False) -> None:
        """Wrap the methods of a class and of all its subclasses.

        An unwrapped override would run during a replay and see a state that is not yet restored.
        """
        names: dict[str, Function] = dict.fromkeys(options.recorded, _saving)
        if session is None:
            names["__init__"] = _claiming
        for name, wrapper in names.items():
            function = getattr(kind, name)
            is_wanted = name != "__init__" or inherited_init or name in vars(kind)
            if is_wanted and function not in wrappers:
                method = Method(name, inspect.signature(function), options)
                wrappers.append(wrapper(function, method))
                setattr(kind, name, wrappers[-1])
        for subclass in kind.__subclasses__():
            wrap(subclass)

    def decorate(kind: Any) -> Any:
        """Wrap the named methods of the class, and of its present and future subclasses."""
        if mode == "attach" and not (hasattr(kind, "attach") or has_own_setstate(kind)):
            raise ValueError(
                f"{kind.__qualname__} needs a method `attach(self)`, which connects to its session "
                "after a crash, and raises if that is gone."
            )
        for name in options.recorded:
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
class Declaration:
    """The arguments of `checkpointed`."""

    methods: tuple[str, ...]
    leave_out: frozenset[str]
    session: Function | None
    complete: bool
    mode: Mode
    close: str | None

    @property
    def recorded(self) -> tuple[str, ...]:
        """The names of the methods whose calls are saved."""
        return self.methods if self.close is None else (*self.methods, self.close)

    def watch(self, instance: object, saved_seeds: Collection[str] = ()) -> OutsideState | None:
        """Start watching the globals and files that an environment uses, which its pickle lacks.

        Returns None if the user has declared the pickle complete.
        """
        if self.complete:
            return None
        outside = OutsideState(saved_seeds)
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
        if self.mode == "attach" or self.close is not None:
            raise ValueError(
                f'{type(instance).__qualname__} is checkpointed with mode="attach" or `close`, '
                "which `play` does not support. Use a `Job`, or remove these options."
            )
        active.claim(holder)
        state = self.exporter(instance, holder, outside)
        active.run.open_session(state, digest([BRANCH.get(), init_arguments], "arguments"))

    def exporter(
        self, instance: object, holder: object, outside: OutsideState | None
    ) -> StateExporter:
        names = ("__init__", *self.methods) if self.leave_out else ()
        signatures = [inspect.signature(getattr(type(instance), name)) for name in names]
        parameters = {name for signature in signatures for name in signature.parameters}
        return StateExporter(Holder(holder, self.leave_out), outside, parameters, instance)


@define
class _Call:
    """One call of a checkpointed method. `outcome` is the saved one, or None until it is made."""

    active: ActiveRun
    session: LiveSession
    call: SessionCall
    arguments: Arguments
    outcome: Outcome | None

    @contextmanager
    def recording(self) -> Iterator[None]:
        """Wrap the real call, which the block makes, and record its result or exception."""
        number = self.session.begin(self.call)
        given = self.arguments.as_given()
        try:
            with recording_to(None):
                yield
        except Exception as error:  # noqa: BLE001  re-raised to the loop
            self.outcome = Outcome(error, raised=True)
        assert self.outcome is not None, "the block sets it"
        if name := given.find_changed(self.arguments.values):
            self.session.note_changed_argument(name)
        self.session.record(number, self.outcome)
        # An exception is saved with the next call, and so only if the loop survives it.
        if not self.outcome.raised:
            self.active.send_soon()

    def result(self) -> Any:
        """Return the call's saved or new value, or raise its exception."""
        assert self.outcome is not None, "it was saved, or has been made"
        return self.outcome.result()


class Arguments:
    """The arguments of one call, as they were when it began.

    Attributes:
        as_json: The JSON text of each argument, or None if it is not JSON.
        digests: The digests of arguments that are other data, such as arrays and dataclasses. An
            object that is compared by identity has none, because it is seldom the same in two
            processes.
    """

    def __init__(self, values: dict[str, Any], holder: object) -> None:
        self.values = values
        self._holder = holder
        self.as_json = {name: _json(value) for name, value in values.items()}
        self.digests = {
            name: Fingerprint(value, {"session": holder}).digest
            for name, value in values.items()
            if self.as_json[name] is None and _is_compared_by_value(type(value))
        }

    def as_request(self) -> bytes:
        """Return the arguments as a JSON object, with the class name of each that is not JSON."""
        members = (
            f"{json.dumps(name)}: {text or json.dumps(f'[{type(self.values[name]).__name__}]')}"
            for name, text in self.as_json.items()
        )
        return f"{{{', '.join(members)}}}".encode()

    @property
    def max_objects(self) -> int:
        """A limit for `Given` that lets it read all arguments that are JSON in full."""
        return MAX_OBJECTS + sum(len(text or "") for text in self.as_json.values())

    def as_given(self) -> Given:
        """Begin to watch the arguments that are data."""
        names = [name for name, text in self.as_json.items() if text or name in self.digests]
        return Given({name: self.values[name] for name in names}, self._holder, self.max_objects)


@frozen
class Method:
    """An environment's method that `checkpointed` records and replays."""

    name: str
    signature: inspect.Signature
    options: Declaration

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
            # This thread has no context, so any recorded call in flight may have started it.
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
        call = SessionCall(key, data, is_compared, arguments.as_request(), arguments.values)
        return _Call(active, session, call, arguments, session.replayed(call))

    def arguments(self, args: Any, kwargs: Any, holder: object) -> Arguments:
        """Return the call's arguments by name, without `self`, `holder` and excluded ones."""
        _, *by_position = self.signature.bind_partial(*args).arguments.items()
        values = {
            name: value
            for name, value in [*by_position, *kwargs.items()]
            if name not in self.options.leave_out and value is not holder
        }
        return Arguments(values, holder)


def _is_compared_by_value(kind: Any) -> bool:
    """Return whether the class overrides `__eq__`, instead of comparing by identity."""
    return kind.__eq__ is not object.__eq__


def _json(value: Any) -> str | None:
    """Return the value as JSON with sorted keys, or None if it is not serializable."""
    try:
        return json.dumps(value, sort_keys=True)
    except (TypeError, ValueError):
        return None


def _saving(function: Function, method: Method) -> Function:
    """Wrap a method so that its calls are recorded and replayed."""

    @wraps(function)
    async def asynchronous(*args: Any, **kwargs: Any) -> Any:
        """Return the saved outcome of the call, or await the method and record its outcome."""
        if (call := method.call(args, kwargs)) is None:
            if (host := environment_host.find()) is not None:
                return await host.await_method(method, function, args, kwargs)
            return await function(*args, **kwargs)
        if call.outcome is None:
            with call.recording():
                call.outcome = Outcome(await function(*args, **kwargs))
        return call.result()

    @wraps(function)
    def blocking(*args: Any, **kwargs: Any) -> Any:
        """Return the saved outcome of the call, or call the method and record its outcome."""
        if (call := method.call(args, kwargs)) is None:
            if (host := environment_host.find()) is not None:
                return host.call_method(method, function, args, kwargs)
            return function(*args, **kwargs)
        if call.outcome is None:
            with call.recording():
                call.outcome = Outcome(function(*args, **kwargs))
        return call.result()

    return asynchronous if inspect.iscoroutinefunction(function) else blocking


def _claiming(init: Function, method: Method) -> Function:
    """Wrap an environment's `__init__` so that calls to each new instance are recorded.

    Saved calls are looked up by the constructor's arguments, so an instance never receives those of
    an environment that was created with other arguments.
    """

    @wraps(init)
    def __init__(*args: Any, **kwargs: Any) -> None:  # noqa: N807
        """Run the real constructor and, inside `play`, start recording the new instance."""
        if (active := current_run()) is None:
            if enclosing := ENCLOSING_CALL.get():
                enclosing.created.add(id(args[0]))
            if (host := environment_host.find()) is not None:
                return host.construct(method, init, args, kwargs)  # type: ignore[no-any-return]
            return init(*args, **kwargs)  # type: ignore[no-any-return]
        init_arguments = method.arguments(args, kwargs, args[0]).as_json
        outside = method.options.watch(args[0])
        with recording_to(None):  # methods that the constructor calls must run again in a replay
            init(*args, **kwargs)
        if id(args[0]) not in active.run.sessions:
            method.options.open(active, args[0], args[0], init_arguments, outside)
        return None

    return __init__
