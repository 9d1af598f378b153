"""Makes and replays the calls of checkpointed objects. `checkpointed` calls the first functions.

A method runs as a step does, but in its caller's thread, on its run's clock and with its run's
temporary folder.

A replay that lacks a call's state executes the call, with the random numbers and ids that it had.
If the state was never saved, the object's later calls are plain code. So a replay does no more than
it would without the declaration.
"""

from __future__ import annotations

import asyncio
import contextlib
import functools
import hashlib
import inspect
import itertools
import os
from collections.abc import Callable, Coroutine, Iterator
from contextvars import Context
from time import monotonic  # the real one: patches leave this package alone
from typing import Any

from quiesce.participants.local import references
from quiesce.participants.local.fingerprints import Given
from quiesce.participants.local.libraries import has_own_setstate
from quiesce.participants.local.outside_state import OutsideState
from quiesce.participants.local.playing import digest
from quiesce.participants.local.run import warn_once
from quiesce.participants.local.sessions import Arguments, Declaration, Function, Method
from quiesce.participants.local.sharing import Untrusted
from quiesce.participants.local.states import StateExporter
from quiesce.replay import call_inputs, step_values
from quiesce.replay.context import (
    CURRENT,
    STEP_CALL,
    STEP_OF,
    TOOL_WORK,
    current_run,
)
from quiesce.replay.environments import (
    BY_ID,
    STATE_HEADER,
    Environment,
    Environments,
    InThread,
    Origin,
    SavedState,
    described,
    on_loop,
)
from quiesce.replay.file_changes import Stamps, stamps_before
from quiesce.replay.mailbox import Mailbox
from quiesce.replay.step_values import Ending
from quiesce.replay.steps import StepCall, release_generators
from quiesce.storage.journal.journal import Failure
from quiesce.storage.journal.saved_calls import NEW_IDS, REPEATABLE
from quiesce.storage.journal.unrecorded import STEP_FILES
from quiesce.util.reply import Reply

SLOW_EXPORT_S = 0.01  # The next export of an async class then leaves the event loop.
NOT_SEEN = (
    "the rollout has not called a constructor that `checkpointed` knows. Create the object inside "
    "the agent. If it is of a dataclass that inherits the declaration, declare that class too"
)
READS_CLOCK = "a method reads a clock instead of `quiesce.elapsed()`"
FOREIGN_CALL = "it is called from a step, another rollout, or a thread's own event loop"
OLD_TIME = "a time in its state would count the downtime"
NO_KEY = "a crash may have interrupted a call that has no key"
_CONSTRUCTING: set[int] = set()


# -- what `checkpointed` calls -------------------------------------------------------------------


def construct(method: Method, init: Function, args: Any, kwargs: Any) -> None:
    """Run a constructor, and let the current run record the new object's calls."""
    instance, options = args[0], method.options
    run = current_run()
    if run is None or id(instance) in _CONSTRUCTING:
        init(*args, **kwargs)
        return
    kind: Any = type(instance)
    arguments = method.arguments(args, kwargs, instance)
    outside = _watch(run, options, instance)

    def add(make: Callable[[], object]) -> None:
        shares = None in arguments.as_json.values()
        has_hooks = options.complete and has_own_setstate(kind)
        origin = Origin(
            digest(arguments.as_json, "arguments"),
            make if options.mode == "attach" else None,  # It makes the arguments look shared.
            shares,
            arguments.values if has_hooks else {},
        )
        _add(run, options, options.exporter(instance, instance, outside), origin)

    if options.mode == "attach" and "__init__" in options.methods:
        add(functools.partial(object.__new__, kind))
        call_method(method, init, args, kwargs)
        return
    _CONSTRUCTING.add(id(instance))
    try:
        init(*args, **kwargs)
    finally:
        _CONSTRUCTING.discard(id(instance))
    add(functools.partial(kind, *args[1:], **kwargs))


def call_method(method: Method, function: Function, args: Any, kwargs: Any) -> Any:
    """Return the saved result of a blocking method, or call it and record the result."""
    if (call := _call_for(method, function, args, kwargs)) is None:
        return function(*args, **kwargs)
    with contextlib.closing(call):
        is_on_loop = call.run.loop.is_this_thread()
        return call.result(call.record_now() if is_on_loop else call.record_from_thread())


async def await_method(method: Method, function: Function, args: Any, kwargs: Any) -> Any:
    """Return the saved result of an async method, or await it and record the result."""
    if (call := _call_for(method, function, args, kwargs)) is None:
        return await function(*args, **kwargs)
    with contextlib.closing(call):
        try:
            outcome = await call.record_on_loop()
        except asyncio.CancelledError:
            await call.cancel()
            raise
        return call.result(outcome)


def _watch(run: Any, options: Declaration, instance: object) -> OutsideState | None:
    return Context().run(options.watch, instance, run.seeded.saved_seeds)


def _add(run: Any, options: Declaration, state: StateExporter, origin: Origin) -> Environment:
    if run.environments is None:
        run.environments = Environments(run)
    environments: Environments = run.environments
    state.is_saved_path = lambda path: run.temporary_files.owns(os.path.realpath(path))
    return environments.add(options, state, origin)


def _call_for(method: Method, function: Function, args: Any, kwargs: Any) -> EnvironmentCall | None:
    """Return the call to record, or None if the method is simply to be called."""
    options, run = method.options, CURRENT.get()
    if options.session is not None and (run or STEP_OF.get()) is None:
        return None
    holder = args[0] if options.session is None else options.session(*args, **kwargs)
    environment = BY_ID.get(id(holder))
    if environment is None and options.session is not None and current_run() is not None:
        outside = _watch(run, options, args[0])
        environment = _add(run, options, options.exporter(args[0], holder, outside), Origin())
    if environment is None:
        if current_run() is not None and id(holder) not in _CONSTRUCTING:
            Context().run(warn_once, f"This {type(holder).__qualname__} is not saved", NOT_SEEN)
        return None
    if environment.is_plain and environment.calls and run is None and STEP_OF.get() is not None:
        environment.stop_saving(FOREIGN_CALL)  # A replay would skip that step.
    if environment.is_plain or (run is None and environment.is_executing):
        environment.is_closed |= method.name == options.close
        return None
    owner = environment.run
    if owner.over:
        if (owner.leaves_sessions and environment.attaches) or environment.phase != "ready":
            raise asyncio.CancelledError  # Its clean-up must not end what the next run needs.
        environment.is_closed |= method.name == options.close
        return None
    is_on_other_loop = inspect.iscoroutinefunction(function) and not owner.loop.is_this_thread()
    is_foreign = run is not owner or is_on_other_loop
    if not environment.calls and (is_foreign or not Context().run(environment.can_be_recorded)):
        environment.is_plain = True
        environment.is_closed = method.name == options.close
        return None
    if is_foreign:
        if environment.replayed_calls:
            environment.run_again(FOREIGN_CALL)
        environment.stop_saving(FOREIGN_CALL)
        return None
    bound = functools.partial(function, *args, **kwargs)
    return EnvironmentCall(environment, method, bound, method.arguments(args, kwargs, holder))


# -- one call ------------------------------------------------------------------------------------


class EnvironmentCall(StepCall):
    """One call of a checkpointed method. No time limit counts `prepare` and `finish`.

    Attributes:
        overlaps_own: Whether another call of its object was open at some time during it.
        overlaps_any: The same for any checkpointed object of its run.
        ordinal: How many calls its object has had before it.
        shared_arguments: What `BorrowedObjects.shared` has returned before it.
        has_drawn_ids: Whether it has drawn a value that would be another if it ran again.
        has_read_clock: Whether the user's code has read a clock while the method was executing.
        has_effects: Whether it has used a process or a connection, or changed a file of the host.
    """

    is_environment = True
    has_drawn_ids = False
    has_read_clock = False
    has_effects = False
    is_executing = False
    _reopens = False  # whether it repeats, with its key, the call that has opened a session

    def __init__(
        self, environment: Environment, method: Method, bound: Any, arguments: Arguments
    ) -> None:
        run = environment.run
        # A hook that loads a snapshot discards whatever an interrupted call has done.
        is_repeatable = environment.has_hooks and not environment.attaches
        super().__init__(environment.name, run, is_repeatable=is_repeatable)
        self.environment = environment
        self._method = method.name
        self.closes = method.name == environment.options.close
        self._needs_result = method.name in environment.options.methods
        self._bound = bound
        self._arguments = arguments
        compared = [environment.chain, method.name, arguments.as_json, arguments.digests]
        self._digest = digest(compared, "call")
        self._inputs = call_inputs.of_step(functools.partial(print, *arguments.values.values()))
        self.identity = self._digest + self._inputs
        self._in_thread: InThread = on_loop
        self._files_before: Stamps = {}
        self._has_session = True
        self._given = Given({})
        self.was_closed = False
        self._task: asyncio.Task[Any] | None = None
        self._is_cancelled = False
        self._is_replayed = False  # whether it has been executed although it has a saved outcome
        self._why_unsaved = ""
        self._took_s = 0.0
        self._id_seed = ""
        self._id_numbers = itertools.count()
        self.ordinal = environment.calls
        self.shared_arguments: dict[str, list[Any]] = {}
        environment.calls += 1
        self.overlaps_own = self.overlaps_any = False
        for other in list(run.environments.open_calls):
            other.overlaps_any = self.overlaps_any = True
            if other.environment is environment:
                other.overlaps_own = self.overlaps_own = True
        run.environments.open_calls.add(self)

    @property
    def _function(self) -> str:
        return f"{self.name}.{self._method}"

    def close(self) -> None:
        self.run.environments.open_calls.discard(self)
        self.own = self._bound = None  # They may refer to parts of the state.
        self.shared_arguments = {}

    # -- the three kinds of caller ---------------------------------------------------------------

    async def record_on_loop(self) -> Reply | Failure:
        outcome: Reply | Failure = await self.run.transport.step(
            self.name, self._digest, self._work, self._inputs, self
        )
        return outcome

    def record_now(self) -> Reply | Failure:
        """Record a blocking call on the event loop's thread, where nothing can be awaited."""

        async def whole() -> Reply | Failure:
            await self.prepare()
            await self._work()
            return await self.finish()

        outcome: Reply | Failure = self.run.transport.step_now(
            self.name, self._digest, lambda: self._without_waiting(whole()), self._inputs, self
        )
        return outcome

    def _without_waiting[T](self, work: Coroutine[Any, Any, T]) -> T:
        with contextlib.closing(work):
            try:
                work.send(None)
                self.environment.run_again("a blocking method cannot wait for an async hook")
            except StopIteration as end:
                value: T = end.value
                return value

    def record_from_thread(self) -> Reply | Failure:
        """Record a call on the event loop, and meanwhile do its blocking work in this thread."""
        mailbox = Mailbox()
        self._in_thread = mailbox.submit
        try:
            return mailbox.call(self.record_on_loop(), self.run.loop)
        except BaseException as error:
            if not isinstance(error, asyncio.CancelledError):  # That one ends the run.
                self.environment.stop_saving("a call was interrupted")
            raise

    async def cancel(self) -> None:
        """Pass the caller's cancellation on to the method, and wait until that has reacted."""
        self._is_cancelled = True
        self.environment.stop_saving("a call was cancelled")
        if (task := self._task) is not None and not self.run.over:
            Context().run(task.cancel)
            await asyncio.wait([task])

    # -- the live call, in its step's context ----------------------------------------------------

    async def prepare(self) -> None:
        """Restore what the call needs, and note on disk that it begins."""
        environment = self.environment
        must_mark = self._begin() or environment.attaches
        self._reopens = environment.attaches and bool(self._key) and not environment.replayed_calls
        may_lack_session = self.closes and not self._needs_result
        if environment.attaches and not may_lack_session and (doubt := self._doubt()):
            environment.run_again(doubt)
        if not environment.origin.shares_arguments:  # Otherwise that waits for the end.
            await environment.close_predecessor(self._in_thread)
        if self.run.has_stuck_thread:
            environment.run_again("its old session does not respond")
        try:
            await environment.revive(self._in_thread)
        except Exception as error:  # noqa: BLE001  # the hooks are user code
            is_needed = not may_lack_session or self.run.has_stuck_thread
            if is_needed or self.run.may_have_used_lost_session():
                environment.run_again(f"its session is lost ({described(error)})")
            self._has_session = False
            environment.is_closed = True
        if must_mark:
            await self._off_loop(self._mark)
        if not environment.is_unsaved:
            await self._outside_run(self._note_state_before)

    def _doubt(self) -> str:
        """Return why the surviving session may not be where the journal has left it, or ""."""
        run, environment = self.run, self.environment
        if self._is_unsafe:
            return NO_KEY
        if environment.phase == "ready" or not run.transport.calls.is_rerun:
            return ""
        finished = sum(not e.unused and e.outcome is not None for e in environment.saved_calls)
        return "its session has had later calls" if finished > environment.replayed_calls else ""

    def _note_state_before(self) -> None:
        try:
            self._files_before = stamps_before(self.run.temporary_files.roots())
            self.shared_arguments = self.environment.borrowed.shared()
            self._given = Given(
                self._passed_in(), self.environment.target, self._arguments.max_objects
            )
            if not self.overlaps_own:
                self.environment.state.begin_calls()
        except Exception as error:  # noqa: BLE001  # user classes may raise anything
            self._why_unsaved = f"it cannot be read ({described(error)})"

    def _passed_in(self) -> dict[str, object]:
        return {**self.shared_arguments, **self._arguments.values}

    async def _work(self) -> Reply | Failure:
        """Call the method. Its outcome is encoded later, in `finish`."""
        if self._is_cancelled or not self._has_session:
            self.own = Ending()
        elif inspect.iscoroutinefunction(self._bound):
            self._task = asyncio.current_task()
            with self._executing():
                self.own = Ending(await self._bound())
        else:
            await self._in_thread(self._call_blocking)
        return step_values.UNSAVED

    def _call_blocking(self) -> None:
        with self._executing():
            self.own = Ending(self._bound())

    @contextlib.contextmanager
    def _executing(self) -> Iterator[None]:
        if (work := TOOL_WORK.get()) is not None:
            work.users = None  # Its calls to the job's model are its run's, and are held as those.
        self.is_executing = True
        began_s = self.run.catch_up.now_s()
        self.was_closed, self.environment.is_closed = self.environment.is_closed, self.closes
        try:
            with self.environment.executing():
                yield
        except BaseException as error:
            if step_values.is_own_error(error, self.run):
                self.own = Ending(error=error)
            elif not (self._is_cancelled and isinstance(error, asyncio.CancelledError)):
                raise
        finally:
            self._task = None
            self._took_s = self.run.catch_up.now_s() - began_s
            self.is_executing = False
            release_generators()

    async def finish(self) -> Reply | Failure:
        """Return the outcome to record, with the state that the call has left."""
        environment, ending = self.environment, self.own
        if ending is None or self._is_cancelled:
            return step_values.UNSAVED
        self._require_key()
        if self._reopens and ending.error is not None:
            environment.run_again("its session may have expired")
        if not (environment.attaches or self.is_repeatable):
            self._check_session(has_failed=ending.error is not None)
        began_s = monotonic()
        outcome: Reply | Failure = await self._outside_run(lambda: self._outcome_of(ending))
        if isinstance(outcome, Reply) and environment.is_unsaved and self._can_repeat:
            self.run.clock.worked_s += self._took_s  # A replay cannot skip that time.
        environment.is_slow_to_export = monotonic() - began_s > SLOW_EXPORT_S
        if self._reopens:  # A cached result can outlast its session.
            environment.phase = "detached"
        return outcome

    def _outcome_of(self, ending: Ending) -> Reply | Failure:
        environment = self.environment
        # `outcome_of` loads a copy, whose hooks or finalizer could end the session.
        try:
            has_object = id(environment.target) in references.mutable_ids(ending.value)
        except Exception:  # noqa: BLE001  # The export fails likewise, and reports it.
            has_object = True
        outcome = step_values.UNSAVED if has_object else step_values.outcome_of(ending)
        if step_values.may_have_key(ending, outcome):
            outcome = step_values.UNSAVED
        if environment.is_unsaved or isinstance(outcome, Failure):
            environment.is_unsaved = True
            return outcome
        headers = [*outcome.headers, *[NEW_IDS] * self.has_drawn_ids]
        try:
            if self._why_unsaved:
                raise Untrusted(self._why_unsaved)
            if self.has_read_clock and self._can_repeat:  # A saved time would count the downtime.
                raise Untrusted(READS_CLOCK)
            if name := self._given.find_changed(self._passed_in()):
                raise Untrusted(f"a method changes its argument {name!r}")
            if (name := self._given.unread) and not environment.options.complete:
                raise Untrusted(f"the argument {name!r} is too large or opaque to compare")
            saved = environment.export(self, ending, self._arguments.values, self._files_before)
            if outcome is step_values.UNSAVED and not (saved.has_reply or saved.reply):
                raise Untrusted("a call's outcome has a key, or pickle does not copy all of it")
        except Exception as error:  # noqa: BLE001  # user classes may raise anything
            reason = self.run.journal.keys.mask_error(described(error))
            environment.stop_saving(reason, can_repeat=self._can_repeat)
            may_lack_state = True
        else:
            headers.append(saved.as_header())
            may_lack_state = environment.has_shared and not (saved.folder or saved.is_gone)
        if may_lack_state and self._can_repeat:
            headers.append((REPEATABLE, self._id_seed))
        return Reply(outcome.status, tuple(headers), outcome.body)

    @property
    def _can_repeat(self) -> bool:
        """Whether the call has depended only on what a replay gives it again."""
        is_outside = self.environment.attaches or self.has_effects or self._key
        return not (is_outside or self.overlaps_own)

    async def _off_loop(self, work: Callable[[], Any]) -> Any:
        if inspect.iscoroutinefunction(self._bound):
            return await asyncio.to_thread(work)
        return await self._in_thread(work)

    async def _outside_run(self, work: Callable[[], Any]) -> Any:
        run_work = self._off_loop if self.environment.is_slow_to_export else self._in_thread
        with self.environment.executing():
            return await run_work(functools.partial(Context().run, work))

    # -- a saved call whose state is lacking -----------------------------------------------------

    async def repeat_if_needed(self, saved: Reply | Failure, context: Context) -> None:
        """Execute the method, unless the state in its saved outcome can be loaded."""
        if self._lacks_state(saved):
            self.run.repeating_calls += 1
            try:
                await self.run.loop.create_task(self._repeat(), context=context)
            finally:
                self.run.repeating_calls -= 1

    def repeat_now_if_needed(self, saved: Reply | Failure, context: Context) -> None:
        if self._lacks_state(saved):
            context.run(self._without_waiting, self._repeat())

    def _lacks_state(self, saved: Reply | Failure) -> bool:
        assert isinstance(saved, Reply)
        self._id_seed = dict(saved.headers)[REPEATABLE]
        if (state := SavedState.of(saved)) is None:
            return True
        with self.environment.executing():
            has_objects = self.environment.has_shared_objects_of
            return not Context().run(has_objects, state, self._arguments.values)

    async def _repeat(self) -> None:
        self._is_replayed = True
        STEP_CALL.set(self)
        try:
            await self.environment.revive(self._in_thread)
        except Exception as error:  # noqa: BLE001  # the hooks are user code
            self.environment.run_again(f"its state could not be loaded ({described(error)})")
        await self._work()

    def _skip_saved_state(self, saved: SavedState, outcome: Reply | Failure) -> None:
        """Go on to the later saved states, which is right only if the call has ended as before."""
        assert self.own is not None
        own = step_values.outcome_of(self.own)
        is_equal = (
            isinstance(own, Reply) and isinstance(outcome, Reply) and own.body == outcome.body
        )
        if own is step_values.UNSAVED or not is_equal:
            self.environment.run_again("its state does not load, and its call has another result")
        try:
            with self.environment.executing():
                self.environment.skip(saved)
        except ValueError:
            self.environment.run_again("its state does not load, and cannot be pickled")

    # -- what the patches report -----------------------------------------------------------------

    def draw_id(self, size: int) -> bytes | None:
        """Return new random bytes that a repeat gets again, or None if the real ones will do."""
        if self.environment.attaches or not self.is_executing or size <= 0:
            return None
        self._id_seed = self._id_seed or Context().run(os.urandom, 32).hex()
        return hashlib.shake_256(f"{self._id_seed} {next(self._id_numbers)}".encode()).digest(size)

    def note_connection(self, what: str) -> None:
        self.note_effect(f"connects to {what}")
        if self.environment.attaches:
            self.has_connected = True
        else:
            super().note_connection(what)

    def note_effect(self, what: str) -> None:
        """Note a process or a connection, where the object may have state that its pickle lacks."""
        environment = self.environment
        self.has_effects = True
        if self.is_executing:
            self._require_key()
        if not environment.state.is_declared_complete:
            environment.stop_saving(f"it {what}")

    def _require_key(self) -> None:
        """Run again if this repeat has not asked for a key, so the lost call may have applied."""
        if self._must_ask and self.environment.attaches and not self.run.over:
            self.environment.run_again(NO_KEY)

    def note_recorded_call(self) -> None:
        """Note a call to a server of the job, which a replay that skips this one would lack."""
        self._why_unsaved = "it calls the job's model or tools"
        if not (self.is_executing and self._can_repeat):
            self.environment.stop_saving(self._why_unsaved)
        if (work := TOOL_WORK.get()) is not None:
            work.has_waited_for_run = True

    # -- the result, in the caller's context -----------------------------------------------------

    def result(self, outcome: Reply | Failure) -> Any:
        """Return or raise what the method has. For a saved call, restore its state first."""
        environment = self.environment
        ending = self.own or Context().run(self._restored, outcome)
        saved = dict(outcome.headers) if isinstance(outcome, Reply) else {}
        environment.has_drawn_ids |= NEW_IDS[0] in saved
        if saved.pop(REPEATABLE, None) is not None:
            if STATE_HEADER not in saved:
                environment.is_plain = True
                if environment.has_drawn_ids or environment.has_effects:
                    self.run.note_reliance_on_steps()
            elif self._is_replayed and (state := SavedState.of(outcome)):
                Context().run(self._skip_saved_state, state, outcome)
        # Nothing reports the readings of plain code.
        if environment.may_have_old_time and (self.has_read_clock or environment.is_plain):
            environment.run_again(OLD_TIME)
        if not self.overlaps_own:
            past = f"{self._digest} {sorted(saved.items())}"
            environment.chain = hashlib.sha256(past.encode()).hexdigest()
        return ending.result()

    def _restored(self, outcome: Reply | Failure) -> Ending:
        environment, run = self.environment, self.run
        saved = SavedState.of(outcome)
        if saved is None or isinstance(outcome, Failure) or run.has_noted(STEP_FILES):
            environment.run_again("its state was not saved")
        if saved.has_read_clock and not (environment.attaches or run.catch_up.keeps_date):
            environment.run_again(OLD_TIME)
        try:
            with environment.executing():
                restored = environment.restore(saved, self.ordinal, self._arguments.values)
                ending = restored or step_values.ending_of(outcome)
        except Exception as error:  # noqa: BLE001  # user classes may raise anything
            environment.warn_of_load(error)
            environment.run_again(described(error))
        if ending is None:
            environment.run_again("a saved result no longer loads")
        return ending
