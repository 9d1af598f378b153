"""The clock of an agent loop's run, which decides when its timers and replies are due."""

from __future__ import annotations

import asyncio
import heapq
import math
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from contextvars import Context
from functools import partial
from types import FrameType
from typing import Any, Protocol

from msgspec import Struct

from quiesce.replay import subtasks
from quiesce.replay.background_work import BackgroundWork
from quiesce.replay.thread_clock import RealClock, Source, ThreadClock
from quiesce.replay.thread_jobs import ThreadJobs, run_now
from quiesce.replay.thread_time import ThreadTime
from quiesce.replay.work_time import (
    EPSILON_S,
    LONG_HOLD_S,
    POLL_S,
    HoldTimes,
    OpenCall,
    Stopwatch,
    WorkClock,
)
from quiesce.storage.journal.journal import TIMER, Beginning, Event, Journal
from quiesce.storage.journal.unrecorded import PROCESS
from quiesce.util import portable

# A timer this short is taken to be a poll. It may fire this far ahead of a server's last report,
# so that it does not cost a request each time.
SHORT_S = 0.25
# A stall is found after the run has read its clock, which then stands still for at most this long.
MAX_AHEAD_S = 1.0
# A reply may overtake a delayed call by this much, so that quick calls cost no requests.
MAX_LEAD_S = 1.0
# A busy process may always have a delayed call, so one wait is spared at most this much of them.
MAX_SPARED_S = 600.0
# The callbacks of asyncio and anyio. The last is that of `as_completed` in Python 3.13.
TIME_LIMITS = "_on_timeout", "_release_waiter", "_timeout", "_handle_timeout"
END_OF_SLEEP = vars(asyncio.futures)["_set_result_unless_cancelled"]


class TimerScheduler(Protocol):
    """What a timer needs from its run's `Scheduler`."""

    loop: Any
    clock: RunClock
    jobs: ThreadJobs
    journal: Journal
    unrepeatable: str | None

    @property
    def may_wait_for_peer(self) -> bool:
        """Whether the run has no busy thread, and no I/O of its own."""

    def time(self) -> float:
        """Return the run's time as its timers count it, in seconds."""

    def enqueue(
        self,
        kind: str,
        number: int,
        deliver: Callable[[], None],
        is_obsolete: Callable[[], bool],
        sent_ns: int = 0,
    ) -> None:
        """Queue an event. `deliver` delivers it, unless `is_obsolete` returns True by then."""


class Timer(asyncio.TimerHandle):
    """The handle that `call_at` returns to an agent loop's code.

    The callback runs only when the scheduler delivers the timer's event. `when()` is on the
    `RunClock`, and not on the clock that the loop reads.

    Attributes:
        earliest_s: When it would be due if the loop's code took no time, which a replay changes.
        due_ns: When it is due on the clock that the loop reads.
    """

    _is_enqueued = False

    def __init__(
        self,
        scheduler: TimerScheduler,
        delay_s: float,
        callback: Callable[..., Any],
        args: tuple[Any, ...],
        *,
        context: Context | None,
    ) -> None:
        super().__init__(scheduler.time() + delay_s, callback, args, scheduler.loop, context)
        self._scheduler = scheduler
        self.setter = subtasks.current()
        self.delay_s = delay_s
        self.earliest_s = scheduler.clock.event_us / 1e6 + delay_s
        self.real_deadline_s: float = scheduler.loop.real_time() + delay_s
        self.due_ns = scheduler.clock.main.peek_ns() + delay_s * 1e9
        self._untimed_before_s = scheduler.clock.untimed_s
        self._delayed_before_s = scheduler.clock.background.delayed_s
        self.number = scheduler.clock.add(self)
        if scheduler.clock.on_timer is not None:
            scheduler.clock.on_timer(self)

    def cancel(self) -> None:
        clock = self._scheduler.clock
        if self.number in clock.timers:
            clock.is_uncertain |= self.may_be_overdue or self.is_overtaken_at(clock.main.peek_ns())
            clock.background.note_limit_met(self._delayed_before_s, self.when() - clock.peek_s())
        clock.timers.pop(self.number, None)
        super().cancel()

    @property
    def may_be_overdue(self) -> bool:
        """Whether it would be due if the untimed waits since its start had counted."""
        clock = self._scheduler.clock
        untimed_s = clock.untimed_s - self._untimed_before_s
        return untimed_s > 0 and clock.peek_s() + untimed_s >= self.when()

    def is_overtaken_at(self, shown_ns: int) -> bool:
        """Return whether work has outlasted this timer while a hold kept it from firing."""
        clock = self._scheduler.clock
        is_past = shown_ns > self.due_ns + SHORT_S * 1e9 and not self._is_enqueued
        return is_past and clock.is_live and clock.peek_s() < self.when()

    @property
    def is_time_limit(self) -> bool:
        callback = self._callback  # type: ignore[attr-defined]
        return getattr(callback, "__name__", "") in TIME_LIMITS

    @property
    def is_sleep(self) -> bool:
        return self._callback is END_OF_SLEEP  # type: ignore[attr-defined]

    @property
    def may_limit_wait_for_peer(self) -> bool:
        return self.is_time_limit and self._scheduler.may_wait_for_peer

    def enqueue(self, shown_ns: int = 0) -> None:
        """Queue the timer's callback with the scheduler, now that its time has elapsed."""
        self._is_enqueued = True
        self._scheduler.enqueue(TIMER, self.number, self.fire, self.cancelled, shown_ns)

    def fire(self) -> None:
        """Run the callback now."""
        clock = self._scheduler.clock
        clock.timers.pop(self.number, None)
        clock.is_uncertain |= clock.may_have_overcharged(self.number)
        if self.setter is not None and self.is_time_limit:
            self.setter.note_timeout()
        clock.is_uncertain |= self.is_time_limit and clock.has_repeated_work
        run_now(self)


def due_time_s(limit: asyncio.Timeout) -> float | None:
    """Return when a run's time limit is due on its `RunClock`, or None if it has no timer."""
    timer = limit._timeout_handler  # type: ignore[attr-defined]
    return timer.when() if isinstance(timer, asyncio.TimerHandle) else None


class _Release(Struct, frozen=True, gc=False):
    """The end of a run's last wait for a call or a peer, and its newest timer at that moment."""

    at_ns: int
    real_s: float
    timer: int


class RunClock(WorkClock):
    """A run's monotonic and wall clocks, which are stopped during a replay.

    After a hold, several timers and replies may be overdue. They are released in the order of their
    times, and each only after the loop has reacted to the one before.

    No reading of a thread's clock advances this one, so code that runs beside a held call uses up
    none of that call's time limits. The threads' clocks get ahead of it instead.

    Attributes:
        main: The clock of the run's code on the event loop, which the scheduler provides.
        event_us: The time of the last event.
        ahead_us: How far `main` is ahead.
        untimed_s: The time that it has left out, although the run's work may have gone on.
        is_uncertain: Whether a measured time, or the outcome of a time limit, may be wrong.
        has_replayed: Whether a saved event has set it.
        has_own_connection: Whether the run has opened a connection on the event loop.
        work_ended_s: The real time at which its last thread job ended.
    """

    main: ThreadClock
    untimed_s = 0.0
    is_uncertain = False
    has_replayed = False
    has_own_connection = False
    work_ended_s = -math.inf
    _held_before_work_s = 0.0
    _last_overcharged_timer = 0
    _has_repeated_work = False
    _replayed_until_ns = -math.inf  # Work that began by then is repeated if it still goes on.
    _is_repeating_work: Callable[[], bool] | None = None  # until that is certain

    def __init__(self, loop: Any, begin: Beginning, holds: HoldTimes) -> None:
        super().__init__(holds, begin.at_us / 1e6)
        self.timers: dict[int, Timer] = {}
        self.on_timer: Callable[[Timer], None] | None = None  # called in the task that sets one
        self.background = BackgroundWork()
        self._submitted: dict[object, None] = {}  # the calls of threads that are not open yet
        self.event_us = begin.at_us
        self.ahead_us = 0
        self.last_release: _Release | None = None
        self._newest_timer = 0
        self._loop = loop
        self._wall_offset_us = begin.wall_us - begin.at_us
        self._deadlines: list[tuple[float, int]] = []  # a heap, with the numbers of their timers
        self._early_replies: dict[int, asyncio.Future[None]] = {}
        self._alarm: asyncio.TimerHandle | None = None
        self._is_delivering = False
        self._is_over = False
        self._peers_delayed_s = holds.delayed_s  # at the last event
        self._spared_s = 0.0  # since then
        self._checking_peers: asyncio.Task[None] | None = None
        self.has_slept = False  # whether the last event was a timer
        self._watched: TimerScheduler | None = None
        self._note_event()

    @property
    def is_live(self) -> bool:
        return self._watch.is_running and not self._is_over

    def _note_event(self) -> None:
        self._held_at_event_s = self.holds.read_held_s()
        self._event_at = subtasks.now()

    def elapsed_us(self) -> int:
        """Return the run's monotonic time."""
        return round(self.read_s() * 1e6)

    def now(self) -> tuple[int, int]:
        """Return the monotonic time and the wall-clock time, in microseconds."""
        return self._with_wall_time(self.elapsed_us())

    def stamp(self, timer: Timer | None, sent_ns: int) -> tuple[int, int, int]:
        """Return the times of an `Event` that is being delivered now, given its timer, if any."""
        self._peers_delayed_s = self.holds.delayed_s
        self._spared_s = 0.0
        self.has_slept = timer is not None
        self._note_event()
        at_us = max(self.elapsed_us(), self.event_us)
        jump_s = sent_ns / 1e9 - (at_us + self.ahead_us) / 1e6
        if jump_s >= LONG_HOLD_S and self._has_held_task(jump_s):
            self._doubt_readings()  # That task shares the clock, and so sees this jump too.
        if timer is None and jump_s >= SHORT_S:
            self.is_uncertain |= any(each.is_overtaken_at(sent_ns) for each in self.timers.values())
        self._get_ahead(max(sent_ns, self.main.last_ns), at_us)
        return *self._with_wall_time(at_us), self.ahead_us

    def _with_wall_time(self, at_us: int) -> tuple[int, int]:
        """Return this monotonic time together with the matching wall-clock time."""
        return at_us, at_us + self._wall_offset_us

    def set_to(self, event: Event) -> None:
        """Set the stopped clock to the time at which a saved event was delivered."""
        self.reset(event.at_us / 1e6)
        self.has_replayed = True
        self._wall_offset_us = event.wall_us - event.at_us
        self.ahead_us = event.ahead_us

    def go_live(self, at_s: float) -> None:
        """Start the clock after a replay, which has brought the loop to this time."""
        self.reset(max(at_s, self._seen_s))
        self._deadlines = sorted((timer.when(), number) for number, timer in self.timers.items())
        self._note_event()
        self.start()
        if self.calls:
            self._begin_wait_for_call()

    def look_for_repeated_work(self, is_at_work_since: Callable[[int], bool]) -> None:
        """Find out whether a thread has begun again with work whose time the replay has counted.

        A thread that is only reacting to a saved reply gets a moment to finish.
        """
        until_ns = self.shown_ns() - round(LONG_HOLD_S * 1e9)
        is_repeating = partial(is_at_work_since, until_ns)

        def decide() -> None:
            self._replayed_until_ns = until_ns
            if is_repeating():
                self._note_repeated_work()
            self._is_repeating_work = None

        self._is_repeating_work = is_repeating
        self._loop.real_call_at(self._loop.real_time() + SHORT_S, decide)

    def note_outcome_of_work(self, began_ns: int) -> None:
        """Note that a thread has ended or woken another, and so was no mere heartbeat."""
        if began_ns <= self._replayed_until_ns:
            self._note_repeated_work()

    def _note_repeated_work(self) -> None:
        self._has_repeated_work = True
        self.leave_untimed(-LONG_HOLD_S)

    @property
    def has_repeated_work(self) -> bool:
        is_repeating = self._is_repeating_work
        return self._has_repeated_work or (is_repeating is not None and is_repeating())

    def end(self) -> None:
        """Let the timers of a run that is over follow real time, so that its cleanup can end."""
        for number in list(self.calls):
            self.close_call(number, is_delivered=False)
        self.holds.waiters.pop(self, None)
        self._watched = None
        self.on_timer = None
        self._is_over = True
        self._is_delivering = False
        self._watch = Stopwatch(self.holds.real_s, self.read_s())
        self._cancel_alarm()
        self.start()

    @property
    def next_timer(self) -> int:
        return self._newest_timer + 1

    def add(self, timer: Timer) -> int:
        """Register a timer and return its number, which is the same in a replay."""
        if len(self._deadlines) > 2 * len(self.timers):
            self._deadlines = sorted(item for item in self._deadlines if item[1] in self.timers)
        self._newest_timer += 1
        number = self._newest_timer
        self.timers[number] = timer
        deadline_s = self.read_s() + timer.delay_s
        heapq.heappush(self._deadlines, (deadline_s, number))
        is_early = self.calls and self.is_live and timer.when() >= deadline_s + SHORT_S
        if is_early and self.holds.read_held_s() - self._held_at_event_s >= SHORT_S:
            self._last_overcharged_timer = number  # Its held call has not counted blocking work.
        self._set_alarm(timer.delay_s)
        return number

    def is_due(self, number: int) -> bool:
        """Return whether a finished call's outcome may be delivered now."""
        if number not in self.calls or not self._watch.is_running:
            return True
        end_s = self.calls[number].at_s
        if not self._is_first(number) or self._is_delivering or self._calls_behind(end_s):
            return False
        return end_s <= self._next_deadline_s() + EPSILON_S

    def _is_first(self, number: int) -> bool:
        """Return whether no other finished call precedes this one."""
        end_s = self.calls[number].at_s
        return all(call.at_s >= end_s for call in self.calls.values() if call.is_finished)

    def _calls_behind(self, end_s: float) -> list[OpenCall]:
        """Return the model calls and commands that may be delayed, and end before this time."""
        return [
            call
            for call in self.calls.values()
            if call.has_reports and not call.is_finished and call.confirmed_s < end_s - MAX_LEAD_S
        ]

    async def until_due(self, number: int) -> None:
        """Wait until the loop has received the timers and replies that precede this call's end."""
        while not self.is_due(number):
            self._early_replies[number] = self._loop.create_future()
            self._on_change()
            for call in self._calls_behind(self.calls[number].at_s):
                call.confirm()
            try:
                await asyncio.wait([self._early_replies[number]], timeout=POLL_S)
            finally:
                del self._early_replies[number]

    def open_call(self, number: int, began_s: float | None = None) -> None:
        super().open_call(number, began_s)
        self._submitted.clear()  # The end of a hold lets all of them pass.
        self.check_background_work()

    def close_call(self, number: int, *, is_delivered: bool) -> None:
        self._is_delivering |= is_delivered and number in self.calls and not self._is_over
        super().close_call(number, is_delivered=is_delivered)
        self.check_background_work()

    def mark_delivered(self) -> None:
        """Note that the loop has reacted to all timers and replies that were released."""
        self._is_delivering = False
        if self.timers or self._early_replies:
            self._advance()

    def _on_change(self) -> None:
        if self.timers or self._early_replies:
            self._set_alarm(0.0)

    def _next_deadline_s(self) -> float:
        while self._deadlines and self._deadlines[0][1] not in self.timers:
            heapq.heappop(self._deadlines)
        return self._deadlines[0][0] if self._deadlines else math.inf

    def _advance(self) -> None:
        """Release the next reply or timer if it is due, or else arrange to check again."""
        for number, waiting in self._early_replies.items():
            if not waiting.done() and self.is_due(number):
                waiting.set_result(None)
        deadline_s = self._next_deadline_s()
        if self._is_delivering or not self._watch.is_running or deadline_s == math.inf:
            return
        if not (self.holds.open.is_running or self._is_over):
            self.holds.waiting[self._on_change] = None
            if not (self.calls and self.holds.delivering.is_running):
                return
        calls = self.calls.values()
        left_s = deadline_s - min((call.at_s for call in calls), default=self._watch.read_s())
        timer = self.timers[self._deadlines[0][1]]
        if left_s > EPSILON_S:
            if all(call.is_running or call.at_s >= deadline_s - EPSILON_S for call in calls):
                self._set_alarm(left_s)
        elif self._may_fire(timer, deadline_s):
            heapq.heappop(self._deadlines)
            if not 0 <= self.peek_s() - deadline_s < SHORT_S:
                self.reset(max(self._seen_s, deadline_s))
            self._is_delivering = not self._is_over
            timer.enqueue()
            if self._is_over:
                self._on_change()

    def _may_fire(self, timer: Timer, deadline_s: float) -> bool:
        """Return whether a timer that seems due is known to be, or else begin to find out."""
        is_short = timer.delay_s < SHORT_S
        if self.calls or is_short:
            return self.is_confirmed(deadline_s - (SHORT_S if is_short else 0.0))
        if not all(other.may_limit_wait_for_peer for other in self.timers.values()):
            return True
        if self._checking_peers is None and self.holds.calls:
            checking = self._loop.create_task(self.holds.find_delays(), context=Context())
            checking.add_done_callback(self._on_peers_checked, context=Context())
            self._checking_peers = checking
        if self._checking_peers is not None and not self._checking_peers.done():
            return False
        self.skip_delays_of_peers()
        self._on_change()
        return self._watch.read_s() >= deadline_s - EPSILON_S

    def _on_peers_checked(self, checking: asyncio.Task[None]) -> None:
        if not checking.cancelled():
            self._advance()
        self._checking_peers = None

    def skip_delays_of_peers(self) -> None:
        """Take back the time by which other runs were delayed while this one waited for them."""
        delay_s = max(0.0, self.holds.delayed_s - self._peers_delayed_s)
        if not self.calls:
            spared_s = min(delay_s, MAX_SPARED_S - self._spared_s)
            self._spared_s += spared_s
            self._watch.set(max(self._seen_s, self._watch.read_s() - spared_s))
        self._peers_delayed_s += delay_s

    # -- the clocks that the run's code reads -----------------------------------------------------

    @property
    def source(self) -> Source:
        """The time that passes for code that runs."""
        source: Source = self._loop.real_source()
        return source

    def shown_ns(self) -> int:
        """Return the time at which a thread continues after a wait. Any thread may call this."""
        return (round(self.peek_s() * 1e6) + self.ahead_us) * 1000

    def show(self, event: Event, *, ends_held_wait: bool = False) -> None:
        """Set the event loop's clock to the time of an event that is being delivered."""
        self.event_us = event.at_us
        self.main.begin_span(event.at_us + event.ahead_us, event.wall_us + event.ahead_us)
        if ends_held_wait:
            self.last_release = _Release(self.main.last_ns, self.holds.real_s(), self._newest_timer)

    def follow_main(self) -> None:
        """Let the next wait begin at the event loop's last reading."""
        if self._watch.is_running:
            self._get_ahead(self.main.last_ns, round(self.peek_s() * 1e6))

    def _get_ahead(self, shown_ns: int, at_us: int) -> None:
        self.ahead_us = max(self.ahead_us, -(-shown_ns // 1000) - at_us)

    def counted_ns(self, ended_ns: int) -> int:
        """Return when some work has ended, without its part beside an earlier held wait."""
        if (release := self.last_release) is None:
            return ended_ns
        latest_ns = release.at_ns + round((self.holds.real_s() - release.real_s) * 1e9)
        if ended_ns - latest_ns >= LONG_HOLD_S * 1e9:
            self._doubt_readings()
        return min(ended_ns, latest_ns)

    def expire_limits(
        self, may_wait: Callable[[subtasks.Subtask], bool], ended_ns: int, lead_ns: int
    ) -> None:
        """Fire the time limits that surround no call, and that work has exceeded during a hold.

        Args:
            may_wait: Returns whether a task may be waiting for that work.
            ended_ns: When it ended, on a clock that was `lead_ns` ahead of this one at its start.
        """
        release = self.last_release
        if self.calls or release is None or self._is_over or not self._watch.is_running:
            return
        for due_s, number in sorted(self._deadlines):
            timer = self.timers.get(number)
            if timer is None or number <= release.timer or not timer.is_time_limit:
                continue
            due_ns = due_s * 1e9 + lead_ns
            is_over = due_ns <= ended_ns and timer.real_deadline_s <= self.holds.real_s()
            if is_over and timer.setter is not None and may_wait(timer.setter):
                self._deadlines = sorted(item for item in self._deadlines if item[1] != number)
                timer.enqueue(math.ceil(due_ns))

    def start(self) -> None:
        super().start()
        self.main.resume_at(self.shown_ns())

    def take_back(self, stall_s: float) -> None:
        super().take_back(stall_s)
        self.main.resume_at(self.shown_ns())

    # -- times that cannot be known ---------------------------------------------------------------

    def on_long_hold(self, held_s: float) -> None:
        run = self._watched
        if run is None or not self._watch.is_running:
            return
        if self.has_own_connection and not self.calls:
            self.leave_untimed(held_s)
        is_in_sleep = any(timer.is_sleep for timer in self.timers.values())
        if self.calls or not (is_in_sleep or (self.has_slept and self.is_sleeping())):
            return
        # It may poll for some work until a deadline, which the work has passed unseen.
        has_process = any(action.kind == PROCESS for action in run.journal.unrecorded)
        has_process = has_process and (self.has_slept or portable.may_have_children())
        has_worked = self.work_ended_s > self.holds.real_s() - held_s
        self.is_uncertain |= has_process or has_worked or bool(run.jobs.working_jobs())
        if self.has_slept:
            self._doubt_readings()

    def note_waker(self, waker: subtasks.Subtask) -> None:
        """Doubt the holds in a wait that is ended by code which they may not have delayed."""
        held_s = self.holds.read_held_s() - self._held_at_event_s
        # A hold stops the sleeps of a task, but not those of a thread.
        held_at = max(waker.call_ended_at, waker.timer_at if waker.kind == "task" else 0)
        is_unheld = held_at < self._event_at and waker.parent is not None
        if held_s >= LONG_HOLD_S and is_unheld and self.is_live and not self.calls:
            self._note_event()
            self.leave_untimed(held_s)

    def leave_untimed(self, untimed_s: float) -> None:
        """Note a time that the clock leaves out, although the run's work may have gone on.

        A negative time is one that it counts, although a hold may have caused it.
        """
        if untimed_s < 0:
            self._last_overcharged_timer = self._newest_timer
        else:
            self.untimed_s += untimed_s
            self.is_uncertain |= any(timer.may_be_overdue for timer in self.timers.values())
        self._doubt_readings()

    @contextmanager
    def submitting(self) -> Iterator[None]:
        """Count a thread's call as begun, because a hold may delay it before it opens."""
        token = object()
        self._submitted[token] = None
        self._begin_wait_for_call()
        try:
            yield
        finally:
            self._submitted.pop(token, None)

    def _begin_wait_for_call(self) -> None:
        if self.is_live:
            self.background.begin_wait(self.holds.real_s() - self.peek_s())

    def check_background_work(self) -> None:
        """Doubt the time that this clock has left out beside background work."""
        self.background.end_wait(self.holds.real_s() - self.peek_s())
        self.is_uncertain |= self.background.is_misleading(has_read_clock=self._is_read_by_user)
        if self._has_repeated_work:
            self._doubt_readings()
        if self.calls or self._submitted:
            self._begin_wait_for_call()

    def may_have_overcharged(self, timer_number: int) -> bool:
        """Return whether this timer has counted a wait that a hold may have caused."""
        is_charging = any(call.last_try.untimed_s < 0 for call in self.calls.values())
        return is_charging or timer_number <= self._last_overcharged_timer

    def note_expired_wait(self, began_s: float, limit_s: float) -> None:
        """Doubt a thread's time limit beside repeated work, or if much of it was left out."""
        self.is_uncertain |= self.has_repeated_work
        left_out_s = limit_s - (self.peek_s() - began_s)
        if self._watch.is_running and left_out_s >= min(LONG_HOLD_S, max(limit_s / 2, SHORT_S)):
            self.is_uncertain = True

    def check_thread_limit(self, due_ns: float) -> None:
        """Doubt a thread's time limit that is overdue, because a replay has skipped its time."""
        if self.has_replayed and self.shown_ns() >= due_ns + LONG_HOLD_S * 1e9:
            self.is_uncertain = True

    def note_timely_wait(self, began_s: float, limit_s: float) -> None:
        """Doubt a thread's time limit that this clock has jumped over, as at a stored reply."""
        if self.is_live and self.peek_s() - began_s > limit_s + SHORT_S:
            self.is_uncertain = True

    def _doubt_readings(self) -> None:
        """Note that a duration which spans this moment may be wrong, if the user measures any."""
        self.is_uncertain |= self._is_read_by_user

    @property
    def _is_read_by_user(self) -> bool:
        return self.main.count.by_user and not isinstance(self.main, RealClock)

    def note_new_work(self) -> None:
        """Note that the run starts a thread job or a process."""
        self._held_before_work_s = self.holds.read_held_s()

    def _has_held_task(self, held_s: float) -> bool:
        """Return whether a task may have waited for the holds through which some work went on."""
        missed_s = held_s - (self.holds.read_held_s() - self._held_before_work_s)
        return bool(self.calls) or self.is_sleeping() or missed_s >= LONG_HOLD_S

    def is_sleeping(self) -> bool:
        return not all(timer.is_time_limit for timer in self.timers.values())

    # -- runs that poll for another run, or wait for it in a thread ----------------------------

    def watch(self, scheduler: TimerScheduler) -> None:
        """Follow the delays of other runs, because no event may show the end of this one's wait."""
        if self._watched is None and not self._is_over:
            self._watched = scheduler
            self.holds.waiters[self] = None
            self.holds.watch_for_stalls()

    def is_waiting(self, frames: Mapping[int, FrameType]) -> bool:
        run = self._watched
        if run is None or run.unrepeatable or self.calls or not self._watch.is_running:
            return False
        locked = run.jobs.locked(frames)
        return all(locked) if locked else self.has_slept

    def skip_stall(self, stall_s: float) -> None:
        # Sleeps are postponed along with limits, so a run that only sleeps gets the same result.
        self._watch.set(max(self._seen_s - MAX_AHEAD_S, self._watch.read_s() - stall_s))
        self._peers_delayed_s += stall_s

    def locked_threads(self, frames: Mapping[int, FrameType]) -> list[ThreadTime]:
        jobs = () if self._watched is None else self._watched.jobs.at_builtin_locks(frames)
        return [job.time for job in jobs]

    def on_peers_delayed(self, frames: Mapping[int, FrameType]) -> None:
        if self._watched is None or self.calls or not self._watched.jobs.working_jobs():
            return
        if self.is_waiting(frames):
            self.skip_delays_of_peers()
        else:
            self._peers_delayed_s = self.holds.delayed_s

    def _set_alarm(self, delay_s: float) -> None:
        """Make sure that `_advance` is called within this time."""
        at_s = self._loop.real_time() + max(0.0, delay_s)
        if self._alarm is None or at_s < self._alarm.when() - EPSILON_S:
            self._cancel_alarm()
            self._alarm = self._loop.real_call_at(at_s, self._on_alarm)

    def _cancel_alarm(self) -> None:
        if self._alarm is not None:
            self._alarm.cancel()
            self._alarm = None

    def _on_alarm(self) -> None:
        self._alarm = None
        self._advance()
