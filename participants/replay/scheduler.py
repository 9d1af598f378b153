"""Hands a run what comes from the world: one thing at a time, and only when the run is idle.

So its loop is a function of what it heard, in which order; that is recorded, and a replay hands it
the same again. A run is idle when the event loop has been through everything that was ready and
nothing of this run was made ready by that (specs/adr/0015).
"""

from __future__ import annotations

import asyncio
import itertools
import weakref
from collections.abc import Callable
from contextvars import Context
from typing import Any, Protocol

from attrs import define

from quiesce.fsm.tables.run import AT_REST, AWAITING, CATCH_UP, STIR
from quiesce.participants.gym.protocol.reply import Reply
from quiesce.participants.replay.clock_and_random import ClockAndRandom
from quiesce.participants.replay.collector import COLLECTOR
from quiesce.participants.replay.context import CURRENT
from quiesce.participants.replay.journal import (
    JOB_EVENT,
    REPLY,
    TIMER,
    WAKE_UP,
    Event,
    Failure,
    Journal,
    Reads,
)
from quiesce.participants.replay.run_clock import RunClock
from quiesce.participants.replay.run_state import RunState, ignore
from quiesce.participants.replay.thread_jobs import Jobs, run_now

# A replay waits so long for what another task or thread did the last time, and may not do again.
WAKE_UP_WAIT_S = 60.0
MAIN = "main"

Outcome = Reply | Failure | BaseException


@define(eq=False)
class Arrival:
    """Something to hand over. key: as of an `Event`. void: nobody waits for it any more."""

    key: tuple[str, int]
    hand_over: Callable[[], None]
    void: Callable[[], bool]


class Gate(Protocol):
    """What holds the run back while a snapshot is taken."""

    @property
    def still(self) -> bool:
        """Nothing may move."""

    async def until(self, ready: Callable[[], bool]) -> None:
        """Returns once `ready()` is true; it is asked at each change."""


class Scheduler(RunState):
    """Of one run. on_idle: called whenever it has come to rest and heard what there was.
    on_mismatch: the loop does something else than the last time. sources: whether clocks and
    randomness are the run's."""

    superseded = False  # once it is over, its history goes on without it

    def __init__(
        self,
        journal: Journal,
        loop: Any,
        gate: Gate,
        *,
        on_stir: Callable[[], None],
        on_idle: Callable[[], None],
        on_mismatch: Callable[[str], object],
        sources: bool = True,
    ) -> None:
        super().__init__(loop, on_stir=on_stir, on_rest=self._rests)
        self.journal, self._gate = journal, gate
        self._on_idle, self._on_mismatch = on_idle, on_mismatch
        self._own_clock_and_random = sources
        self.transport: Any = None  # of the run, also for clients that its loop makes itself
        self.replayed = asyncio.Event()
        self._waiting = False  # for the gate's release
        self._awaited: Event | None = None  # what somebody else has to do again
        self._root: asyncio.Task[Any] | None = None
        self._arrived: list[Arrival] = []
        self._replies: dict[int, asyncio.Future[Any]] = {}
        self.clock: RunClock = loop.run_clock(journal.beginning)
        self._numbers = itertools.count(1)
        self._clocks_and_random: dict[str, ClockAndRandom] = {}
        self._main = self.clock_and_random_of(MAIN)
        self.jobs = Jobs(self)
        if journal.next_event() is None and not journal.left:
            self._catch_up()

    def adopt_this_task(self) -> None:
        """The current task, and what it starts, are this run."""
        CURRENT.set(self)
        self._root = asyncio.current_task()
        if self._root is not None:
            COLLECTOR.add(self._root)
        self.watch()

    # -- the run's clock -----------------------------------------------------------------------

    def time(self) -> float:
        """The event loop's time, as the run sees it."""
        return self._main.at_us / 1e6

    def clock_and_random_here(self) -> ClockAndRandom | None:
        if not self._own_clock_and_random or self.over:
            return None
        if self.loop.is_this_thread():
            return self._main
        job = self.jobs.here()
        return None if job is None else job.clock_and_random

    def clock_and_random_of(self, name: str) -> ClockAndRandom:
        reads = self.journal.reads.get(name, Reads())
        made = ClockAndRandom(self.journal.beginning, name, self.clock.now, reads)
        made.seed(self.journal.seed)
        self._clocks_and_random[name] = made
        return made

    def save_reads(self) -> None:
        """Before the journal is copied."""
        for name, seen in list(self._clocks_and_random.items()):
            self.journal.reads[name] = seen.reads()

    @property
    def at_rest(self) -> bool:
        """Nothing of it moves by itself, and it has heard everything that it heard before."""
        # Each job has a clock of its own; most runs have none, and thousands are asked in a pause.
        return self.state in AT_REST and (
            len(self._clocks_and_random) == 1 or not self.jobs.at_work()
        )

    def _rests(self) -> None:
        self._hand_over_next()
        self._on_idle()
        COLLECTOR.tick()

    # -- handing over --------------------------------------------------------------------------

    def _hand_over_next(self) -> None:
        event = self.journal.next_event()
        if event is not None:
            self._hand_over_again(event)
            return
        if self.state == AWAITING:
            if self.journal.left and self._hears_new_job():
                return
            self._catch_up()
        if self._gate.still:
            self._wait_for_release()
            return
        self._arrived = [arrival for arrival in self._arrived if not arrival.void()]
        arrival = self.loop.next_to_hear(self._arrived, self) if self._arrived else None
        if arrival is not None:
            self._arrived.remove(arrival)
            kind, number = arrival.key
            timer = self.clock.timers.get(number) if kind == TIMER else None
            event = Event(
                kind, number, self.journal.issued, *self.clock.stamp(timer, self._main.at_us)
            )
            self.journal.hear(event)
            self._hand_over(arrival, event)

    def _hand_over_again(self, event: Event) -> None:
        stands_there = event.issued == self.journal.issued
        arrival = self._take(event.key) if stands_there else None
        if arrival is not None:
            self.journal.hear_again()
            self.clock.put(event)
            self._hand_over(arrival, event)
        elif (stands_there and self._may_still_come(event)) or self._hears_new_job():
            return
        elif self.pass_over_jobs():
            self.stir()
        elif stands_there:
            self._on_mismatch(f"nothing waits for {event.kind} {event.number}, which came next")
        else:
            self._on_mismatch(
                f"it waits after {self.journal.issued} calls; the saved run had made {event.issued}"
            )

    def pass_over_jobs(self) -> bool:
        """The saved run heard of jobs here that this one did not need to do: somebody had done
        them in this process, and what they found out was kept."""
        before = self.journal.next_event()
        while (event := self.journal.next_event()) is not None:
            missing = event.kind == JOB_EVENT and self.jobs.is_missing(event.number)
            if not missing or event.issued > self.journal.issued:
                break
            self.journal.hear_again()
            self.clock.put(event)
            self._main.set(event.at_us, event.wall_us)
        return event is not before

    def _hears_new_job(self) -> bool:
        """The other way round: it waits for a job that the saved run did not need to do. That is
        heard aside from what is recorded."""
        new = self.jobs.new()
        for arrival in self._arrived:
            if arrival.key in [(JOB_EVENT, job.number) for job in new]:
                self._arrived.remove(arrival)
                self._hand_over(arrival, None)
                return True
        return any(job.working for job in new)

    def _take(self, key: tuple[str, int]) -> Arrival | None:
        kind, number = key
        if kind == TIMER:
            timer = self.clock.timers.get(number)
            return None if timer is None else Arrival(key, timer.ring, timer.cancelled)
        for arrival in self._arrived:
            if arrival.key == key:
                self._arrived.remove(arrival)
                return arrival
        return None

    def _may_still_come(self, event: Event) -> bool:
        if event.kind == JOB_EVENT:
            return self.jobs.may_still_send(event.number)
        if event.kind == WAKE_UP and self._awaited is not event:
            self._awaited = event
            self.loop.real_call_at(
                self.loop.real_time() + WAKE_UP_WAIT_S, self._did_not_come, event
            )
        return event.kind == WAKE_UP

    def _did_not_come(self, event: Event) -> None:
        if self.journal.next_event() is event and not self.over:
            self._on_mismatch(
                f"nobody woke its task {event.number} within {WAKE_UP_WAIT_S:g} s, "
                "which is what happened next the last time"
            )

    def _hand_over(self, arrival: Arrival, event: Event | None) -> None:
        if event is not None:
            self._main.set(event.at_us, event.wall_us)
        for line in list(self._clocks_and_random.values()) if self.journal.forks else ():
            line.seed(self.journal.seed)
        self.fire(STIR)
        self._on_stir()
        before = CURRENT.set(self)  # what this makes ready is the run's own doing
        try:
            arrival.hand_over()
        finally:
            CURRENT.reset(before)
            self.watch()

    def _catch_up(self) -> None:
        """It stands where the saved run stood."""
        if self.journal.left:
            self._on_mismatch(f"it stands still, with {self.journal.left} calls not made again")
            return
        for number, reply in list(self._replies.items()):
            entry = self.journal.entry(number)
            if entry.abandoned and not reply.done():
                self._on_mismatch(f"it waits for call {number}, which it had given up")
                return
        self.fire(CATCH_UP)
        for timer in self.clock.timers.values():  # H6: a time limit does not begin anew
            timer.catch_up()
        self.clock.start()
        self.replayed.set()

    def _wait_for_release(self) -> None:
        """Nothing is handed over while nothing may move."""
        if self._arrived and not self._waiting:
            self._waiting = True
            self.loop.create_task(self._after_release(), context=Context())

    async def _after_release(self) -> None:
        await self._gate.until(lambda: not self._gate.still)
        self._waiting = False
        self.stir()

    def end(self, event: str) -> None:
        """The run is over (event: FINISH or CANCEL): whatever comes is handed over at once, and
        nothing is recorded. Safe to repeat."""
        self.fire(event)
        self.clock.start()
        for arrival in self._arrived:
            arrival.hand_over()
        self._arrived = []

    def release(self) -> None:
        """The run has finished: drop what refers back to it, so that it is freed without the
        collector (H20). Not for a cancelled run, whose code may still call its transport."""
        super().release()
        self._on_idle = self._on_mismatch = ignore
        self.transport = self._root = None
        self.jobs = Jobs(weakref.proxy(self))  # for tasks that the loop left behind

    def arrive(
        self, kind: str, number: int, hand_over: Callable[[], None], void: Callable[[], bool]
    ) -> None:
        """As `Arrival`."""
        if self.over:
            hand_over()
        else:
            self._arrived.append(Arrival((kind, number), hand_over, void))
            self.stir()

    # -- replies -------------------------------------------------------------------------------

    def wait_for(self, number: int, told: Outcome | None) -> asyncio.Future[Any]:
        """The outcome of a call of the run. told: what is known already, from the journal."""
        reply: asyncio.Future[Any] = self.loop.create_future()
        self._replies[number] = reply
        if told is not None:
            self.tell(number, told)
        return reply

    def tell(self, number: int, outcome: Outcome) -> None:
        """Hand the outcome of a call over, unless the loop was told of a time-out before."""
        reply = self._replies.get(number)
        if reply is None:
            return

        def hand_over() -> None:
            self._replies.pop(number, None)
            if reply.done():
                return
            if isinstance(outcome, BaseException):
                reply.set_exception(outcome)
            else:
                reply.set_result(outcome)

        self.arrive(REPLY, number, hand_over, reply.done)

    # -- what others make ready of it ----------------------------------------------------------

    def next_number(self) -> int:
        """For a task or a future that it makes."""
        return next(self._numbers)

    def schedules(self, callback: Any) -> bool:
        """A callback of this run is made ready; False if somebody else does that."""
        own = self.over or CURRENT.get() is self
        if not own and _is_cancelled(callback):  # at the end of the process it must not wait
            self.cannot_repeat("is cancelled by somebody else")
            own = True
        self._scheduled += own
        if own:
            self.stir()  # a task of somebody else may do this in the run's name, at any time
        return own

    def wake_up(self, callback: Any, handle: asyncio.Handle) -> None:
        task = getattr(callback, "__self__", None)
        number = 0 if task is self._root else getattr(task, "number", None)
        if number is None:
            number = -1
            self.cannot_repeat(
                f"is called back by something that it does not wait for: {callback!r}"
            )
        self.arrive(WAKE_UP, number, lambda: run_now(handle), handle.cancelled)


def _is_cancelled(callback: Any) -> bool:
    task = getattr(callback, "__self__", None)
    return isinstance(task, asyncio.Task) and task.cancelling() > 0
