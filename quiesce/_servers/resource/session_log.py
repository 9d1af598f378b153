"""Appends a tool's sessions to its job's row log, so that a crash repeats no call (F14)."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Iterator
from contextvars import Context
from typing import Any
from weakref import WeakKeyDictionary

from attrs import frozen

from quiesce._servers.resource.sessions import Boundary, ResourceSession, SessionsPart, line_of
from quiesce.participants.data_plane.log_lines import JOURNAL, json_line
from quiesce.participants.data_plane.log_sink import LogSink
from quiesce.participants.gym.protocol.log_keys import session_key
from quiesce.participants.gym.saved.resources import LoggedRequests
from quiesce.storage.parts.shared_log import id_of


@frozen
class _Logged:
    """What the log has of a session: these requests, in so many lines, ending with this id."""

    version: Any
    requests: LoggedRequests
    lines: int
    line_id: str


class SessionLog:
    """Writes each changed session as soon as its codec may export it. No call waits for that."""

    def __init__(self, sink: LogSink, service: str, part: SessionsPart) -> None:
        self._sink = sink
        self._service = service
        self._part = part
        self._changed: dict[str, ResourceSession] = {}  # by rollout, oldest first
        self._logged = WeakKeyDictionary[ResourceSession, _Logged]()
        self._has_news = asyncio.Event()
        self._task: asyncio.Task[None] | None = None

    def note_change(self, rollout_id: str, session: ResourceSession) -> None:
        self._changed[rollout_id] = session
        self._has_news.set()
        if self._task is None or self._task.done():
            self._task = asyncio.create_task(self._write_changes(), context=Context())

    async def _write_changes(self) -> None:
        while self._changed:
            self._has_news.clear()
            if lines := list(self._new_lines()):
                await self._sink.append(lines)
            elif self._changed:
                with contextlib.suppress(TimeoutError):
                    async with asyncio.timeout(self._part.until_next_export_s()):
                        await self._has_news.wait()

    def _new_lines(self) -> Iterator[bytes]:
        for rollout_id, session in list(self._changed.items()):
            if self._part.must_wait_to_export(session):
                continue
            del self._changed[rollout_id]
            boundary = self._part.newest_boundary(rollout_id, session)
            logged = self._logged.get(session)
            if boundary and boundary.revision and boundary.version != (logged and logged.version):
                yield self._next_line(rollout_id, session, boundary)

    def _next_line(self, rollout_id: str, session: ResourceSession, boundary: Boundary) -> bytes:
        # A line with a codec's state replaces the earlier ones. A request log only grows.
        before = self._logged.get(session) if boundary.state == "null" else None
        part = boundary.requests.since(before.requests) if before else None
        number, bases = (before.lines, [before.line_id]) if before and part else (0, [])
        piece = line_of(rollout_id, boundary, part or boundary.requests, number).rstrip(b"\n")
        key = session_key(rollout_id, boundary.lineage, self._service)
        line = json_line(JOURNAL, key, piece, bases)
        state = _Logged(boundary.version, boundary.requests, number + 1, id_of(line))
        self._logged[session] = state
        return line
