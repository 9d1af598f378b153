"""The recorded clock of a replayed tool's session.

It runs in real time, and is set when a request or an event begins. A span is the time from one of
those to the next. Each reading is recorded under its span and its place in the code. A replay that
reads the clock elsewhere, as when it fills a cache, measures anew there, and so never takes the
readings of one measurement for another's.
"""

from __future__ import annotations

import zlib
from collections.abc import Callable
from itertools import islice
from types import FrameType
from typing import Literal

from attrs import evolve
from msgspec import Struct

from quiesce.replay.user_code import OWN_PACKAGE, package_of
from quiesce.storage.journal.journal import Beginning, Reads
from quiesce.storage.journal.readings import (
    Reading,
    ReadingsWriter,
    readings_before,
    readings_in,
)
from quiesce.storage.upgrade.replays import SteppedClock

ClockKind = Literal["active", "real"]
Source = Callable[[], int]  # returns a monotonic time, in nanoseconds
# A session may record this many readings at once, and gets some back with each call.
MAX_READINGS = 50_000
READINGS_PER_CALL = 2_000
_PLACES: dict[object, str] = {}


class ReadingCount(Struct, gc=False):
    """How many of a session's readings count against its limit."""

    made: int = 0

    @property
    def is_over_limit(self) -> bool:
        return self.made > MAX_READINGS

    def note_call(self) -> None:
        if not self.is_over_limit:
            self.made = max(0, self.made - READINGS_PER_CALL)


class ThreadClock:
    """A clock that repeats the readings in `saved`, and records all others.

    Attributes:
        span_us: The monotonic time at which the current span began.
        last_ns: The latest reading, or the start of the span if that is later.
        epoch_ns: What turns a monotonic time into a wall-clock time.
    """

    def __init__(
        self, beginning: Beginning, source: Source, saved: Reads, count: ReadingCount
    ) -> None:
        self.count = count
        self.span_us = beginning.at_us
        self.epoch_ns = (beginning.wall_us - beginning.at_us) * 1000
        self._source = source
        self._old = SteppedClock(beginning, saved) if saved.looks else None
        self._new: list[Reading] = []
        self.repeat(saved)
        self.last_ns = beginning.at_us * 1000
        self._offset_ns = self.last_ns - source()

    def repeat(self, saved: Reads) -> None:
        """Replace the record, whose readings are then due from the start of the current span."""
        readings = list(readings_in(saved.readings))
        self._record = saved
        self._writer = ReadingsWriter(readings)
        self._new.clear()
        self._saved: dict[int, dict[str, list[int]]] = {}
        for span_us, place, at_ns in readings:
            self._saved.setdefault(span_us, {}).setdefault(place, []).append(at_ns)
        self._enter_span(self.span_us)

    def record(self) -> Reads:
        """Return what a replay needs. Another thread may be reading the clock."""
        new = self._new[:]
        del self._new[: len(new)]
        if self.count.is_over_limit:
            self._writer = ReadingsWriter()
        else:
            self._writer.extend(new)
        if self._record.readings != self._writer.text:
            self._record = evolve(self._record, readings=self._writer.text)
        return self._record

    def end_replay(self, span_us: int) -> None:
        """Drop the saved readings that follow the span at which the run has left its journal."""
        if self._old is not None:
            self._record = evolve(self._record, looks=self._old.reads)
            self._old = None
        if self._saved and max(self._saved) > span_us:
            reached = readings_before(self._writer.text, span_us + 1)
            self._writer = ReadingsWriter(readings_in(reached))
        self._saved = {}

    # -- reading -------------------------------------------------------------------------------

    def read_ns(self, reader: FrameType) -> int:
        """Return the monotonic time to the code in this frame."""
        if (old := self._old) is not None and old.reads < self._record.looks:
            return self._show(old.read())
        place = "" if self.count.made > MAX_READINGS else _place_of(reader)
        if place and self._due and (saved_ns := self._take_saved(place)) is not None:
            return self._set(saved_ns)
        at_ns = self._source() + self._offset_ns
        if at_ns <= self.last_ns:  # A simulated clock stands still, but a busy loop has to end.
            at_ns = self.last_ns + 1000
        self.last_ns = at_ns
        if place:
            self.count.made += 1
            self._new.append((self.span_us, place, at_ns))
        return at_ns

    def read_wall_ns(self, reader: FrameType) -> int:
        return self.read_ns(reader) + self.epoch_ns

    def _take_saved(self, place: str) -> int | None:
        due = self._due
        if place not in due:
            # If these functions were edited, their places are matched in the order of first use.
            names, layout, _ = place.split(".")
            edited = (
                old for old in list(due) if old.startswith(names) and f".{layout}." not in old
            )
            due[place] = due.pop(next(edited, ""), iter(()))
        return next(due[place], None)

    # -- setting -------------------------------------------------------------------------------

    def begin_span(self, at_us: int, wall_us: int) -> None:
        """Set the clock to the time of a recorded event."""
        if self._old is not None:
            self._old.set(at_us, wall_us)
        self.epoch_ns = (wall_us - at_us) * 1000
        self._enter_span(at_us)
        self._set(at_us * 1000)

    def _enter_span(self, span_us: int) -> None:
        self.span_us = span_us
        self._due = {place: iter(times) for place, times in self._saved.get(span_us, {}).items()}

    def _set(self, at_ns: int) -> int:
        self.last_ns = at_ns
        self._offset_ns = at_ns - self._source()
        return at_ns

    def _show(self, old: SteppedClock) -> int:
        self.epoch_ns = (old.wall_us - old.at_us) * 1000
        return self._set(old.at_us * 1000)


def _place_of(reader: FrameType) -> str:
    """Name a frame and its two callers by digests of their functions, layouts and positions."""
    caller = reader.f_back or reader
    outer = caller.f_back or caller
    # `f_code` would cost an audit event for each frame.
    key = (
        reader.f_globals.get("__name__"),
        reader.f_lineno,
        reader.f_lasti,
        caller.f_lineno,
        caller.f_lasti,
        outer.f_lasti,
    )
    place = _PLACES.get(key)
    if place is None:
        # A replay reaches the agent through other frames of the event loop and of quiesce.
        ours = (OWN_PACKAGE, "asyncio")
        frames = [each for each in (reader, caller, outer) if package_of(each) not in ours]
        facts = (
            [each.f_code.co_name for each in frames],
            [each.f_code.co_linetable for each in frames],
            [_position_of(each) for each in frames],
        )
        place = ".".join(f"{zlib.crc32(repr(each).encode()) & 0xFFFFF:05x}" for each in facts)
        _PLACES[key] = place
    return place


def _position_of(frame: FrameType) -> tuple[int | None, ...]:
    """Return a call's line within its function, and its columns. `f_lasti` changes in hot code."""
    line, _, *columns = next(islice(frame.f_code.co_positions(), frame.f_lasti // 2, None))
    return (line or 0) - frame.f_code.co_firstlineno, *columns
