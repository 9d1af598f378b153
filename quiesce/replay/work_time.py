"""Measures a rollout's time as it would have passed without quiesce.

A call that begins at time t, and on which its server works for d seconds, ends at t + d, however
long quiesce has delayed it. A rollout's clock never runs ahead of any of its open calls. While it
has none, the clock follows real time, except during holds. `RunClock` adds the rollout's own work.
"""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import math
from collections.abc import Awaitable, Callable, Iterator, Mapping
from contextvars import Context
from functools import partial
from types import FrameType
from typing import NamedTuple, Protocol

from quiesce.participants.local.references import thread_frames

EPSILON_S = 1e-6
POLL_S = 0.25  # between two checks of a call that makes no progress
LONG_HOLD_S = 1.0
SAMPLED_CALLS = 16
STALL_SAMPLE = 2  # This many of the oldest and of the newest model calls show a stall.


def real_time_s(loop: asyncio.AbstractEventLoop) -> float:
    """Return the event loop's own time, even to the code of a run."""
    real_time: Callable[[], float] = getattr(loop, "real_time", loop.time)
    return real_time()


class Work(NamedTuple):
    """For how long a server has worked on a call, and for how much of that it has sent nothing."""

    worked_s: float
    silent_s: float


class Stopwatch:
    """Follows the clock `source` while it is running."""

    __slots__ = ("_source", "_state", "is_running")

    def __init__(self, source: Callable[[], float], at_s: float = 0.0) -> None:
        self._source = source
        # Threads read this, so the reading and the time of the last start change together.
        self._state: tuple[float, float | None] = (at_s, None)
        self.is_running = False

    def read_s(self) -> float:
        at_s, since_s = self._state
        return at_s if since_s is None else at_s + (self._source() - since_s)

    def set(self, at_s: float) -> None:
        self._state = (at_s, self._source() if self.is_running else None)

    def run_if(self, runs: bool) -> None:
        if runs != self.is_running:
            self._state = (self.read_s(), self._source() if runs else None)
            self.is_running = runs


class Waiter(Protocol):
    """The clock of a run that may poll for another run, or wait for it in a thread."""

    def is_waiting(self, frames: Mapping[int, FrameType]) -> bool:
        """Return whether it seems to wait now, given the innermost frame of each thread."""

    def skip_stall(self, stall_s: float) -> None:
        """Take back a time in which no model call has made progress."""

    def on_peers_delayed(self, frames: Mapping[int, FrameType]) -> None:
        """React to a growth of `HoldTimes.delayed_s`."""


class HoldTimes:
    """A server's time outside its holds. All runs share it, so that a hold visits none of them.

    Attributes:
        open: Runs while the gate is open.
        delivering: Runs while no replies are held, which includes a drain that waits for calls.
        waiting: The functions to call once, when the hold ends.
        released_s: The real time at which the last hold ended.
        calls: The open calls of all runs, oldest first.
        delayed_s: For how long, outside holds, quiesce is known to have delayed any call.
        waiters: The clocks of the runs that have slept or used threads.
    """

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self.real_s = partial(real_time_s, loop)
        self.open = Stopwatch(self.real_s)
        self.delivering = Stopwatch(self.real_s)
        self.waiting: dict[Callable[[], None], None] = {}
        self.calls: dict[OpenCall, None] = {}
        self.released_s = -math.inf
        self.delayed_s = 0.0
        self.waiters: dict[Waiter, None] = {}
        self._announced_s = 0.0  # the part of `delayed_s` that the waiters know of
        self._watching: asyncio.Task[None] | None = None
        self._delayed_until_s = 0.0
        self._held_since_s = 0.0
        self._loop = loop
        self._working: dict[Callable[[Mapping[int, FrameType]], bool], None] = {}
        self.follow(closed=False, holds_replies=False)

    def follow(self, *, closed: bool, holds_replies: bool) -> None:
        """Adopt the gate's new state."""
        if holds_replies and self.delivering.is_running:
            self._held_since_s = self.real_s()
        if not (closed or self.open.is_running):
            self.released_s = self.real_s()
        self.open.run_if(not closed)
        self.delivering.run_if(not holds_replies)
        if not closed:
            for wake in self.waiting:
                wake()
            self.waiting.clear()

    def keep_sampling(self, sample: Callable[[Mapping[int, FrameType]], bool]) -> None:
        """Call `sample` with the frames of all threads every `POLL_S`, until it returns False."""
        if not self._working:
            Context().run(self._loop.call_later, POLL_S, self._sample_work)
        self._working[sample] = None

    def _sample_work(self) -> None:
        with thread_frames() as frames:
            ended = [sample for sample in list(self._working) if not sample(frames)]
        for sample in ended:
            del self._working[sample]
        if self._working:
            self._loop.call_later(POLL_S, self._sample_work)

    def note_delay(self, call: OpenCall) -> None:
        """Add a call's new delay to `delayed_s`, which never grows faster than time passes."""
        now_s = self.open.read_s()
        delay_s = now_s - call.opened_s - (call.confirmed_s - call.began_s)
        if delay_s >= POLL_S:
            call.opened_s += delay_s
            self.delayed_s += min(delay_s, now_s - self._delayed_until_s)
            self._delayed_until_s = now_s
        if self.waiters and self.delayed_s - self._announced_s >= POLL_S:
            self._announced_s = self.delayed_s
            with thread_frames() as frames:
                for waiter in list(self.waiters):
                    waiter.on_peers_delayed(frames)

    def watch_for_stalls(self) -> None:
        """Stop the clocks of waiting runs whenever quiesce delays all model calls."""
        if self.waiters and self.calls and (self._watching is None or self._watching.done()):
            self._watching = asyncio.create_task(self._watch(), context=Context())

    async def _watch(self) -> None:
        while self.waiters and self.calls:
            since_s = self.open.read_s()
            before_s = {call: call.confirmed_s for call in self._sample()}
            await asyncio.sleep(POLL_S)
            if not (before_s and self.open.is_running and self._waiting_now()):
                continue
            await asyncio.wait([call.confirm() for call in before_s], timeout=POLL_S)
            if not any(
                call.is_finished or call.confirmed_s > at_s + POLL_S / 2
                for call, at_s in before_s.items()
            ):
                for waiter in self._waiting_now():
                    waiter.skip_stall(self.open.read_s() - since_s)

    def _sample(self) -> list[OpenCall]:
        calls = [call for call in self.calls if call.has_reports and not call.is_finished]
        return calls[:STALL_SAMPLE] + calls[-STALL_SAMPLE:]

    def _waiting_now(self) -> list[Waiter]:
        with thread_frames() as frames:
            return [waiter for waiter in self.waiters if waiter.is_waiting(frames)]

    async def find_delays(self) -> None:
        """Note the delays of the oldest open calls, which are the likeliest to have any."""
        oldest = list(itertools.islice(self.calls, SAMPLED_CALLS))
        if oldest:
            await asyncio.wait([call.confirm() for call in oldest])
        for call in oldest:
            if call in self.calls:
                self.note_delay(call)

    def read_held_s(self) -> float:
        """Read a clock that advances only during holds."""
        return self.real_s() - self.open.read_s()

    def held_s(self) -> float:
        """Return for how long the current hold has held replies, or 0 if there is none."""
        return 0.0 if self.delivering.is_running else self.real_s() - self._held_since_s


class OpenCall:
    """The time that a call has used, from when the agent makes it until it gets the outcome.

    Only the last try counts. While that is in flight, its time is an estimate that leaves out
    holds. If the server can report its work, nothing times out on that estimate alone.
    """

    def __init__(self, began_s: float, holds: HoldTimes, on_change: Callable[[], None]) -> None:
        self.began_s = began_s
        self.opened_s = holds.open.read_s()  # plus the delays that `holds` has noted
        self.is_finished = False
        self.has_reports = False
        self.is_read_live = False  # whether its agent gets each piece as it arrives
        self.awaits_reader = False
        self.saved_until_s = math.inf  # If it is a saved one, it delivers nothing before this time.
        self.last_try = Work(0.0, 0.0)
        self._holds = holds
        self._on_change = on_change
        self._watch = Stopwatch(holds.delivering.read_s)
        self._sent_s = 0.0
        self._received_s = 0.0  # on `_watch`
        self._max_s = math.inf  # where `held_at` has stopped it
        self._head_s = 0.0  # the silence before the response's headers
        self._reported = Work(0.0, 0.0)
        self._query: Callable[[], Awaitable[Work | None]] | None = None
        self._querying: asyncio.Task[None] | None = None

    @property
    def is_running(self) -> bool:
        is_counting = self._watch.is_running and self._max_s == math.inf
        return is_counting and self._holds.delivering.is_running

    @property
    def at_s(self) -> float:
        """The estimate of how far the call has come, on the rollout's clock."""
        return self.began_s + min(self._max_s, self._watch.read_s())

    @property
    def confirmed_s(self) -> float:
        """How far the call is known to have come."""
        return self.at_s if self._query is None else self.began_s + self._reported.worked_s

    @property
    def estimate(self) -> Work:
        worked_s = self._watch.read_s()
        return Work(worked_s, 0.0 if self.awaits_reader else worked_s - self._received_s)

    def is_silent_for(self, limit_s: float) -> bool:
        """Return whether the server is known to have worked this long without sending anything."""
        work = self.estimate if self._query is None else self._reported
        return work.silent_s >= limit_s - EPSILON_S

    def begin_try(self, query: Callable[[], Awaitable[Work | None]] | None = None) -> None:
        """Start counting. `query` returns the server's report, or None if it makes none."""
        if not self.is_finished:
            self._query = query
            self.has_reports = query is not None
            self.awaits_reader = False
            self._head_s = 0.0
            self._sent_s = self._holds.real_s()
            self._adopt(Work(0.0, 0.0))
            self._watch.run_if(True)
            self._on_change()

    def confirm_with(self, query: Callable[[], Awaitable[Work | None]]) -> None:
        """Let nothing time out during this try before `query` has confirmed the estimate."""
        if not self.is_finished:
            self._query = query

    def wait_for_reader(self) -> None:
        """Let the call's time run on by itself, because its server now waits for the agent."""
        self.awaits_reader = True
        self._query = None
        self._on_change()

    def begin_at(self, at_s: float) -> None:
        """Stop counting a wait that is charged, and let the call itself begin at this time."""
        self.end_try()
        self.opened_s += at_s - self.began_s
        self.began_s = at_s

    def expect_saved(self, at_s: float) -> None:
        """Note when the next piece or the outcome of this saved call is due."""
        self.saved_until_s = at_s
        self._on_change()

    def continue_at(self, at_s: float) -> None:
        """Count the try in flight as having come this far on the rollout's clock."""
        self._watch.set(max(self._watch.read_s(), at_s - self.began_s))

    def take_back(self, stall_s: float) -> None:
        """Leave a stall of this process out of the estimate for the try in flight."""
        if self.is_running:
            self._watch.set(max(self._received_s, self._watch.read_s() - stall_s))

    def mark_head_received(self) -> None:
        """Note that the response's headers have arrived."""
        self._head_s = self._final_estimate().silent_s
        self._received_s = self._watch.read_s()

    def mark_received(self) -> None:
        """Note that a part of the response's body has arrived."""
        self._received_s = self._watch.read_s()

    @contextlib.contextmanager
    def held_at(self, worked_s: float) -> Iterator[None]:
        """Keep the rollout's clock at this point of the call, where it may turn out to end."""
        self._max_s = worked_s
        try:
            yield
        finally:
            self._max_s = math.inf
            self._on_change()

    def note_silence(self, silent_s: float) -> None:
        """Note that the server has been silent for at most this long, although nothing has come."""
        self._received_s = self._watch.read_s() - silent_s
        self._reported = self._reported._replace(silent_s=silent_s)

    def end_try(self, reported: Work | None = None) -> None:
        """Stop counting. The try's time is charged only if `finish` follows."""
        if not self._watch.is_running:
            return
        self.last_try = self._at_most_estimate(reported) if reported else self._final_estimate()
        self._watch.run_if(False)
        self._adopt(Work(0.0, 0.0))
        self._query = None
        if self._querying is not None:
            self._querying.cancel()
            self._querying = None

    def _at_most_estimate(self, work: Work) -> Work:
        """Leave out what a stream's server has done in a hold, or its reader would see a gap."""
        return Work(*map(min, work, self.estimate)) if self.is_read_live else work

    def _final_estimate(self) -> Work:
        took_s = self._holds.real_s() - self._sent_s
        # A call that ends during a hold has not waited for that hold. A longer one may have.
        held_s = min(self._holds.held_s(), took_s)
        worked_s, silent_s = self.estimate
        silent_s = max(self._head_s, silent_s + (0.0 if self._received_s else held_s))
        return Work(worked_s + held_s, silent_s)

    def finish(self, took_s: float | None = None) -> None:
        """Fix the call's duration, which by default is that of its last try. Safe to repeat."""
        if not self.is_finished:
            self.end_try()
            self.is_finished = True
            if took_s is not None:
                self.last_try = Work(took_s, self.last_try.silent_s)
            self._watch.set(self.last_try.worked_s)

    def confirm(self) -> asyncio.Task[None]:
        """Request the server's report in the background, unless a request is in flight."""
        if self._querying is None or self._querying.done():
            self._querying = asyncio.create_task(self._confirm(), context=Context())
        return self._querying

    async def _confirm(self) -> None:
        if self._query is None:
            return
        work = await self._query()
        if work is None:
            self._query = None
        elif self._query is not None:
            work = self._at_most_estimate(work)
            is_stalled = work.worked_s <= self._reported.worked_s
            self._adopt(work)
            if is_stalled:
                await asyncio.sleep(POLL_S)
        self._on_change()

    def _adopt(self, work: Work) -> None:
        self._reported = work
        self._watch.set(work.worked_s)
        self._received_s = work.worked_s - work.silent_s


class WorkClock:
    """The clock of one run. It is stopped at first.

    Attributes:
        calls: The open calls, by number.
    """

    def __init__(self, holds: HoldTimes, at_s: float) -> None:
        self.holds = holds
        self.calls: dict[int, OpenCall] = {}
        self._watch = Stopwatch(holds.open.read_s, at_s)
        self._seen_s = at_s  # the latest time that the agent may have read

    def peek_s(self) -> float:
        """Return the time. A server's report may still set it back."""
        at_s = self._watch.read_s()
        for call in list(self.calls.values()):
            at_s = min(at_s, call.at_s)
        return max(self._seen_s, at_s)

    def read_s(self) -> float:
        """Return the time, and never go back behind it."""
        self._seen_s = self.peek_s()
        return self._seen_s

    def confirmed_s(self) -> float:
        """Return the time that is known to have passed."""
        at_s = self._watch.read_s()
        for call in list(self.calls.values()):
            at_s = min(at_s, call.confirmed_s)
        return at_s

    def take_back(self, stall_s: float) -> None:
        """Leave out a time for which another run has blocked the event loop."""
        if self._watch.is_running:
            self._watch.set(max(self._seen_s, self._watch.read_s() - stall_s))
        for call in self.calls.values():
            call.take_back(stall_s)

    def reset(self, at_s: float) -> None:
        self._seen_s = at_s
        self._watch.set(at_s)

    def stop(self) -> None:
        self._watch.run_if(False)

    def start(self) -> None:
        self._watch.run_if(True)
        self._on_change()

    def open_call(self, number: int, began_s: float | None = None) -> None:
        """Register a call that begins now, or that the saved run began at `began_s`."""
        began_s = self.read_s() if began_s is None else began_s
        self.calls[number] = OpenCall(began_s, self.holds, self._on_change)
        self.holds.calls[self.calls[number]] = None
        self.holds.watch_for_stalls()

    def call(self, number: int) -> OpenCall:
        """Return an open call, or a detached one if the agent does not wait for that number."""
        return self.calls.get(number) or OpenCall(0.0, self.holds, lambda: None)

    def close_call(self, number: int, *, is_delivered: bool) -> None:
        """Remove a call. If the agent gets its outcome, continue from the time of its end."""
        if (call := self.calls.get(number)) is not None:
            at_s = max(self._seen_s, call.at_s) if is_delivered else self.peek_s()
            del self.calls[number]
            del self.holds.calls[call]
            call.finish()
            if is_delivered:
                self.holds.note_delay(call)
            if self._watch.is_running:
                self.reset(at_s)
            self._on_change()

    def is_confirmed(self, at_s: float) -> bool:
        """Return whether every open call is known to have come this far, or else query it."""
        behind = [call for call in self.calls.values() if call.confirmed_s < at_s - EPSILON_S]
        for call in behind:
            if call.at_s >= at_s - EPSILON_S:
                call.confirm()
        return not behind

    def _on_change(self) -> None:
        """React to a change of a call's progress."""
