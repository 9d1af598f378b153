"""Logs what a stateless tool answers to the calls of a group that overlap.

Such a tool may be a judge that answers several members together. If a crash kept only some of its
answers, the other members would call it without their partners. Each member logs its own journal,
perhaps on another worker, so only the tool can log which calls an answer has overtaken.
"""

from __future__ import annotations

import asyncio
import contextlib
import math
from collections.abc import Collection, Iterable, Mapping, Sequence
from typing import Any
from weakref import WeakValueDictionary

import msgspec
from attrs import define, field
from msgspec import Struct
from msgspec.structs import replace
from starlette.responses import Response

from quiesce.fsm.running.timing import now_s
from quiesce.models.apis import sse
from quiesce.participants.data_plane.log_lines import JOURNAL, json_line
from quiesce.participants.data_plane.log_sink import LogSink
from quiesce.participants.gym.protocol import blame, ends, recovery, wire, work
from quiesce.participants.gym.protocol.log_keys import HOME, session_key
from quiesce.servers.http.asgi import App, decoded, encoded, number_in, to_response
from quiesce.servers.resource.calls import headers_in
from quiesce.storage.disk.appender import GroupCommit
from quiesce.util.reply import Reply

# A write waits this long for further answers. A call that it misses is repeated without them.
QUIET_S = 0.05
MAX_ANSWER_BYTES = 1 << 20
_NOT_FOR_APP = [
    name.encode()
    for name in (recovery.UNANSWERED, recovery.REPEATS, recovery.CUT_OFF, recovery.GROUP)
]
_FRAMING = "content-length", "transfer-encoding"


class _Call(Struct, omit_defaults=True):
    """A call whose outcome its rollout may not have logged.

    Attributes:
        answer: The tool's response, if it has succeeded and may be stored.
        has_ended: Whether the tool has responded. Until then a judge may count the call.
        is_shared: Whether it was open at the same time as a call of another member.
        is_overtaken: Whether a member may use an answer that the tool has made together with this.
    """

    answer: Reply | None = None
    has_ended: bool = False
    is_shared: bool = False
    is_overtaken: bool = False


class _Member(Struct, omit_defaults=True):
    """A rollout's calls by their names. Its line in the log has the overtaken ones.

    Attributes:
        repeated_alone: The numbers of the calls that a fault has made it send again, although the
            tool may have answered their partners. They are not logged.
    """

    rollout_id: str
    lineage: int
    calls: dict[str, _Call] = {}
    repeated_alone: set[str] = set()

    def encoded(self, *, with_answers: bool) -> bytes:
        calls = {
            name: call if with_answers else replace(call, answer=None)
            for name, call in self.calls.items()
            if call.is_overtaken
        }
        return msgspec.json.encode(_Member(self.rollout_id, self.lineage, calls)) if calls else b""


@define(eq=False)
class _Group:
    name: str = ""
    members: dict[str, _Member] = field(factory=dict)
    logged: dict[str, bytes] = field(factory=dict)  # the newest line of each member
    ended_s: float = -math.inf  # when a call was last answered
    has_news: asyncio.Event = field(factory=asyncio.Event)

    def open_calls(self) -> list[tuple[str, _Call]]:
        """Return each call that has not ended, with its rollout's id."""
        pairs = ((name, call) for name, it in self.members.items() for call in it.calls.values())
        return [(name, call) for name, call in pairs if not call.has_ended]

    def note_new_call(self) -> None:
        open_calls = self.open_calls()
        if len(dict(open_calls)) > 1:
            for _, call in open_calls:
                call.is_shared = True

    def note_answer(self, rollout_id: str, call: _Call) -> None:
        call.is_overtaken |= call.is_shared
        for name, other in self.open_calls():
            other.is_overtaken |= name != rollout_id
        self.ended_s = now_s()
        self.has_news.set()

    def note_close(self, rollout_id: str, number: str) -> None:
        """Count what a member has read of a stream as an answer. The app may never end that."""
        for name, call in self.members[rollout_id].calls.items():
            if recovery.call_number_in(name) == number:
                self.note_answer(rollout_id, call)


class GroupAnswers:
    """Wraps a stateless tool's app, and gives a call that was cut off its logged answer.

    Calls to a path in `reads` cannot affect other answers, and pass through. Without a `sink`, the
    answers last only as long as this process.
    """

    def __init__(
        self, app: App, sink: LogSink | None, service: str, reads: Collection[str]
    ) -> None:
        self._app = app
        self._reads = reads
        self._sink = sink
        self._service = service
        self._by_rollout: dict[str, _Group] = {}
        self._by_name = WeakValueDictionary[str, _Group]()
        self._commit = GroupCommit(self._write)

    def load(self, lines: str) -> None:
        """Take over what an earlier process has logged. Raises ValueError if a line is invalid."""
        for member in msgspec.json.Decoder(_Member).decode_lines(lines):
            group = self._by_rollout.get(member.rollout_id) or _Group()
            known = self._join(group, member.rollout_id, member.lineage)
            known.calls = member.calls | known.calls

    def forget(self, rollout_ids: Iterable[str]) -> None:
        for rollout_id in rollout_ids:
            if group := self._by_rollout.pop(rollout_id, None):
                del group.members[rollout_id]

    async def __call__(self, scope: Any, receive: Any, send: Any) -> None:
        headers = headers_in(scope) if scope["type"] == "http" else {}
        if scope.get("path") == recovery.ANSWERS_LOGGED:
            if group := self._by_rollout.get(rollout_id := headers.get(wire.ROLLOUT, "")):
                if number := headers.get(recovery.UNFINISHED):
                    group.note_close(rollout_id, number)
                await self._until_logged(group)
            await Response(status_code=204)(scope, receive, send)
            return
        if scope.get("path") == recovery.WAS_OVERTAKEN:
            await self._verdict_on(headers)(scope, receive, send)
            return
        if headers.get(recovery.UNANSWERED) and wire.PROBE not in headers:
            scope["headers"] = [pair for pair in scope["headers"] if pair[0] not in _NOT_FOR_APP]
            if scope["path"] not in self._reads:
                await self._serve(headers, scope, receive, send)
                return
        await self._app(scope, receive, send)

    def _verdict_on(self, headers: Mapping[str, str]) -> Response:
        """Tell a member that has given up a call whether it may have waited for absent partners."""
        rollout_id = headers.get(wire.ROLLOUT, "")
        number = recovery.call_number_in(headers.get(recovery.UNANSWERED, ""))
        group = self._by_rollout.get(rollout_id)
        if group is not None and number in group.members[rollout_id].repeated_alone:
            return Response(status_code=204, headers={recovery.GROUP_ANSWER: recovery.OVERTAKEN})
        return Response(status_code=204)

    def _join(self, group: _Group, rollout_id: str, lineage: int) -> _Member:
        """Move a rollout to this group. It has no calls yet if it is new, or has started over."""
        member = self._by_rollout.get(rollout_id, group).members.pop(rollout_id, None)
        if member is None or member.lineage != lineage:
            member = _Member(rollout_id, lineage)
        group.members[rollout_id] = member
        self._by_rollout[rollout_id] = group
        return member

    async def _serve(self, headers: Mapping[str, str], scope: Any, receive: Any, send: Any) -> None:
        group_name = headers.get(recovery.GROUP, "")
        group = self._by_name.setdefault(group_name, _Group(group_name))
        lineage = number_in(headers, wire.LINEAGE) or 0
        member = self._join(group, headers.get(wire.ROLLOUT, ""), lineage)
        name, *others = headers[recovery.UNANSWERED].split()
        digest = recovery.digest_in(name)
        is_cut_off = recovery.CUT_OFF in headers
        lost_name = name if is_cut_off else headers.get(recovery.REPEATS, "")
        earlier_name = lost_name if lost_name in member.calls else name
        earlier = member.calls.get(earlier_name)
        # A judge that is still working on a lost call may count it in place of this one.
        is_repeat = earlier is not None and (bool(lost_name) or earlier.is_overtaken)
        was_open = earlier is not None and not earlier.has_ended
        call = replace(earlier or _Call())
        # A retry after a timeout must not get the answer that came too late.
        if not (lost_name and call.answer and digest == recovery.digest_in(earlier_name)):
            call.answer = None
            call.has_ended = False
        is_in_doubt = (is_repeat or is_cut_off) and call.answer is None
        call.is_overtaken |= is_in_doubt
        if is_in_doubt and lost_name:
            member.repeated_alone.add(recovery.call_number_in(name))
        is_alone = recovery.call_number_in(name) in member.repeated_alone
        member.calls = {it: member.calls[it] for it in (*others, lost_name) if it in member.calls}
        member.calls[name] = call
        group.note_new_call()
        if call.is_overtaken and lost_name not in ("", name):  # A crash would look for this name.
            await self._commit([group])
        response = _Recording(receive)

        async def record_and_send(message: Any) -> None:
            is_last = response.add(message)
            # Another member may yet call while a stream lasts.
            must_be_logged = self._sink is not None and (call.is_shared or response.is_stream)
            needs_verdict = is_alone or is_in_doubt or must_be_logged
            if message["type"] == "http.response.start" and needs_verdict:
                verdict = recovery.OVERTAKEN if is_alone else recovery.SHARED
                pairs = (*response.headers, (recovery.GROUP_ANSWER, verdict))
                message = {**message, "headers": encoded(pairs)}
            stays_open = response.is_from_gateway or (was_open and response.is_turned_away)
            if is_last and call.answer is None and not stays_open:
                call.has_ended = True
                if not response.is_turned_away:
                    group.note_answer(member.rollout_id, call)
                    call.answer = response.to_store() if digest and not is_in_doubt else None
                is_needed = is_in_doubt or (call.is_overtaken and not response.is_rate_limited)
                if not is_needed and member.calls.get(name) is call:
                    del member.calls[name]
            await send(message)

        app = self._app if call.answer is None else to_response(call.answer)
        await app(scope, response.receive, record_and_send)

    async def _until_logged(self, group: _Group) -> None:
        while group.open_calls() and (left_s := group.ended_s + QUIET_S - now_s()) > 0:
            group.has_news.clear()
            with contextlib.suppress(TimeoutError):
                await asyncio.wait_for(group.has_news.wait(), left_s)
        await self._commit([group])

    async def _write(self, groups: Sequence[_Group]) -> None:
        changed = []
        for group in groups:
            for rollout_id, member in group.members.items():
                if (data := member.encoded(with_answers=True)) != group.logged.get(rollout_id, b""):
                    group.logged[rollout_id] = data
                    changed += [(member, data)] if data else []
        # A write may be cut off anywhere, so no answer precedes the line that names a call.
        names = [(member, member.encoded(with_answers=False)) for member, _ in changed[1:]]
        lines = [self._line(member, data) for member, data in (*names, *changed)]
        if lines and self._sink is not None:
            await self._sink.append_alone(lines)

    def _line(self, member: _Member, data: bytes) -> bytes:
        key = session_key(member.rollout_id, member.lineage, self._service)
        return json_line(JOURNAL, key, data, tag={HOME: self._by_rollout[member.rollout_id].name})


class _Recording:
    """A copy of the response that an app is sending."""

    def __init__(self, receive: Any) -> None:
        self.headers: tuple[tuple[str, str], ...] = ()
        self._receive = receive
        self._status = 500
        self._body = bytearray()
        self._is_abandoned = False
        self._began_s = now_s()

    async def receive(self) -> Any:
        message = await self._receive()
        # An app may then end its response early, as Starlette's middleware does.
        self._is_abandoned |= message["type"] == "http.disconnect"
        return message

    def add(self, message: Any) -> bool:
        """Note a message of the response, and return whether it is the last."""
        if message["type"] == "http.response.start":
            self._status = message["status"]
            self.headers = decoded(message.get("headers", ()))
        elif len(self._body) <= MAX_ANSWER_BYTES:
            self._body += message.get("body", b"")
        return message["type"] == "http.response.body" and not message.get("more_body")

    @property
    def is_stream(self) -> bool:
        return "content-length" not in dict(self.headers)

    @property
    def is_from_gateway(self) -> bool:
        """Whether the tool's own gateway has given up, so that a judge may still have the call."""
        return self._status in (502, 504) and wire.NO_REPLY not in dict(self.headers)

    @property
    def is_turned_away(self) -> bool:
        """Whether the server is busy or down, so that the response is no judge's answer."""
        return self._status in (429, 502, 503) or ends.HEADER in dict(self.headers)

    @property
    def is_rate_limited(self) -> bool:
        """Whether the server has not accepted the call, so that no judge has counted it."""
        return self._status == 429

    def to_store(self) -> Reply | None:
        """Return the response, unless it may be incomplete or report an outage."""
        if self._is_abandoned or len(self._body) > MAX_ANSWER_BYTES:
            return None
        if sse.is_stream(dict(self.headers)):  # A repeat would get its events at other times.
            return None
        is_compressed = "content-encoding" in dict(self.headers)
        body, report = work.split_trailer(bytes(self._body))
        if is_compressed or self._status >= 300 or blame.error_in(self._status, body):
            return None
        headers = tuple(pair for pair in self.headers if pair[0] not in _FRAMING)
        if work.HEADER not in dict(headers):  # A repeat would otherwise seem to take no time.
            headers += ((work.HEADER, report or work.encode(now_s() - self._began_s, 0.0)),)
        return Reply(self._status, headers, body)
