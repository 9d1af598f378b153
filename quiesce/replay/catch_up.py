"""Brings the clocks of a restored run from the past to the true time.

They begin behind by the time for which the saved run was at rest, and skip that time as the run
repeats its calls. All other time really passes again. So durations are right, downtime counts in
none of them, and the first new request has the true time.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from time import time_ns  # the real one: patches leave this package alone
from types import FrameType

from quiesce.replay.user_code import is_users
from quiesce.storage.journal.journal import Beginning, Record

# A run that is this far behind its journal when it goes live starts over.
SLACK_S = 2.0
SLACK_SHARE = 0.1
TOLERANCE_S = 0.005  # A shorter wait is not worth a timer.


class CatchUpClock:
    """The time that a run's code reads, counted like that of its journal. Any thread may read it.

    Attributes:
        is_active: Whether the run has yet to get its first new outcome, or keeps an earlier date.
        keeps_date: Whether its clocks continue from those of its journal, and never catch up.
        overlaps_calls: Whether unfinished calls are sent again while saved time still passes.
        lag_ns: How far its monotonic clocks are behind.
        wall_lag_ns: The same for its calendar.
        left_s: How much time it may still skip.
        is_observed: Whether the user's code has read a clock while this was active.
    """

    is_active = False
    lag_ns = wall_lag_ns = 0
    left_s = 0.0
    is_observed = False
    keeps_date = False
    overlaps_calls = True
    _slack_s = SLACK_S
    _logged_s = math.inf
    _held_before_s = 0.0

    def __init__(
        self, beginning: Beginning, real_s: Callable[[], float], held_s: Callable[[], float]
    ) -> None:
        self._beginning = beginning
        self._real_s = real_s
        self._held_s = held_s
        self._began_s = real_s()
        self._offset_s = self._began_s - beginning.at_us / 1e6

    def plan(self, skippable_s: float, logged_s: float) -> None:
        """Let the run skip this much of its logged time. With `math.inf`, no clock shows that."""
        self.is_active = True
        self.left_s = skippable_s
        self._slack_s = SLACK_S + SLACK_SHARE * logged_s
        self._logged_s = logged_s

    def keep_date(self) -> None:
        """Let the run begin at the date of its journal and never catch up, as a fork does."""
        self.is_active = self.keeps_date = True
        self.left_s = math.inf

    def keep_pace(self) -> None:
        """Skip nothing, unless the run was to skip everything. Call this before `begin`."""
        if self.left_s < math.inf:
            self.left_s = 0.0

    def begin(self) -> None:
        """Start the clocks, because the run's code is about to start."""
        self._began_s = self._real_s()
        self._held_before_s = self._held_s()
        self._offset_s = self._began_s - self._beginning.at_us / 1e6
        if self.keeps_date:
            self.lag_ns = round(self._offset_s * 1e9)
            self.wall_lag_ns = time_ns() - self._beginning.wall_us * 1000
        elif self.left_s < math.inf:
            self.lag_ns = self.wall_lag_ns = round(self.left_s * 1e9)

    def now_s(self) -> float:
        return self._real_s() - self._offset_s

    def note_reading(self, reader: FrameType) -> None:
        self.is_observed = self.is_observed or is_users(reader)

    @property
    def ignores_clocks(self) -> bool:
        return self.left_s == math.inf and not self.keeps_date

    def wait_s(self, at_s: float, *, is_at_rest: bool) -> float:
        """Return how much real time has to pass before the clocks can show this time."""
        wait_s = at_s - self.now_s() - (self.left_s if is_at_rest or self.ignores_clocks else 0.0)
        return wait_s if wait_s > TOLERANCE_S else 0.0

    def skip_to(self, at_s: float) -> None:
        """Move the clocks towards this time, but never beyond the true one."""
        if self.left_s and (skip_s := min(self.left_s, at_s - self.now_s())) > 0:
            self._offset_s -= skip_s
            if self.keeps_date or self.left_s < math.inf:
                self._take_off(skip_s)

    def continue_from(self, at_s: float) -> None:
        """Let the present count as this time of the journal, if that is later."""
        self._offset_s -= max(0.0, at_s - self.now_s())
        # The time that it has not needed may have been at rest, and then it is left over.
        logged_left_s = self._beginning.at_us / 1e6 + self._logged_s - at_s
        if not self.is_observed and logged_left_s < self.left_s < math.inf:
            self._take_off(self.left_s - max(0.0, logged_left_s))

    def _take_off(self, skip_s: float) -> None:
        self.left_s -= skip_s
        self.lag_ns -= round(skip_s * 1e9)
        self.wall_lag_ns -= round(skip_s * 1e9)

    @property
    def is_late(self) -> bool:
        """Whether going live now would give the run a wrong duration, or a request a stale time."""
        # What it has lost by being slow matters only if it measures time. Any clock shows a hold.
        held_s = self._held_s() - self._held_before_s
        excused_s = held_s if self.is_observed else self._real_s() - self._began_s
        return self._slack_s < self.left_s - excused_s < math.inf

    def excuse(self) -> None:
        """Accept any lag at the first new request, because nothing has read the clocks."""
        self._slack_s = math.inf

    def go_live(self) -> None:
        """Show the true time from now on, because the run sends a new request."""
        if self.left_s < math.inf:
            self._offset_s -= self.left_s
            self.left_s = 0.0
            self.lag_ns = self.wall_lag_ns = 0

    def finish(self) -> None:
        """Stop following the run's readings, unless it keeps its date."""
        self.go_live()
        self.is_active = self.keeps_date


def logged_s(record: Record) -> float:
    """Return how much time a journal covers."""
    ended_ms = max((at_ms for entry in record.entries for at_ms in entry.times_ms), default=0)
    if not record.events:
        return ended_ms / 1e3
    last = record.events[-1]
    return (max(last.at_us - record.beginning.at_us, ended_ms * 1000) + last.ahead_us) / 1e6


def skippable_in_replay_s(record: Record) -> float:
    """Return the time at rest that precedes the first call which has to be sent again."""
    until_s = logged_s(record)
    if open_calls := [e.number for e in record.entries if not (e.outcome or e.abandoned)]:
        before = (e.at_us + e.ahead_us for e in record.events if e.issued < open_calls[0])
        until_s = (max(before, default=record.beginning.at_us) - record.beginning.at_us) / 1e6
    return max(0.0, until_s - record.worked_ms / 1e3)


def skippable_in_rerun_s(record: Record) -> float:
    """Return the same for a rerun, which skips only the time of its saved outcomes."""
    open_calls = (e for e in record.entries if not (e.outcome or e.abandoned))
    until_ms = min((e.times_ms[0] for e in open_calls), default=math.inf)
    if own_calls := record.entries[record.ids.since :]:  # The last rerun may not have caught up.
        until_ms = min(until_ms, max(e.times_ms[-1] for e in own_calls))
    spans = (e.times_ms for e in record.entries if e.outcome and not e.abandoned)
    skippable_ms = reached_ms = 0.0
    for span_ms in sorted(spans):
        ended_ms = min(span_ms[-1], until_ms)
        skippable_ms += max(0.0, ended_ms - max(span_ms[0], reached_ms))
        reached_ms = max(reached_ms, ended_ms)
    return max(0.0, min(skippable_ms / 1e3, logged_s(record) - record.worked_ms / 1e3))
