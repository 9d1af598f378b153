"""Replays a run whose events cannot recur in order, because it waits for other runs.

Rollouts that share a semaphore, a pool or a polled flag wait at other points after a restore than
before it. Such a replay is one more valid execution of the loop: each call gets the recorded reply
to the same request, and counts no longer than it did towards time limits. On the clocks that the
run reads, each reply comes no earlier than it did, so they catch up with the true time.
"""

from __future__ import annotations

import asyncio
import math
from bisect import bisect_left
from collections.abc import Collection, Sequence
from contextvars import ContextVar

from msgspec import structs

from quiesce.replay.run_clock import RunClock, Timer
from quiesce.storage.journal.journal import (
    REPLY,
    TIMER,
    Entry,
    Event,
    Journal,
    Reads,
    ReplayMismatch,
)

Key = tuple[str, int]  # as `Event.key`
SLACK_US = 10_000  # Rounding and stepped clocks can make a timer due just after its event.
NUDGE_US = 200  # how far a timer that fires early advances a clock that is held back
MAX_NUDGES = 500
# During a replay, the number of the current task's last call.
LAST_CALL = ContextVar("quiesce_last_call", default=0)


class UnorderedReplay:
    """Matches the rest of a journal to a run's calls by content, and chooses the run's events.

    Args:
        awaited: A live view of the numbers of the calls that the loop waits for.
    """

    def __init__(self, journal: Journal, clock: RunClock, awaited: Collection[int]) -> None:
        self._journal = journal
        self._clock = clock
        self._awaited = awaited
        self._events = journal.record().events
        # The saved events that may still recur, by their position in the journal.
        self._left = dict(list(enumerate(self._events))[journal.delivered :])
        # This run's events, and for each how many saved events were behind it by then.
        self._delivered = list(self._events[: journal.delivered])
        self._passed = list(range(1, journal.delivered + 1))
        self._last_call = journal.issued
        self._is_reordered = False
        self._took_us: dict[int, int] = {}
        replies = (event for event in self._events if event.kind == REPLY)
        self._shown_us = {event.key: event.at_us + event.ahead_us for event in replies}
        # When each call ends at the latest.
        self._due_us = dict.fromkeys(awaited, clock.elapsed_us())
        self._real_deadlines_s: dict[int, float] = {}  # by timer
        self._fired_early_s = -math.inf  # when the last such timer was set for
        self._last_early_timer = 0  # the newest timer at that point
        self._nudges = 0
        self._answered = {entry.number for entry in journal.record().entries if entry.outcome}
        # For a saved reply, the calls that the loop made before its next event.
        self._reactions: dict[int, range] = {}
        issued = [event.issued for event in self._events] + [journal.issued + journal.unreplayed]
        began_us: list[int] = []
        for position, event in enumerate(self._events):
            began_us += [self._before_us(position)] * (event.issued - len(began_us))
            if event.kind == REPLY:
                self._took_us[event.number] = event.at_us - began_us[event.number - 1]
                self._due_us[event.number] = event.at_us
                self._reactions[event.number] = range(event.issued + 1, issued[position + 1] + 1)

    def _before_us(self, position: int) -> int:
        """Return the saved run's time when it began to wait for this event."""
        return (self._events[position - 1] if position else self._journal.beginning).at_us

    # -- calls ---------------------------------------------------------------------------------

    def number_for(self, kind: Sequence[str], *, is_concurrent: bool) -> int | None:
        """Return the number of a call, or None if it has to be the next one in the journal.

        Only a run with several tasks or threads can reorder its calls, or make a new one early.

        Raises:
            ReplayMismatch: It is unclear which of several saved tool calls this one repeats.
        """
        journal = self._journal
        equal = self._of_this_task([entry for entry in journal.unclaimed() if entry.is_kind(*kind)])
        number = equal[0].number if equal else journal.issued + journal.unreplayed + 1
        if number != journal.issued + 1:
            if not is_concurrent:
                return None
            self._is_reordered = True
        if self._is_reordered and len(equal) > 1 and equal[0].call is None:
            raise ReplayMismatch(
                f"the loop makes its calls in another order, and call {number} cannot be told "
                f"from call {equal[1].number}"
            )
        self._last_call = max(self._last_call, number)
        self._due_us[number] = self._clock.elapsed_us() + self._took_us.get(number, 0)
        return number

    def _of_this_task(self, equal: list[Entry]) -> list[Entry]:
        """Return those of some equal saved calls that can follow the current task's last call."""
        last = LAST_CALL.get()
        if not last or self._journal.entry(last).abandoned:
            return equal
        if last not in self._answered:
            return []  # The saved task got no further, so these calls are its siblings'.
        # A save during an unordered replay has its new replies, but not their events.
        reactions = self._reactions.get(last, range(last, last))
        later = [entry for entry in equal if entry.call or entry.number >= reactions.start]
        if self._delivered[-1].key != (REPLY, last):
            return later
        return [entry for entry in later if entry.number in reactions] or later

    def _awaited_calls(self) -> list[Entry]:
        return [self._journal.entry(number) for number in self._awaited]

    @property
    def awaits_abandoned_call(self) -> bool:
        return any(entry.abandoned for entry in self._awaited_calls())

    @property
    def awaits_open_call(self) -> bool:
        return any(not (entry.outcome or entry.abandoned) for entry in self._awaited_calls())

    @property
    def is_complete(self) -> bool:
        """Whether the loop has repeated every saved call, and seen it end as it did."""
        owes_reply = any(event.kind == REPLY for event in self._left.values())
        return not (self._journal.unreplayed or owes_reply or self.awaits_abandoned_call)

    @property
    def is_out_of_time(self) -> bool:
        """Whether the loop waits for a later time, at the expense of one of its time limits."""
        timers = self._clock.timers.values()
        has_limit = any(timer.is_time_limit for timer in timers)
        return has_limit and not self._awaited and any(map(self._is_set_again, timers))

    def _is_set_again(self, timer: Timer) -> bool:
        """Return whether the loop insists on the time of a timer that has fired early.

        A rate limiter does, whereas the next timer of a poll moves with the clock.
        """
        is_new = timer.number > self._last_early_timer
        return is_new and abs(timer.when() - self._fired_early_s) * 1e6 < NUDGE_US / 4

    def record(self, event: Event) -> None:
        timer = self._clock.timers.get(event.number) if event.kind == TIMER else None
        is_nudge = event.at_us == self._clock.elapsed_us() + NUDGE_US
        if timer is not None and is_nudge:
            self._nudges += 1
            self._fired_early_s = timer.when()
            self._last_early_timer = max(self._clock.timers)
        self._delivered.append(event)
        self._passed.append(self._journal.delivered)

    def finish(self) -> None:
        """Replace the journal's events with this run's, so that all its times are on one clock."""

        def renumber(old: int) -> int:
            if old > len(self._events):
                return old - len(self._events) + len(self._delivered)
            return min(bisect_left([0, *self._passed], old), len(self._delivered))

        self._journal.reads = dict.fromkeys(self._journal.reads, Reads())
        self._journal.replace_events(self._delivered, renumber)

    # -- events --------------------------------------------------------------------------------

    def next_event(self, arrived: Sequence[Key], *, has_busy_threads: bool) -> Event | None:
        """Return the oldest saved event that can recur now, or else one that has `arrived`."""
        issued = self._journal.issued
        for position, saved in list(self._left.items()):
            if saved.kind != REPLY and saved.issued < issued:
                del self._left[position]  # The loop got past this point without waiting.
            elif saved.issued > issued and has_busy_threads:
                break  # A thread may be about to make the missing call.
            elif (event := self._recurrence(position, arrived)) is not None:
                del self._left[position]
                self._journal.delivered = next(iter(self._left), len(self._events))
                return event
        for kind, number in arrived if not self.is_complete else ():
            if kind != REPLY or number not in self._took_us:
                return self._event(kind, number, 0)
        return None

    def _recurrence(self, position: int, arrived: Sequence[Key]) -> Event | None:
        """Return this run's counterpart of a saved event, or None if it has none yet."""
        saved = self._events[position]
        if saved.kind == REPLY:
            due_us = self._due_us[saved.number]
            return self._event(*saved.key, due_us) if saved.key in arrived else None
        if saved.issued > self._journal.issued:
            return None
        at_us = self._clock.elapsed_us() + saved.at_us - self._before_us(position)
        if saved.kind != TIMER:
            event = structs.replace(self._event(*saved.key, at_us), size=saved.size)
            return event if saved.key in arrived else None
        timer = min(self._clock.timers.values(), key=Timer.when, default=None)
        if timer is not None and (is_due(timer, at_us) or self.awaits_abandoned_call):
            return self._event(TIMER, timer.number, at_us)
        return None

    def next_sleep(self, real_s: float) -> tuple[float, Event] | None:
        """Return when, in real time, a timer that the saved run lacked should fire, and its event.

        A loop that polls needs those. Its time limits do not run, and its clock stays within the
        saved run's, because it is waiting only in order to catch up. Only a loop that insists on a
        later time gets there.
        """
        now_us = self._clock.elapsed_us()
        timers = {
            number: timer
            for number, timer in self._clock.timers.items()
            if self.awaits_abandoned_call or not _is_timeout_block(timer)
        }
        for number, timer in timers.items() if not self._awaited else ():
            if self._is_set_again(timer):  # Its time has already been waited for.
                self._nudges = 0
                return real_s, self._event_at(TIMER, number, int(timer.when() * 1e6) + 1)
        self._real_deadlines_s = deadlines_s = {
            number: self._real_deadlines_s.get(number, real_s + timer.when() - now_us / 1e6)
            for number, timer in timers.items()
        }
        if not timers:
            return None
        number = min(timers, key=deadlines_s.__getitem__)
        at_us = min(int(timers[number].when() * 1e6) + 1, self._before_us(len(self._events)))
        event = self._event(TIMER, number, at_us)
        if event.at_us == now_us and not self._awaited and self._nudges < MAX_NUDGES:
            event = self._event_at(TIMER, number, now_us + NUDGE_US)
        return deadlines_s[number], event

    def _event(self, kind: str, number: int, at_us: int) -> Event:
        """Return an event as close to this time as the calls in flight allow."""
        now_us = self._clock.elapsed_us()
        limits_us = [self._due_us[e.number] for e in self._awaited_calls() if not e.abandoned]
        if self._last_call > self._journal.issued:
            limits_us.append(now_us)  # A journal cannot say that a call began after a later one.
        return self._event_at(kind, number, min([at_us, *limits_us]))

    def _event_at(self, kind: str, number: int, at_us: int) -> Event:
        now_us, wall_us = self._clock.now()
        at_us = max(now_us, at_us)
        wall_us += at_us - now_us
        ahead_us = max(self._clock.ahead_us, self._shown_us.get((kind, number), 0) - at_us)
        return Event(kind, number, self._last_call, at_us, wall_us, ahead_us)


def is_due(timer: Timer, at_us: int) -> bool:
    return timer.earliest_s * 1e6 <= at_us + SLACK_US


def _is_timeout_block(timer: Timer) -> bool:
    """Return whether this is `asyncio.timeout`. Loops also use the other limits to poll."""
    callback = timer._callback  # type: ignore[attr-defined]
    return isinstance(getattr(callback, "__self__", None), asyncio.Timeout)
