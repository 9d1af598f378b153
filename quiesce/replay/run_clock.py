"""The clock of an agent loop's run, which decides when its timers and replies are due."""

from __future__ import annotations

import asyncio
import heapq
import math
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from contextvars import Context
from types import FrameType
from typing import Any, Protocol

from quiesce.replay.catch_up import CatchUpClock
from quiesce.replay.thread_jobs import ThreadJobs, run_now
from quiesce.replay.work_time import (
    EPSILON_S,
    POLL_S,
    HoldTimes,
    OpenCall,
    Stopwatch,
    WorkClock,
)
from quiesce.storage.journal.journal import Beginning, Event, Journal
from quiesce.storage.journal.unrecorded import EVENT

# A timer this short is taken to be a poll. It may fire this far ahead of a server's last report,
# so that it does not cost a request each time.
SHORT_S = 0.25
MIN_WORK_S = 0.05  # A run that takes less to react to an event may only have waited for its turn.
MIN_GAP_S = 0.01  # A call that follows an event this soon counts as made at that event.
MIN_AHEAD_US = 50_000  # A smaller lead of the true time is not recorded.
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

    @property
    def may_wait_for_peer(self) -> bool:
        """Whether the run has no busy thread, and no I/O of its own."""

    @property
    def is_at_rest(self) -> bool:
        """Whether its time can be skipped."""

    def is_at_work(self, frames: Mapping[int, FrameType]) -> bool:
        """Return whether it does something that quiesce cannot hold."""

    def fire_timer(self, timer: Timer) -> None: ...

    def note_wait_expired(self, *, is_limit: bool) -> None: ...


class _ReplayTime(Protocol):
    def now_s(self) -> float: ...


class Timer(asyncio.TimerHandle):
    """The handle that `call_at` returns to an agent loop's code.

    `when()` is on the `RunClock`, and not on the clock that the loop reads.
    """

    def __init__(
        self,
        scheduler: TimerScheduler,
        delay_s: float,
        callback: Callable[..., Any],
        args: tuple[Any, ...],
        *,
        context: Context | None,
    ) -> None:
        when_s = scheduler.clock.read_s() + delay_s
        super().__init__(when_s, callback, args, scheduler.loop, context)
        self._scheduler = scheduler
        self.delay_s = delay_s
        self.number = scheduler.clock.add(self)

    def cancel(self) -> None:
        self._scheduler.clock.timers.pop(self.number, None)
        super().cancel()

    @property
    def is_time_limit(self) -> bool:
        callback = self._callback  # type: ignore[attr-defined]
        return getattr(callback, "__name__", "") in TIME_LIMITS

    @property
    def may_limit_wait_for_peer(self) -> bool:
        return self.is_time_limit and self._scheduler.may_wait_for_peer

    def release(self) -> None:
        """Have the callback run, now that its time has elapsed."""
        self._scheduler.clock.timers.pop(self.number, None)
        self._scheduler.fire_timer(self)

    def fire(self) -> None:
        if self.is_time_limit or self._callback is END_OF_SLEEP:  # type: ignore[attr-defined]
            self._scheduler.note_wait_expired(is_limit=self.is_time_limit)
        run_now(self)


def due_time_s(limit: asyncio.Timeout) -> float | None:
    """Return when a run's time limit is due on its `RunClock`, or None if it has no timer."""
    timer = limit._timeout_handler  # type: ignore[attr-defined]
    return timer.when() if isinstance(timer, asyncio.TimerHandle) else None


class RunClock(WorkClock):
    """The time of a run's timers and of `quiesce.elapsed()`.

    After a hold, several timers and replies may be overdue. They are released in the order of their
    times, and each only after the loop has reacted to the one before. While the run's threads or
    processes work, no hold stops this clock.

    Attributes:
        replay: Until the run is live, what keeps its time and fires its timers.
        catch_up: The time that the run's code reads.
        shift_s: How far the journal's times are ahead, because a replay has needed less time.
        event_s: The time of the last event.
        ahead_s: How far the time that the code reads was ahead then.
        worked_s: For how long the run has not been at rest.
    """

    replay: _ReplayTime | None = None
    shift_s = 0.0
    run: TimerScheduler | None = None  # until it is over

    def __init__(self, loop: Any, begin: Beginning, holds: HoldTimes) -> None:
        super().__init__(holds, begin.at_us / 1e6)
        self.timers: dict[int, Timer] = {}
        self.catch_up = CatchUpClock(begin, holds.real_s, holds.read_held_s)
        self.event_s = begin.at_us / 1e6
        self.ahead_s = 0.0
        self.worked_s = 0.0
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
        self._unrested_since_s: float | None = None  # in real time
        self._work_began: tuple[float, float] | None = None  # in real time, and on this clock
        self._reacting_since_s: float | None = None
        self._gap_began = 0.0, 0.0  # the time that the code reads, and `worked_s`

    def peek_s(self) -> float:
        """Return the time. Any thread may call this."""
        replay = self.replay
        return super().peek_s() if replay is None else max(self._seen_s, replay.now_s())

    @property
    def has_moved_on(self) -> bool:
        """Whether time has passed since the last event."""
        return self.peek_s() - self.event_s >= MIN_GAP_S

    def stamp(self) -> tuple[int, int, int]:
        """Return the times of an `Event` that happens now."""
        at_s = max(self.read_s(), self.event_s)
        self.catch_up.skip_to(at_s + self.ahead_s)
        at_us = round((at_s + self.shift_s) * 1e6)
        ahead_us = round(self.catch_up.now_s() * 1e6) - at_us
        return at_us, at_us + self._wall_offset_us, ahead_us if ahead_us >= MIN_AHEAD_US else 0

    def show(self, event: Event) -> None:
        """Note that an event happens now, or happens again."""
        self.event_s = event.at_us / 1e6 - self.shift_s
        self.ahead_s = event.ahead_us / 1e6 + self.shift_s
        self._wall_offset_us = event.wall_us - event.at_us
        self._begin_reaction(has_slept=False)

    def shift(self, by_s: float) -> None:
        """Leave this much of the journal's time off this clock."""
        self.shift_s += by_s
        self.ahead_s += by_s

    def _begin_reaction(self, *, has_slept: bool) -> None:
        self._peers_delayed_s = self.holds.delayed_s
        self._spared_s = 0.0
        self.has_slept = has_slept
        self._reacting_since_s = now_s = self.catch_up.now_s()
        self._gap_began = now_s, self.worked_s

    def end(self) -> None:
        """Let the timers of a run that is over follow real time, so that its cleanup can end."""
        for number in list(self.calls):
            self.close_call(number, is_delivered=False)
        self.holds.waiters.pop(self, None)
        self.run = self._watched = self._work_began = None
        self.catch_up.finish()
        self._is_over = True
        self._is_delivering = False
        self._watch = Stopwatch(self.holds.real_s, self.read_s())
        self._cancel_alarm()
        self.start()

    def add(self, timer: Timer) -> int:
        """Register a timer and return its number."""
        if len(self._deadlines) > 2 * len(self.timers):
            self._deadlines = sorted(item for item in self._deadlines if item[1] in self.timers)
        self._newest_timer += 1
        number = self._newest_timer
        self.timers[number] = timer
        heapq.heappush(self._deadlines, (timer.when(), number))
        self._set_alarm(timer.delay_s)
        return number

    def is_due(self, number: int) -> bool:
        """Return whether a finished call's outcome may be delivered now."""
        if number not in self.calls or not self._watch.is_running:
            return True
        end_s = self.calls[number].at_s
        if not self._is_first(number) or self._is_delivering or self._calls_behind(number):
            return False
        return end_s <= self.next_deadline_s() + EPSILON_S

    def _is_first(self, number: int) -> bool:
        """Return whether no other finished call precedes this one."""
        end_s = self.calls[number].at_s
        return all(call.at_s >= end_s for call in self.calls.values() if call.is_finished)

    def _calls_behind(self, number: int) -> list[OpenCall]:
        """Return the calls that are saved or may be delayed, and that end before this one."""
        own = self.calls[number]
        return [
            call
            for call in self.calls.values()
            if not call.is_finished
            if call.saved_until_s < min(own.at_s, own.saved_until_s) - EPSILON_S
            or (call.has_reports and call.confirmed_s < own.at_s - MAX_LEAD_S)
        ]

    async def until_due(self, number: int) -> None:
        """Wait until the loop has received the timers and replies that precede this call's end."""
        while not self.is_due(number):
            self._early_replies[number] = self._loop.create_future()
            self._on_change()
            for call in self._calls_behind(number):
                call.confirm()
            try:
                await asyncio.wait([self._early_replies[number]], timeout=POLL_S)
            finally:
                del self._early_replies[number]

    def reach(self, number: int) -> None:
        """Continue from the time of a call's piece, once the loop has reacted to that."""
        if number in self.calls and self.is_live:
            self._is_delivering = True
            self.reset(max(self._seen_s, self.calls[number].at_s))

    @property
    def is_live(self) -> bool:
        return self._watch.is_running and not self._is_over

    def close_call(self, number: int, *, is_delivered: bool) -> None:
        self._is_delivering |= is_delivered and number in self.calls and not self._is_over
        super().close_call(number, is_delivered=is_delivered)

    def mark_delivered(self) -> None:
        """Note that the loop has reacted to all timers and replies that were released."""
        self._is_delivering = False
        if self.timers or self._early_replies:
            self._advance()

    def _on_change(self) -> None:
        if self.timers or self._early_replies:
            self._set_alarm(0.0)

    def next_deadline_s(self) -> float:
        while self._deadlines and self._deadlines[0][1] not in self.timers:
            heapq.heappop(self._deadlines)
        return self._deadlines[0][0] if self._deadlines else math.inf

    def next_timer(self) -> Timer | None:
        return None if self.next_deadline_s() == math.inf else self.timers[self._deadlines[0][1]]

    def release_next_timer(self) -> None:
        self.release(self.timers[heapq.heappop(self._deadlines)[1]])

    def release(self, timer: Timer) -> None:
        if self.replay is None:
            self.catch_up.skip_to(self.peek_s() + self.ahead_s)
        self._begin_reaction(has_slept=True)
        timer.release()

    def _advance(self) -> None:
        """Release the next reply or timer if it is due, or else arrange to check again."""
        for number, waiting in self._early_replies.items():
            if not waiting.done() and self.is_due(number):
                waiting.set_result(None)
        deadline_s = self.next_deadline_s()
        work_left_s = deadline_s - self._follow_work()
        if self._is_delivering or not self._watch.is_running or deadline_s == math.inf:
            return
        has_outlasted = work_left_s <= EPSILON_S
        if EPSILON_S < work_left_s < math.inf:
            self._set_alarm(work_left_s)
        if not (self.holds.open.is_running or self._is_over or has_outlasted):
            self.holds.waiting[self._on_change] = None
            if not (self.calls and self.holds.delivering.is_running):
                return
        calls = self.calls.values()
        left_s = deadline_s - min((call.at_s for call in calls), default=self._watch.read_s())
        timer = self.timers[self._deadlines[0][1]]
        if left_s > EPSILON_S and not has_outlasted:
            if all(call.is_running or call.at_s >= deadline_s - EPSILON_S for call in calls):
                self._set_alarm(left_s)
        elif has_outlasted or self._may_fire(timer, deadline_s):
            if not 0 <= self.peek_s() - deadline_s < SHORT_S:
                self.reset(max(self._seen_s, deadline_s))
            self._is_delivering = not self._is_over
            self.release_next_timer()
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

    # -- the run's own work ------------------------------------------------------------------------

    def count_work(self, frames: Mapping[int, FrameType] | None = None) -> bool:
        """Count the time since the last call, and return whether the run's work needs sampling.

        Args:
            frames: The innermost frame of each thread. Without them, no new work is noticed.
        """
        if (run := self.run) is None:
            return False
        is_at_rest = run.is_at_rest
        if is_at_rest and self._unrested_since_s is None and self._work_began is None:
            return run.jobs.may_wake_unseen
        now_s = self.holds.real_s()
        if self._unrested_since_s is not None:
            self.worked_s += now_s - self._unrested_since_s
        self._unrested_since_s = None if is_at_rest else now_s
        if self._work_began is not None:
            self._advance()
        if is_at_rest or (frames is not None and not run.is_at_work(frames)):
            self._work_began = None
        elif frames is not None or self._work_began is not None:
            self._work_began = now_s, self.peek_s()
        return not is_at_rest or run.jobs.may_wake_unseen

    def _follow_work(self) -> float:
        """Keep up with the run's work, and return how far that has come."""
        if self._work_began is None or not self._watch.is_running:
            return -math.inf
        real_s, at_s = self._work_began
        if (reached_s := at_s + self.holds.real_s() - real_s) > self.peek_s():
            self._seen_s = reached_s
            self._watch.set(max(self._watch.read_s(), reached_s))
        return reached_s

    @contextmanager
    def blocking_call(self) -> Iterator[None]:
        """Leave a step on the event loop's thread out of the run's reaction to its last event."""
        began_s = self.catch_up.now_s()
        yield
        took_s = self.catch_up.now_s() - began_s
        self._gap_began = self._gap_began[0] + took_s, self._gap_began[1]
        if self._reacting_since_s is not None:
            self._reacting_since_s += took_s

    def count_gap(self) -> None:
        """Count the time since the last event or timer as work, because no call was open in it."""
        self.count_work()
        since_s, worked_s = self._gap_began
        self.worked_s = max(self.worked_s, worked_s + self.catch_up.now_s() - since_s)
        self._reacting_since_s = None

    def note_idle(self) -> None:
        """Count the run's reaction to its last event, and follow the work that it has started."""
        if self._reacting_since_s is not None and self._unrested_since_s is None:
            took_s = self.catch_up.now_s() - self._reacting_since_s
            self.worked_s += took_s if took_s >= MIN_WORK_S else 0.0
        self._reacting_since_s = None
        if self.count_work():
            self.holds.keep_sampling(self.count_work)

    def begin(self) -> None:
        """Note that the run's code starts."""
        self.catch_up.begin()
        self._begin_reaction(has_slept=False)

    # -- runs that poll for another run, or wait for it in a thread ----------------------------

    def watch(self, scheduler: TimerScheduler) -> None:
        """Follow the delays of other runs, because no event may show the end of this one's wait."""
        if self._watched is None and not self._is_over:
            self._watched = scheduler
            self.holds.waiters[self] = None
            self.holds.watch_for_stalls()

    def is_sleeping(self) -> bool:
        return not all(timer.is_time_limit for timer in self.timers.values())

    def is_waiting(self, frames: Mapping[int, FrameType]) -> bool:
        run = self._watched
        if run is None or self.calls or not self._watch.is_running:
            return False
        if any(action.kind == EVENT for action in run.journal.unrecorded):
            return False
        locked = run.jobs.locked(frames)
        return all(locked) if locked else self.has_slept

    def skip_stall(self, stall_s: float) -> None:
        # Sleeps are postponed along with limits, so a run that only sleeps gets the same result.
        self._watch.set(max(self._seen_s - MAX_AHEAD_S, self._watch.read_s() - stall_s))
        self._peers_delayed_s += stall_s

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
