"""Appends a tool's sessions to its job's row log, so that a crash repeats no call (F14)."""

from __future__ import annotations

import asyncio
import contextlib
import math
from collections.abc import Iterator, Sequence
from contextvars import Context
from typing import Any
from weakref import WeakKeyDictionary

from attrs import evolve, frozen

from quiesce.fsm.running.timing import now_s
from quiesce.participants.data_plane.log_lines import JOURNAL, json_line
from quiesce.participants.data_plane.log_sink import LogSink
from quiesce.participants.gym.protocol import wire
from quiesce.participants.gym.protocol.deltas import TrackedDict
from quiesce.participants.gym.protocol.log_keys import session_key, unlogged_change_key
from quiesce.participants.gym.saved.resources import LoggedRequests
from quiesce.servers.resource.sessions import (
    EXPORT_SHARE,
    Boundary,
    ResourceSession,
    SessionsPart,
    line_of,
)
from quiesce.storage.disk.appender import GroupCommit
from quiesce.storage.parts.shared_log import id_of
from quiesce.util.logs import logger

log = logger("quiesce.gym.resource")

EXPORT_ALL_S = 0.5  # how long a call without a rollout waits for the exports of all sessions


@frozen
class _Logged:
    """What the log has of a session: these requests, in so many lines, ending with this id."""

    content: Any
    requests: LoggedRequests
    lines: int
    line_id: str


class SessionLog:
    """Writes each changed session as soon as its codec may export it."""

    def __init__(
        self,
        sink: LogSink,
        service: str,
        sessions: TrackedDict[ResourceSession],
        part: SessionsPart,
    ) -> None:
        self._sink = sink
        self._service = service
        self._sessions = sessions
        self._part = part
        self._changed: dict[str, ResourceSession] = {}  # by rollout, oldest first
        self._logged = WeakKeyDictionary[ResourceSession, _Logged]()
        self._takeovers = WeakKeyDictionary[ResourceSession, tuple[Any, asyncio.Task[None]]]()
        self._has_news = asyncio.Event()
        self._writing = asyncio.Lock()  # A line that is retried must not follow a newer one.
        self._task: asyncio.Task[None] | None = None
        self._commit_all = GroupCommit(self._write_all)
        self._next_all_s = -math.inf
        # The value of `global_changes` as of which the log has each session.
        self._logged_changes = WeakKeyDictionary[ResourceSession, int]()
        self._doubts = WeakKeyDictionary[ResourceSession, str]()  # the keys that were logged
        self._has_warned = False

    def note_change(self, rollout_id: str, session: ResourceSession) -> None:
        self._changed[rollout_id] = session
        self._has_news.set()
        if self._task is None or self._task.done():
            self._task = asyncio.create_task(self._write_changes(), context=Context())

    def note_change_to_all(self) -> None:
        for rollout_id, session in self._sessions.entries.items():
            self._part.export_in_background(rollout_id, session)
            self.note_change(rollout_id, session)

    async def write_all(self) -> None:
        """Return once the log has every session as it is now, or says that it may not."""
        await self._commit_all(())

    async def sync(self, *, is_held: bool) -> None:
        """Log what has changed without a call, or what a slow codec has not exported yet.

        Unless the server is held, that gets only the exports' share of its time.
        """
        await (self._part.export_all() if is_held else self._export_all_if_cheap())
        self.note_change_to_all()
        await self._write_exportable()

    async def write_doubts(self) -> None:
        """Log only that the sessions may lack a change, as exports would slow a stream down."""
        await self._write_doubts(self._part.global_changes)

    def take_over(self, rollout_id: str, session: ResourceSession) -> asyncio.Task[None] | None:
        """Log a session that a later run is about to change. Return that write until it has ended.

        Copies from earlier runs may have equal calls and responses, but another hidden state. This
        line outranks them, however long the codec takes to export the change (F14.8).
        """
        if session.run.attempt_index == session.lineage:
            return None
        history = session.run, session.rewind
        known, task = self._takeovers.get(session, (None, None))
        if task is None or known != history:
            task = asyncio.create_task(self._write_takeover(rollout_id, session), context=Context())
            self._takeovers[session] = history, task
        return None if task.done() else task

    async def until_written(self, session: ResourceSession | None) -> None:
        """Wait for the write that `take_over` has begun, if there is one."""
        if session is not None and session in self._takeovers:
            await asyncio.wait([self._takeovers[session][1]])

    async def _write_takeover(self, rollout_id: str, session: ResourceSession) -> None:
        async with self._writing:
            if self._sessions.entries.get(rollout_id) is not session:
                return
            boundary = self._part.newest_boundary(rollout_id, session)
            line = self._next_line(rollout_id, session, boundary or self._part.empty(session))
            await self._sink.append_alone([line])

    async def _write_all(self, _: Sequence[None]) -> None:
        changes = self._part.global_changes
        await self._export_all_if_cheap()
        self._changed.update(self._sessions.entries)
        await self._write_exportable()
        await self._write_doubts(changes)

    async def _export_all_if_cheap(self) -> None:
        began_s = now_s()
        if began_s >= self._next_all_s:
            try:
                async with asyncio.timeout(EXPORT_ALL_S):
                    await self._part.export_all()
            except TimeoutError:
                self._next_all_s = now_s() + (now_s() - began_s) / EXPORT_SHARE

    async def _write_doubts(self, changes: int) -> None:
        """Log which sessions may lack one of the first `changes` calls without a rollout."""
        async with self._writing:
            if not (lines := list(self._new_doubts(changes))):
                return
            await self._sink.append_alone(lines)
        if not self._has_warned:
            self._has_warned = True
            log.warning(
                "The tool %s got a call without the header %s, and could not export all sessions "
                "before the response. A crash may lose what such calls change, so those groups "
                "would start over. Pass that header on, or list the path in `reads`.",
                self._service,
                wire.ROLLOUT,
            )

    def _new_doubts(self, changes: int) -> Iterator[bytes]:
        for rollout_id, session in self._sessions.entries.items():
            key = unlogged_change_key(rollout_id, session.lineage)
            if self._logged_changes.get(session, 0) < changes and self._doubts.get(session) != key:
                self._doubts[session] = key
                yield json_line(JOURNAL, key, b"null")

    async def _write_changes(self) -> None:
        while self._changed:
            self._has_news.clear()
            await self._write_exportable()
            if self._changed and not self._has_news.is_set():
                with contextlib.suppress(TimeoutError):
                    async with asyncio.timeout(self._part.until_next_export_s()):
                        await self._has_news.wait()

    async def _write_exportable(self) -> None:
        async with self._writing:
            if lines := list(self._new_lines()):
                await self._sink.append_alone(lines)

    def _new_lines(self) -> Iterator[bytes]:
        for rollout_id, session in list(self._changed.items()):
            if self._part.must_wait_to_export(session):
                continue
            del self._changed[rollout_id]
            boundary = self._part.newest_boundary(rollout_id, session)
            if not (boundary and boundary.revision):
                continue
            self._logged_changes[session] = boundary.global_changes
            logged = self._logged.get(session)
            if boundary.content != (logged and logged.content):
                yield self._next_line(rollout_id, session, boundary)

    def _next_line(self, rollout_id: str, session: ResourceSession, boundary: Boundary) -> bytes:
        # An older export is part of the present run's history too, and must rank as such.
        if boundary.attempt_index < session.run.attempt_index:
            boundary = evolve(boundary, attempt_index=session.run.attempt_index)
        # A line with a codec's state replaces the earlier ones. A request log only grows.
        before = self._logged.get(session) if boundary.state == "null" else None
        part = boundary.requests.since(before.requests) if before else None
        number, bases = (before.lines, [before.line_id]) if before and part else (0, [])
        piece = line_of(rollout_id, boundary, part or boundary.requests, number).rstrip(b"\n")
        key = session_key(rollout_id, boundary.lineage, self._service)
        line = json_line(JOURNAL, key, piece, bases)
        state = _Logged(boundary.content, boundary.requests, number + 1, id_of(line))
        self._logged[session] = state
        return line
