"""Gives an agent one streamed reply piece by piece, from its server or from the journal (W14)."""

from __future__ import annotations

import asyncio
import contextlib
import functools
import itertools
import re
from collections.abc import Callable, Iterator
from contextvars import Context
from typing import Any

import httpx

from quiesce.models.apis import sse
from quiesce.replay.catch_up import SLACK_S
from quiesce.replay.event_stream import EventStream
from quiesce.servers.agent.runs import LoopRun
from quiesce.servers.http import correction
from quiesce.storage.journal.journal import Entry, Failure
from quiesce.storage.journal.pieces import (
    CUT,
    FAILURE,
    PIECES,
    piece_times_s,
    pieces_of,
    with_piece_times,
    with_pieces,
)
from quiesce.util.reply import Reply

MIN_GAP_S = 0.1  # between two pieces of a saved reply whose events the journal lacks
# A tool marks no event as its last. Its pieces wait this long, so that the last comes with the end.
LINGER_S = 0.02
# What follows these in a model's reply waits until that is judged and recorded.
_WITHHELD = re.compile(rb'\A\s*(: x-quiesce-|data: ?\[DONE\])|"error": ?[{"]')
_BROKEN = Failure(httpx.RemoteProtocolError.__name__, "")  # An app has raised in mid-stream.


class PiecewiseReply:
    """One call whose reply the agent reads piece by piece. Subclasses supply the pieces.

    Attributes:
        reader: The agent's end, from the first piece on.
        outcome: From then on, the future that gets the call's outcome as an event of the run.
    """

    reader: EventStream | None = None
    outcome: asyncio.Future[Any] | None = None

    def __init__(self, run: LoopRun, entry: Entry, head: Reply, body: bytes | bytearray) -> None:
        self._run = run
        self._entry = entry
        self._head = head
        self._body = body

    def release(self, size: int) -> None:
        """Let the agent read up to this many bytes."""
        if self.reader is None:
            self.reader = EventStream(self._head, self, self._run.scheduler)
            self.outcome = self._run.scheduler.begin_stream(self._entry.number, self.reader)
        if size > self.reader.size:
            self.reader.add(bytes(self._body[self.reader.size : size]))

    def finish(self, outcome: Reply | Exception) -> None:
        """Give the agent the rest of the call's outcome."""
        assert self.reader is not None
        if isinstance(outcome, Exception):
            self.reader.end(outcome)
            return
        self.release_rest(outcome)
        if CUT not in outcome.headers:
            self.reader.end()

    def release_rest(self, reply: Reply) -> None:
        assert self.reader is not None
        self.reader.add(reply.body[self.reader.size :])

    def note_wait(self) -> None:
        self._on_loop(self._on_wait)

    def note_close(self) -> None:
        self._on_loop(self._on_close)

    def _on_wait(self) -> None: ...

    def _on_close(self) -> None: ...

    def _on_loop(self, callback: Callable[..., None], *args: object) -> None:
        """Call this outside the run, because a replay does not repeat it at the same point."""
        loop = self._run.scheduler.loop
        if loop.is_this_thread():
            Context().run(callback, *args)
        else:
            with contextlib.suppress(RuntimeError):  # The loop has closed.
                Context().run(loop.call_soon_threadsafe, callback, *args)


class LiveStream(PiecewiseReply):
    """One sample of a call, whose server is still sending.

    Args:
        is_relayed: Whether it comes through a policy server or a session, which say if it is live.

    Attributes:
        on_taken: Tells the server how much the agent has taken, or None for all of it.
        on_generated: Called when the server begins to wait for that.
        is_from_tool: Whether it is a tool's response, whose events mean nothing to quiesce.
        is_taken: Whether `on_taken` has been called.
        sample_id: The server's name for the sample, if another try can continue it.
    """

    on_taken: Callable[[int | None], None]
    on_generated: Callable[[], None]
    is_taken = False
    sample_id = ""
    _is_new_try = False
    _is_lingering = False
    _enqueued_bytes = 0
    _repeated_bytes = 0  # what this try has yet to send again
    _body: bytearray

    def __init__(
        self,
        run: LoopRun,
        entry: Entry,
        *,
        is_handed_over: bool,
        is_from_tool: bool,
        is_relayed: bool,
    ) -> None:
        super().__init__(run, entry, Reply(httpx.codes.OK, (), b""), bytearray())
        self.began_s: float = run.scheduler.loop.real_time()
        self.is_from_tool = is_from_tool
        self._is_handed_over = is_handed_over
        self._is_relayed = is_relayed
        self._call = run.clock.call(entry.number)
        self._splitter = sse.EventSplitter()
        self._blank = b""
        self._is_withholding = self._is_generated = self._is_stopped = False
        self._pieces: list[tuple[float, int]] = []  # the time and the size at each release

    @property
    def is_closed(self) -> bool:
        return self.reader is not None and self.reader.is_closed

    @property
    def name(self) -> str:
        """What its session calls it, or "" if it is from no session."""
        return dict(self._head.headers).get(correction.STREAM, "")

    def feed(self, head: Reply, piece: bytes) -> bool:
        """Take a piece from the server, in any thread. Return whether more are wanted."""
        if not self._is_relayed or (correction.HEADER, correction.LIVE) in head.headers:
            self._on_loop(self._add, head, piece)
        return not (self._is_stopped or self.is_closed)

    def stop(self) -> None:
        """Hand over no more pieces, because the try has ended."""
        self._is_stopped = True
        self._run.scheduler.drop_piece(self._entry.number)

    def begin_next_try(self) -> None:
        """Expect the same sample again from its start, and hand over only what is new."""
        self._splitter = sse.EventSplitter()
        self._blank = b""
        self._is_withholding = self._is_generated = False
        self._is_new_try = True
        self._repeated_bytes = len(self._body)

    def _add(self, head: Reply, piece: bytes) -> None:
        sample_id = dict(head.headers).get(correction.SAMPLE, "")
        if self._is_new_try:
            self._is_new_try = self.is_taken = False  # Each try has to be told.
            self._is_withholding = sample_id != self.sample_id
            if self.is_closed:
                self._on_close()
        elif not self._body:
            self.sample_id = sample_id
        for event in () if self._is_stopped else self._splitter.feed(piece):
            if not self.is_from_tool:
                self._inspect(event)
            elif self._is_relayed and event.lstrip().startswith(correction.COMMENT):
                self._is_withholding = True
            if self._repeated_bytes:
                self._repeated_bytes -= len(event)
            elif not event.strip():  # It may begin a trailer.
                self._blank += event
            elif not self._is_withholding:
                self._body += self._blank + event
                self._blank = b""
        has_grown = len(self._body) > self._enqueued_bytes
        if not self.is_from_tool:
            if has_grown and (self._is_handed_over or self._is_generated):
                self._enqueue(head)
        elif (has_grown or self.reader is None) and not self._is_lingering:
            self._is_lingering = True
            loop = self._run.scheduler.loop
            loop.real_call_at(loop.real_time() + LINGER_S, functools.partial(self._enqueue, head))
        self._on_wait()

    def _inspect(self, event: bytes) -> None:
        if event.endswith(correction.AWAITS_READER):
            self._is_generated = self._is_withholding = True
            self.on_generated()
        if event.endswith(correction.REPLACED):
            self.sample_id = ""
        self._is_withholding |= bool(_WITHHELD.search(event)) or sse.is_error(event)

    def _enqueue(self, head: Reply) -> None:
        self._is_lingering = False
        self._head = head
        scheduler = self._run.scheduler
        number = self._entry.number
        if self.reader is None and (self._is_stopped or not scheduler.is_awaited(number)):
            if self.name and not (self.is_taken or self._is_withholding):  # Its agent has left.
                self.is_taken = True
                self.on_taken(0)
        elif not self._is_stopped:
            self._enqueued_bytes = len(self._body)
            self._call.is_read_live = bool(self._body)
            scheduler.enqueue_piece(
                number, len(self._body), self.release, passes_hold=self.is_from_tool
            )

    def release(self, size: int) -> None:
        self._pieces.append((self._call.estimate.worked_s, size))
        super().release(size)

    def note_wait(self) -> None:
        if self._is_generated:
            super().note_wait()

    def _on_wait(self) -> None:
        reader = self.reader
        wants_more = reader is not None and reader.is_waiting
        has_all = reader is not None and reader.taken_bytes == len(self._body)
        if self._is_generated and (not self._body or (wants_more and has_all)):
            self._take(None)

    def _on_close(self) -> None:
        assert self.reader is not None
        self._take(self.reader.taken_bytes)

    def _take(self, taken_bytes: int | None) -> None:
        if not (self.is_taken or self._is_stopped):
            self.is_taken = True
            self.on_taken(taken_bytes)

    def cut(self) -> Reply:
        """Return the reply as far as the agent has taken it."""
        assert self.reader is not None
        body = bytes(self._body[: self.reader.taken_bytes])
        return Reply(self._head.status, (*self._head.headers, CUT), body)

    def ending_in(self, failure: Failure) -> Reply:
        """Return the events so far as a reply, after which the agent gets this failure."""
        headers = *self._head.headers, (FAILURE, failure.kind)
        return Reply(self._head.status, headers, bytes(self._body))

    def read_so_far(self, failure: Failure | None) -> Reply:
        """Return a session's response up to the agent's close, or else up to this failure."""
        read = self.cut() if self.is_closed else self.ending_in(failure or _BROKEN)
        headers = (it for it in read.headers if it[0] not in (correction.HEADER, correction.STREAM))
        return Reply(read.status, tuple(headers), read.body)

    def part_of(self, recorded: Reply, failure: Failure | None) -> Reply:
        """Return what the agent has got of a session's response, with the session's new state."""
        is_continued = recorded.good and recorded.body.startswith(self._body)
        if is_continued and not (self.is_closed or failure):
            return recorded
        read = self.read_so_far(failure)
        ours = (pair for pair in recorded.headers if pair[0].startswith("x-quiesce-"))
        return Reply(read.status, (*read.headers, *ours), read.body)

    def to_record(self, reply: Reply) -> Reply | None:
        """Return the call's reply with its times, or None if the agent has read another."""
        assert self.reader is not None
        is_closed = self.reader.is_closed
        size = self.reader.taken_bytes if is_closed else self.reader.size
        if not (reply.good and reply.body.startswith(self._body[:size])):
            return None
        # An earlier run may have taken another part of it.
        if CUT in reply.headers and not (is_closed and len(reply.body) == size):
            return None
        if is_closed and self._entry.call and _has_unread_text(reply, size):
            return None
        if self.is_from_tool:  # Unlike a model's, its pace may be far from even.
            reply = with_pieces(reply, self._pieces)
        return with_piece_times(reply, self._pieces[0][0], self._pieces[-1][0])


class SavedStream(PiecewiseReply):
    """A reply from the journal, of which the agent has to take what the saved run took."""

    def __init__(self, run: LoopRun, entry: Entry, reply: Reply) -> None:
        headers = tuple(pair for pair in reply.headers if pair[0] != PIECES)
        super().__init__(run, entry, Reply(reply.status, headers, reply.body), reply.body)
        self._saved_pieces = pieces_of(reply)
        self._is_cut = CUT in reply.headers
        self._is_finished = False

    def enqueue_saved_pieces(self) -> None:
        scheduler = self._run.scheduler
        for event in self._run.saved_pieces.pop(self._entry.number, ()):
            scheduler.enqueue_piece(event.number, event.size, self.release, is_saved=True)

    def pieces(self) -> Iterator[tuple[float, int]]:
        """Yield the time and the size of each further piece, by default at an even pace."""
        if self._saved_pieces:
            for at_s, size in self._saved_pieces:
                if self.reader is None or size > self.reader.size:
                    yield at_s, size
            return
        first_s, last_s = piece_times_s(self._head) or (0.0, 0.0)
        sizes = list(itertools.accumulate(map(len, sse.split_events(bytes(self._body)))))
        # A complete reply had its last event only once it was recorded.
        sizes = (sizes if self._is_cut else sizes[:-1]) or [0]
        gap_s = (last_s - first_s) / max(1, len(sizes) - 1)
        next_s = first_s
        for position, size in enumerate(sizes):
            at_s = first_s + position * gap_s
            is_new = self.reader is None or size > self.reader.size
            if is_new and (at_s >= next_s or size == sizes[-1]):
                next_s = at_s + MIN_GAP_S
                yield at_s, size

    def finish(self, outcome: Reply | Exception) -> None:
        super().finish(outcome)
        self._is_finished = True
        if self.reader is not None and self.reader.is_waiting:
            self.note_wait()

    def note_wait(self) -> None:
        if self._is_cut and self._is_finished:
            super().note_wait()

    def _on_wait(self) -> None:
        # The saved run may have waited here too, until a time limit ended that.
        loop = self._run.scheduler.loop
        loop.real_call_at(loop.real_time() + SLACK_S, self._reject_if_waiting)

    def _reject_if_waiting(self) -> None:
        if self.reader is not None and not self.reader.is_closed:
            self._reject("more")

    def _on_close(self) -> None:
        assert self.reader is not None
        taken_bytes = self.reader.taken_bytes
        if self._entry.committed and _has_unread_text(self._head, taken_bytes):
            self._reject("less")
        # The app of a session has gone on to the saved close, or else to its end.
        is_early = self._is_cut or not self._is_finished
        if self._entry.revision and is_early and sse.count_data(self._head.body[taken_bytes:]):
            self._reject("less")

    def _reject(self, amount: str) -> None:
        if not self._run.over:
            self._run.reject_reply(self._entry, f"it reads {amount} of its saved reply")


def _has_unread_text(reply: Reply, taken_bytes: int) -> bool:
    unread = list(sse.split_events(reply.body[taken_bytes:]))
    # In some APIs, the last event of a complete reply repeats all its text.
    return sse.has_content(b"".join(unread if CUT in reply.headers else unread[:-1]))
