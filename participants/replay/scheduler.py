"""Delivers outside events to a run one at a time, and only when the run is idle.

This makes the agent loop a function of its events and their order. The journal records that order,
and a replay delivers the same events again. A run is idle when the event loop has run every ready
callback and none of them has scheduled another callback of this run (specs/adr/0015).
"""

from __future__ import annotations

import asyncio
import itertools
import weakref
from collections.abc import Callable
from contextvars import Context
from typing import Any, Protocol

from attrs import define

from quiesce.fsm.ports.logs import logger
from quiesce.fsm.running.machine import IllegalEvent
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
from quiesce.participants.replay.clock_and_random import ClockAndRandom
from quiesce.participants.replay.collector import GC_SCHEDULER
from quiesce.participants.replay.context import CURRENT
from quiesce.participants.replay.run_clock import RunClock
from quiesce.participants.replay.seeding import SeededGenerators
from quiesce.participants.replay.thread_jobs import ThreadJobs, run_now
from quiesce.participants.rollouts.journal import (
    JOB_EVENT,
    REPLY,
    TIMER,
    WAKE_UP,
    Event,
    Failure,
    Journal,
    Reads,
)
from quiesce.participants.rollouts.reply import Reply

log = logger("quiesce.gym.agent")
MAX_BUSY_ROUNDS = 10_000  # event loop iterations without going idle that count as busy-waiting
_OVER = RUN.terminal
# How long a replay waits for a recorded wake-up from outside the run, which may never recur.
WAKE_UP_WAIT_S = 60.0
MAIN = "main"
Outcome = Reply | Failure | BaseException


# -- the state of one run (specs/run.md) -----------------------------------------------------------


# Every callback of thousands of runs fires an event, so a transition is a single dict lookup.
_NEXT = {(row.source, row.event): row.target for row in RUN.rows()}


def ignore(*_: object) -> None:
    """Do nothing. This replaces a callback that is no longer needed."""


class RunState:
    """Tracks whether a run is replaying, busy, idle or over.

    Args:
        loop: The event loop, as returned by `event_loop.make_run_aware`.
        on_active: Called whenever the run becomes active.
        on_rest: Called whenever the run becomes idle.

    Attributes:
        state: The name of the current state in the table `RUN`.
        unrepeatable: What the run did that cannot be replayed, or None. Such a run is not saved.
    """

    def __init__(
        self, loop: Any, *, on_active: Callable[[], None], on_rest: Callable[[], None]
    ) -> None:
        self.loop, self.state = loop, RUN.initial
        self.unrepeatable: str | None = None
        self._on_active, self._on_rest = on_active, on_rest
        self._scheduled = self._scheduled_at_check = (
            0  # counts of the run's callbacks, now and at the last check
        )
        self._busy_rounds = 0

    def fire(self, event: str) -> bool:
        """Apply an event, and return whether the state changed.

        Raises:
            IllegalEvent: This event is not allowed in the current state.
        """
        before, after = self.state, _NEXT.get((self.state, event))
        if after is None:
            raise IllegalEvent(RUN.name, before, event)
        self.state = after
        return after != before

    @property
    def over(self) -> bool:
        """Whether the run has ended, so that its events are no longer ordered or recorded."""
        return self.state in _OVER

    @property
    def has_ready_callbacks(self) -> bool:
        return self.state in (REPLAYING, BUSY)

    @property
    def cancelled(self) -> bool:
        return self.state == CANCELLED

    def mark_active(self) -> None:
        """Mark the run as active, because a callback may be ready or an event has arrived."""
        if self.fire(STIR):
            self._on_active()
            self.schedule_idle_check()

    def schedule_idle_check(self) -> None:
        """Schedule an idle check, which repeats until the run is idle."""
        self._scheduled_at_check = self._scheduled
        self.loop.real_call_soon(self._check_idle)

    def _check_idle(self) -> None:
        """Check whether the run is idle, after the callbacks queued earlier have run."""
        if self.over:
            return
        if self._scheduled != self._scheduled_at_check and self.unrepeatable is None:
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

    def mark_unreplayable(self, what: str, advice: str = "") -> None:
        """Mark the run as unsaveable, because it did something that cannot be replayed.

        Args:
            what: What it did, worded to follow "an agent loop".
            advice: What the user can do about it, as full sentences.
        """
        if self.unrepeatable is None and not self.over:
            self.unrepeatable = what
            self._on_active()
            effect = "Its rollout is not saved, and starts over after a crash."
            log.warning("An agent loop %s. %s", what, f"{effect} {advice}".rstrip())


# -- delivering events -----------------------------------------------------------------------------


@define(eq=False)
class PendingEvent:
    """An event that is waiting to be delivered to the run.

    Attributes:
        key: The event's kind and number, as in `Event.key`.
        deliver: Delivers the event.
        is_obsolete: Returns True if nothing waits for the event any more.
    """

    key: tuple[str, int]
    deliver: Callable[[], None]
    is_obsolete: Callable[[], bool]


class RunGate(Protocol):
    """Holds the run back while a snapshot is taken."""

    @property
    def holds_replies(self) -> bool:
        """Whether the run must not make any progress."""

    async def until(self, ready: Callable[[], bool]) -> None:
        """Wait until `ready()` is true. It is checked whenever the gate changes."""


class Scheduler(RunState):
    """Orders, records and replays the events of one run.

    Args:
        on_active: Called whenever the run becomes active.
        on_idle: Called whenever the run has become idle, after any pending event is delivered.
        on_mismatch: Called with a description when the replay diverges from the saved run.
        sources: Give the run its own replayable clocks and randomness.
    """

    superseded = False  # set when a successor run takes over this run's history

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
    ) -> None:
        super().__init__(loop, on_active=on_active, on_rest=self._handle_idle)
        self.journal, self._gate = journal, gate
        self._on_idle, self._on_mismatch = on_idle, on_mismatch
        self._own_clock_and_random = sources
        self.seeded = SeededGenerators(journal) if sources else None
        self.transport: Any = None  # the run's transport, also used by the loop's own clients
        self.replayed = asyncio.Event()
        self._waiting = False  # for the gate to be released
        self._awaited: Event | None = None  # the recorded wake-up that the replay is waiting for
        self._root: asyncio.Task[Any] | None = None
        self._pending: list[PendingEvent] = []
        self._replies: dict[int, asyncio.Future[Any]] = {}
        self.clock: RunClock = loop.run_clock(journal.beginning)
        self._numbers = itertools.count(1)
        self._clocks_and_random: dict[str, ClockAndRandom] = {}
        self._main = self.new_clock_and_random(MAIN)
        self.jobs = ThreadJobs(self)
        if journal.next_event() is None and not journal.unreplayed:
            self._finish_replay()

    def adopt_this_task(self) -> None:
        """Make the current task, and everything that it starts, belong to this run."""
        CURRENT.set(self)
        self._root = asyncio.current_task()
        if self._root is not None:
            GC_SCHEDULER.add(self._root)
        self.schedule_idle_check()

    # -- the run's clock -----------------------------------------------------------------------

    def time(self) -> float:
        """Return the event loop's time as the run sees it."""
        return self._main.at_us / 1e6

    def current_clock_and_random(self) -> ClockAndRandom | None:
        """Return the calling thread's clock and randomness, or None if it gets the real ones."""
        if not self._own_clock_and_random or self.over:
            return None
        if self.loop.is_this_thread():
            return self._main
        job = self.jobs.current()
        return None if job is None else job.clock_and_random

    def new_clock_and_random(self, name: str) -> ClockAndRandom:
        """Create and register the clock and randomness of the main thread or of a named job."""
        reads = self.journal.reads.get(name, Reads())
        sources = ClockAndRandom(self.journal.beginning, name, self.clock.now, reads, self.seeded)
        sources.seed(self.journal.seed)
        self._clocks_and_random[name] = sources
        return sources

    def save_reads(self) -> None:
        """Write the clock reads to the journal. Call this before the journal is copied."""
        for name, sources in list(self._clocks_and_random.items()):
            self.journal.reads[name] = sources.reads()

    @property
    def is_idle(self) -> bool:
        """Whether the run is idle, has finished replaying, and has no thread job working."""
        # Each job has its own clock, so one clock means no jobs. That is the usual case, and a
        # pause checks thousands of runs.
        return self.state in AT_REST and (
            len(self._clocks_and_random) == 1 or not self.jobs.working_jobs()
        )

    def _handle_idle(self) -> None:
        """Handle the run becoming idle: deliver its next event, then call `on_idle`."""
        self._deliver_next()
        self._on_idle()
        GC_SCHEDULER.tick()

    # -- delivering events ---------------------------------------------------------------------

    def _deliver_next(self) -> None:
        """Deliver the next saved event or, after the replay, record and deliver a new one."""
        event = self.journal.next_event()
        if event is not None:
            self._deliver_saved(event)
            return
        if self.state == AWAITING:
            if self.journal.unreplayed and self._deliver_unsaved_job():
                return
            self._finish_replay()
        if self._gate.holds_replies:
            self._wait_for_release()
            return
        self._pending = [
            pending_event for pending_event in self._pending if not pending_event.is_obsolete()
        ]
        pending_event = self.loop.choose_event(self._pending, self) if self._pending else None
        if pending_event is not None:
            self._pending.remove(pending_event)
            kind, number = pending_event.key
            timer = self.clock.timers.get(number) if kind == TIMER else None
            event = Event(
                kind, number, self.journal.issued, *self.clock.stamp(timer, self._main.at_us)
            )
            self.journal.record_event(event)
            self._deliver(pending_event, event)

    def _deliver_saved(self, event: Event) -> None:
        """Deliver a saved event, wait if it may still arrive, or else report a mismatch."""
        at_same_call = event.issued == self.journal.issued
        pending_event = self._take(event.key) if at_same_call else None
        if pending_event is not None:
            self.journal.replay_event()
            self.clock.set_to(event)
            self._deliver(pending_event, event)
        elif (at_same_call and self._may_still_arrive(event)) or self._deliver_unsaved_job():
            return
        elif self.skip_missing_jobs():
            self.mark_active()
        elif at_same_call:
            self._on_mismatch(
                f"the loop does not wait for {event.kind} {event.number}, the next recorded event"
            )
        else:
            self._on_mismatch(
                f"the loop waits after {self.journal.issued} calls, but the saved run had made "
                f"{event.issued}"
            )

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
            self._main.set(event.at_us, event.wall_us)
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
        """Return whether the replay should keep waiting for this saved event.

        For a wake-up (a callback scheduled from outside the run), also start a timeout.
        """
        if event.kind == JOB_EVENT:
            return self.jobs.may_still_send(event.number)
        if event.kind == WAKE_UP and self._awaited is not event:
            self._awaited = event
            self.loop.real_call_at(
                self.loop.real_time() + WAKE_UP_WAIT_S, self._wake_up_timed_out, event
            )
        return event.kind == WAKE_UP

    def _wake_up_timed_out(self, event: Event) -> None:
        """Report a replay mismatch if this saved wake-up is still awaited at its timeout."""
        if self.journal.next_event() is event and not self.over:
            self._on_mismatch(
                f"task {event.number} was woken at this point of the saved run, but was not woken "
                f"within {WAKE_UP_WAIT_S:g} s in the replay"
            )

    def _deliver(self, pending_event: PendingEvent, event: Event | None) -> None:
        """Deliver a pending event to the run, setting its clock to the time in `event`."""
        if event is not None:
            self._main.set(event.at_us, event.wall_us)
        for sources in list(self._clocks_and_random.values()) if self.journal.forks else ():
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
        if self.journal.unreplayed:
            self._on_mismatch(
                f"the loop is idle, but has not repeated {self.journal.unreplayed} recorded calls"
            )
            return
        for number, reply in list(self._replies.items()):
            entry = self.journal.entry(number)
            if entry.abandoned and not reply.done():
                self._on_mismatch(
                    f"the loop waits for call {number}, which the saved run had abandoned"
                )
                return
        self.fire(CATCH_UP)
        for timer in self.clock.timers.values():  # timeouts keep their remaining time (H6)
            timer.recompute_time_left()
        self.clock.start()
        self.replayed.set()

    def _wait_for_release(self) -> None:
        """Defer the pending events until the pause for a snapshot ends."""
        if self._pending and not self._waiting:
            self._waiting = True
            self.loop.create_task(self._after_release(), context=Context())

    async def _after_release(self) -> None:
        """Wait until the pause for a snapshot ends, then resume delivering events."""
        await self._gate.until(lambda: not self._gate.holds_replies)
        self._waiting = False
        self.mark_active()

    def end(self, event: str) -> None:
        """End the run with the event FINISH or CANCEL. Safe to repeat.

        From now on, events are delivered immediately and are not recorded.
        """
        self.fire(event)
        self.clock.start()
        for pending_event in self._pending:
            pending_event.deliver()
        self._pending = []

    def release(self) -> None:
        """Break a finished run's reference cycles, to free it without the collector (H20).

        Do not call this for a cancelled run, whose code may still use its transport.
        """
        super().release()
        self._on_idle = self._on_mismatch = ignore
        self.transport = self._root = None
        self.jobs = ThreadJobs(weakref.proxy(self))  # for tasks that the loop left behind

    def enqueue(
        self, kind: str, number: int, deliver: Callable[[], None], is_obsolete: Callable[[], bool]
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
        if saved_outcome is not None:
            self.enqueue_outcome(number, saved_outcome)
        return reply

    def enqueue_outcome(self, number: int, outcome: Outcome) -> None:
        """Queue a call's outcome for delivery, unless the loop has already seen it time out."""
        reply = self._replies.get(number)
        if reply is None:
            return

        def deliver() -> None:
            """Resolve the call's future with its outcome, unless it is already done."""
            self._replies.pop(number, None)
            if reply.done():
                return
            if isinstance(outcome, BaseException):
                reply.set_exception(outcome)
            else:
                reply.set_result(outcome)

        self.enqueue(REPLY, number, deliver, reply.done)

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

    def wake_up(self, callback: Any, handle: asyncio.Handle) -> None:
        """Queue a callback that was scheduled from outside the run as a wake-up event."""
        task = getattr(callback, "__self__", None)
        number = 0 if task is self._root else getattr(task, "number", None)
        if number is None:
            number = -1
            self.mark_unreplayable(f"receives a callback from outside its run: {callback!r}")

        def deliver() -> None:
            if self.over:  # another task is ending the run, and a task cannot run inside another
                self.loop.real_call_soon(run_now, handle)
            else:
                run_now(handle)

        self.enqueue(WAKE_UP, number, deliver, handle.cancelled)


def _is_cancelled(callback: Any) -> bool:
    """Return whether the callback is a method of a task that is being cancelled."""
    task = getattr(callback, "__self__", None)
    return isinstance(task, asyncio.Task) and task.cancelling() > 0
