"""Follows the streams of one run, from their first pieces until their outcomes are recorded (W14).

The agent never gets pieces of two samples. If one ends midway and its server cannot continue it, a
new run takes over, and replays the rollout up to that call.
"""

from __future__ import annotations

import asyncio
import contextlib
import weakref
from collections.abc import Awaitable, Callable, Iterator
from functools import partial
from typing import Any, Protocol

import httpx

from quiesce.fsm.ports.outcome import Refused
from quiesce.participants.gym.protocol import wire
from quiesce.replay.event_stream import EventStream
from quiesce.replay.other_hosts import OnPiece
from quiesce.servers.agent.runs import LoopRun
from quiesce.servers.agent.streams import LiveStream, PiecewiseReply, SavedStream
from quiesce.servers.hold.gate import GateView
from quiesce.servers.http import correction
from quiesce.servers.runs.call_errors import NOT_THE_SAMPLES, verdict_on, with_verdict
from quiesce.servers.runs.calls import Outcome
from quiesce.servers.runs.retries import Retries
from quiesce.servers.runs.rollout_states import GATE, STATELESS
from quiesce.storage.journal.journal import Entry, Failure
from quiesce.storage.journal.pieces import CUT, failure_after, piece_times_s, with_piece_times
from quiesce.util.reply import Reply

# The agent then gets a model's reply only once it is generated, and a tool counts as unreachable.
MAX_BROKEN_STREAMS = 3


class _Calls(Protocol):
    """What streams need from their run's `OutgoingCalls`."""

    def task_of(self, number: int) -> asyncio.Task[None] | None: ...

    async def tell_taken(self, entry: Entry, taken_bytes: int | None) -> None: ...

    async def close_session_stream(self, entry: Entry, name: str) -> None: ...


class RunStreams:
    """The streamed replies of one run.

    Attributes:
        open: By call, those whose outcomes the agent has yet to get.
    """

    def __init__(self, run: LoopRun, gate: GateView, retries: Retries, calls: _Calls) -> None:
        self.open: dict[int, PiecewiseReply] = {}
        self._run = run
        self._gate = gate
        self._retries = retries
        self._calls = calls
        self._scopes: dict[int, asyncio.Timeout] = {}  # what ends each call to a judge or a tool
        self._to_tools: set[int] = set()
        self._to_sessions: set[int] = set()
        self._readers: tuple[EventStream, ...] = ()  # those that may be open

    # -- the agent's side ----------------------------------------------------------------------

    def open_saved(self, entry: Entry) -> None:
        """Let the agent read a saved reply in pieces, if the saved run has done so."""
        if entry.abandoned or entry.outcome is None or not piece_times_s(entry.outcome):
            return
        reply = self._run.journal.revealed(entry, entry.outcome)
        assert isinstance(reply, Reply)
        stream = self.open[entry.number] = SavedStream(self._run, entry, reply)
        if self._run.saved_calls is None:
            stream.enqueue_saved_pieces()

    def follow(self, entry: Entry, receive: Callable[[Outcome], Reply]) -> None:
        """End a stream with what `receive` returns or raises for its call's outcome."""
        stream = self.open[entry.number]
        assert stream.reader is not None
        assert stream.outcome is not None
        self._readers = (*(it for it in self._readers if not it.is_closed), stream.reader)

        def finish(outcome: asyncio.Future[Any]) -> None:
            del self.open[entry.number]
            try:
                if failure := failure_after(result := outcome.result()):
                    stream.release_rest(result)
                    result = failure
                stream.finish(receive(result))
            except Exception as error:  # noqa: BLE001  # The agent's next read raises it.
                stream.finish(error)

        stream.outcome.add_done_callback(finish)

    async def close(self) -> None:
        """Close the streams that the agent has left open, and wait until they are recorded."""
        for reader in self._readers:
            reader.close()
        outcomes = [it.outcome for it in self.open.values() if it.outcome is not None]
        if outcomes and not self._run.over:
            await asyncio.wait(outcomes)

    def fail(self) -> None:
        """Wake the readers of a run that is over."""
        for reader in self._readers:
            reader.end(httpx.TransportError(self._run.why_over))
        self._readers = ()

    # -- the server's side ---------------------------------------------------------------------

    async def begin_try(self, entry: Entry, request: httpx.Request) -> OnPiece | None:
        """Return what gets the pieces of a try. Raises Refused if the agent has read another."""
        run = self._run
        is_to_session = entry.number in self._to_sessions
        if not (entry.call or (run.recover and (is_to_session or entry.number in self._scopes))):
            return None
        if isinstance(earlier := self.open.get(entry.number), LiveStream):
            if earlier.reader is not None and earlier.sample_id:
                request.headers[correction.SAMPLE] = earlier.sample_id
                earlier.begin_next_try()
                return earlier.feed
            earlier.stop()
            if earlier.reader is not None:
                raise await self.go_back(entry)
        is_tool = entry.number in self._to_tools
        if not (is_tool or b"stream" in request.content or b"stream" in request.url.raw_path):
            return None
        may_go_back = run.recover is not None and self.breaks_of(entry) < MAX_BROKEN_STREAMS
        stream = LiveStream(
            run,
            entry,
            is_handed_over=may_go_back,
            is_from_tool=is_tool,
            is_relayed=is_to_session or entry.call is not None,
        )
        stream.on_taken = partial(self._on_taken, entry, weakref.proxy(stream))
        stream.on_generated = partial(self._on_generated, entry)
        self.open[entry.number] = stream
        return stream.feed

    async def go_back(self, entry: Entry) -> Refused:
        """End the run, because an outage has ended a stream that its agent has begun to read."""
        stream = self.open[entry.number]
        assert isinstance(stream, LiveStream)
        self._count_break(entry, stream)
        self._move(entry, GATE)
        await self._gate.until_open()
        if stream.is_from_tool and self.breaks_of(entry) > MAX_BROKEN_STREAMS:
            detail = f"The server {entry.server} keeps breaking off its response."
            return await self._run.suspend(wire.SERVER_AWAY, detail)
        return await self._run.go_back_to_lost_stream()

    def breaks_of(self, entry: Entry) -> int:
        """Return how many streams the rollout has lost for this request."""
        return self._retries.setback_of(self._run.rollout_id).broken_streams[_key_of(entry)]

    def _count_break(self, entry: Entry, stream: LiveStream) -> None:
        """Count a lost stream, unless a pause has ended it. A reply may span many of those."""
        run = self._run
        has_met_pause = run.clock.holds.released_s >= stream.began_s or self._gate.closed
        if stream.is_from_tool or not has_met_pause:
            setback = self._retries.setback_of(run.rollout_id)
            setback.broken_streams[_key_of(entry)] += 1
            self._retries.setbacks[run.rollout_id] = setback

    def _on_generated(self, entry: Entry) -> None:
        self._run.clock.call(entry.number).wait_for_reader()
        self._move(entry, GATE)  # No save waits for a slow reader.

    def _on_taken(self, entry: Entry, stream: LiveStream, taken_bytes: int | None) -> None:
        if self._run.over or (sending := self._calls.task_of(entry.number)) is None:
            return
        call = self._run.clock.call(entry.number)
        if stream.reader is not None and (call.is_read_live or stream.is_from_tool):
            call.finish(call.estimate.worked_s)
        if (scope := self._scopes.get(entry.number)) is not None:
            scope.reschedule(0.0)
            return
        if stream.name:
            work = self._calls.close_session_stream(entry, stream.name)
        elif entry.call is not None:
            work = self._calls.tell_taken(entry, taken_bytes)
        else:
            return
        telling = asyncio.create_task(work, context=sending.get_context().copy())
        sending.add_done_callback(lambda _: telling.cancel())

    def _move(self, entry: Entry, place: str) -> None:
        self._run.move(entry.number, place if entry.call else STATELESS)
        self._gate.wake_drain()

    async def until_closed(
        self, entry: Entry, sending: Awaitable[Outcome], *, is_tool: bool = False
    ) -> Outcome:
        """Return the outcome of a judge or a tool, or its stream as the agent has closed it."""
        if is_tool:
            self._to_tools.add(entry.number)
        try:
            async with asyncio.timeout(None) as scope:
                self._scopes[entry.number] = scope
                return await sending
        except TimeoutError:
            stream = self.open.get(entry.number)
            if not (scope.expired() and isinstance(stream, LiveStream)):
                raise
            return stream.cut()
        finally:
            del self._scopes[entry.number]
            self._to_tools.discard(entry.number)
            if is_tool:
                self.end_try(entry)

    @contextlib.contextmanager
    def handing_over_session(self, entry: Entry, *, is_tool: bool) -> Iterator[None]:
        """Hand over the events of a call to a session, while the agent waits for that call."""
        if entry.abandoned or entry.outcome is not None:
            yield
            return
        self._to_sessions.add(entry.number)
        if is_tool:
            self._to_tools.add(entry.number)
        try:
            yield
        finally:
            self._to_sessions.discard(entry.number)
            self._to_tools.discard(entry.number)
            self.end_try(entry)

    def being_read(self, entry: Entry) -> LiveStream | None:
        stream = self.open.get(entry.number)
        return stream if isinstance(stream, LiveStream) and stream.reader is not None else None

    async def session_outcome(self, entry: Entry, outcome: Outcome, received: Outcome) -> Outcome:
        """Return what to record of a session's `outcome`. Raises Refused for an outage.

        `received` is the same, unless the agent's read timeout has come first.
        """
        if (stream := self.being_read(entry)) is None:
            return received
        verdict = verdict_on(received)
        if verdict in NOT_THE_SAMPLES or not isinstance(outcome, Reply):
            raise await self.go_back(entry)
        read = stream.part_of(outcome, received if isinstance(received, Failure) else None)
        if (recorded := stream.to_record(read)) is None:
            raise await self.go_back(entry)
        return with_verdict(recorded, verdict) if verdict else recorded

    async def with_events(self, entry: Entry, failure: Failure) -> Outcome:
        """Return a tool's failure with the events before it. Raises Refused for an outage."""
        stream = self.being_read(entry)
        if stream is None or not stream.is_from_tool:
            return failure
        if failure.verdict in NOT_THE_SAMPLES:
            raise await self.go_back(entry)
        return with_verdict(stream.ending_in(failure), failure.verdict)

    async def until_closed_are_recorded(self, entry: Entry) -> None:
        """Let a new call wait for the replies that its agent has closed, which it may build on."""
        for number, stream in list(self.open.items()):
            task = self._calls.task_of(number)
            if isinstance(stream, LiveStream) and stream.is_closed and task and stream.outcome:
                self._move(entry, GATE)
                # The task of a session's call may go on after its outcome.
                await asyncio.wait([task, stream.outcome], return_when=asyncio.FIRST_COMPLETED)

    def end_try(self, entry: Entry) -> None:
        if isinstance(stream := self.open.get(entry.number), LiveStream):
            stream.stop()

    async def settle(
        self, entry: Entry, outcome: Outcome, record: Callable[[Outcome], None]
    ) -> Outcome:
        """Record a call's outcome. Raises Refused unless it continues what the agent has read."""
        stream = self.open.get(entry.number)
        is_read = isinstance(stream, LiveStream) and stream.reader is not None
        if not isinstance(outcome, Reply) or not (is_read or CUT in outcome.headers):
            record(outcome)
            return outcome
        if not (isinstance(stream, LiveStream) and is_read):
            # An earlier run has closed it, and a replay checks that this one does so too.
            record(with_piece_times(outcome, 0.0, 0.0))
        elif (recorded := stream.to_record(outcome)) is not None:
            record(recorded)
            return recorded
        else:
            record(outcome)
            if outcome.good and stream.is_closed:
                self._count_break(entry, stream)
                self._run.reject_reply(entry, "it has read another reply than the recorded one")
        raise await self._run.go_back_to_lost_stream()


def _key_of(entry: Entry) -> str:
    return f"{entry.route} {entry.digest}"
