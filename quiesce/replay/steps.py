"""Recorded steps, which run once in the agent's process and store their result in the journal.

Use a step for work that a replay should not repeat, such as a search, a costly computation or
direct I/O. A replay returns the result without doing the work, so a step should change no memory
that the loop reads later. Calls through `http` need no step, because they are already journaled.
"""

from __future__ import annotations

import asyncio
import contextlib
import functools
import hashlib
import inspect
import json
import mmap
import os
import threading
from collections.abc import Awaitable, Callable, Iterable, Iterator
from contextvars import Context, copy_context
from time import monotonic  # the real one: patches leave this package alone
from typing import Any, ClassVar, overload

from attrs import define, field

from quiesce.participants.local import references
from quiesce.participants.local.fingerprints import Given
from quiesce.replay import call_inputs, step_values
from quiesce.replay.advice import advise
from quiesce.replay.alarms import ending_step_alarm
from quiesce.replay.blocking import call_blocking
from quiesce.replay.callers import run_of_thread, unrecorded_step
from quiesce.replay.clock_and_random import Randomness
from quiesce.replay.context import (
    CURRENT,
    STEP_CALL,
    STEP_GENERATORS,
    STEP_NUMBER,
    STEP_OF,
    current_run,
    submit_to_loop,
)
from quiesce.replay.mailbox import Mailbox
from quiesce.replay.seeding import SeededGenerators
from quiesce.replay.step_process import outcome_in_process
from quiesce.replay.step_values import Ending
from quiesce.replay.thread_jobs import ThreadCancelled
from quiesce.storage.journal.journal import Failure
from quiesce.storage.journal.unrecorded import (
    CONNECTION,
    STEP_CHANGE,
    STEP_CONNECTION,
    STEP_FILES,
    Unrecorded,
    step_change,
)
from quiesce.storage.upgrade.moved import recorded_name
from quiesce.util.reply import PICKLED, Reply

RAISED = 422  # the status of an exception, so that a repair repeats its step and a reader sees it
MAX_COMPARED = 2_000  # objects in a step's inputs, which are read before and after each call
INTERRUPTED = Unrecorded(
    CONNECTION, "has a step with a connection, whose session cannot be checked"
)
EXPIRED = Unrecorded(CONNECTION, "has a step with a connection, which has failed after a crash")
CHANGES_ADVICE = (
    "After a crash its steps run again, and it cannot be forked after this one. To avoid that, "
    "return the new values from the step, or use `checkpointed`. Keep counters, caches and large "
    "data in globals."
)
_KEYED_FUNCTIONS: set[str] = set()  # those that have asked for a key in this process


class StepFailed(Exception):
    """The process of a `step` has crashed, exited or run out of time, or its outcome has no copy.

    A replay also raises it for a step's error that release 0.4.0 or an earlier one has recorded.
    """


@overload
def step[**P, T](
    work: Callable[P, T],
    *,
    exact: bool = True,
    process: bool = False,
    timeout_s: float | None = None,
    repeatable: bool = False,
) -> Callable[P, T]: ...


@overload
def step[**P, T](
    *,
    exact: bool = True,
    process: bool = False,
    timeout_s: float | None = None,
    repeatable: bool = False,
) -> Callable[[Callable[P, T]], Callable[P, T]]: ...


def step[**P, T](
    work: Callable[P, T] | None = None,
    *,
    exact: bool = True,  # noqa: ARG001
    process: bool = False,
    timeout_s: float | None = None,
    repeatable: bool = False,
) -> Any:
    """Record a function's result, so that a replay returns it without calling the function again.

    Use it as `@step` or as `step(work)(arguments)`, for I/O and other work in an agent loop that a
    replay cannot repeat. Outside a rollout, the function is simply called.

    The caller gets the function's own value or exception, and a replay gets an equal copy. If none
    can be made, a restored rollout runs its steps again.

    A restore skips the function, so it should change no memory that the agent reads later. If it
    changes its arguments, object or closure, a restored rollout runs its steps again.

    Args:
        work: The function, which sees the real clock and real ids. A coroutine function stays
            one. Any other function blocks the event loop or thread that calls it.
        exact: It has no effect, because every step is exact.
        process: Call the function in a forked process, also outside a rollout. It has a main thread
            and real randomness there, and a crash raises `StepFailed`.
        timeout_s: Kill that process after this many seconds, and raise `StepFailed`.
        repeatable: Declare that calling the function twice does no harm, and that it opens no
            session, as with a search. After a crash, any other step that uses a connection makes
            its rollout run again, unless it asks for its key.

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
        return functools.partial(step, process=process, timeout_s=timeout_s, repeatable=repeatable)
    name = recorded_name(work)

    @functools.wraps(work)
    async def asynchronous(*args: P.args, **kwargs: P.kwargs) -> Any:
        """Return the step's recorded result, or await `work` and record its result."""
        run = _current_scheduler()
        bound: Any = functools.partial(work, *args, **kwargs)
        call = StepCall(name, run, is_repeatable=repeatable)
        outcome = functools.partial(call.await_here, bound)
        if process:
            outcome = functools.partial(call.await_process, lambda: asyncio.run(bound()), timeout_s)
        if run is None:
            with unrecorded_step():
                return call.ending(await outcome()).result() if process else await bound()
        inputs = _inputs(run, bound)
        digest = _digest(args, kwargs)
        call.identity = digest and digest + inputs
        recording = call.record(digest, outcome, inputs)
        if run.loop.is_this_thread():
            return (await recording).result()
        with run.submitting():
            return (await asyncio.wrap_future(submit_to_loop(recording, run.loop))).result()

    @functools.wraps(work)
    def blocking(*args: P.args, **kwargs: P.kwargs) -> Any:
        """Return the step's recorded result, or call `work` and record its result."""
        run = _current_scheduler()
        bound: Any = functools.partial(work, *args, **kwargs)
        call = StepCall(name, run, is_repeatable=repeatable)
        if run is None:
            with unrecorded_step():
                if not process:
                    return bound()
                return call.ending(call.call_process(bound, timeout_s, threading.Event())).result()
        digest = _digest(args, kwargs)
        inputs = _inputs(run, bound)
        call.identity = digest and digest + inputs
        if process:
            in_process = call.record(digest, lambda: call.await_process(bound, timeout_s), inputs)
            return call_blocking(in_process, run).result()
        if run.loop.is_this_thread():
            outcome = run.transport.step_now(name, digest, lambda: call.call_here(bound), inputs)
            return call.ending(outcome).result()
        here = functools.partial(call.call_here, bound)
        mailbox = Mailbox()
        recording = call.record(digest, lambda: mailbox.submit(ending_step_alarm()(here)), inputs)
        return mailbox.call(recording, run.loop).result()

    return asynchronous if inspect.iscoroutinefunction(work) else blocking


def call_id() -> str:
    """Return a key for the step or checkpointed method that is executing.

    If a crash interrupts that call, the restored rollout repeats it with the same key, and
    continues in the same session. No other call has this key. Outside such a call, each key is new,
    and a replay repeats it. Send that as `Idempotency-Key` to a tool with `mode="attach"`.

    Asking for the key declares that the call is safe to repeat with it. So have the service store
    the call's result under the key, and return that result for a repeat.
    """
    run = CURRENT.get()
    if run is None and (call := STEP_CALL.get()) is not None:
        return str(call.key())
    sources = run and run.current_sources()
    return str((sources or os).urandom(16).hex())


def elapsed() -> float:
    """Return the calling rollout's time so far, in seconds, as its `timeout_s` counts it.

    That leaves out downtime and, while the rollout only waits, weight updates, saves, rate limits
    and repeated calls. Use it for time budgets and penalties, because all other clocks are true.
    Outside a rollout it is `time.monotonic()`, so use the difference of two readings.
    """
    run = CURRENT.get() or STEP_OF.get() or run_of_thread()
    if run is None:
        return monotonic()
    return float(run.clock.peek_s() - run.journal.beginning.at_us / 1e6)


@define(eq=False)
class StepCall:
    """One call of a step.

    Attributes:
        run: The scheduler of the run that records it, or None.
        own: How the function has ended, if it was called.
        random: What its unseeded generators draw from.
        has_connected: Whether the function has used a connection.
        has_handle: Whether it is given a connection, a process or an open file.
        identity: A digest of all that the function is given, or "" if there is none.
    """

    is_environment: ClassVar[bool] = False
    name: str
    run: Any
    is_repeatable: bool
    own: Ending | None = None
    has_connected: bool = False
    has_handle: bool = False
    identity: str = ""
    _number: int = 0
    _key: str = field(default="", repr=False)
    _is_unsafe: bool = False  # whether the lost run may have left a server in an unknown state
    _must_ask: bool = False  # whether it repeats a call that a crash kept from asking for its key
    _is_marked: bool = False
    _shared_flags: mmap.mmap | None = None  # with its process: has it used a connection?
    random: Randomness | None = field(init=False)

    def __attrs_post_init__(self) -> None:
        self.random = self.run and self.run.random_of_step(self.name)

    async def record(
        self, digest: str, work: Callable[[], Awaitable[Reply | Failure]], inputs: str
    ) -> Ending:
        """Return the ending that the journal has, or else do the work and record its outcome."""
        return self.ending(await self.run.transport.step(self.name, digest, work, inputs))

    def ending(self, outcome: Reply | Failure) -> Ending:
        """Return what the caller gets for an outcome. One that cannot be restored ends the run."""
        if self.own is not None:
            return self.own
        if isinstance(outcome, Failure):
            return Ending(error=StepFailed(f"{outcome.kind}: {outcome.message}"))
        # Unpickling may read the clock, which the saved run did not do here.
        ending = Context().run(step_values.ending_of, outcome)
        if ending is None:
            self.run.diverge(f"the outcome of the step {self.name} cannot be restored")
            raise asyncio.CancelledError
        return ending

    async def await_here(self, bound: Callable[[], Any]) -> Reply | Failure:
        if self._begin():
            await asyncio.to_thread(self._mark)
        try:
            with self._watching(bound) as results:
                results.append(await bound())
            ending = Ending(results[0])
        except BaseException as error:
            if not step_values.is_own_error(error, self.run):
                raise
            ending = Ending(error=error)
        finally:
            release_generators()
        self._check_session(has_failed=ending.error is not None)
        return self._keep(ending, self._encode_own(ending, bound))

    def call_here(self, bound: Callable[[], Any]) -> Reply | Failure:
        if self._begin():
            self._mark()
        with self._watching(bound) as results:
            ending = _call(bound)
            results.append(ending.value)
        self._check_session(has_failed=ending.error is not None)
        return self._keep(ending, self._encode_own(ending, bound))

    async def await_process(
        self, bound: Callable[[], Any], timeout_s: float | None
    ) -> Reply | Failure:
        cancelled = threading.Event()
        try:
            return await asyncio.to_thread(self.call_process, bound, timeout_s, cancelled)
        finally:
            cancelled.set()

    def call_process(
        self, bound: Callable[[], Any], timeout_s: float | None, cancelled: threading.Event
    ) -> Reply | Failure:
        def in_child() -> Reply | Failure:
            STEP_CALL.set(self.run and self)
            ending = _call(bound)
            if isinstance(ending.error, SystemExit | KeyboardInterrupt):
                return step_values.failure_of(ending.error)  # It has ended only its own process.
            return self._encode(ending)

        if self.run is not None and self._begin():
            self._mark()
        try:
            with mmap.mmap(-1, 1) as flags:
                self._shared_flags = flags
                outcome = outcome_in_process(in_child, timeout_s, cancelled)
                has_connected = flags[0]
        except OSError as error:
            return step_values.failure_of(error)
        if has_connected:
            self.note_connection("a server")
        if isinstance(outcome, Failure):
            self._check_session(has_failed=True)
            return outcome
        if (ending := step_values.ending_of(outcome)) is None:
            return Failure("PicklingError", "The step's outcome cannot be copied from its process.")
        self._check_session(has_failed=ending.error is not None)
        return self._keep(ending, outcome)

    # -- changes to what it is given --------------------------------------------------------------

    @contextlib.contextmanager
    def _watching(self, bound: Any) -> Iterator[list[object]]:
        """Note if what the function is given changes within the block, or cannot be compared.

        The block adds the function's result to the yielded list.
        """
        results: list[object] = []
        if self.run.has_noted(STEP_CHANGE):
            yield results
            return
        given = Context().run(Given, _watched_inputs(bound), None, MAX_COMPARED)
        self.has_handle = given.has_handle
        if given.unread:
            self.note_change("inputs are too large or opaque to compare")
        try:
            yield results
        finally:
            is_due = not self.run.has_noted(STEP_CHANGE)
            if is_due and Context().run(_has_changed, given, bound, results):
                self.note_change("arguments, object or closure change during it, or are returned")

    def note_change(self, what: str) -> None:
        action = step_change(self.name, what)
        self.run.note_unrecorded(*action)
        advise(action.what, CHANGES_ADVICE)

    # -- connections ------------------------------------------------------------------------------

    def _begin(self) -> bool:
        """Watch the function's connections, and return whether to mark it before it starts."""
        STEP_CALL.set(self)
        self._number = STEP_NUMBER.get()
        if (marks := self.run.step_marks) is not None:
            key = marks.take_key(self._number, self._name_and_inputs)
            self._key = key or ""
            self._must_ask = key == ""
            self._is_unsafe = key is None and marks.forbids_new_step
        return not self.is_repeatable and bool(self.run.has_noted(STEP_CONNECTION))

    @property
    def _name_and_inputs(self) -> str:
        text = f"{self.name} {self.identity}"
        return self.identity and hashlib.sha256(text.encode()).hexdigest()[:16]

    @property
    def _function(self) -> str:
        return self.name

    def key(self) -> str:
        """Return the call's key, and note on disk that a restore may repeat it with that."""
        _KEYED_FUNCTIONS.add(self._function)
        self._must_ask = False
        if not self._key:
            self._key = Context().run(os.urandom, 16).hex()
            if (marks := self.run.step_marks) is not None and os.getpid() == self.run.pid:
                marks.add_key(self._number, self._key, self._name_and_inputs)
        return self._key

    def _mark(self) -> None:
        if (marks := self.run.step_marks) is None or self._is_marked:
            return
        self._is_marked = True
        if self._key or self._function in _KEYED_FUNCTIONS:
            marks.add_key(self._number, self._key, self._name_and_inputs)
        else:
            marks.add(self._number)

    def note_connection(self, what: str) -> None:
        """Prepare for the function's first use of a connection, or unwind it if that is unsafe."""
        run = self.run
        if run.over:
            return
        marks = run.step_marks
        # The error of a session that has expired can look like any other result.
        may_have_expired = run.has_unchecked_session and run.has_skipped_step and not self._key
        may_apply_twice = (self._is_unsafe or self._must_ask) and not self.is_repeatable
        is_unsafe = may_have_expired or may_apply_twice
        if self._shared_flags is not None and os.getpid() != run.pid:
            self._shared_flags[0] = self.has_connected = True
            if is_unsafe:
                os._exit(1)
            if not self.is_repeatable and marks is not None and not self._is_marked:
                marks.add_in_child(self._number)
            return
        if is_unsafe:
            run.run_again(INTERRUPTED, with_steps=True)
        self.has_connected = True
        if not self.is_repeatable:
            self._mark()
            what = f"has the step {self.name}, which connects to {what}"
            run.note_unrecorded(STEP_CONNECTION, what)

    def _check_session(self, *, has_failed: bool) -> None:
        """Run again if this may be the first call to a session that expired in the downtime."""
        run = self.run
        if self.has_connected and self._key and not has_failed:
            run.has_unchecked_session = False
        if not self.has_connected or run.over or self.name in run.connected_steps:
            return
        if run.has_skipped_step and has_failed and run.on_rerun is not None:
            run.run_again(EXPIRED, with_steps=True)
        if not has_failed:
            run.connected_steps[self.name] = None

    def _encode(self, ending: Ending) -> Reply | Failure:
        outcome = step_values.outcome_of(ending)
        if ending.error is not None and isinstance(outcome, Reply) and PICKLED in outcome.headers:
            return Reply(RAISED, outcome.headers, outcome.body)
        return outcome

    def _encode_own(self, ending: Ending, bound: Any) -> Reply | Failure:
        """Encode an ending that the live caller gets itself, and not as a copy."""
        outcome = self._encode(ending)
        is_pickle = isinstance(outcome, Reply) and PICKLED in outcome.headers
        with contextlib.suppress(Exception):  # This runs user code, and reads other threads' data.
            if is_pickle and step_values.loses_identity(ending.value, bound):
                return step_values.UNSAVED
        return outcome

    def _keep(self, ending: Ending, outcome: Reply | Failure) -> Reply | Failure:
        """Retain a step's ending for its caller, and return the outcome to record."""
        self.own = ending
        if step_values.may_have_key(ending, outcome):
            outcome = step_values.UNSAVED
        if outcome is step_values.UNSAVED and self.run is not None:
            what = f"calls the step {self.name}, whose outcome cannot be saved"
            self.run.note_unrecorded(STEP_FILES, what)
        return outcome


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


def context_of_step(seeded: SeededGenerators, number: int) -> Context:
    """Return the context of a step, which shares only the seeded generators with its run."""
    context = context_outside_runs()
    context.run(STEP_OF.set, CURRENT.get())
    context.run(STEP_NUMBER.set, number)
    if not seeded.is_single_stream:
        context.run(STEP_GENERATORS.set, (seeded, f"step {number}"))
    return context


def release_generators() -> None:
    if (generators := STEP_GENERATORS.get()) is not None:
        seeded, name = generators
        seeded.end_step(name)


def _watched_inputs(bound: Any) -> dict[str, object]:
    keyword_defaults = getattr(bound.func, "__kwdefaults__", None)
    return {"inputs": [*call_inputs.given_to(bound), keyword_defaults]}


def _has_changed(given: Given, bound: Any, results: Iterable[object]) -> bool:
    try:
        # The agent could change an input through the result, but not through a replay's copy.
        ids = {found for result in results for found in references.mutable_ids(result)}
    except Exception:  # noqa: BLE001  # user classes may raise anything
        return True
    return bool(given.find_changed(_watched_inputs(bound), ids))


def _call(bound: Callable[[], Any]) -> Ending:
    try:
        return Ending(bound())
    except (asyncio.CancelledError, ThreadCancelled):
        raise
    except BaseException as error:  # noqa: BLE001  # The step's caller gets it.
        return Ending(error=error)
    finally:
        release_generators()


def _inputs(run: Any, bound: functools.partial[Any]) -> str:
    """Return the digest of a step's inputs, and note if it is given the run's temporary files."""
    # No hook would see a server or a C library write there for the step.
    if run.temporary_files.are_named_in(call_inputs.plain_values([bound.args, bound.keywords])):
        run.note_unrecorded(STEP_FILES, "passes its temporary files to a step")
    return call_inputs.of_step(bound)


def _digest(args: Any, kwargs: Any) -> str:
    """Hash a step's arguments so that a replay notices a change. Return "" if they are not JSON."""
    try:
        return hashlib.sha256(json.dumps([args, kwargs], sort_keys=True).encode()).hexdigest()
    except (TypeError, ValueError):
        return ""
