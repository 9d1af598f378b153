"""Gives a restored run its logged replies, in their logged order and at their logged times.

Calls are matched by content. Tasks, threads and timers run as in plain Python, and time is skipped
only while the run is at rest. The order yields where the run waits for something else, such as a
permit that it has got at another point than before.
"""

from __future__ import annotations

import asyncio
import math
from bisect import bisect_left
from collections.abc import Callable, Container
from typing import Any, Protocol

from quiesce.replay.catch_up import SLACK_S, TOLERANCE_S, CatchUpClock
from quiesce.replay.run_clock import MIN_GAP_S, RunClock, Timer
from quiesce.replay.thread_jobs import ThreadJobs
from quiesce.replay.work_time import EPSILON_S, Stopwatch
from quiesce.storage.journal.journal import (
    GIVEN_UP,
    PIECE,
    REPLY,
    Entry,
    Event,
    Journal,
    describe_difference,
)

FIRST_CHECK_S = 0.001
PACING_CHECK_S = 0.05  # The run may come to rest meanwhile, which nothing announces.
PATIENCE_S = 0.1  # for a thread that has been woken, but has yet to run


class _Run(Protocol):
    """What a replay needs from its run's `Scheduler`."""

    loop: Any
    journal: Journal
    clock: RunClock
    catch_up: CatchUpClock
    jobs: ThreadJobs
    may_send: asyncio.Event
    has_loop_ended: bool
    on_stall: Callable[[str], object]

    @property
    def is_at_rest(self) -> bool: ...
    @property
    def is_working(self) -> bool: ...
    @property
    def is_concurrent(self) -> bool: ...
    @property
    def has_peers(self) -> bool: ...
    @property
    def awaits_abandoned_call(self) -> bool: ...
    def wait_s(self, at_s: float) -> float: ...
    def has_pending(self, event: Event) -> bool: ...
    def deliver_saved(self, key: tuple[str, int]) -> None: ...
    def deliver_unsaved(self, saved: Container[tuple[str, int]]) -> int: ...
    def pass_events(self, count: int) -> None: ...
    def mark_active(self) -> None: ...
    def diverge(self, detail: str) -> None: ...
    def finish_replay(self) -> None: ...


class Replay:
    """The progress of one run through its journal.

    Attributes:
        is_pacing: Whether its next step waits for real time to pass.
    """

    is_pacing = False

    def __init__(self, run: _Run) -> None:
        self._run = run
        self._journal = journal = run.journal
        self._clock = run.clock
        self._events = journal.record().events
        self._issued = [event.issued for event in self._events]
        # The events of calls that are yet to recur, by their position in the journal.
        self._left = {
            position: event for position, event in enumerate(self._events) if self._is_due(event)
        }
        self._ends = {event.number: event for event in self._left.values() if event.kind == REPLY}
        self._due_s: dict[int, float] = {}  # by open call, when it has taken as long as before
        self._watch = Stopwatch(self._clock.holds.open.read_s, journal.beginning.at_us / 1e6)
        self._limit_s = math.inf  # where slow code gets its slack
        self._latest_s = math.inf  # beyond which an open call would be slower than it was
        self._progress_s = self._clock.holds.open.read_s()  # when it last took a step
        self._logged_gap_s = 0.0  # how long the saved run took from there to its next one
        self._new_call = ""  # describes a call that the journal lacks
        self._next_check: asyncio.TimerHandle | None = None

    def _is_due(self, event: Event) -> bool:
        if event.kind not in (REPLY, PIECE, GIVEN_UP) or event.number > self._journal.size:
            return False
        entry = self._journal.entry(event.number)
        is_answered = entry.outcome is not None and not entry.abandoned
        return not entry.unused and (event.kind == GIVEN_UP or is_answered)

    # -- time --------------------------------------------------------------------------------------

    def begin(self) -> None:
        """Start the clock, because the run's code is about to start."""
        self._watch.run_if(True)
        self._journal.claim_unused()
        self._note_progress()

    def now_s(self) -> float:
        """Return the time of the run's timers. Any thread may call this.

        Code that is slower than it was gets some slack, in which this stays at the logged time.
        """
        at_s = self._watch.read_s()
        at_s = at_s if at_s <= self._limit_s else max(self._limit_s, at_s - SLACK_S)
        return min(at_s, self._latest_s)

    def move_to(self, at_s: float) -> None:
        self._watch.set(max(self.now_s(), at_s))
        now_s = self._watch.read_s()
        self._limit_s = max(now_s, self._horizon_s())
        self._latest_s = max(now_s, min(self._due_s.values(), default=math.inf) + MIN_GAP_S)

    def _note_progress(self) -> None:
        self._progress_s = self._clock.holds.open.read_s()
        self.move_to(0.0)
        self._logged_gap_s = max(0.0, self._horizon_s() - self.now_s())

    def _time_of(self, event: Event | None) -> float:
        return (event or self._journal.beginning).at_us / 1e6 - self._clock.shift_s

    def _before_call(self, number: int) -> Event | None:
        """Return the last event before a call, which has the time at which that began."""
        position = bisect_left(self._issued, number)
        return self._events[position - 1] if position else None

    def _horizon_s(self) -> float:
        """Return when the saved run did the next thing that this one has yet to repeat."""
        at_s = self._time_of(self._before_call(self._journal.issued + 1))
        head = self.awaited
        return at_s if head is None else min(at_s, self._time_of(head))

    def _continue_from(self, event: Event | None) -> None:
        """Take the present for this event's time, if the run has got there sooner than before."""
        if event is not None:
            self._clock.shift(max(0.0, self._time_of(event) - self.now_s()))
            self._run.catch_up.continue_from((event.at_us + event.ahead_us) / 1e6)
            self._clock.show(event)

    # -- calls -------------------------------------------------------------------------------------

    def number_for(self, kind: tuple[str, str, str, str], sender: int) -> int:
        """Return the number of the saved call that this one repeats, or else of a new one.

        Only a run with several tasks or threads can reorder its calls, or make a new one early. For
        any other, the number is that of the next saved call, even if that differs.
        """
        journal = self._journal
        number = journal.issued + 1
        if not journal.unreplayed:
            return number
        expected = journal.entry(number)
        is_expected = expected.is_kind(*kind) and expected.sender == sender
        if is_expected or not self._run.is_concurrent:
            return number
        if equal := [entry for entry in journal.unclaimed() if entry.is_kind(*kind)]:
            return min(equal, key=lambda it: it.sender != sender).number
        self._new_call = self._new_call or describe_difference(expected, *kind)
        return journal.size + 1

    def note_call(self, entry: Entry, *, is_alone: bool) -> None:
        """Note that the run has made a call, while it awaited no other if `is_alone`."""
        if is_alone and entry.number == self._journal.issued:
            self._continue_from(self._before_call(entry.number))
        self._journal.claim_unused()
        self._pass_events()
        self._note_progress()

    def note_waiting(self, entry: Entry) -> None:
        """Note that the run begins to wait for a call's outcome."""
        if not entry.abandoned:
            self._due_s[entry.number] = self.now_s() + self._took_s(entry)
            self.move_to(0.0)

    def _took_s(self, entry: Entry) -> float:
        """Return for how long the saved run has waited for a call."""
        if len(entry.times_ms) == 2:
            return (entry.times_ms[1] - entry.times_ms[0]) / 1e3
        began_s = self._time_of(self._before_call(entry.number))
        if end := self._ends.get(entry.number):
            return self._time_of(end) - began_s
        # It has outlasted the last event, which may be a limit that it has missed.
        return self._time_of(self._before_call(self._journal.size + 1)) - began_s + 2 * MIN_GAP_S

    def _skip_to(self, at_s: float) -> None:
        """Move to a logged time, which a call that the run has made early does not have to wait."""
        if (excess_s := at_s - self._latest_s) > 0:
            self._clock.shift(excess_s)
            at_s -= excess_s
        self.move_to(at_s)

    def note_giving_up(self, number: int) -> None:
        """Note that the run no longer waits for a call, which the saved run must have done too."""
        self._due_s.pop(number, None)
        for position, event in list(self._left.items()):
            if event.number != number:
                continue
            if event.kind == REPLY:
                self._run.diverge(f"the loop abandons call {number}, which the saved run did not")
                return
            del self._left[position]
        self._pass_events()
        self._note_progress()

    # -- events ------------------------------------------------------------------------------------

    @property
    def awaited(self) -> Event | None:
        """The first event of a call that is yet to recur."""
        return next(iter(self._left.values()), None)

    def _pass_events(self) -> None:
        """Count the events as delivered that lie behind the run."""
        end = next(iter(self._left), len(self._events))
        issued = self._journal.issued
        reached = bisect_left(self._issued, issued)
        while reached < end and self._issued[reached] == issued and self._was_last(reached, end):
            reached += 1
        self._run.pass_events(min(end, reached))

    def _was_last(self, position: int, end: int) -> bool:
        """Return whether an event of a call lies between this position and `end`."""
        return any(map(self._is_due, self._events[position:end]))

    def advance(self) -> None:
        """Take the next step of a run that is idle, or arrange to try again."""
        self.is_pacing = False
        head = self.awaited
        journal = self._journal
        if head is not None and head.issued <= journal.issued and self._run.has_pending(head):
            self._deliver_in_time(next(iter(self._left)))
        elif self._is_timer_before(self._horizon_s() + MIN_GAP_S) and not self._is_complete:
            self._fire_in_time()
        elif head is None and not journal.unreplayed and not self._awaits_abandoned_call:
            self._finish()
        else:
            self._wait()

    @property
    def _is_complete(self) -> bool:
        """Whether the run has got past all that its journal has."""
        has_more = self._left or self._journal.unreplayed or self._awaits_abandoned_call
        return not has_more and self.now_s() >= self._horizon_s()

    @property
    def _awaits_abandoned_call(self) -> bool:
        return self._run.awaits_abandoned_call and not self._run.has_loop_ended

    def _is_timer_before(self, at_s: float, margin_s: float = 0.0) -> bool:
        """Return whether the next timer is due by then. No limit expires that did not before."""
        timer = self._clock.next_timer()
        if timer is None or not timer.is_time_limit:
            return self._clock.next_deadline_s() <= at_s
        return timer.when() + margin_s <= at_s and timer.when() + 2 * MIN_GAP_S <= self._latest_s

    def _deliver_in_time(self, position: int) -> None:
        """Deliver an event once its time has come, but fire the timers before it first."""
        event = self._left[position]
        at_s = self._time_of(event)
        # One piece may stand for many, between which no timer has fired.
        is_merged = position > 0 and self._events[position - 1].key == event.key
        # The saved run may have set a limit slightly later than this one has.
        if not is_merged and self._is_timer_before(at_s - EPSILON_S, MIN_GAP_S):
            self._fire_in_time()
            return
        shown_s = (event.at_us + event.ahead_us) / 1e6
        wait_s = self._run.wait_s(shown_s)
        if not (self._run.catch_up.ignores_clocks or self._run.is_at_rest):
            # Its threads need that time too.
            wait_s = max(wait_s, min(at_s, self._latest_s) - self.now_s())
        if self._paces(wait_s):
            return
        del self._left[position]
        self._run.catch_up.skip_to(shown_s)
        self._pass_events()
        self._skip_to(at_s)
        if event.kind == REPLY:
            self._due_s.pop(event.number, None)
        self._note_progress()
        self._clock.show(event)
        self._run.deliver_saved(event.key)

    def _fire_in_time(self) -> None:
        at_s = self._clock.next_deadline_s()
        shown_s = at_s + self._clock.ahead_s
        self._limit_s = max(self._limit_s, at_s)
        wait_s = at_s - self.now_s() if at_s <= self._latest_s else self._run.wait_s(shown_s)
        if self._run.is_at_rest:
            wait_s = min(wait_s, self._run.wait_s(shown_s))
        if not self._paces(wait_s):
            # anyio sets its timer again if rounding has left the clock short of the deadline.
            catch_up = self._run.catch_up
            catch_up.skip_to(max(shown_s, catch_up.now_s()) + EPSILON_S)
            self._skip_to(at_s)
            self._clock.release_next_timer()

    def _paces(self, wait_s: float) -> bool:
        """Check again later, and return True, if this much real time has to pass first."""
        if wait_s <= TOLERANCE_S:
            return False
        self.is_pacing = True
        self._check_again(wait_s)
        catch_up = self._run.catch_up
        # The calls that are sent again have the true time.
        if self._clock.calls and catch_up.overlaps_calls and not catch_up.left_s:
            self._run.may_send.set()
        return True

    def _wait(self) -> None:
        """Let a run go on that has yet to do what the saved run did next, or else end it."""
        run = self._run
        head = self.awaited
        stalled_s = self._stalled_s
        gives_up = head is not None and head.kind == GIVEN_UP and head.issued <= run.journal.issued
        if gives_up and run.is_at_rest and not run.wait_s(self._horizon_s() + self._clock.ahead_s):
            # The timer of a thread's own event loop follows this clock.
            run.catch_up.skip_to(self._horizon_s() + self._clock.ahead_s)
            self.move_to(self._horizon_s())
        is_late = stalled_s >= self._logged_gap_s + SLACK_S
        is_working = run.is_working
        is_waking = run.jobs.has_threads and stalled_s < PATIENCE_S
        if is_waking or (is_working and not is_late):
            self._check_again(PACING_CHECK_S)
            return
        position = None if gives_up else self._first_possible()
        if position is not None:
            self._deliver_in_time(position)
            return
        # Other runs may now hold what it once got at once, so that wait does not count.
        is_queued = run.has_peers and not (is_working or gives_up or self._clock.calls)
        if self._limit_s < math.inf:
            self._watch.set(self.now_s())
        self._limit_s = math.inf
        self._latest_s = max(self.now_s(), self._horizon_s()) if is_queued else math.inf
        timer = self._next_poll() if is_queued else self._clock.next_timer()
        left_s = math.inf if timer is None else timer.when() - self._watch.read_s()
        if number := run.deliver_unsaved({event.key for event in self._left.values()}):
            self._note_unsaved(number)
        elif stalled_s >= SLACK_S and (mismatch := self._mismatch(is_late, is_working)):
            run.on_stall(mismatch)
        elif timer is None or left_s > TOLERANCE_S:
            if self._clock.calls and stalled_s >= PATIENCE_S and run.catch_up.overlaps_calls:
                run.may_send.set()  # Such a call may hold what the missing ones wait for.
            self._check_again(min(left_s, max(PATIENCE_S, stalled_s / 4)), is_polling=False)
        elif is_queued:
            self.move_to(0.0)
            self._clock.release(timer)
        else:
            self._fire_in_time()

    def _next_poll(self) -> Timer | None:
        """Return the first sleep, or the first limit that the saved run may have reached too."""
        timers = self._clock.timers.values()
        polls = (
            it for it in timers if not it.is_time_limit or it.when() < self._latest_s + SLACK_S
        )
        return min(polls, key=Timer.when, default=None)

    def _note_unsaved(self, number: int) -> None:
        """Record how long a call has taken whose outcome has no event, for the next replay."""
        entry = self._journal.entry(number)
        if (due_s := self._due_s.pop(number, None)) is not None and len(entry.times_ms) < 2:
            times_s = due_s - self._took_s(entry), min(due_s, self.now_s())
            self._journal.note_times(entry, *(at_s + self._clock.shift_s for at_s in times_s))
        self._note_progress()

    def _first_possible(self) -> int | None:
        """Return the position of the first event that the run can get out of its order."""
        for position, event in self._left.items():
            if self._run.has_pending(event):
                entry = self._journal.entry(event.number)
                # The reply of a session depends on the calls that it has had before.
                if entry.revision is None or not self._overtakes(entry):
                    return position
        return None

    def _overtakes(self, entry: Entry) -> bool:
        earlier = (it for it in self._journal.unclaimed() if it.number < entry.number)
        return any(it.server == entry.server and it.revision for it in earlier)

    def _mismatch(self, is_late: bool, is_working: bool) -> str:
        """Return why a run that has stalled cannot continue from its journal, or ""."""
        run = self._run
        if self._new_call:
            return self._new_call
        if is_working:
            return ""
        head = self.awaited
        if is_late and (self._awaits_abandoned_call or (head and head.kind == GIVEN_UP)):
            return "the loop waits for a call that the saved run had abandoned"
        sleeps = any(not timer.is_time_limit for timer in self._clock.timers.values())
        may_wake = not is_late and (sleeps or run.jobs.has_threads)
        is_out_of_order = any(map(run.has_pending, self._left.values()))
        if is_out_of_order or not (may_wake or run.has_peers):
            count = len(self._journal.unclaimed())
            return f"the loop is idle, but has not repeated {count} recorded calls"
        return ""

    @property
    def _stalled_s(self) -> float:
        return self._clock.holds.open.read_s() - self._progress_s

    def _check_again(self, delay_s: float, *, is_polling: bool = True) -> None:
        self.stop()
        if is_polling and not self._run.is_at_rest:
            delay_s = min(delay_s, PACING_CHECK_S, max(FIRST_CHECK_S, self._stalled_s))
        loop = self._run.loop
        self._next_check = loop.real_call_at(loop.real_time() + delay_s, self._run.mark_active)

    def _finish(self) -> None:
        self._continue_from(self._events[-1] if self._events else None)
        self._run.pass_events(len(self._events))
        self._run.finish_replay()

    def stop(self) -> None:
        if self._next_check is not None:
            self._next_check.cancel()
            self._next_check = None
