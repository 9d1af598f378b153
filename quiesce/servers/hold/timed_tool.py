"""Reports for how long a job's tool has worked on each call, without quiesce's delays."""

from __future__ import annotations

import asyncio
import contextlib
import math
from collections import OrderedDict
from collections.abc import Callable, Iterator
from contextvars import Context, ContextVar
from http import HTTPStatus
from typing import Any

from starlette.datastructures import Headers
from starlette.responses import Response

from quiesce.fsm.running.timing import now_s
from quiesce.participants.gym.protocol import recovery, wire, work
from quiesce.replay.work_time import LONG_HOLD_S, Stopwatch
from quiesce.servers.hold.codec_stalls import CodecStalls
from quiesce.servers.hold.model_users import ModelUsers, ToolWork, tool_work
from quiesce.servers.http.asgi import App

LONG_S = 1.0  # A shorter tool call cannot have lost much time in a hold.
TOGETHER_S = 0.005  # Calls that end within this time of each other were answered together.
KEPT_S = 10.0  # A report of hidden progress is kept this long, as a query may cross the response.
BACKGROUND_S = 0.1  # An app that goes on for this long after its response has a background task.
_RECORDED = work.RECORDED.encode()
_REPORT = work.HEADER.encode()
_READS_TRAILER = work.READS_TRAILER.encode()
_CALL = ContextVar["_TimedCall | None"]("quiesce_timed_call", default=None)


class TimedTool:
    """An app that treats each request to `app` as the work of a tool.

    Args:
        may_wait: Returns whether a call to this path may wait for the other members of its group.

    Attributes:
        reports_work: Whether responses say how long the app has worked on them, holds included.
    """

    def __init__(
        self,
        app: App,
        users: ModelUsers,
        stalls: CodecStalls,
        *,
        reports_work: bool,
        may_wait: Callable[[str], bool],
    ) -> None:
        self.users = users
        self.stalls = stalls
        self.reports_work = reports_work
        # A codec may stall the server during a save, and that time must be left out only once.
        self._closed_time = Stopwatch(lambda: now_s() - stalls.total_s)
        self._app = app
        self._may_wait = may_wait
        self._by_group: dict[str, dict[_TimedCall, None]] = {}  # the open calls that may wait
        self._calls: dict[tuple[str, str], _TimedCall] = {}  # by rollout and request id
        # When the last call ended and how long it took, by group and rollout.
        self._answered = OrderedDict[str, dict[str, tuple[float, float]]]()
        users.gate.on_change = lambda: self._closed_time.run_if(users.gate.closed)

    def open_time_s(self) -> float:
        """Read a clock that stops while the server's gate is closed, except in a codec's stalls."""
        return now_s() - self._closed_time.read_s()

    async def __call__(self, scope: Any, receive: Any, send: Any) -> None:
        if scope["type"] != "http":
            await self._app(scope, receive, send)
            return
        given = Headers(scope=scope)
        if scope["path"] == work.ROUTE:
            await self._report_so_far(given)(scope, receive, send)
            return
        rollout_id = given.get(wire.ROLLOUT, "")
        key = rollout_id, given.get(wire.REQUEST, "")
        # An app may pass its headers on to another tool, and would not remove a trailer.
        scope["headers"] = [pair for pair in scope["headers"] if pair[0] != _READS_TRAILER]
        takes_trailer = work.READS_TRAILER in given and scope["method"] != "HEAD"
        for request_id in given.get(recovery.OPEN_CALLS, "").split():
            if request_id != key[1] and (other := self._calls.get((rollout_id, request_id))):
                other.note_own_call()
        before = _CALL.get()
        with tool_work(self.users, given.get(wire.DURING_PAUSE, "")) as tool:
            call = self._calls[key] = _TimedCall(self, tool, rollout_id, send, takes_trailer)
            _CALL.set(call)
            try:
                with self._beside_siblings(call, scope["path"]):
                    await self._app(scope, receive, call.send)
            finally:
                _CALL.set(before)
                if call.has_hidden_progress:
                    loop = asyncio.get_running_loop()
                    loop.call_later(KEPT_S, self._forget, key, call, context=Context())
                else:
                    self._forget(key, call)

    def _forget(self, key: tuple[str, str], call: _TimedCall) -> None:
        if self._calls.get(key) is call:
            del self._calls[key]

    @contextlib.contextmanager
    def _beside_siblings(self, call: _TimedCall, path: str) -> Iterator[None]:
        """Tell the open calls of its group that this one has come, and count it among them."""
        if not (call.rollout_id and self._may_wait(path)):
            yield
            return
        group = wire.group_of(call.rollout_id)
        calls = self._by_group.setdefault(group, {})
        for other in calls:
            if other.rollout_id != call.rollout_id:
                other.note_sibling(call)
        calls[call] = None
        try:
            yield
        finally:
            call.closed_s = now_s()
            del calls[call]
            if not calls:
                del self._by_group[group]

    def _report_so_far(self, query: Headers) -> Response:
        """Report a call's work so far. Without a report, its caller's estimate holds."""
        report = work.encode(0.0, 0.0) if self.stalls.has_backlog else ""
        if call := self._calls.get((query.get(wire.ROLLOUT, ""), query.get(work.HEADER, ""))):
            report = call.unheld_report()
        return Response(headers={work.HEADER: report})

    async def is_group_answer(self, rollout_id: str, took_s: float) -> bool:
        """Return whether a long call ends together with a much shorter one of its group.

        That is how a judge of whole groups answers. It may have waited for a rollout that was held,
        so its time in holds is not reported as work.
        """
        ended_s = now_s()
        group = wire.group_of(rollout_id)
        answers = self._answered.setdefault(group, {})
        answers[rollout_id] = (ended_s, took_s)
        self._answered.move_to_end(group)
        while max(next(iter(self._answered.values())).values())[0] < ended_s - LONG_S:
            self._answered.popitem(last=False)
        if took_s < LONG_S:
            return False
        await asyncio.sleep(TOGETHER_S)
        return any(
            at_s > ended_s - TOGETHER_S and other_s < took_s - LONG_S
            for at_s, other_s in answers.values()
        )


class _TimedCall:
    """One request to a `TimedTool`, whose response gets the report."""

    def __init__(
        self, server: TimedTool, tool: ToolWork, rollout_id: str, send: Any, takes_trailer: bool
    ) -> None:
        self._server = server
        self._tool = tool
        self.rollout_id = rollout_id
        self._send = send
        self._takes_trailer = takes_trailer
        self._sent_s = 0.0  # for how long it had worked at the last piece of a stream
        self._silent_s = 0.0  # the longest wait for a piece
        self._is_buffered_stream = False
        self._responded_s = math.inf  # for how long it had worked when a buffered response ended
        self._stalled_before_s = server.stalls.total_s
        self._has_queued = server.stalls.has_backlog
        # An evaluation is not held, and its time limits must expire although the gate stays closed.
        is_evaluation = tool in server.users.evaluating
        self._unheld_time = Stopwatch(now_s if is_evaluation else server.open_time_s)
        self._unheld_time.run_if(True)
        self.is_finished = False
        self._late_siblings: list[_TimedCall] = []  # their calls, if a hold may have delayed them
        self._may_have_waited = False  # for a call of its own rollout that a hold has delayed
        self.closed_s = math.inf
        self._exact_report = ""  # It stays empty if the call may have waited for a held rollout.

    @property
    def has_hidden_progress(self) -> bool:
        """Whether the app has sent something that its caller gets only once the app returns."""
        return self._is_buffered_stream or self._tool.worked_s() > self._responded_s + BACKGROUND_S

    def _worked_s(self) -> float:
        return min(self._tool.worked_s(), self._responded_s)

    def _stalled_s(self) -> float:
        return self._server.stalls.total_s - self._stalled_before_s

    def _held_s(self) -> float:
        return max(0.0, self._worked_s() - self._unheld_time.read_s())

    def note_sibling(self, sibling: _TimedCall) -> None:
        if not self.is_finished and self._held_s() >= LONG_HOLD_S:
            self._late_siblings.append(sibling)

    def note_own_call(self) -> None:
        self._may_have_waited |= self._held_s() >= LONG_HOLD_S

    def unheld_report(self) -> str:
        """Report the work outside holds, or return "" if the caller's estimate is as good."""
        if not (self._stalled_s() or self._has_queued or self.has_hidden_progress):
            return ""
        return self._report(self._stalled_s() + self._held_s())

    def _report(self, left_out_s: float) -> str:
        """Report the call's time less `left_out_s`."""
        took_s = self._worked_s()
        silent_s = max(self._silent_s, took_s - self._sent_s)
        return work.encode(took_s - left_out_s, silent_s - left_out_s)

    def _note_sent(self, message: Any) -> None:
        """End a silence, unless the message is an empty piece, for which nothing is sent."""
        if message.get("body") or not message.get("more_body"):
            at_s = self._worked_s()
            self._silent_s = max(self._silent_s, at_s - self._sent_s)
            self._sent_s = at_s

    def note_buffered(self, message: Any) -> None:
        """Time a message of the app as if it had been sent."""
        self._note_sent(message)
        self._is_buffered_stream |= bool(message.get("more_body"))
        if message["type"] == "http.response.start":
            self._is_buffered_stream |= b"content-length" not in dict(_headers_of(message))
        elif _is_last(message):
            self._responded_s = self._worked_s()
            self._unheld_time.run_if(False)

    async def finish(self) -> str:
        """End the call's time, and return the report for its repeats."""
        self.is_finished = True
        self._unheld_time.run_if(False)
        await self._tool.finish()
        server = self._server
        took_s = self._worked_s()
        is_exact = server.reports_work and not self._may_have_waited
        if not is_exact or await server.is_group_answer(self.rollout_id, took_s):
            return self._report(took_s)
        # Most tools neither judge groups nor call the model, so their time in a hold counts.
        self._exact_report = self._report(self._stalled_s())
        return self._exact_report

    async def send(self, message: Any) -> None:
        headers = dict(pairs := _headers_of(message))
        if not self.is_finished and _RECORDED in headers:
            self.is_finished = True
            self._exact_report = headers[_RECORDED].decode()
        elif not self.is_finished and (b"content-length" in headers or _has_no_body(message)):
            await self.finish()
        elif not self.is_finished:
            self._takes_trailer &= b"content-encoding" not in headers
            message = await self._piece_of_stream(message)
        if "headers" in message:
            report = (self._exact_report or self.unheld_report()) if self.is_finished else ""
            pairs = [pair for pair in pairs if pair[0] not in (_RECORDED, _REPORT)]
            pairs += [(_REPORT, report.encode())] if report else []
            message = {**message, "headers": pairs}
        await self._send(message)

    async def _piece_of_stream(self, message: Any) -> Any:
        """Time a message of a stream. The last one gets the report, as the headers are gone."""
        self._note_sent(message)
        if _is_last(message) and self._takes_trailer:
            await self.finish()
            # A judge of whole groups that polls gives its answers one after the other.
            may_have_waited = any(it.closed_s > now_s() - LONG_S for it in self._late_siblings)
            if self._exact_report and not may_have_waited:
                body = bytes(message.get("body", b"")) + work.trailer(self._exact_report)
                return {**message, "body": body}
        return message


def _headers_of(message: Any) -> list[tuple[bytes, bytes]]:
    """Return a message's headers with their names in lower case, which Django's are not."""
    return [(bytes(name).lower(), value) for name, value in message.get("headers", ())]


def _is_last(message: Any) -> bool:
    return message["type"] == "http.response.body" and not message.get("more_body")


def _has_no_body(message: Any) -> bool:
    return message.get("status") in (HTTPStatus.NO_CONTENT, HTTPStatus.NOT_MODIFIED)


def with_timed_pieces(app: App) -> App:
    """Wrap an app whose responses are buffered, so that their reports have its longest silence."""
    if (call := _CALL.get()) is None:
        return app

    async def timed_app(scope: Any, receive: Any, send: Any) -> None:
        async def note_and_send(message: Any) -> None:
            call.note_buffered(message)
            await send(message)

        await app(scope, receive, note_and_send)

    return timed_app


def note_deferral() -> None:
    """Leave the current call untimed. Its refusal could otherwise pass for a group's answer."""
    if (call := _CALL.get()) is not None:
        call.is_finished = True


async def duration_headers() -> tuple[tuple[str, str], ...]:
    """End the current tool call's time. Return what its recorded response needs for a repeat."""
    call = _CALL.get()
    return () if call is None else ((work.RECORDED, await call.finish()),)
