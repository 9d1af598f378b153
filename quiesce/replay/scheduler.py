"""What the patches and the agent server know of one run, and how its outcomes reach it."""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import os
import weakref
from collections.abc import Callable, Container, Mapping, Sequence
from contextvars import Context
from functools import partial
from random import Random
from threading import get_ident
from time import sleep  # the real one: patches leave this package alone
from types import FrameType
from typing import Any, NamedTuple, NoReturn, Protocol

from attrs import evolve

from quiesce.fsm.tables.run import AT_REST, CATCH_UP
from quiesce.participants.gym.protocol.model_routes import is_model_path
from quiesce.replay.catch_up import CatchUpClock
from quiesce.replay.clock_and_random import Randomness
from quiesce.replay.collector import GC_SCHEDULER
from quiesce.replay.context import CURRENT, JOB, LIFETIMES
from quiesce.replay.drawn_ids import looks_generated
from quiesce.replay.own_work import Processes
from quiesce.replay.replaying import Replay
from quiesce.replay.run_clock import RunClock, Timer
from quiesce.replay.run_state import RunState, ignore
from quiesce.replay.seeding import SeededGenerators
from quiesce.replay.step_marks import StepMarks
from quiesce.replay.subtasks import Subtasks
from quiesce.replay.temporary_files import TemporaryFiles
from quiesce.replay.thread_jobs import ThreadJobs
from quiesce.replay.work_time import HoldTimes
from quiesce.storage.journal.journal import (
    GIVEN_UP,
    PIECE,
    REPLY,
    TIME,
    Entry,
    Event,
    Failure,
    Journal,
)
from quiesce.storage.journal.saved_calls import has_tool_results
from quiesce.storage.journal.seeds import new_seed
from quiesce.storage.journal.unrecorded import (
    CONNECTION,
    EVENT,
    NEW_PATH,
    PROCESS,
    STEP_CONNECTION,
    STEP_FILES,
    Unrecorded,
    UnrecordedKind,
    rerun_reason,
    side_effect,
)
from quiesce.util.reply import Reply

_UNFINISHED: weakref.WeakSet[Scheduler] = weakref.WeakSet()
MAIN = "main"
MIN_LIMIT_S = 1.0  # A shorter limit is rather a poll, and not worth a line in the log.
Outcome = Reply | Failure | BaseException


class _Delivery(NamedTuple):
    """Gives the run a call's outcome, or the first `size` bytes of its stream."""

    deliver: Callable[[], None]
    size: int = 0


class RunGate(Protocol):
    """Holds the run back while a snapshot is taken."""

    @property
    def holds_replies(self) -> bool:
        """Whether the run must get no reply, and must not replay."""

    async def until(self, ready: Callable[[], bool]) -> None:
        """Wait until `ready()` is true. It is checked whenever the gate changes."""


class Scheduler(RunState):
    """The clocks, randomness, threads and open calls of one run.

    Args:
        on_active: Called whenever the run becomes active.
        on_idle: Called whenever the run has become idle.
        on_mismatch: Called with a description when the replay diverges from the saved run.
        on_stall: The same when the replay cannot get any further.
        holds: The holds that the run's clock leaves out.
        salt: For a rerun, a new seed for the random values that must not recur.

    Attributes:
        woken_by: The runs that have passed it more than a permit.
    """

    superseded = False  # set when a successor run takes over this run's history
    has_absent_peers = False  # whether it may wait for runs that this process has yet to replay
    has_met_peers = False  # whether it has woken another run, or been woken by one
    shares_data = False  # whether more than a permit has passed between them
    has_skipped_step = False  # whether it has taken the outcome of a user's step from its journal
    has_attached_tool = False  # whether it has called a tool whose session outlives a crash
    repeats_ids = True  # whether an earlier run of its journal has drawn the same ids
    # Whether the sessions in its saved journal are open, and no other job's. A finished rollout's
    # are closed, and their names may belong to other rollouts by now.
    owns_saved_sessions = False
    has_stuck_thread = False  # whether a blocking hook has outlasted its limit in a thread
    # After a crash, this replaces it with a rerun. The flag says whether that executes its steps.
    on_rerun: Callable[[str, bool], object] | None = None
    # Called in any thread when a sleep or a time limit ends, with whether it is a limit.
    on_wait_expired: Callable[[bool], None] | None = None
    step_marks: StepMarks | None = None  # created at its first step
    environments: Any = None  # its checkpointed objects, once it has any
    abandoned_steps: Sequence[Entry] = ()  # those of the run whose sessions it replaces
    leaves_sessions = False  # whether it was cancelled for a run that may continue in its sessions
    is_saved = True  # whether a restore can continue it
    has_loop_ended = False  # From then on, the calls that it has left open hold up no replay.
    has_own_connection = False  # whether it has opened one on the event loop
    woken_by: tuple[Subtasks, ...] = ()
    _is_frozen = False
    _relies_on_steps = False
    calls_made = 0
    repeating_calls = 0  # of checkpointed objects, which execute although they have an outcome

    def __init__(
        self,
        journal: Journal,
        loop: Any,
        gate: RunGate,
        *,
        on_active: Callable[[], None],
        on_idle: Callable[[], None],
        on_mismatch: Callable[[str], object],
        on_stall: Callable[[str], object],
        holds: HoldTimes | None = None,
        salt: str = "",
    ) -> None:
        super().__init__(loop, on_active=on_active, on_rest=self._handle_idle)
        self.journal = journal
        self._gate = gate
        self.on_idle = on_idle
        self._on_mismatch = on_mismatch
        self.on_stall = on_stall
        self._id_salt = salt
        self.seeded = SeededGenerators(journal)
        self.transport: Any = None  # the run's transport, also used by the loop's own clients
        self.replayed = asyncio.Event()
        self._waiting = False  # for the gate to be released
        is_fresh = journal.next_event() is None and not journal.unreplayed
        # This is set after the replay, or as soon as the replay needs a new reply.
        self.may_send = self.replayed if is_fresh else asyncio.Event()
        self.replay_tasks: tuple[asyncio.Task[Any], ...] = ()
        self._root: asyncio.Task[Any] | None = None
        self._pending: dict[tuple[str, int], list[_Delivery]] = {}  # by the key of their event
        self._replies: dict[int, asyncio.Future[Any]] = {}
        self.clock: RunClock = loop.run_clock(journal.beginning, holds or HoldTimes(loop))
        self._numbers = itertools.count(1)
        self._step_calls: dict[str, int] = {}  # by name
        self.has_unchecked_session = self.has_noted(STEP_CONNECTION)  # of an earlier run's steps
        self.connected_steps: dict[str, None] = {}  # those that have used a connection and returned
        self.unconfirmed_sessions: set[str] = set()  # an earlier run's, until known to exist
        self._random: dict[str, Randomness] = {}  # by thread
        self._main = self.new_random(MAIN)
        self.clock.run = self
        self.catch_up: CatchUpClock = self.clock.catch_up
        self.thread_timers: dict[Any, None] = {}  # those of the event loops of its threads
        self.processes = Processes()
        self.processes_of_steps = Processes()
        self.subtasks = Subtasks()
        self.jobs = ThreadJobs(self)
        self.pid = os.getpid()
        # In a history with a single stream, `tempfile` has drawn from that stream.
        seed = "" if self.seeded.is_single_stream else journal.beginning.seed
        self.temporary_files = TemporaryFiles(seed)
        self.replay = None if is_fresh else Replay(self)
        self.clock.replay = self.replay
        _UNFINISHED.add(self)
        if is_fresh:
            self.finish_replay()

    def adopt_this_task(self) -> None:
        """Make the current task, and everything that it starts, belong to this run."""
        self.clock.begin()
        if self.replay is not None:
            self.replay.begin()
        CURRENT.set(self)
        self._root = asyncio.current_task()
        if self._root is not None:
            self._root.subtask = self.subtasks.root  # type: ignore[attr-defined]
            GC_SCHEDULER.add(self._root)
        self.schedule_idle_check()

    # -- actions outside the journal -------------------------------------------------------------

    def note_own_io(self, what: str, kind: UnrecordedKind = CONNECTION) -> None:
        """Note that the run converses with a server or a process that a step may have set up."""
        self.note_unrecorded(kind, what)
        if not self.over:
            self.journal.note_unrecorded(Unrecorded(EVENT, what))

    def note_unrecorded(self, kind: UnrecordedKind, what: str) -> None:
        """Note that the run acts outside its journal. Any thread may call this.

        Args:
            what: What it does, worded to follow "an agent loop". It is saved, so it has no secrets.
        """
        action = Unrecorded(kind, what)
        if not self.over and self.journal.note_unrecorded(action):
            with contextlib.suppress(RuntimeError):  # The loop has closed.
                Context().run(self.loop.call_soon_threadsafe, self._on_active)
            if self._relies_on_steps and side_effect([action]):
                self.journal.note_unrecorded(Unrecorded(STEP_FILES, what))
                if self.on_rerun is not None and self.has_skipped_step:
                    self.run_again(action, with_steps=True)
            if self.on_rerun is not None and kind in (PROCESS, CONNECTION, NEW_PATH):
                self._leave_lost_run(action)

    def note_reliance_on_steps(self) -> None:
        """Note that plain code continues from the ids or effects of steps, which a replay skips.

        A restore must not find what that code has changed in the files or sessions that they name
        or have set up. So after any side effect, the steps run again.
        """
        self._relies_on_steps = True
        if what := side_effect(self.journal.unrecorded):
            self.note_unrecorded(STEP_FILES, what)

    def _leave_lost_run(self, action: Unrecorded) -> None:
        """Keep an action from reaching what the lost run has made since its last save."""
        if action.kind == CONNECTION and self.has_skipped_step:
            self.run_again(action, with_steps=True)
        if self.repeats_ids:
            if any(sources.ids for sources in list(self._random.values())):
                self.run_again(action, with_steps=False)
            self.renew_ids(Context().run(new_seed))

    def run_again(self, reason: Unrecorded, *, with_steps: bool) -> NoReturn:
        """Replace the run with one that has new ids, and unwind the caller in any thread."""
        replace: Callable[[], object] = partial(self.diverge, f"it {reason.what}")
        if self.on_rerun is not None:
            self.journal.note_unrecorded(reason)
            replace = partial(self.on_rerun, reason.what, with_steps)
        if self.loop.is_this_thread():
            Context().run(replace)
        else:
            Context().run(self.loop.call_soon_threadsafe, replace)
        raise asyncio.CancelledError

    def may_have_named(self, text: str, *, is_new: bool) -> bool:
        """Return whether a name has one of the run's ids. A new path may have one in any form."""
        drawn = [sources.ids for sources in list(self._random.values()) if sources.ids]
        if any(ids.are_in(text) or (is_new and ids.has_unknown) for ids in drawn):
            return True
        return is_new and looks_generated(text, self.journal.task)

    def has_noted(self, kind: UnrecordedKind) -> bool:
        return any(action.kind == kind for action in self.journal.unrecorded)

    def diverge(self, detail: str) -> None:
        """End a run that cannot continue from its journal, so that another may take over."""
        self._on_mismatch(detail)

    # -- the run's clock -----------------------------------------------------------------------

    @property
    def is_at_rest(self) -> bool:
        """Whether nothing but calls and timers can make the run continue, as far as it is known."""
        return self.jobs.are_at_rest and not (self.is_busy_waiting or self._has_outside_work)

    @property
    def is_working(self) -> bool:
        """Whether it has a busy thread, a live process or I/O of its own. Any thread may ask."""
        return self._has_outside_work or self.jobs.are_busy

    def is_at_work(self, frames: Mapping[int, FrameType]) -> bool:
        """Return whether a run that is not at rest does more than wait for its own threads."""
        return self._has_outside_work or self.jobs.are_at_work(frames)

    @property
    def _has_outside_work(self) -> bool:
        if self.repeating_calls:
            return True
        if (self.has_own_connection and not self.clock.calls) or self.processes.are_alive:
            return True
        # Until a step ends, its time is that of a call.
        return self.processes_of_steps.are_alive and not self.transport.has_steps_in_flight

    def note_work(self) -> None:
        """Record how much of the journal's time a restore cannot skip."""
        self.clock.count_work()
        # A run that has caught up has repeated the saved work, however long that took.
        self.clock.worked_s = max(self.clock.worked_s, self.journal.worked_ms / 1e3)
        self.journal.worked_ms = round(self.clock.worked_s * 1e3)

    def pass_blocking_call(self, took_s: float) -> None:
        """Let a saved step take its time, although the event loop's thread cannot wait for that."""
        at_s = self.catch_up.now_s() + took_s
        if self.catch_up.is_observed and (wait_s := self.catch_up.wait_s(at_s, is_at_rest=True)):
            sleep(wait_s)
        self.catch_up.skip_to(at_s)
        if self.replay is None:
            self.clock.reset(self.clock.read_s() + took_s)
        else:
            self.replay.move_to(self.replay.now_s() + took_s)

    def wait_s(self, at_s: float) -> float:
        """Return how much real time has to pass before the run's clocks can skip to this time."""
        wait_s = self.catch_up.wait_s(at_s, is_at_rest=False)
        if wait_s and self.is_at_rest:
            return self.catch_up.wait_s(at_s, is_at_rest=True)
        return wait_s

    def note_wait_expired(self, *, is_limit: bool) -> None:
        """Note that a sleep or a time limit has ended. Any thread may call this."""
        if (notify := self.on_wait_expired) is not None:
            notify(is_limit)

    # -- randomness ------------------------------------------------------------------------------

    def current_sources(self) -> Randomness | None:
        """Return the calling thread's randomness, or None if it gets the real one."""
        # Tight loops come here, and `is_this_thread` would cost them a system call.
        if self.over:
            return None
        if self.loop._thread_id == get_ident():
            return None if self.seeded.is_in_child_process else self._main
        job = self.jobs.current()
        return None if job is None else job.random

    def renew_ids(self, salt: str) -> None:
        """Draw ids from `salt`, and not from the history's seed."""
        self._id_salt = salt
        self.repeats_ids = False
        for sources in list(self._random.values()):
            self._renew_ids_of(sources)

    def new_random(self, name: str) -> Randomness:
        """Create and register the randomness of the main thread or of a named job."""
        sources = Randomness(self.journal.beginning, name, self.seeded)
        sources.seed(self.journal.seed)
        if self._id_salt:
            self._renew_ids_of(sources)
        self._random[name] = sources
        return sources

    def _renew_ids_of(self, sources: Randomness) -> None:
        sources.new_ids = Random(f"{self._id_salt}:{sources.name}")
        if self.has_noted(CONNECTION):  # A random text may have named something on a server.
            sources.new_names = sources.new_ids

    def random_of_step(self, name: str) -> Randomness:
        """Return the randomness for the next call of a step, which repeats if that runs again."""
        self._step_calls[name] = count = self._step_calls.get(name, 0) + 1
        beginning = self.journal.beginning
        sources = Randomness(beginning, f"{name} {count}", self.seeded)
        sources.seed(self.journal.seed)
        return sources

    def save_generators(self) -> None:
        """Write the seeded generators to the journal. Call this before the journal is copied."""
        if self.journal.handovers:
            self.seeded.save_states(self._is_working)

    def _is_working(self, name: str) -> bool:
        is_step = name not in self._random
        return is_step or any(job.name == name for job in self.jobs.working_jobs())

    # -- the state of the run --------------------------------------------------------------------

    @property
    def is_idle(self) -> bool:
        """Whether the run is idle, has finished replaying, and has no thread job working."""
        # Each job has its own randomness, so one entry means no jobs. That is the usual case, and a
        # pause checks thousands of runs.
        return self.state in AT_REST and (len(self._random) == 1 or not self.jobs.working_jobs())

    @property
    def has_attached_sessions(self) -> bool:
        has_objects = self.environments is not None and self.environments.have_sessions
        return has_objects or self.has_attached_tool

    def may_have_used_lost_session(self) -> bool:
        """Return whether a step or a tool may have read a session that is not known to exist."""
        if not (sessions := self.unconfirmed_sessions):
            return False
        record = self.journal.record()
        first_run = min((it.attempt_index for it in record.entries if it.outcome), default=0)
        later = (it for it in record.entries if it.attempt_index > first_run)
        others = (entry for entry in later if sessions.isdisjoint((entry.server, entry.route)))
        tools = tuple(entry for entry in others if not is_model_path(entry.route.partition("?")[0]))
        return has_tool_results(evolve(record, entries=tools))

    @property
    def may_need_what_it_holds(self) -> bool:
        """Whether its clean-up could delete something that its next run does not set up again."""
        actions = self.journal.unrecorded
        if self.is_saved and self.has_attached_sessions:
            return True
        if not self.is_saved or rerun_reason(actions):
            return False
        # A replay without steps makes all its files again, and old ones may be in its way.
        return bool(self._step_calls) or not (side_effect(actions) or self.temporary_files.exist())

    @property
    def may_wait_for_peer(self) -> bool:
        """Whether the run has no busy thread, and no I/O of its own."""
        return not (self.over or self.has_noted(CONNECTION) or self.is_working)

    @property
    def has_peers(self) -> bool:
        """Whether there are other runs, for which it may wait in memory."""
        others = (run for run in _UNFINISHED if run is not self and run.loop is self.loop)
        return self.has_absent_peers or any(others)

    @property
    def is_concurrent(self) -> bool:
        """Whether a run that replays has other tasks or threads than the calling one."""
        current = asyncio.current_task()
        has_tasks = any(task is not current and not task.done() for task in self.replay_tasks)
        return has_tasks or self.jobs.has_others(JOB.get())

    def _handle_idle(self) -> None:
        self.clock.note_idle()
        if self.replay is None:
            if not self._pending:
                self.clock.mark_delivered()
        elif self._gate.holds_replies:
            self._wait_for_release()
        elif not self._is_frozen:
            self.replay.advance()
        if self.clock.has_slept or len(self._random) > 1 or self.journal.unrecorded:
            self.clock.watch(self)
        self.on_idle()
        GC_SCHEDULER.tick()

    def finish_replay(self) -> None:
        """Go live, at the end of a replay or because its journal has become that of a rerun."""
        self._drop_replay()
        self.fire(CATCH_UP)
        self.clock.start()
        self.replay_tasks = ()
        self.replayed.set()
        self.may_send.set()
        self._deliver_pending()
        self.mark_active()

    def _drop_replay(self) -> None:
        if self.replay is not None:
            self.clock.reset(self.clock.read_s())
            self.replay.stop()
            self.replay = self.clock.replay = None

    def _wait_for_release(self) -> None:
        if not self._waiting:
            self._waiting = True
            self.loop.create_task(self._after_release(), context=Context())

    async def _after_release(self) -> None:
        await self._gate.until(lambda: not self._gate.holds_replies)
        self._waiting = False
        self._deliver_pending()
        self.mark_active()

    def end(self, event: str) -> None:
        """End the run with the event FINISH or CANCEL. Safe to repeat.

        From now on, outcomes are delivered immediately and are not recorded.
        """
        self.fire(event)
        _UNFINISHED.discard(self)
        self._drop_replay()
        self.clock.end()
        self._deliver_pending()

    def fail_open_calls(self, error: Exception) -> None:
        """Raise this error in whatever still waits for a call of a run that is over."""
        for number in list(self._replies):
            self.enqueue_outcome(number, error)

    def release(self) -> None:
        """Break a finished run's reference cycles, to free it without the collector.

        Do not call this for a cancelled run, whose code may still use its transport.
        """
        super().release()
        self.on_idle = self.on_stall = self._on_mismatch = ignore
        self.on_rerun = None
        self.transport = self._root = None
        self.jobs = ThreadJobs(weakref.proxy(self))  # for tasks that the loop left behind

    def submitting(self) -> contextlib.AbstractContextManager[None]:
        """Note that another thread passes a call to the event loop, where a hold may delay it."""
        return self.subtasks.submitting()

    def fire_timer(self, timer: Timer) -> None:
        if not self._is_frozen:
            if self.replay is None and not self.over:
                self._note_timer(timer)
            timer.fire()
            self.mark_active()

    def _note_timer(self, timer: Timer) -> None:
        """Record a timer's time if it separates two pieces, or if a call has missed that limit."""
        is_missed = bool(self._replies) and timer.is_time_limit and timer.delay_s >= MIN_LIMIT_S
        if is_missed or self.journal.ends_with_piece:
            self._record(TIME, 0)
        if is_missed:
            self.transport.calls.log_soon()  # A crash must not undo a timeout.

    # -- events ----------------------------------------------------------------------------------

    def _record(self, kind: str, number: int, size: int = 0) -> None:
        self.note_work()
        event = Event(kind, number, self.journal.reached, *self.clock.stamp(), size)
        self.journal.record_event(event)
        self.clock.show(event)
        self._follow_forks()

    def pass_events(self, count: int) -> None:
        """Note that a replay has got past this many of its journal's events."""
        self.journal.pass_events(count)
        self._follow_forks()

    def _follow_forks(self) -> None:
        for sources in list(self._random.values()) if self.journal.forks else ():
            sources.seed(self.journal.seed)

    def _enqueue(self, kind: str, number: int, delivery: _Delivery) -> None:
        self._pending.setdefault((kind, number), []).append(delivery)
        self._deliver_pending()
        self.mark_active()

    def _deliver_pending(self) -> None:
        """Deliver and record what has arrived, unless a replay or a hold keeps it back."""
        if not self._pending or self.replay is not None or self._is_frozen:
            return
        if self._gate.holds_replies and not self.over:
            self._wait_for_release()
            return
        pending = self._pending
        self._pending = {}
        for (kind, number), deliveries in pending.items():
            for delivery in deliveries:
                if self.is_awaited(number):
                    if not self.over:
                        self._record(kind, number, delivery.size)
                    self._deliver(delivery)

    def has_pending(self, event: Event) -> bool:
        return event.key in self._pending and self.is_awaited(event.number)

    def deliver_saved(self, key: tuple[str, int]) -> None:
        deliveries = self._pending[key]
        delivery = deliveries.pop(0)
        if not deliveries:
            del self._pending[key]
        self._deliver(delivery)

    def deliver_unsaved(self, saved: Container[tuple[str, int]]) -> int:
        """In a replay, deliver something that has no saved event. Return its call's number or 0."""
        for key in self._pending:
            if key not in saved and self.is_awaited(key[1]):
                self.deliver_saved(key)
                return key[1]
        return 0

    def _deliver(self, delivery: _Delivery) -> None:
        before = CURRENT.set(self)  # callbacks scheduled by the delivery belong to the run
        try:
            delivery.deliver()
        finally:
            CURRENT.reset(before)
        self.mark_active()

    # -- calls -----------------------------------------------------------------------------------

    @property
    def sender(self) -> int:
        """What tells the calls of the executing task or thread from equal ones of others."""
        if (job := JOB.get()) is not None:
            return self.jobs.mark_of(job)
        return getattr(asyncio.current_task(), "number", 0)

    def before_call(self) -> None:
        """Record the time of a live run's next call, unless its last event has that already."""
        if self.replay is None and not self.over and self.clock.has_moved_on:
            if not self._replies:
                self.clock.count_gap()
            self._record(TIME, 0)

    def note_call(self, entry: Entry) -> None:
        """Note that the run has made a call or begun a step."""
        self.calls_made += 1
        if self.replay is not None:
            self.replay.note_call(entry, is_alone=not self._replies)
        self.note_callback()  # It is not idle before the task that sends the call has begun.

    def wait_for(self, number: int, saved_outcome: Outcome | None) -> asyncio.Future[Any]:
        """Return a future for the outcome of call `number`. A replay passes its saved outcome."""
        reply: asyncio.Future[Any] = self.loop.create_future()
        self._replies[number] = reply
        self.subtasks.begin_call(number, is_for_model=self.journal.entry(number).call is not None)
        if self.replay is not None:
            self.replay.note_waiting(self.journal.entry(number))
        if saved_outcome is not None:
            self.enqueue_outcome(number, saved_outcome)
        return reply

    def stop_waiting(self, number: int) -> None:
        """Note that the loop has abandoned a call."""
        self._replies.pop(number, None)
        self._pending.pop((REPLY, number), None)
        self.drop_piece(number)
        self.subtasks.end_call(number)
        if self.replay is not None:
            self.replay.note_giving_up(number)
        elif not self.over:
            self._record(GIVEN_UP, number)

    @property
    def awaits_abandoned_call(self) -> bool:
        return any(self.journal.entry(number).abandoned for number in self._replies)

    def enqueue_outcome(self, number: int, outcome: Outcome) -> None:
        """Queue a call's outcome for delivery, unless the loop has already seen it time out."""

        def deliver() -> None:
            reply = self._replies.pop(number)
            entry = self.journal.entry(number)
            self.subtasks.end_call(number, is_turn=entry.committed, is_untrained=entry.no_turn)
            if isinstance(outcome, BaseException):
                reply.set_exception(outcome)
            else:
                reply.set_result(outcome)

        if number in self._replies:
            self._enqueue(REPLY, number, _Delivery(deliver))

    def is_awaited(self, number: int) -> bool:
        return number in self._replies and not self._replies[number].done()

    def enqueue_piece(
        self,
        number: int,
        size: int,
        release: Callable[[int], None],
        *,
        is_saved: bool = False,
        passes_hold: bool = False,
    ) -> None:
        """Queue a call of `release(size)`. A new piece replaces one that is still pending.

        Args:
            passes_hold: Whether its server goes on during a hold, so that a close must not wait.
        """
        if self.over or not self.is_awaited(number):
            return
        if not is_saved:
            self.drop_piece(number)
        delivery = _Delivery(partial(release, size), size)
        if passes_hold and self._gate.holds_replies and self.replay is None and not self._is_frozen:
            self._record(PIECE, number, size)
            self._deliver(delivery)
        else:
            self._enqueue(PIECE, number, delivery)

    def drop_piece(self, number: int) -> None:
        self._pending.pop((PIECE, number), None)

    def begin_stream(self, number: int, stream: object) -> asyncio.Future[Any]:
        """Give a call's caller this stream, and return the future that now gets its outcome."""
        self._replies[number].set_result(stream)
        outcome: asyncio.Future[Any] = self.loop.create_future()
        self._replies[number] = outcome
        return outcome

    def next_number(self) -> int:
        """Return the number for the next task that the run creates."""
        return next(self._numbers)


async def freeze_saved_runs() -> bool:
    """Stop the runs that a restore will replay, and return whether there are any.

    If so, the others have been unwound, and the process must exit without cancelling any task.
    """
    runs = [run for run in _UNFINISHED if run._root is not None and not run._root.done()]
    for run in runs:
        run._is_frozen = run.may_need_what_it_holds
    if not any(run._is_frozen for run in runs):
        return False
    others = [run._root for run in runs if run._root is not None and not run._is_frozen]
    for task in (*LIFETIMES, *others):
        task.cancel()
    if others:
        await asyncio.wait(others)
    return True
