"""Delivers outside events to a run one at a time, and only when the run is idle.

This makes the agent loop a function of its events and their order. The journal records that order,
and a replay delivers the same events again. A run is idle when the event loop has run every ready
callback and none of them has scheduled another callback of this run.
"""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import os
import weakref
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextvars import Context
from functools import partial
from random import Random
from threading import get_ident
from time import sleep  # the real one: patches leave this package alone
from types import FrameType
from typing import Any, NoReturn, Protocol

from attrs import define

from quiesce.fsm.running.machine import Machine
from quiesce.fsm.tables.run import (
    AT_REST,
    AWAITING,
    BUSY,
    CANCELLED,
    CATCH_UP,
    REPLAYING,
    REST,
    RUN,
    STIR,
)
from quiesce.replay import meetings
from quiesce.replay.catch_up import CatchUpClock
from quiesce.replay.clock_and_random import Randomness
from quiesce.replay.collector import GC_SCHEDULER
from quiesce.replay.context import CURRENT, JOB, LIFETIMES
from quiesce.replay.drawn_ids import looks_generated
from quiesce.replay.own_work import Processes
from quiesce.replay.run_clock import RunClock
from quiesce.replay.seeding import SeededGenerators
from quiesce.replay.step_marks import StepMarks
from quiesce.replay.subtasks import Subtasks
from quiesce.replay.temporary_files import TemporaryFiles
from quiesce.replay.thread_clock import ReadingCount, ThreadClock
from quiesce.replay.thread_jobs import ThreadJobs, run_now
from quiesce.replay.unordered import LAST_CALL, UnorderedReplay, is_due
from quiesce.replay.work_time import HoldTimes
from quiesce.storage.journal.credentials import recorded_route
from quiesce.storage.journal.journal import (
    JOB_EVENT,
    NO_READS,
    PIECE,
    REPLY,
    TIMER,
    WAKE_UP,
    Entry,
    Event,
    Failure,
    Journal,
    Record,
)
from quiesce.storage.journal.seeds import new_seed
from quiesce.storage.journal.unrecorded import (
    CONNECTION,
    EVENT,
    NEW_PATH,
    PROCESS,
    STEP_CONNECTION,
    WRITE,
    Unrecorded,
    UnrecordedKind,
    rerun_reason,
    side_effect,
)
from quiesce.util.logs import logger
from quiesce.util.reply import Reply

log = logger("quiesce.gym.agent")
MAX_BUSY_ROUNDS = 10_000  # event loop iterations without going idle that count as busy-waiting
REACTION_ROUNDS = 16  # A run that may never be idle gets this many to react to each event.
STALL_S = 60.0  # for how long a replay keeps to the saved order for a thread that is busy
WAKE_UP_S = 10.0  # the same for a wake-up from outside all runs
STALL_CHECK_S = 0.25
PACING_CHECK_S = 0.05  # The run may come to rest meanwhile.
PEER = -1  # the number of a wake-up that another run has caused
_UNFINISHED: weakref.WeakSet[Scheduler] = weakref.WeakSet()
_WARNED: weakref.WeakKeyDictionary[Any, set[Unrecorded]] = weakref.WeakKeyDictionary()  # by loop
MAX_WARNINGS = 3  # of each kind, because every rollout may name another path
MAIN = "main"
OF_CALLS = REPLY, PIECE
Outcome = Reply | Failure | BaseException


# -- the state of one run (specs/run.md) -----------------------------------------------------------


def ignore(*_: object) -> None:
    """Do nothing. This replaces a callback that is no longer needed."""


class RunState(Machine):
    """Tracks whether a run is replaying, busy, idle or over.

    The events of a run that is over are no longer ordered or recorded.

    Args:
        loop: The event loop, as returned by `event_loop.make_run_aware`.
        on_active: Called whenever the run becomes active.
        on_rest: Called whenever the run becomes idle.

    Attributes:
        unrepeatable: What the run did that cannot be replayed, or None.
    """

    def __init__(
        self, loop: Any, *, on_active: Callable[[], None], on_rest: Callable[[], None]
    ) -> None:
        super().__init__(RUN)
        self.loop = loop
        self.unrepeatable: str | None = None
        self._on_active, self._on_rest = on_active, on_rest
        self._scheduled = self._scheduled_at_check = (
            0  # counts of the run's callbacks, now and at the last check
        )
        self._busy_rounds = 0

    @property
    def has_ready_callbacks(self) -> bool:
        return self.state in (REPLAYING, BUSY)

    @property
    def cancelled(self) -> bool:
        return self.state == CANCELLED

    def mark_active(self) -> None:
        """Mark the run as active, because a callback may be ready or an event has arrived."""
        if self.fire(STIR).source != self.state:
            self._on_active()
            self.schedule_idle_check()

    def schedule_idle_check(self) -> None:
        """Schedule an idle check, which repeats until the run is idle."""
        self._scheduled_at_check = self._scheduled
        self.loop.real_call_soon(self.check_idle)

    def check_idle(self) -> None:
        """Check whether the run is idle, after the callbacks queued earlier have run."""
        if self.over:
            return
        is_patient = self.unrepeatable is None or self._busy_rounds < REACTION_ROUNDS
        if self._scheduled != self._scheduled_at_check and is_patient:
            self._busy_rounds += 1
            if self._busy_rounds >= MAX_BUSY_ROUNDS:
                self.mark_unreplayable("busy-waits, so it is never idle")
            self.schedule_idle_check()
            return
        self._busy_rounds = 0
        self.fire(REST)
        self._on_rest()

    def release(self) -> None:
        """Drop the callbacks of a run that is over."""
        self._on_active = self._on_rest = ignore

    def mark_unreplayable(self, what: str) -> None:
        """Note that the run did `what`, whose order among its events is not recorded."""
        if self.unrepeatable is None and not self.over:
            self.unrepeatable = what


# -- delivering events -----------------------------------------------------------------------------


@define(eq=False)
class PendingEvent:
    """An event that is waiting to be delivered to the run.

    Attributes:
        key: The event's kind and number, as in `Event.key`.
        deliver: Delivers the event.
        is_obsolete: Returns True if nothing waits for the event any more.
        size: As in `Event`.
    """

    key: tuple[str, int]
    deliver: Callable[[], None]
    is_obsolete: Callable[[], bool]
    size: int = 0


class RunGate(Protocol):
    """Holds the run back while a snapshot is taken."""

    @property
    def holds_replies(self) -> bool:
        """Whether the run must get no reply, and must not replay."""

    @property
    def holds_runs(self) -> bool:
        """Whether it must not make any progress."""

    async def until(self, ready: Callable[[], bool]) -> None:
        """Wait until `ready()` is true. It is checked whenever the gate changes."""


class Scheduler(RunState):
    """Orders, records and replays the events of one run.

    Args:
        on_active: Called whenever the run becomes active.
        on_idle: Called whenever the run has become idle, after any pending event is delivered.
        on_mismatch: Called with a description when the replay diverges from the saved run.
        sources: Give the run its own replayable randomness.
        holds: The holds that the run's clock leaves out.
        salt: For a rerun, a new seed for the random values that must not recur.
    """

    superseded = False  # set when a successor run takes over this run's history
    replays_effects = False  # whether its processes and new paths count as plain writes
    has_absent_peers = False  # whether it may wait for runs that this process has yet to replay
    has_met_peers = False  # whether it has woken another run, or been woken by one
    has_skipped_step = False  # whether it has taken the outcome of a user's step from its journal
    has_attached_tool = False  # whether it has called a tool whose session outlives a crash
    has_lost_session = False  # whether it has closed a session that it could not find again
    has_unchecked_session = False  # whether it may have expired, or lacks or repeats calls
    # After a crash, this replaces it with a rerun. The flag says whether that executes its steps.
    on_rerun: Callable[[str, bool], object] | None = None
    step_marks: StepMarks | None = None  # created at its first step
    environments: Any = None  # its checkpointed objects, once it has any
    abandoned_steps: Sequence[Entry] = ()  # those of the run whose sessions it replaces
    leaves_sessions = False  # whether it was cancelled for a run that may continue in its sessions
    is_saved = True  # whether a restore can continue it
    has_loop_ended = False  # From then on, the calls that it has left open hold up no replay.
    has_own_connection = False  # whether it has opened one on the event loop
    is_pacing = False  # whether its next saved event waits for real time to pass
    _is_frozen = False
    calls_made = 0
    wake_ups = 0

    def __init__(
        self,
        journal: Journal,
        loop: Any,
        gate: RunGate,
        *,
        on_active: Callable[[], None],
        on_idle: Callable[[], None],
        on_mismatch: Callable[[str], object],
        sources: bool = True,
        holds: HoldTimes | None = None,
        salt: str = "",
    ) -> None:
        super().__init__(loop, on_active=on_active, on_rest=self._handle_idle)
        self.journal, self._gate = journal, gate
        self.on_idle, self._on_mismatch = on_idle, on_mismatch
        self._id_salt = salt
        self.seeded = SeededGenerators(journal) if sources else None
        self.transport: Any = None  # the run's transport, also used by the loop's own clients
        self.replayed = asyncio.Event()
        self._waiting = False  # for the gate to be released
        is_fresh = journal.next_event() is None and not journal.unreplayed
        # This is set after the replay, or as soon as the replay needs a new reply.
        self.may_send = self.replayed if is_fresh else asyncio.Event()
        self.replay_tasks: tuple[asyncio.Task[Any], ...] = ()
        self._unordered: UnorderedReplay | None = None
        self._progress: tuple[object, float] = None, 0.0  # the replay's position, and since when
        self._next_check: asyncio.TimerHandle | None = None
        self._root: asyncio.Task[Any] | None = None
        self._pending: list[PendingEvent] = []
        self._replies: dict[int, asyncio.Future[Any]] = {}
        self.clock: RunClock = loop.run_clock(journal.beginning, holds or HoldTimes(loop))
        self._numbers = itertools.count(1)
        self._step_calls: dict[str, int] = {}  # by name
        self.connected_steps: dict[str, None] = {}  # those that have used a connection and returned
        self.unconfirmed_sessions: set[str] = set()  # an earlier run's, until known to exist
        self._random: dict[str, Randomness] = {}  # by thread
        self._main = self.new_random(MAIN)
        reads = journal.reads[MAIN]
        self.clock.main = ThreadClock(journal.beginning, self.clock.source, reads, ReadingCount())
        self.clock.run = self
        self.catch_up: CatchUpClock = self.clock.catch_up
        self.thread_timers: dict[Any, None] = {}  # those of the event loops of its threads
        self.processes = Processes()
        self.processes_of_steps = Processes()
        self._unordered_event: Event | None = None  # It is chosen, but its time has not come.
        self.subtasks = Subtasks()
        self.meetings = meetings.Meetings()
        self.jobs = ThreadJobs(self)
        self.pid = os.getpid()
        # In a history with a single stream, `tempfile` has drawn from that stream.
        repeats_names = self.seeded is not None and not self.seeded.is_single_stream
        self.temporary_files = TemporaryFiles(journal.beginning.seed if repeats_names else "")
        _UNFINISHED.add(self)
        if is_fresh:
            self._finish_replay()

    def adopt_this_task(self) -> None:
        """Make the current task, and everything that it starts, belong to this run."""
        self.clock.begin()
        CURRENT.set(self)
        self._root = asyncio.current_task()
        if self._root is not None:
            self._root.subtask = self.subtasks.root  # type: ignore[attr-defined]
            GC_SCHEDULER.add(self._root)
        self.schedule_idle_check()

    def mark_unreplayable(self, what: str, advice: str = "", kind: UnrecordedKind = EVENT) -> None:
        """Note an action outside the journal whose order among the run's events is unknown."""
        self.note_unrecorded(kind, what, advice)
        if self.unrepeatable is None and not self.over:
            super().mark_unreplayable(what)
            self.journal.note_unrecorded(Unrecorded(EVENT, what))

    def note_unrecorded(self, kind: UnrecordedKind, what: str, advice: str = "") -> None:
        """Note that the run acts outside its journal, and warn of it. Any thread may call this.

        Args:
            what: What it does, worded to follow "an agent loop". It is saved, so it has no secrets.
            advice: What the user can do about it, as full sentences.
        """
        if self.replays_effects and kind in (PROCESS, NEW_PATH):
            kind = WRITE
        action = Unrecorded(kind, what)
        if not self.over and self.journal.note_unrecorded(action):
            Context().run(_warn_of, action, advice, self.loop)
            with contextlib.suppress(RuntimeError):  # The loop has closed.
                Context().run(self.loop.call_soon_threadsafe, self._on_active)
            if self.on_rerun is not None and kind in (PROCESS, CONNECTION, NEW_PATH):
                self._leave_lost_run(action)

    def _leave_lost_run(self, action: Unrecorded) -> None:
        """Keep an action from reaching what the lost run has made since its last save."""
        if action.kind == CONNECTION and self.has_skipped_step:
            self.run_again(action, with_steps=True)
        if not self._id_salt:
            if any(sources.ids for sources in list(self._random.values())):
                self.run_again(action, with_steps=False)
            self.renew_ids(Context().run(new_seed))

    def run_again(self, reason: Unrecorded, *, with_steps: bool) -> NoReturn:
        """Replace the run with one that has new ids, and unwind the caller in any thread."""
        assert self.on_rerun is not None
        self.journal.note_unrecorded(reason)
        if self.loop.is_this_thread():
            Context().run(self.on_rerun, reason.what, with_steps)
        else:
            Context().run(self.loop.call_soon_threadsafe, self.on_rerun, reason.what, with_steps)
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

    def time(self) -> float:
        """Return the time of the loop's code as its timers count it, which a replay repeats."""
        if self.over:  # A shared rate limiter may go on setting its timers in such a run.
            return self.clock.elapsed_us() / 1e6
        main = self.clock.main
        return (self.clock.event_us + main.last_ns // 1000 - main.span_us) / 1e6

    def keep_time(self, place: str) -> None:
        """Bring `time` up to date after blocking work on the event loop, also in a replay."""
        if not self.over and self.jobs.current() is None:
            self.clock.main.keep_time(place, is_live=self.replayed.is_set())

    def keep_time_of_timer(self) -> None:
        self.keep_time(f"timer{self.clock.next_timer}")

    @property
    def is_at_rest(self) -> bool:
        """Whether nothing but calls and timers can make the run continue, as far as it is known."""
        return not (self._has_outside_work or self.jobs.unrested())

    def is_at_work(self, frames: Mapping[int, FrameType]) -> bool:
        """Return whether a run that is not at rest does more than wait for its own threads."""
        return self._has_outside_work or self.jobs.are_at_work(frames)

    @property
    def _has_outside_work(self) -> bool:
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
        if self.replayed.is_set():  # In a replay, `keep_time` does this.
            self.clock.reset(self.clock.read_s() + took_s)

    def wait_s(self, at_s: float) -> float:
        """Return how much real time has to pass before the run's clocks can skip to this time."""
        wait_s = self.catch_up.wait_s(at_s, is_at_rest=False)
        if wait_s and self.is_at_rest:
            return self.catch_up.wait_s(at_s, is_at_rest=True)
        return wait_s

    def current_sources(self) -> Randomness | None:
        """Return the calling thread's randomness, or None if it gets the real one."""
        # Tight loops come here, and `is_this_thread` would cost them a system call.
        if self.seeded is None or self.over:
            return None
        if self.loop._thread_id == get_ident():
            return None if self.seeded.is_in_child_process else self._main
        job = self.jobs.current()
        return None if job is None else job.random

    def renew_ids(self, salt: str) -> None:
        """Draw ids from `salt`, and not from the history's seed."""
        self._id_salt = salt
        for sources in list(self._random.values()):
            self._renew_ids_of(sources)

    def new_random(self, name: str) -> Randomness:
        """Create and register the randomness of the main thread or of a named job."""
        self.journal.reads.setdefault(name, NO_READS)  # A replay has to know the saved run's jobs.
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

    def random_of_step(self, name: str) -> Randomness | None:
        """Return the randomness for the next call of a step, which repeats if that runs again."""
        self._step_calls[name] = count = self._step_calls.get(name, 0) + 1
        if self.seeded is None:
            return None
        beginning = self.journal.beginning
        sources = Randomness(beginning, f"{name} {count}", self.seeded)
        sources.seed(self.journal.seed)
        return sources

    def save_reads(self) -> None:
        """Write the clock reads to the journal. Call this before the journal is copied."""
        if self.seeded is not None and self.journal.handovers:
            self.seeded.save_states(self._is_working)
        # Until an unordered replay ends, the journal's events are on the saved run's clock.
        if self._unordered is None:
            self.journal.reads[MAIN] = self.clock.main.record()

    def _leave_saved_readings(self) -> None:
        self.clock.main.end_replay(self.clock.main.span_us)

    def _is_working(self, name: str) -> bool:
        is_step = name not in self._random
        return is_step or any(job.name == name for job in self.jobs.working_jobs())

    @property
    def is_idle(self) -> bool:
        """Whether the run is idle, has finished replaying, and has no thread job working."""
        # Each job has its own randomness, so one entry means no jobs. That is the usual case, and a
        # pause checks thousands of runs.
        return self.state in AT_REST and (len(self._random) == 1 or not self.jobs.working_jobs())

    @property
    def has_pending_events(self) -> bool:
        return bool(self._pending)

    @property
    def has_attached_sessions(self) -> bool:
        has_objects = self.environments is not None and self.environments.have_sessions
        return has_objects or self.has_attached_tool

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
        return not (self.over or self.unrepeatable or self.jobs.are_busy)

    def _handle_idle(self) -> None:
        """Handle the run becoming idle: deliver its next event, then call `on_idle`."""
        is_delivered = not any(
            event.key[0] in (TIMER, *OF_CALLS) and not event.is_obsolete()
            for event in self._pending
        )
        self.clock.note_idle()
        self._deliver_next()
        if is_delivered:
            self.clock.mark_delivered()
        if self.clock.has_slept or len(self._random) > 1 or self.journal.unrecorded:
            self.clock.watch(self)
        self.on_idle()
        GC_SCHEDULER.tick()

    # -- delivering events ---------------------------------------------------------------------

    def _deliver_next(self) -> None:
        """Deliver the next saved event or, after the replay, record and deliver a new one."""
        if self._is_frozen:
            return
        if holds_replies := self._gate.holds_replies:
            self._wait_for_release()
            if self._gate.holds_runs or self.state == AWAITING:
                return
        if self.state == AWAITING:
            self._replay_next()
            if self.state not in AT_REST:
                return
        self._pending = [
            pending_event for pending_event in self._pending if not pending_event.is_obsolete()
        ]
        free = [it for it in self._pending if not (holds_replies and it.key[0] in OF_CALLS)]
        pending_event = self.loop.choose_event(free, self) if free else None
        if pending_event is not None:
            self._pending.remove(pending_event)
            kind, number = pending_event.key
            if (kind, number) == (WAKE_UP, PEER):
                self.clock.skip_delays_of_peers()
            timer = self.clock.timers.get(number) if kind == TIMER else None
            self.note_work()
            times = self.clock.stamp(timer)
            event = Event(kind, number, self.journal.reached, *times, pending_event.size)
            self.journal.record_event(event)
            self._deliver(pending_event, event)

    def _replay_next(self) -> None:
        """Deliver the replay's next event, wait for it, or end the replay."""
        self.is_pacing = False
        if self._unordered is not None:
            self._replay_unordered(self._unordered)
        elif (event := self.journal.next_event()) is not None:
            self._deliver_saved(event)
        elif not self.journal.unreplayed:
            self._finish_replay()
        elif not self._deliver_unsaved_job():
            self._leave_order(self._missing_calls())

    def _missing_calls(self) -> str:
        count = len(self.journal.unclaimed())
        return f"the loop is idle, but has not repeated {count} recorded calls"

    def _deliver_saved(self, event: Event) -> None:
        """Deliver a saved event, wait if it may still arrive, or else leave the saved order."""
        at_same_call = event.issued == self.journal.issued
        has_recurred = at_same_call and self._has_recurred(event)
        if has_recurred and self._waits_for_time(event):
            return
        if has_recurred and (pending_event := self._take(event.key)) is not None:
            self.journal.replay_event()
            self.clock.set_to(event)
            self._deliver(pending_event, event)
        elif at_same_call and self._may_still_arrive(event):
            self._await_saved(event)
        elif self._deliver_unsaved_job():
            return
        elif self.skip_missing_jobs():
            self.mark_active()
        elif at_same_call:
            self._leave_order(
                f"the loop does not wait for {event.kind} {event.number}, the next recorded event"
            )
        else:
            self._leave_order(
                f"the loop waits after {self.journal.issued} calls, but the saved run had made "
                f"{event.issued}"
            )

    def _has_recurred(self, event: Event) -> bool:
        """Return whether the event is pending. Its number may belong to a later timer by now."""
        if event.kind != TIMER:
            return any(pending.key == event.key for pending in self._pending)
        timer = self.clock.timers.get(event.number)
        return timer is not None and is_due(timer, event.at_us + event.ahead_us)

    def _waits_for_time(self, event: Event) -> bool:
        """Check again later, and return True, if the time before a saved event has to pass."""
        if wait_s := self.wait_s((event.at_us + event.ahead_us) / 1e6):
            self.is_pacing = True
            self._check_again(min(wait_s, PACING_CHECK_S))
            # The calls that are sent again have the true time.
            if self.clock.calls and self.catch_up.overlaps_calls and not self.catch_up.left_s:
                self.may_send.set()
        return bool(wait_s)

    def skip_missing_jobs(self) -> bool:
        """Skip the next saved events if they are from thread work that the replay did not start.

        That happens when this process has cached the work's result. Return whether any event was
        skipped.
        """
        before = self.journal.next_event()
        while (event := self.journal.next_event()) is not None:
            missing = event.kind == JOB_EVENT and self.jobs.is_missing(event.number)
            if not missing or event.issued > self.journal.issued:
                break
            self.journal.replay_event()
            self.clock.set_to(event)
            self.clock.show(event)
        return event is not before

    def _deliver_unsaved_job(self) -> bool:
        """In a replay, deliver an event of a worker thread that the saved run did not start.

        The event is not recorded. Return True if one was delivered, or if such a thread is still
        working.
        """
        new = self.jobs.new()
        for pending_event in self._pending:
            if pending_event.key in [(JOB_EVENT, job.number) for job in new]:
                self._pending.remove(pending_event)
                self._deliver(pending_event, None)
                return True
        return any(job.working for job in new)

    def _take(self, key: tuple[str, int]) -> PendingEvent | None:
        """Take the pending event with this (kind, number) key, or return None if it has not come.

        A timer is returned even if it is not yet due.
        """
        kind, number = key
        if kind == TIMER:
            timer = self.clock.timers.get(number)
            return None if timer is None else PendingEvent(key, timer.fire, timer.cancelled)
        for pending_event in self._pending:
            if pending_event.key == key:
                self._pending.remove(pending_event)
                return pending_event
        return None

    def _may_still_arrive(self, event: Event) -> bool:
        """Return whether the replay should keep waiting for this saved event."""
        if event.kind == JOB_EVENT:
            return self.jobs.may_still_send(event.number)
        return event.kind == WAKE_UP and event.number != PEER

    def _await_saved(self, event: Event) -> None:
        """Wait for a thread or a wake-up, unless it may itself be waiting for a withheld event."""
        stalled_s = self._stalled_s()
        is_locked = (
            stalled_s >= STALL_CHECK_S and event.kind == JOB_EVENT and not self.jobs.are_busy
        )
        is_late = stalled_s >= (STALL_S if event.kind == JOB_EVENT else WAKE_UP_S)
        is_woken = any(pending.key == (WAKE_UP, PEER) for pending in self._pending)
        if is_woken or (self._pending and (is_locked or is_late)):
            self._replay_unordered(self._begin_unordered())
        elif self._pending:
            self._check_again(max(STALL_CHECK_S, stalled_s / 4))

    def _stalled_s(self) -> float:
        """Return for how long the replay has been where it is."""
        now_s: float = self.loop.real_time()
        position = self.journal.issued, self.journal.delivered
        if position != self._progress[0]:
            self._progress = position, now_s
        return now_s - self._progress[1]

    def _check_again(self, delay_s: float) -> None:
        if self._next_check is not None:
            self._next_check.cancel()
        self._next_check = self.loop.real_call_at(self.loop.real_time() + delay_s, self.mark_active)

    # -- replays of runs that wait for each other -------------------------------------------------

    def _peers(self) -> Iterator[Scheduler]:
        return (run for run in _UNFINISHED if run is not self and run.loop is self.loop)

    @property
    def shares_memory(self) -> bool:
        """Whether a wake-up has passed between it and another run, before or after the restore."""
        return self.has_met_peers or was_woken_by_peer(self.journal.record())

    @property
    def is_replaying_in_order(self) -> bool:
        return self._unordered is None and not self.replayed.is_set()

    @property
    def may_share_memory(self) -> bool:
        return any(self._peers()) or self.shares_memory

    def _leave_order(self, mismatch: str) -> None:
        """Replay the rest in any order if the loop may be waiting for another run, or else fail."""
        events = self.journal.record().events
        polls = any(e.kind == TIMER for e in events[: self.journal.delivered][-1:])
        if polls or self.has_absent_peers or self.may_share_memory:
            self._replay_unordered(self._begin_unordered())
        else:
            self._on_mismatch(mismatch)

    def _begin_unordered(self) -> UnorderedReplay:
        saved = self.journal.next_event()
        if saved and saved.kind == TIMER and self.meetings.slept_after == self.journal.issued:
            meetings.note_meeting(self)  # The saved run polled for longer than this one has.
        self._leave_saved_readings()
        self._unordered = UnorderedReplay(self.journal, self.clock, self._replies.keys())
        return self._unordered

    def number_for(self, server: str, method: str, route: str, digest: str) -> int | None:
        """Return the number of a call that the loop makes, or None if it has to be the next one.

        Raises:
            ReplayMismatch: The call cannot be identified.
        """
        if self.replayed.is_set() or self.over:
            return None
        journal = self.journal
        kind = server, method, recorded_route(route), digest
        if self._unordered is None:
            self.skip_missing_jobs()
            event = journal.next_event()
            is_early = event is not None and event.issued <= journal.issued
            is_next = not journal.unreplayed or journal.entry(journal.issued + 1).is_kind(*kind)
            if is_next and not is_early:
                return None
            later = journal.record().events[journal.delivered :]
            skips_wait = is_early and later[0].kind in (TIMER, WAKE_UP)
            was_woken = any(e.key == (WAKE_UP, PEER) for e in later)
            may_poll = is_early and any(e.kind == TIMER for e in later)
            overtakes = any(entry.is_kind(*kind) for entry in journal.unclaimed())
            if not (skips_wait or was_woken or (overtakes and (may_poll or any(self._peers())))):
                return None
        current = asyncio.current_task()
        has_tasks = any(task is not current and not task.done() for task in self.replay_tasks)
        has_threads = any(job is not JOB.get() for job in self.jobs.working_jobs())
        unordered = self._unordered or self._begin_unordered()
        return unordered.number_for(kind, is_concurrent=has_tasks or has_threads)

    def _replay_unordered(self, replay: UnorderedReplay) -> None:
        """Deliver any event that can come next, wait for one, or end the replay."""
        if (chosen := self._unordered_event) is not None:
            self._deliver_unordered(replay, chosen)
            return
        now_s = self.loop.real_time()
        stalled_s = self._stalled_s()
        if self.time() > self.clock.read_s():
            # Otherwise a poll would not see the clock advance, and would look like a rate limiter.
            self.clock.reset(self.time())
        is_busy = stalled_s < STALL_S and self.jobs.are_busy
        arrived = [pending.key for pending in self._pending if not pending.is_obsolete()]
        event = replay.next_event(arrived, has_busy_threads=is_busy)
        is_complete = replay.is_complete or (self.has_loop_ended and not self.journal.unreplayed)
        if event is None and is_complete:
            replay.finish()
            self._unordered = None
            self._finish_replay()
            return
        delay_s = max(STALL_CHECK_S, stalled_s / 4) if self.jobs.working_jobs() else STALL_S
        if event is None:
            if replay.awaits_open_call and not is_busy:
                self.may_send.set()  # That call may occupy what the missing ones are waiting for.
            if replay.is_out_of_time or (replay.awaits_abandoned_call and stalled_s >= STALL_S):
                self._on_mismatch(self._missing_calls())
                return
            if (sleep := replay.next_sleep(now_s)) is not None:
                delay_s = min(delay_s, sleep[0] - now_s)
                event = sleep[1] if delay_s <= 1e-6 else None
        if event is None:
            self._check_again(delay_s)
        else:
            self._deliver_unordered(replay, event)

    def _deliver_unordered(self, replay: UnorderedReplay, event: Event) -> None:
        self._unordered_event = event if self._waits_for_time(event) else None
        if self._unordered_event is not None:
            return
        if (pending_event := self._take(event.key)) is None:
            self._check_again(0.0)
            return
        replay.record(event)
        self.clock.set_to(event)
        self._deliver(pending_event, event)

    @property
    def awaits_abandoned_call(self) -> bool:
        return any(self.journal.entry(number).abandoned for number in self._replies)

    def abandon_replay(self) -> None:
        """Go live at this point of a replay, whose journal has become that of a rerun."""
        self._unordered = None
        self._finish_replay()
        self.mark_active()

    def _deliver(self, pending_event: PendingEvent, event: Event | None) -> None:
        """Deliver a pending event to the run, setting its clock to the time in `event`."""
        if event is not None:
            self.clock.show(event)
        for sources in list(self._random.values()) if self.journal.forks else ():
            sources.seed(self.journal.seed)
        self.fire(STIR)
        self._on_active()
        before = CURRENT.set(self)  # callbacks scheduled by the delivery belong to the run
        try:
            pending_event.deliver()
        finally:
            CURRENT.reset(before)
            self.schedule_idle_check()

    def _finish_replay(self) -> None:
        """End the replay and go live, or report a mismatch if the run is not in the saved state."""
        for number, reply in list(self._replies.items()):
            entry = self.journal.entry(number)
            if entry.abandoned and not (reply.done() or self.has_loop_ended):
                self._on_mismatch(
                    f"the loop waits for call {number}, which the saved run had abandoned"
                )
                return
        self.fire(CATCH_UP)
        self._leave_saved_readings()
        self.is_pacing = False
        self.clock.go_live(self.time())
        self.replay_tasks = ()
        self.replayed.set()
        self.may_send.set()

    def _wait_for_release(self) -> None:
        """Defer the pending events until the pause for a snapshot ends."""
        if (self._pending or self.state == AWAITING) and not self._waiting:
            self._waiting = True
            self.loop.create_task(self._after_release(), context=Context())

    async def _after_release(self) -> None:
        """Wait until the pause for a snapshot ends, then resume delivering events."""
        gate = self._gate
        # The server may learn only later that its pause is no save, and holds only replies.
        has_others = gate.holds_runs and any(it.key[0] not in OF_CALLS for it in self._pending)
        await gate.until(lambda: not (gate.holds_runs if has_others else gate.holds_replies))
        self._waiting = False
        self.mark_active()

    def end(self, event: str) -> None:
        """End the run with the event FINISH or CANCEL. Safe to repeat.

        From now on, events are delivered immediately and are not recorded.
        """
        self.fire(event)
        _UNFINISHED.discard(self)
        self.clock.end()
        for pending_event in self._pending:
            pending_event.deliver()
        self._pending = []

    def fail_open_calls(self, error: Exception) -> None:
        """Raise this error in whatever still waits for a call of a run that is over."""
        for number in list(self._replies):
            self.enqueue_outcome(number, error)

    def release(self) -> None:
        """Break a finished run's reference cycles, to free it without the collector.

        Do not call this for a cancelled run, whose code may still use its transport.
        """
        super().release()
        self.on_idle = self._on_mismatch = ignore
        self.on_rerun = None
        self.transport = self._root = None
        self.jobs = ThreadJobs(weakref.proxy(self))  # for tasks that the loop left behind

    @contextlib.contextmanager
    def submitting(self) -> Iterator[None]:
        """Note that another thread passes a call to the event loop, where a hold may delay it."""
        with self.subtasks.submitting():
            yield

    def enqueue(
        self,
        kind: str,
        number: int,
        deliver: Callable[[], None],
        is_obsolete: Callable[[], bool],
    ) -> None:
        """Queue an event for `deliver` to deliver, or deliver it now if the run is over."""
        if self.over:
            deliver()
        else:
            self._pending.append(PendingEvent((kind, number), deliver, is_obsolete))
            self.mark_active()

    # -- replies -------------------------------------------------------------------------------

    def wait_for(self, number: int, saved_outcome: Outcome | None) -> asyncio.Future[Any]:
        """Return a future for the outcome of call `number`. A replay passes its saved outcome."""
        reply: asyncio.Future[Any] = self.loop.create_future()
        self._replies[number] = reply
        self.calls_made += 1
        self.subtasks.begin_call(number, is_for_model=self.journal.entry(number).call is not None)
        if self.meetings.woken:
            meetings.review(self)
        if not self.replayed.is_set() and CURRENT.get() is self:
            LAST_CALL.set(number)
        if saved_outcome is not None:
            self.enqueue_outcome(number, saved_outcome)
        return reply

    def stop_waiting(self, number: int) -> None:
        """Note that the loop has abandoned a call. An unordered replay must not cause that."""
        self._replies.pop(number, None)
        self.subtasks.end_call(number)
        if self._unordered is not None and not (self.over or self.journal.entry(number).abandoned):
            self._on_mismatch(f"the loop abandons call {number}, which the saved run did not")

    def enqueue_outcome(self, number: int, outcome: Outcome) -> None:
        """Queue a call's outcome for delivery, unless the loop has already seen it time out."""
        if number not in self._replies:
            return

        def deliver() -> None:
            """Resolve the call's future with its outcome, unless it is already done."""
            reply = self._replies.pop(number, None)
            if reply is None or reply.done():
                return
            entry = self.journal.entry(number)
            self.subtasks.end_call(number, is_turn=entry.committed, is_untrained=entry.no_turn)
            if isinstance(outcome, BaseException):
                reply.set_exception(outcome)
            else:
                reply.set_result(outcome)

        self.enqueue(REPLY, number, deliver, partial(self._is_unwanted, number))

    def _is_unwanted(self, number: int) -> bool:
        return number not in self._replies or self._replies[number].done()

    def enqueue_piece(
        self, number: int, size: int, release: Callable[[int], None], *, is_saved: bool = False
    ) -> None:
        """Queue a call of `release(size)`. A new piece replaces one that is still pending."""
        is_unwanted = partial(self._is_unwanted, number)
        if self.over or is_unwanted():
            return

        def deliver() -> None:
            if not is_unwanted():
                release(size)

        if not is_saved:
            self.drop_piece(number)
        self._pending.append(PendingEvent((PIECE, number), deliver, is_unwanted, size))
        self.mark_active()

    def drop_piece(self, number: int) -> None:
        self._pending = [pending for pending in self._pending if pending.key != (PIECE, number)]

    def begin_stream(self, number: int, stream: object) -> asyncio.Future[Any]:
        """Give a call's caller this stream, and return the future that now gets its outcome."""
        self._replies[number].set_result(stream)
        # `create_future` would number it, but a replay may deliver the reply whole.
        outcome = self._replies[number] = asyncio.Future[Any](loop=self.loop)
        return outcome

    # -- scheduling the run's callbacks --------------------------------------------------------

    def next_number(self) -> int:
        """Return the number for the next task or future that the run creates."""
        return next(self._numbers)

    def admit_callback(self, callback: Any) -> bool:
        """Return whether a callback of this run may go straight onto the event loop, and count it.

        Return False, without counting, if code outside the run is scheduling the callback. The
        caller must then pass the callback to `wake_up`, which records its order for a replay.
        """
        own = self.over or CURRENT.get() is self
        if not own and _is_cancelled(callback):  # a cancellation at shutdown must not wait
            self.mark_unreplayable("is cancelled by code outside its run")
            own = True
        self._scheduled += own
        if own:
            self.mark_active()  # an outside task may do this in the run's context at any time
        return own

    def wake_up(self, task: Any, handle: asyncio.Handle) -> None:
        """Queue a callback from outside the run as a wake-up of `task`, if that is known."""
        self.wake_ups += 1
        number = 0 if task is self._root else getattr(task, "number", None)
        if (peer := CURRENT.get()) is not None:
            number = PEER
            self.has_met_peers = peer.has_met_peers = True
            if _carries_value(handle):
                peer.subtasks.note_value_for(self.subtasks)
        elif number is None:
            number = PEER
            self.mark_unreplayable(
                "receives a callback from outside its run, such as a library's background task"
            )

        def deliver() -> None:
            if self.over:  # another task is ending the run, and a task cannot run inside another
                self.loop.real_call_soon(run_now, handle)
            else:
                run_now(handle)

        self.enqueue(WAKE_UP, number, deliver, handle.cancelled)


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


def was_woken_by_peer(record: Record) -> bool:
    return any(event.key == (WAKE_UP, PEER) for event in record.events)


def _warn_of(action: Unrecorded, advice: str, loop: Any) -> None:
    warned = _WARNED.setdefault(loop, set())
    if action in warned or sum(each.kind == action.kind for each in warned) >= MAX_WARNINGS:
        return
    warned.add(action)
    sentences = []
    if side_effect([action]):
        sentences.append(
            "A restore does not undo this, so it happens twice. That can make the reward wrong, "
            "so the row is marked in `repeated_effects_at`."
        )
    if rerun_reason([action]):
        sentences.append(
            "After a crash its rollout runs again, and gets its saved replies for equal requests. "
            "It has new ids and times then, so keep those out of prompts."
        )
    if action.kind == STEP_CONNECTION:
        sentences.append(
            "If a crash may have interrupted such a step, its rollout runs again with all its "
            "steps, and gets its saved replies for equal requests."
        )
    if action.kind in (PROCESS, NEW_PATH):
        sentences.append("If it names nothing after them, the option `replay_effects` keeps them.")
    log.warning("An agent loop %s. %s", action.what, " ".join([*sentences, advice]).rstrip())


def _carries_value(handle: Any) -> bool:
    """Return whether a callback is for a future with a value, unlike that of a lock or an event."""
    return not isinstance(getattr(next(iter(handle._args), None), "_result", None), bool | None)


def _is_cancelled(callback: Any) -> bool:
    """Return whether the callback is a method of a task that is being cancelled."""
    task = getattr(callback, "__self__", None)
    return isinstance(task, asyncio.Task) and task.cancelling() > 0
