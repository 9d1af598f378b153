"""The resource server, which wraps the ASGI app of a tool or environment and saves its sessions.

Each rollout's calls run one at a time, unless they ask to overlap. A repeated call gets the
recorded response, and a call that expects a different session state is refused.
"""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import json
import os
from collections.abc import Callable, Coroutine, Iterable, Iterator, Mapping, Sequence
from functools import partial
from pathlib import Path
from typing import Any

import httpx
from attrs import evolve, frozen
from starlette.requests import Request
from starlette.responses import Response

from quiesce.fsm.ports.outcome import Refused
from quiesce.fsm.tables import hold
from quiesce.models.apis.sse import subscribes
from quiesce.participants.data_plane.log_sink import LogSink
from quiesce.participants.gym.protocol import (
    blame,
    branching,
    ends,
    forecast,
    placement,
    recovery,
    wire,
)
from quiesce.participants.gym.protocol.deltas import TrackedDict
from quiesce.participants.gym.protocol.weights import pause_id
from quiesce.participants.gym.saved.chunked_records import Read
from quiesce.participants.gym.saved.resources import RecordedResponse
from quiesce.replay.other_hosts import is_model_call
from quiesce.replay.thread_clock import ClockKind
from quiesce.servers.hold.codec_stalls import CodecStalls
from quiesce.servers.hold.gate import GateView, ServerGate
from quiesce.servers.hold.model_users import ModelUsers
from quiesce.servers.hold.part import Part, PartExport
from quiesce.servers.hold.recovery_cache import RecoveryCache
from quiesce.servers.hold.routes import ControlPlane, Route, inventory_route
from quiesce.servers.hold.settings import ServerSettings
from quiesce.servers.hold.timed_tool import (
    TimedTool,
    duration_headers,
    note_deferral,
    with_timed_pieces,
)
from quiesce.servers.http import correction, limits
from quiesce.servers.http.asgi import (
    App,
    CallingRun,
    call_buffered,
    error_response,
    handle_errors,
    log_raised,
    number_in,
    parse_caller,
    read_body,
    to_response,
)
from quiesce.servers.http.reply_cache import ReplyCache
from quiesce.servers.resource import sessions as saved
from quiesce.servers.resource.calls import (
    CallTracker,
    RequestIdentity,
    RunEnded,
    ToolRequest,
    at_revision,
    headers_in,
    scope_with_rollout,
    unique_name,
)
from quiesce.servers.resource.codec_queue import CodecQueue, is_async
from quiesce.servers.resource.effects import EffectWatch
from quiesce.servers.resource.event_streams import (
    EventStreams,
    OnStream,
    with_followed_streams,
)
from quiesce.servers.resource.group_answers import GroupAnswers
from quiesce.servers.resource.mcp import is_handshake
from quiesce.servers.resource.options import Mode, SessionCodec
from quiesce.servers.resource.overlap import CallGroup
from quiesce.servers.resource.protocol_state import ProtocolState
from quiesce.servers.resource.rebuilds import Rebuilds
from quiesce.servers.resource.request_log import (
    NotAdmitted,
    RequestLog,
    RequestLogDiverged,
)
from quiesce.servers.resource.session_log import SessionLog
from quiesce.servers.resource.sessions import (
    CodecAdapter,
    ResourceSession,
    chained,
    replace_state,
    rewind,
    with_chain,
    with_rebuilt_by,
)
from quiesce.servers.resource.shared_calls import SharedCalls
from quiesce.servers.resource.shared_log import ALL_ROLLOUTS, SharedStateLog
from quiesce.util.logs import logger
from quiesce.util.parsing import check_choice
from quiesce.util.reply import Reply
from quiesce.util.shielding import shield

log = logger("quiesce.gym.resource")


LOOKUP_TIMEOUT_S = 5.0
DEFER_TIMEOUT_S = 30.0
ORPHAN_TIMEOUT_S = 60.0  # for a call whose rollout is over, which may still be cleaning up
_NOT_FOR_APP = (
    correction.HEADER.encode(),
    recovery.MAY_DEFER.encode(),
    recovery.OPEN_CALLS.encode(),
    recovery.REPLAYED.encode(),
    recovery.REBUILT_BY.encode(),
    recovery.EXPECT_REBUILT_BY.encode(),
)


@frozen(kw_only=True, repr=False)
class ResourceSettings(ServerSettings):
    """The arguments of `ResourceServer`, and the settings that only a job chooses.

    Attributes:
        agents_rerun: Whether a restored agent sends all its calls again, to a new session.
        attaches: Whether sessions outlive the job, so that each call says where its session is.
        watches_effects: Whether a replayed session is replaced before it repeats an effect.
        clock: With "real", the clocks of replayed sessions count the downtime.
        models: The URLs of the model. The app's own calls to them stay out of weight updates (U6).
        reports_work: With `models`, whether responses say how long the app has worked on them.
        marks_app_errors: Whether the app's own errors are marked as such, and so are no outage.
        middleware: Wraps the handler of all requests outside the control routes.
        log: The job's row log, which takes the place of its part (F14).
        involves_all: Whether all rollouts depend on shared state as soon as one uses it.
    """

    app: App
    codec: SessionCodec | None = None
    mode: Mode | None = None
    isolation: wire.Isolation = "per_session"
    format_version: int = 1
    reads: Iterable[str] = ()
    forkable: bool = False

    agents_rerun: bool = False
    attaches: bool = False
    watches_effects: bool = False
    clock: ClockKind = "active"
    models: Sequence[str] = ()
    reports_work: bool = False
    marks_app_errors: bool = False
    middleware: Callable[[App], App] | None = None
    log: LogSink | None = None
    involves_all: bool = False


def _checked_mode(settings: ResourceSettings) -> Mode:
    """Return how the sessions are saved. Raises ValueError if the settings do not allow that."""
    mode = settings.mode or ("restart_only" if settings.codec is None else "export")
    check_choice("mode", mode, Mode)
    check_choice("isolation", settings.isolation, wire.Isolation)
    if (mode == "export") != (settings.codec is not None):
        raise ValueError(f"{settings.name}: mode 'export' needs a codec, and other modes take none")
    if (mode, settings.isolation) == ("replay", "shared"):
        raise ValueError(
            f"{settings.name}: mode 'replay' rebuilds each session on its own, so it cannot "
            "save shared state. Use a codec."
        )
    return mode


class ResourceServerCore(Part[ResourceSession]):
    """Serves a tool and saves its sessions. `ResourceServer` is its public front."""

    kind: wire.Kind = "resource"
    # Numbers the generations of sessions in this process. A restore starts a new one, so that an
    # app without a codec does not find the old sessions.
    _generations = itertools.count()
    _has_warned_of_effect = False
    _answers: GroupAnswers | None = None
    _log: SessionLog | None = None
    _shared_log: SharedStateLog | None = None

    def __init__(self, settings: ResourceSettings) -> None:
        self.mode = _checked_mode(settings)
        stalls = CodecStalls()
        self._queue = CodecQueue(settings.codec, stalls) if is_async(settings.codec) else None
        if self._queue and settings.isolation == "shared":
            raise ValueError(
                f"{settings.name}: an async codec exports each session at another time, so it "
                "cannot save shared state. Define its methods with a plain `def`."
            )
        self._settings = settings
        self._forkable = settings.forkable
        self.name = settings.name
        self.isolation = settings.isolation
        self._protocols = ProtocolState(self._queue or settings.codec, self.mode, stalls)
        self._states = CodecAdapter(self._protocols, settings.isolation)
        self._sessions = TrackedDict[ResourceSession]()
        shared = self.isolation == "shared"
        self._part = saved.SessionsPart(
            self._sessions,
            self._protocols,
            self.mode,
            shared=shared,
            agents_rerun=settings.agents_rerun,
            queue=self._queue,
        )
        self._open_log(settings)
        self._overdue: dict[str, object] = {}  # by rollout, the call that a hold gave up on
        self._staged = {}
        self._calls, self._reply_cache = CallTracker(), ReplyCache()
        self._calls_without_rollout = 0  # number of calls in flight that belong to no rollout
        self._retiring: dict[str, asyncio.Task[None]] = {}
        self._rebuilds = Rebuilds()
        self._streams = EventStreams()
        self._shared_calls = SharedCalls(settings.name)
        self._frozen = False
        self._oldest_incarnation = 0
        self._used, self._generation = False, next(self._generations)
        self._watches_effects = settings.watches_effects and self.mode == "replay"
        if self._watches_effects:
            self._prepare_for_outside_state()
        self.gate = ServerGate(self, settings)
        self._recovery_cache = RecoveryCache[ResourceSession](
            self.gate, self._on_recall, lambda _, session: session.revision
        )
        self._reads = frozenset(
            [settings.reads] if isinstance(settings.reads, str) else settings.reads
        )
        self.inner = settings.app
        self._codec = settings.codec
        self._format_version = settings.format_version
        self._tasks: set[asyncio.Task[Response]] = set()
        extra = {
            wire.RETIRE: Route(wire.Retire, self._retire, limits.LISTS_BYTES),
            recovery.RECALL: self._recovery_cache.route,
            recovery.LOGGED: Route(recovery.Logged, self._cache_logged, limits.STATE_BYTES),
            recovery.INVENTORY: inventory_route(self._inventory),
            branching.LOOKUP: Route(branching.Lookup, self._lookup, response_type=branching.Copy),
            branching.OFFER: Route(branching.Offer, self._offer, limits.STATE_BYTES),
        }
        serve: App = self._serve
        if settings.models:
            users = ModelUsers(self.gate, map(httpx.URL, settings.models))
            extra[f"{wire.CHECKPOINT}/drain"] = Route(wire.Drain, users.drain)
            serve = TimedTool(
                serve,
                users,
                stalls,
                reports_work=settings.reports_work,
                may_wait=self._may_wait,
            )
        if settings.middleware is not None:
            serve = settings.middleware(serve)
        if (settings.models or settings.log is not None) and self.mode == "stateless":
            service = placement.service_of(self.name)
            serve = self._answers = GroupAnswers(serve, settings.log, service, self._reads)
        self.app = ControlPlane(serve, self.gate, self.capabilities, settings.token, extra)

    def _open_log(self, settings: ResourceSettings) -> None:
        service = placement.service_of(self.name)
        if settings.log is not None and self._shared:
            self._shared_log = SharedStateLog(
                settings.log, service, involves_all=settings.involves_all
            )
        elif settings.log is not None and self.mode != "stateless" and self.isolation != "shared":
            self._log = SessionLog(settings.log, service, self._sessions, self._part)
            self._part.on_change = self._log.note_change

    async def _note_use(self, rollout_id: str) -> None:
        if self._shared_log is not None:
            await self._shared_log.note_use(rollout_id)

    def _may_wait(self, path: str) -> bool:
        """Return whether a call may wait for other rollouts, for all that the tool declares."""
        return self._codec is None and path not in self._reads

    def _prepare_for_outside_state(self) -> None:
        self._part.forecast_key = forecast.key_of_replayed_tool(
            placement.service_of(self.name),
            outlives_job=getattr(self._settings.app, "is_proxy", False) and not self._forkable,
        )
        if self._forkable:
            # What the app has named after the rollout header may outlive this process.
            self._generations = itertools.count(int.from_bytes(os.urandom(5)))
            self._generation = next(self._generations)

    def _app(self, rollout_id: str, on_stream: OnStream = None) -> App:
        """Return the wrapped app, as this rollout's calls reach it."""
        app = with_timed_pieces(self._protocols.wrap(self._call_app, rollout_id))
        return with_followed_streams(app, on_stream)

    async def _call_app(self, scope: Any, receive: Any, send: Any) -> None:
        async def send_marked(message: dict[str, Any]) -> None:
            status = message["status"] if message["type"] == "http.response.start" else 200
            if status == 429 or status >= 500:
                mark = wire.FROM_APP.encode(), b"yes"
                message = {**message, "headers": [*message.get("headers", ()), mark]}
            await send(message)

        await self.inner(scope, receive, send_marked if self._settings.marks_app_errors else send)

    def capabilities(self) -> wire.Capabilities:
        """Describe this server to the trainer: its kind, name and how its sessions are saved."""
        mode = "export" if self.mode == "replay" else self.mode
        return self.gate.capabilities(mode, self.isolation, format_version=self._format_version)

    async def _serve(self, scope: Any, receive: Any, send: Any) -> None:
        """Handle an ASGI request, tracking it in a session if it belongs to a rollout."""
        if scope["type"] == "lifespan":
            app = partial(self._queue.serve_lifespan, self.inner) if self._queue else self.inner
            await app(scope, receive, send)
            return
        if scope["type"] != "http":  # a WebSocket counts as a call in flight while it is open
            await self._serve_other_call(scope, receive, send)
            return
        request, headers = Request(scope, receive), headers_in(scope)
        marked = wire.ROLLOUT in headers
        # An app may pass its headers on to another tool.
        if recovery.MAY_DEFER in headers or recovery.REBUILT_BY in headers:
            scope["headers"] = [pair for pair in scope["headers"] if pair[0] not in _NOT_FOR_APP]
        is_tool_probe = wire.PROBE in headers and request.method != "POST"
        if is_tool_probe and not getattr(self.inner, "takes_probes", False):
            await Response(status_code=204)(scope, receive, send)  # The app's process responds.
        elif scope["path"] == wire.TAKE:
            self._streams.close(headers.get(correction.STREAM, ""))
            await Response(status_code=204)(scope, receive, send)
        elif self.mode == "stateless" or (not marked and subscribes(request)):
            await self._call_app(scope, receive, send)  # it changes nothing, and may never end
        elif not marked:
            await self._serve_other_call(scope, receive, send)
        else:
            response = await handle_errors(self._serve_rollout_call(request, headers, send))
            await response(scope, receive, send)

    async def _serve_other_call(self, scope: Any, receive: Any, send: Any) -> None:
        """Forward a call that belongs to no rollout.

        Another tool may need the response to finish its own call. So a pause blocks such calls only
        if the sessions share their state, which any call could change (H7).
        """
        if self._shared:
            # The drain may be waiting for a rollout's call that needs this response.
            await self.gate.until(
                lambda: (
                    self._admits_calls(self.gate)
                    or (bool(self._calls.in_flight) and not self.gate.drained)
                )
            )
        is_read = scope["path"] in self._reads or wire.PROBE in headers_in(scope)
        session_log = None if is_read or self.mode != "export" else self._log
        is_stream = False

        async def send_when_logged(message: Any) -> None:
            # The caller may be a step or a tool, whose result the agent then logs.
            nonlocal is_stream
            is_stream |= message["type"] == "websocket.send" or bool(message.get("more_body"))
            if session_log is not None and (is_stream or message["type"] == "http.response.start"):
                self._part.global_changes += 1
                await (session_log.write_doubts() if is_stream else session_log.write_all())
            await send(message)

        self._calls_without_rollout += 1
        try:
            with self._timing("a client outside the rollouts"):
                if wire.PROBE not in headers_in(scope):
                    await self._note_use(ALL_ROLLOUTS)  # It may serve any of them.
                await self.inner(scope, receive, send_when_logged)
        finally:
            self._calls_without_rollout -= 1
            self._part.global_changes += 1
            if session_log is not None:
                session_log.note_change_to_all()
            self.gate.wake_drain()

    def _timing(self, caller: str) -> contextlib.AbstractContextManager[None]:
        return self._shared_calls.timing(caller) if self._shared else contextlib.nullcontext()

    def _admits_calls(self, gate: GateView) -> bool:
        """Return whether a tool call may begin now.

        Early in a pause, calls are still admitted until all agents have stopped (H7).
        """
        return not (gate.drained or (gate.closed and self._frozen))

    # -- a rollout's call ----------------------------------------------------------------------

    async def _serve_rollout_call(
        self, request: Request, headers: dict[str, str], send: Any
    ) -> Response:
        """Serve a call that carries a rollout's headers, and return what remains to be sent."""
        caller = parse_caller(headers)
        call = ToolRequest(request.scope, headers, await read_body(request, limits.CALL_BYTES))
        with self._streams.reading(call, send) as reader:
            response = await handle_errors(
                reader.serve(partial(self._serve_in_session, caller, call))
            )
            return await reader.finish(response)

    async def _serve_in_session(self, caller: CallingRun, call: ToolRequest) -> Response:
        headers = call.headers
        if branching.FORK in headers:
            self._check_forkable()
        if recovery.REBUILD in headers:
            self._start_rebuild(caller, call)
            return Response(status_code=202)
        self._cancel_superseded_call(caller, call)
        if recovery.MAY_DEFER in headers:
            await self._defer_unless_ready(caller, call)
        if call.open_calls:
            return await self._serve_beside_others(caller, call)
        respond = partial(self._respond, caller, call)
        # Use a separate task, so that a disconnecting caller cannot interrupt a mutation.
        task = asyncio.create_task(
            self._serve_when_free(caller, respond, may_defer=recovery.MAY_DEFER in headers)
        )
        self._tasks.add(task)
        task.add_done_callback(self._on_call_ended)
        return await shield(task)

    async def _serve_beside_others(self, caller: CallingRun, request: ToolRequest) -> Response:
        """Serve a call that may overlap the other open calls of its run (W97).

        Only the oldest knows which state to expect, so the others are deferred until it has reached
        the app. None waits for the session's lock, whose holder may be waiting for it.
        """
        if self.isolation == "shared":
            raise Refused(wire.BAD_REQUEST, "Calls cannot overlap if sessions share their state.")
        if not self._admits_calls(self.gate.seen_by(caller.during_pause)):
            raise _deferred()
        session = self._sessions.entries.get(caller.rollout_id)
        joins = False
        if session is not None and (group := session.group) is not None:
            group.check_not_hung()
            joins = _joins(session, caller, request)
            reply = group.replies[request.id] if group.has_any(caller.run, [request.id]) else None
            if reply is None and joins and group.is_open:
                reply = self._start_in_group(caller.rollout_id, session, group, request)
            if reply is not None:
                return to_response(await shield(reply))
        if not (joins or request.id == request.open_calls[0]):
            raise _deferred()
        started = asyncio.Future[asyncio.Task[Reply]]()

        async def hold_session() -> Response:
            if self._calls.lock_for(caller.rollout_id).locked():
                raise _deferred()
            respond = partial(self._respond, caller, request, started.set_result)
            return await self._serve_when_free(caller, respond, may_defer=True)

        holding = asyncio.create_task(hold_session())
        self._tasks.add(holding)
        holding.add_done_callback(self._on_call_ended)
        either: list[asyncio.Future[Any]] = [holding, started]
        await asyncio.wait(either, return_when=asyncio.FIRST_COMPLETED)
        if started.done():  # Its response does not wait for the calls that join it.
            return to_response(await shield(started.result()))
        return holding.result()

    def _start_in_group(
        self, rollout_id: str, session: ResourceSession, group: CallGroup, request: ToolRequest
    ) -> asyncio.Task[Reply]:
        async def apply() -> Reply:
            identity = RequestIdentity.of(request).on(session)
            try:
                return await self._apply(rollout_id, session, identity, request, group)
            finally:
                if request.id not in session.answers:  # It has changed nothing.
                    group.replies[request.id] = None

        return group.start(request.id, apply)

    def _cancel_superseded_call(self, caller: CallingRun, request: ToolRequest) -> None:
        """Cancel a call from before the caller's rollout began a new session, as it may hang.

        Its session is about to be reset. Shared state is not, and might be left half changed.
        """
        call = self._calls.in_flight.get(caller.rollout_id)
        session = self._sessions.entries.get(caller.rollout_id)
        if call is None or session is None:
            return
        history = session.run, session.lineage
        is_anew = request.headers.get(branching.BRANCH) == branching.ANEW
        is_anew &= caller.run > session.run
        if (group := session.group) is not None and group.is_running:
            # Its calls may be waiting for one that the lost run would have made. A single call can
            # still answer its repeat, unless the new run sends another beside it.
            is_known = not request.open_calls or group.has_any(caller.run, request.open_calls)
            is_repeat = not group.has_overlapped and len(request.open_calls) <= 1
            is_repeat &= request.id in group.replies or recovery.REWIND in request.headers
            is_anew |= not is_repeat and (caller.run > group.run or not is_known)
        if caller.is_stale(*history) or not (is_anew or caller.has_newer_history(*history)):
            return
        if self.isolation == "shared":
            self._shared_calls.note_orphan(caller.rollout_id)
        else:
            session.uncertain = True
            call.cancel()

    def _on_call_ended(self, task: asyncio.Task[Response]) -> None:
        """Forget a call's finished task, and mark its exception as retrieved."""
        self._tasks.discard(task)
        if not task.cancelled():
            task.exception()  # Its caller may be gone, and asyncio would log it.

    async def _defer_unless_ready(self, caller: CallingRun, request: ToolRequest) -> None:
        """Raise Refused(checkpoint_parked) during a rebuild, or once a waiting caller may retry."""
        choice = request.headers[recovery.MAY_DEFER]
        if choice not in ("yes", "wait"):
            raise Refused(wire.BAD_REQUEST, f"header {recovery.MAY_DEFER} must be yes or wait")
        if refusal := self._rebuilds.not_admitted.pop(caller.rollout_id, None):
            raise refusal
        if recovery.REWIND not in request.headers:
            self._start_rebuild(caller, request)
        rebuild = self._rebuilds.tasks.get(caller.rollout_id)
        if choice == "wait":
            gate = self.gate.seen_by(caller.during_pause)
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(DEFER_TIMEOUT_S):
                    if rebuild is not None:
                        await asyncio.wait([rebuild])
                    if self._queue:
                        await self._queue.until_idle(caller.rollout_id)
                    if self._log:
                        await self._log.until_written(self._sessions.entries.get(caller.rollout_id))
                    await gate.until(partial(self._admits_calls, gate))
        if choice == "wait" or rebuild is not None:
            raise _deferred()

    def _start_rebuild(self, caller: CallingRun, request: ToolRequest) -> None:
        """Rebuild the caller's session in the background, if the app does not have it yet."""
        rollout_id = caller.rollout_id
        session = self._sessions.entries.get(rollout_id)
        if self.mode != "replay" or session is None or not session.log.needs_replay:
            return
        if session.log.effect:
            return
        history = session.run, session.lineage
        if session.uncertain or caller.is_stale(*history) or caller.has_newer_history(*history):
            return
        has_other_calls = _has_unknown_calls(session, request.headers)
        if caller.recovering and (has_other_calls or self._newest(rollout_id, session) != session):
            return  # An app with its own session ids would retain them through the rewind (L17).

        async def rebuild() -> None:
            if self._sessions.entries.get(rollout_id) is not session:
                return
            scope = self._scope(rollout_id, session, request)
            with self._part.pinning(rollout_id, session):
                if recovery.REBUILD not in request.headers:
                    await self._replay_requests(rollout_id, session, scope)
                    return
                try:
                    await session.log.replay(self._app(rollout_id), scope)
                except RequestLogDiverged:  # The next live call may have newer credentials.
                    if self._can_reset(session):
                        self._states.drop(rollout_id)
                        session.log = RequestLog(session.log.record().saved())
                        session.note_rewind()

        self._rebuilds.start(rollout_id, partial(self._serve_when_free, caller, rebuild))

    async def _serve_when_free[T](
        self,
        caller: CallingRun,
        work: Callable[[], Coroutine[Any, Any, T]],
        *,
        may_defer: bool = False,
    ) -> T:
        """Wait until no pause or other call of the rollout blocks this call, then serve it."""
        lock = self._calls.lock_for(caller.rollout_id)
        may_pass = partial(self._admits_calls, self.gate.seen_by(caller.during_pause))
        while True:
            if may_defer and not may_pass():
                raise _deferred()
            await self.gate.until(may_pass)
            async with lock:
                if may_pass():  # the server may have frozen while this call waited for the lock
                    return await self._serve_exclusively(caller, work)

    async def _serve_exclusively[T](
        self, caller: CallingRun, work: Callable[[], Coroutine[Any, Any, T]]
    ) -> T:
        """Serve a tool call while the caller holds the rollout's lock.

        If a restore happens during the call, reset the session to its saved state and raise
        Refused.
        """
        rollout_id = caller.rollout_id
        with self._recovery_cache.serving_call(), self._timing(rollout_id):
            try:
                self._sessions.mark_dirty(rollout_id)
                return await self._calls.run(rollout_id, work())
            except RunEnded:
                self._undo(rollout_id)
                detail = f"{rollout_id}: run {caller.run} is over"
                raise Refused(wire.STALE_ATTEMPT, detail) from None
            finally:
                self._sessions.mark_dirty(rollout_id)
                self.gate.wake_drain()

    def _session_for(self, caller: CallingRun) -> ResourceSession:
        """Return the caller's session, or a new one. Raises Refused if its run is superseded."""
        session = self._sessions.entries.get(caller.rollout_id)
        stale = caller.run.incarnation < self._oldest_incarnation
        if stale or (session and caller.is_stale(session.run, session.lineage)):
            raise Refused(
                wire.STALE_ATTEMPT,
                f"{caller.rollout_id}: run {caller.run} is over, "
                "because a newer run or a restore has replaced it",
            )
        if session is None:
            self._states.drop(caller.rollout_id)  # an earlier process may have left state on disk
            session = ResourceSession(caller.run, caller.lineage)
            self._sessions.put(caller.rollout_id, session)
        return session

    async def _respond(
        self,
        caller: CallingRun,
        request: ToolRequest,
        on_started: Callable[[asyncio.Task[Reply]], None] | None = None,
    ) -> Response:
        """Answer a call by rewinding the session, from the cache, or by calling the app.

        With `on_started`, other calls may join this one, and it returns once all have ended.
        """
        rollout_id = caller.rollout_id
        await self._note_use(rollout_id)
        identity = RequestIdentity.of(request)
        session = self._session_for(caller)
        if caller.has_newer_history(session.run, session.lineage):
            self._states.drop(rollout_id)
            self._reply_cache.drop(rollout_id)
            session.reset(caller.run, caller.lineage)
        session.run = caller.run
        await self._wait_for_codec(rollout_id, session, request)
        group = session.group if _joins(session, caller, request) else None
        self._follow_caller(session, caller, identity, request)
        if caller.recovering and group is None:
            if (limit := number_in(request.headers, recovery.REWIND)) is not None:
                is_branch = branching.BRANCH in request.headers
                is_anew = request.headers.get(branching.BRANCH) == branching.ANEW
                if is_anew and not self._can_reset(session):
                    self._replace(rollout_id, session)
                go_back = partial(self._rewind, rollout_id, session, limit, branch=is_branch)
                response = go_back()
                is_intact = await self._wait_for_codec(rollout_id, session, request)
                return response if is_intact else go_back()
            # A recovered run gets the cached response (L4).
            if cached := self._reply_cache.get(rollout_id, identity.request_id, str(identity)):
                return to_response(cached)
            if answer := self._saved_response(rollout_id, session, identity):
                return to_response(at_revision(answer.reply, answer.revision))
            session.check_state(identity.revision, identity.chain)
            if request.headers.get(recovery.EXPECT_REBUILT_BY) not in (None, session.rebuilt_by):
                detail = "The session was rebuilt after the caller's last read."
                raise Refused(wire.REVISION_MISMATCH, detail)
            session.answers.pop(identity.request_id, None)  # the lost run may have used this id
        if session.group is not None and session.group.is_cancelled:
            raise Refused(wire.REVISION_MISMATCH, f"{rollout_id}: its last calls were cancelled.")
        if group is None:
            await self._log_takeover(rollout_id, session, identity, request)
        if not (session.log.has_reached_app or session.log.is_repeat):
            session.log.is_repeat = recovery.REPLAYED in request.headers
        scope = self._scope(rollout_id, session, request)
        with (
            self._replacing_after_effect(rollout_id, session),
            self._part.pinning(rollout_id, session),
        ):
            await self._replay_requests(rollout_id, session, scope)
            if on_started is None or request.id in session.answers:
                return to_response(await self._apply(rollout_id, session, identity, request))
            if group is None:
                session.check_state(identity.revision, identity.chain)
                group = session.group = CallGroup(caller.run)
            reply = self._start_in_group(rollout_id, session, group, request)
            on_started(reply)
            # Without a codec, the next session has another name, so a cancelled call may linger.
            await group.until_idle(awaits_cancelled=self._codec is not None)
            return to_response(reply.result())

    def _follow_caller(
        self,
        session: ResourceSession,
        caller: CallingRun,
        identity: RequestIdentity,
        request: ToolRequest,
    ) -> None:
        """Put an attached session where its caller has left it, unless this call may be applied."""
        if not self._settings.attaches or _joins(session, caller, request):
            return
        may_be_applied = request.id in session.answers or recovery.CUT_OFF in request.headers
        if may_be_applied or recovery.REWIND in request.headers or identity.revision is None:
            return
        is_cancelled = session.group is not None and session.group.is_cancelled
        is_elsewhere = (session.revision, session.chain) != (identity.revision, identity.chain)
        if is_cancelled or is_elsewhere or session.uncertain:
            session.reset(session.run, session.lineage)
            session.revision = identity.revision
            session.chain = identity.chain
            self.gate.touch()

    async def _log_takeover(
        self,
        rollout_id: str,
        session: ResourceSession,
        identity: RequestIdentity,
        request: ToolRequest,
    ) -> None:
        """Before a call changes a session, void the copies that have gone further (F14.8)."""
        is_change = not (request.scope["path"] in self._reads or request.id in session.answers)
        if self._log is None or not is_change:
            return
        session.check_state(identity.revision, identity.chain)
        cached = self._recovery_cache.by_rollout.get(rollout_id)
        if cached is not None and cached.revision > session.revision:
            del self._recovery_cache.by_rollout[rollout_id]
        if writing := self._log.take_over(rollout_id, session):
            if recovery.MAY_DEFER in request.headers:
                raise _deferred()
            await shield(writing)

    @contextlib.contextmanager
    def _replacing_after_effect(self, rollout_id: str, session: ResourceSession) -> Iterator[None]:
        """Replace a session whose calls the block could not repeat."""
        try:
            yield
        finally:
            if effect := session.log.effect:
                self._replace(rollout_id, session)
                self._warn_of_effect(effect)

    def _replace(self, rollout_id: str, session: ResourceSession) -> None:
        """Empty a session, and let it begin again under another name."""
        successor = session.log.successor()
        self._states.drop(rollout_id)
        self._reply_cache.drop(rollout_id)
        self._recovery_cache.by_rollout.pop(rollout_id, None)
        session.reset(session.run, session.lineage)
        session.note_rewind()
        session.log = successor
        self.gate.touch()

    def _warn_of_effect(self, effect: str) -> None:
        if not self._has_warned_of_effect:
            self._has_warned_of_effect = True
            log.warning(
                "The tool %s %s, so a rebuilt session could apply its calls twice. Its rollouts "
                "run again in new sessions, with their saved replies for equal requests. To "
                "continue exactly, give it a codec, or pass forkable=True if it draws no ids and "
                "finds all its state by the header %s.",
                self.name,
                effect,
                wire.ROLLOUT,
            )

    async def _wait_for_codec(
        self, rollout_id: str, session: ResourceSession, request: ToolRequest
    ) -> bool:
        """Wait for an async codec. If it has failed, empty the session and return False."""
        if (queue := self._queue) is None:
            return True
        if rollout_id in queue.pending and recovery.MAY_DEFER in request.headers:
            raise _deferred()
        await queue.until_idle(rollout_id)
        if rollout_id not in queue.errors:
            return True
        session.reset(session.run, session.lineage)
        session.note_rewind()
        self._reply_cache.drop(rollout_id)
        self._recovery_cache.by_rollout.pop(rollout_id, None)
        self._states.drop(rollout_id)
        await queue.until_idle(rollout_id)
        if error := queue.errors.get(rollout_id):
            raise error
        return False

    async def _apply(
        self,
        rollout_id: str,
        session: ResourceSession,
        identity: RequestIdentity,
        request: ToolRequest,
        group: CallGroup | None = None,
    ) -> Reply:
        """Pass a call to the app, if the session is in the state that it expects."""
        if request.scope["path"] not in self._reads:
            try:
                return await self._mutate(rollout_id, session, identity, request, group)
            except NotAdmitted:
                # With the same random numbers, the app might fail in the same way forever. Only
                # a new call may defer, and one that rebuilds a session needs those numbers.
                is_alone = group is None or not group.has_overlapped
                if not session.revision and is_alone and recovery.MAY_DEFER in request.headers:
                    session.log = RequestLog()
                    session.note_rewind()
                raise
        # A restarted server must not respond from an empty session.
        session.check_state(identity.revision, identity.chain)
        scope = self._scope(rollout_id, session, request)
        with self._streams.sending(request) as on_stream:
            reply, _ = await call_buffered(self._app(rollout_id, on_stream), scope, request.body)
        reply = evolve(reply, headers=(*reply.headers, *await duration_headers()))
        reply = _with_state_of(session, reply)
        if group is None or not (group.has_overlapped or group.is_cancelled):
            self._reply_cache.put(rollout_id, identity.request_id, str(identity.on(session)), reply)
        return reply

    def _saved_response(
        self, rollout_id: str, session: ResourceSession, identity: RequestIdentity
    ) -> RecordedResponse | None:
        """Return the response to the call by which a saved session is ahead of its journal (H24).

        If the session is lost or older, its cached copy answers, and replaces it.
        """
        call = identity.request_id, identity.digest, identity.revision, identity.chain
        if answer := session.response_to(*call):
            return answer
        newest = self._newest(rollout_id, session)
        if (answer := newest.response_to(*call)) and self._can_reset(session):
            self._install(rollout_id, session, newest)
        return answer

    def _install(self, rollout_id: str, session: ResourceSession, copy: ResourceSession) -> None:
        replace_state(rollout_id, session, copy, self._states)
        if session.revision:
            self._part.note_import(session, copy.state)
        self._reply_cache.drop(rollout_id)
        self.gate.touch()

    def _newest(self, rollout_id: str, session: ResourceSession) -> ResourceSession:
        """Return the copy of a session from a snapshot or the log if it has more calls."""
        cached = self._recovery_cache.by_rollout.get(rollout_id)
        if cached is None or not self._recovery_cache.has_received_recall:
            return session
        is_newer = cached.lineage == session.lineage and cached.revision > session.revision
        return cached if is_newer else session

    def _rewind(
        self, rollout_id: str, session: ResourceSession, limit: int, *, branch: bool
    ) -> Response:
        """Set a tool session back to a state with at most `limit` changes (L5).

        The response gives the number of changes kept, so that the caller can resend the later
        calls. `branch` marks a fork or a truncated journal, which is rewound at once. A crash
        recovery rewinds no lost session until the trainer has named the snapshot to recover from.
        """
        is_rerun = self._settings.agents_rerun and branch and not limit
        if (self.mode == "restart_only" and not is_rerun) or self.isolation == "shared":
            raise Refused(
                wire.RESTART_ONLY,
                f"{self.name} cannot rewind a single session, because its sessions are shared or "
                "not saved.",
            )
        response = error_response(
            Refused(
                wire.REVISION_MISMATCH, "Send the calls after the session's current revision again."
            )
        )
        # A restored session may lag, or be ahead by a call that changed code does not repeat (H24).
        is_near = 0 < session.revision <= limit + 1
        if self._recovery_cache.has_received_recall or branch or is_near:
            saved_session = self._recovery_cache.by_rollout.get(rollout_id)
            if saved_session is not None and saved_session.revision > limit:
                saved_session.answers.clear()  # The run may repeat a call that met an outage.
            # Reuse the seed, because responses contain random draws and must come out the same.
            seed = (saved_session or session).log.seed if branch or self.mode == "replay" else ""
            if not self._can_reset(session):
                self._check_needs_no_reset(rollout_id, session, limit)
            elif rewind(rollout_id, session, saved_session, limit, self._states):
                if saved_session is not None and session.revision:
                    self._part.note_import(session, saved_session.state)
                self._reply_cache.drop(rollout_id)
                self.gate.touch()
            if branch and session.log.is_unused_successor:
                seed = ""
            if seed and not session.revision:
                session.log = RequestLog(seed=seed)
                session.note_rewind()
            response.headers[wire.REVISION] = str(session.revision)
            response.headers[recovery.CHAIN] = session.chain
            response.headers[recovery.REBUILT_BY] = session.rebuilt_by
        return response

    def _can_reset(self, session: ResourceSession) -> bool:
        """Return whether the session's calls can be sent again without applying twice (L5).

        Without a codec, a reset only changes the rollout header. An app that finds the session by
        an id in the requests would retain it, and its responses need not show that.
        """
        return self.mode != "replay" or self._forkable or not session.log.has_reached_app

    def _check_needs_no_reset(self, rollout_id: str, session: ResourceSession, limit: int) -> None:
        """Raise Refused(restart_only) unless the session is intact and within `limit` changes."""
        if session.uncertain or session.revision > limit:
            detail = (
                f"{self.name} cannot undo the calls that its app has received. Give it a codec, or "
                f"pass forkable=True if it finds sessions by the header {wire.ROLLOUT} alone."
            )
            log.warning("%s starts over: %s", rollout_id, detail)
            raise Refused(wire.RESTART_ONLY, detail)

    def _scope(self, rollout_id: str, session: ResourceSession, request: ToolRequest) -> Any:
        """Return the ASGI scope with which to call the wrapped app.

        Without a codec, the app's old sessions cannot be deleted. So the rollout header gets a new
        value whenever the rollout starts over or is restored, which keeps stale state from being
        reused.
        """
        self._used = True
        is_on_request = branching.FORK in request.headers or recovery.RESCORED in request.headers
        if self._watches_effects and session.log.is_repeat and not is_on_request:
            session.log.watch_effects(has_new_name=self._forkable)
            if not getattr(self.inner, "is_proxy", False):
                EffectWatch.install()
        if self._codec is not None:
            return request.scope
        name = request.headers.get(recovery.SESSION) if self._settings.attaches else ""
        return scope_with_rollout(
            request, name or unique_name(rollout_id, session, self._generation)
        )

    async def _replay_requests(self, rollout_id: str, session: ResourceSession, scope: Any) -> None:
        """Replay a restored session's logged requests. If that fails, give up the session."""
        if session.uncertain and session.log.needs_replay:
            raise Refused(wire.REVISION_MISMATCH, f"{rollout_id}: its session was not rebuilt.")
        try:
            await session.log.replay(self._app(rollout_id), scope)
        except RequestLogDiverged as problem:
            if self._can_reset(session):
                self._sessions.drop(rollout_id)
            else:
                session.uncertain = True
            self._states.drop(rollout_id)
            self._reply_cache.drop(rollout_id)
            log.warning("%s starts over: %s", rollout_id, problem)
            log.debug("%s: the new response is %r", rollout_id, problem.body[:2000])
            raise Refused(wire.REVISION_MISMATCH, f"{rollout_id}: {problem}") from None

    async def _mutate(
        self,
        rollout_id: str,
        session: ResourceSession,
        identity: RequestIdentity,
        request: ToolRequest,
        group: CallGroup | None,
    ) -> Reply:
        """Apply a call that changes the session, once. A repeat gets the recorded reply."""
        request_id, expected, digest = identity.request_id, identity.revision, identity.digest
        if not 0 < len(request_id) <= 200:
            raise Refused(wire.BAD_REQUEST, f"header {wire.REQUEST} is missing or too long")
        previous = session.answers.get(request_id)
        if previous is not None:
            if previous.digest != digest:
                raise Refused(
                    wire.CONFLICT,
                    f"request {request_id} was sent with another body before. "
                    "Give each new request its own id.",
                )
            return at_revision(previous.reply, previous.revision)
        session.check_state(expected, identity.chain)
        scope = self._scope(rollout_id, session, request)
        body = request.body
        recorded = self.mode == "replay" or is_handshake(body)
        with self._streams.sending(request) as on_stream:
            app = self._app(rollout_id, on_stream)
            if recorded:
                reply, succeeded = await session.log.call_and_log(
                    app, scope, body, counts_downtime=self._settings.clock == "real"
                )
            else:
                reply, succeeded = await call_buffered(app, scope, body)
        reply = evolve(reply, headers=(*reply.headers, *await duration_headers()))
        if group is not None:
            group.check_not_cancelled()
        # An app's own error is a response like any other, and the rollout continues from it.
        if not succeeded and ends.HEADER in dict(reply.headers):
            session.uncertain = True
        elif self._settings.agents_rerun and _is_model_error(scope["path"], body, reply):
            # It has changed nothing, and the agent server may send the call again.
            return _with_state_of(session, reply)
        rebuilt_by = request.headers.get(recovery.REBUILT_BY, recovery.NOT_REBUILT)
        reply = with_rebuilt_by(reply, rebuilt_by)
        identity, reply = identity.on(session), chained(session.chain, digest, reply)
        # A restore reads the chain from the last response, so that stays until this replaces it.
        if expected is not None:
            session.forget_responses(expected)
        session.revision += 1
        self._part.global_changes += self.isolation == "shared"
        # A later run might take the response to an overlapping call for that of a serial one.
        is_reusable = group is None or not group.has_overlapped
        digest = digest if is_reusable else ""
        session.record(request_id, RecordedResponse(digest, session.revision, reply))
        self.gate.touch(included=self._shared)
        reply = at_revision(reply, session.revision)
        if is_reusable:
            self._reply_cache.put(rollout_id, request_id, str(identity), reply)
        return reply

    # -- control messages, holds and saves -------------------------------------------------------

    @property
    def _shared(self) -> bool:
        """Whether the sessions are saved as one shared state, which any call may change."""
        return (self.isolation, self.mode) == ("shared", "export")

    async def _retire(self, message: wire.Retire) -> wire.Report:
        """Drop the sessions of the message's rollouts, after any pause and their open calls."""
        if self._answers is not None:
            self._answers.forget(message.rollouts)
        await self.gate.until_open()
        busy = self._calls.running()
        for rollout_id in message.rollouts:
            if rollout_id not in busy:
                self._forget_if_over(rollout_id, message.incarnation)
            elif rollout_id not in self._retiring:
                waiting = self._retire_after_calls(rollout_id, message.incarnation)
                self._retiring[rollout_id] = asyncio.create_task(waiting)
        return self.gate.status()

    async def _retire_after_calls(self, rollout_id: str, incarnation: int) -> None:
        """Drop a session after its call in flight, which would otherwise write to it again."""
        timer = self._limit_orphaned_call(rollout_id, incarnation)
        try:
            while True:
                await self.gate.until_open()
                async with self._calls.lock_for(rollout_id):
                    if not self.gate.closed:
                        self._forget_if_over(rollout_id, incarnation)
                        return
        except Exception as error:  # noqa: BLE001  the codec is user code
            log_raised(log, f"drop_session({rollout_id!r})", error)
        finally:
            del self._retiring[rollout_id]
            if timer is not None:
                timer.cancel()

    def _limit_orphaned_call(self, rollout_id: str, incarnation: int) -> asyncio.TimerHandle | None:
        """Keep an ended rollout's call from holding its session, or all saves, forever."""
        call = self._calls.in_flight.get(rollout_id)
        session = self._sessions.entries.get(rollout_id)
        if call is None or session is None or session.run.incarnation > incarnation:
            return None
        if self.isolation == "shared":
            self._shared_calls.note_orphan(rollout_id)
            return None

        def cancel() -> None:
            session.uncertain = True
            call.cancel()

        return asyncio.get_running_loop().call_later(ORPHAN_TIMEOUT_S, cancel)

    def _forget_if_over(self, rollout_id: str, incarnation: int) -> None:
        """Drop the rollout's session, unless a newer trainer than `incarnation` uses it."""
        session = self._sessions.entries.get(rollout_id)
        if session is not None and session.run.incarnation <= incarnation:
            self._forget(rollout_id)

    async def _inventory(self, incarnation: int) -> list[str]:
        """Return the rollouts that have a session, up to trainer start number `incarnation`."""
        sessions = self._sessions.entries.items()
        return [name for name, session in sessions if session.run.incarnation <= incarnation]

    def _check_forkable(self) -> None:
        """Raise Refused(not_forkable) unless sessions can be forked safely.

        A fork repeats its parent's requests, including any session id in them. The app must
        therefore find sessions by the rollout header alone, or the fork would change its parent's
        session.
        """
        if self.mode == "restart_only":
            why = "it has no state to copy: give it a codec"
        elif self.isolation == "shared":
            why = "its sessions share their state"
        elif not self._forkable:
            why = f"pass forkable=True if it finds sessions by the header {wire.ROLLOUT} alone"
        else:
            return
        raise Refused(branching.NOT_FORKABLE, f"{self.name} cannot fork a session: {why}")

    async def _lookup(self, message: branching.Lookup) -> branching.Copy:
        """Return a copy of a rollout's session for a fork.

        A fork can do without one, so a long call or a failing codec gives an empty copy.
        """
        rollout_id = message.rollout_id
        if self._forkable and rollout_id in self._rebuilds.tasks and self._is_saved(rollout_id):
            return branching.Copy(session=self._part.record(rollout_id))
        with contextlib.suppress(TimeoutError, Refused):
            async with asyncio.timeout(LOOKUP_TIMEOUT_S), self._calls.lock_for(rollout_id):
                session = self._sessions.entries.get(rollout_id)
                is_intact = session is not None and not session.uncertain and session.state is None
                if is_intact and self._forkable and not self._shared:
                    return branching.Copy(session=self._part.record(rollout_id))
        return branching.Copy()

    async def _offer(self, message: branching.Offer) -> wire.Report:
        """Store the copy of a parent's session, from which a fork's session is built."""
        self._check_forkable()
        if message.session is not None:
            own = message.session | {"rollout_id": message.rollout_id, "lineage": message.lineage}
            own["attempt_index"] = message.lineage
            try:
                offered, _ = saved.read_and_check(lambda _: iter([own]))
            except ValueError as problem:
                raise Refused(wire.BAD_REQUEST, f"session: {problem}") from None
            if self.mode == "export" and offered[message.rollout_id].log.needs_replay:
                why = "its clients identify it by the id from its MCP handshake"
                raise Refused(branching.NOT_FORKABLE, f"{self.name} cannot fork a session: {why}")
            # A session read by a `recall` is the fork's own, and newer than the parent's.
            cached = self._recovery_cache.by_rollout.get(message.rollout_id)
            if cached is None or cached.lineage != message.lineage:
                self._recovery_cache.add(offered)
        return self.gate.status()

    async def _cache_logged(self, message: recovery.Logged) -> wire.Report:
        """Stage the sessions from a job's log, or cache them for the recall that follows."""
        try:
            if self._answers is not None:
                self._answers.load(message.lines)
                return self.gate.status()
            logged, _ = saved.read_and_check(lambda _: map(json.loads, message.lines.split("\n")))
        except ValueError as problem:
            raise Refused(wire.BAD_REQUEST, f"lines: {problem}") from None
        if message.ends_restore:
            self._staged |= logged
        else:
            self._recovery_cache.add(logged)
        return self.gate.status()

    def _on_recall(self, message: recovery.Recall) -> None:
        """Drop all sessions if the trainer says that this server was declared lost (L7)."""
        if message.forget:
            self.drop()
            self.activate(self._oldest_incarnation)

    def _forget(self, rollout_id: str) -> None:
        """Delete the rollout's session here and in the app, and everything cached for it."""
        self._sessions.drop(rollout_id)
        self._reply_cache.drop(rollout_id)
        self._recovery_cache.by_rollout.pop(rollout_id, None)
        self._rebuilds.not_admitted.pop(rollout_id, None)
        self._states.try_drop(rollout_id)

    def begin(self) -> None:
        """Admit calls until the drain. A hold that may give up skips the overdue ones (H8)."""
        self._frozen = False
        if not self.gate.skips_stragglers:
            self._overdue = {}

    def freeze(self) -> None:
        """Let no more calls begin until the pause ends.

        Raises Refused if a save would hold all rollouts for a call that may hang (H24).
        """
        self._frozen = True
        self._shared_calls.skip_hung_orphans()
        must_wait = self.gate.drain_mode == "calls" or self.gate.phase in hold.RESTORING
        if not must_wait and self._waits_for_calls():
            self._shared_calls.check_worth_waiting()

    def blockers(self) -> list[str]:
        """Return the rollouts whose calls in flight this hold waits for (H7)."""
        if not self._waits_for_calls():
            return []
        if self._shared:
            others = ["calls without a rollout"] * bool(self._calls_without_rollout)
            # A restore must wait even so, because the call could write to the restored state.
            skipped = set() if self.gate.phase in hold.RESTORING else self._shared_calls.skipped
            return [*sorted(self._calls.in_flight.keys() - skipped), *others]
        return sorted(
            name
            for name, call in self._calls.in_flight.items()
            if self._is_saved(name)
            and self._overdue.get(name) is not call
            and name not in self._rebuilds.tasks
            and self._sessions.entries[name].group is None  # It may wait for a call that is held.
        )

    def _waits_for_calls(self) -> bool:
        gate = self.gate
        if gate.drain_mode == "calls" or gate.phase in hold.RESTORING:
            return True
        # Shared state has a boundary only while no call runs, but a pause writes nothing.
        is_pause = gate.fence is not None and gate.is_held_by(pause_id(gate.fence))
        return self._shared and not is_pause

    def _is_saved(self, rollout_id: str) -> bool:
        """Return whether the rollout has a session that the next snapshot will include."""
        session = self._sessions.entries.get(rollout_id)
        return session is not None and self._part.start_over_reason(session) is None

    def give_up(self) -> None:
        """Stop waiting for the calls in flight, unless the sessions share their state (H8)."""
        self._overdue = dict(self._calls.in_flight)

    def export(self, _: wire.Commit) -> PartExport:
        """Return the sessions to save.

        Raises Refused if they share state that a failed call may have left half changed.
        """
        self._check_not_torn()
        # A call without a rollout may have changed any session.
        self._part.global_changes += bool(self._calls_without_rollout)
        self._part.global_changes += bool(self._shared_calls.skipped)
        self._part.refresh_changed()
        return self._part.export()

    async def sync_log(self, message: recovery.SyncLog) -> wire.Report:
        is_held = self.gate.is_drained_for(message)
        if self._shared_log is not None and is_held:
            self._check_not_torn()
            await self._shared_log.write(self._part.shared_boundaries())
        elif self._log is not None:
            await self._log.sync(is_held=is_held)
        return wire.Report("", counts=self._part.forecast_counts())

    def _check_not_torn(self) -> None:
        torn = [name for name, session in self._sessions.entries.items() if session.uncertain]
        if torn and self._shared:
            raise Refused(
                wire.UNCERTAIN,
                "Cannot save the shared state, because calls of these rollouts failed "
                f"midway: {', '.join(torn[:100])}",
            )

    def before_ahead(self, _: wire.Control) -> Iterator[None]:
        """Refresh what is saved of each session before a pause, yielding after each one."""
        yield from self._part.refresh_all(self._is_idle)

    def ahead(self, _: wire.Control) -> PartExport:
        """Export the sessions, or none if a call might change any session."""
        self._part.refresh_changed(self._is_idle)
        return evolve(self._part.export(), is_idle=self._is_idle)

    def _is_idle(self, name: str) -> bool:
        """Return whether this rollout has a session that can be written without a pause."""
        alone = self.isolation != "shared" and not self._calls_without_rollout
        return alone and name in self._sessions.entries

    def check(self, read: Read) -> tuple[dict[str, ResourceSession], wire.Report]:
        """Read and validate this server's snapshot files, and return sessions and a report."""
        return saved.read_and_check(read)

    def activate(self, incarnation: int) -> None:
        """Replace the live sessions with those that a restore has loaded.

        `incarnation` is the trainer's start number. Calling this method again after a codec error
        is safe. A session with a call still running is replaced once that call ends (see `_undo`),
        and does not delay the others.
        """
        running = self._calls.running()
        # No import replaces the files that an earlier process wrote for these sessions.
        empty = {name for name, session in self._staged.items() if not session.revision}
        for rollout_id in (self._sessions.entries.keys() | empty) - running:
            self._states.try_drop(rollout_id)
        self._oldest_incarnation, self._reply_cache = incarnation, ReplyCache()
        self._recovery_cache.clear()
        # A job's restore has brought all sessions that a recall could.
        self._recovery_cache.has_received_recall |= self._settings.log is not None
        self._generation = next(self._generations) if self._used else self._generation
        self._sessions.replace_all({})
        restored = {
            name: session
            for name, session in self._staged.items()
            if name in running or self._states.try_import(name, session.state)
        }
        # A job's next run must count as a later one, which logs the session anew (F14.8).
        skipped_runs = 1 if self._settings.log is None else 0
        for name, session in restored.items():
            session.run = wire.RunId(incarnation, session.run.attempt_index + skipped_runs)
            self._part.note_import(session, session.state)
            if name in running:
                self._part.pin_restored(session)
            else:
                session.state = None
        self._sessions.replace_all(restored)
        self._staged = {}
        self._calls.end_runs()

    def share(self, _: str, restored: Mapping[str, ResourceSession]) -> Mapping[str, Any]:
        """Let the next snapshot reuse the restored sessions' lines, and return their versions."""
        return self._part.share(restored)

    def _undo(self, rollout_id: str) -> None:
        """Replace a session with its saved state, after a call that outlived a restore."""
        self._states.try_drop(rollout_id)
        session = self._sessions.entries.get(rollout_id)
        if session is not None and self._states.try_import(rollout_id, session.state):
            session.pinned = None
            session.state = None
        else:
            self._sessions.drop(rollout_id)

    def live_runs(self) -> int:
        """Return the number of rollouts that have a session here."""
        return len(self._sessions.entries)


class ResourceServer(ResourceServerCore):
    """Wraps the ASGI app of a tool or an environment, so that its sessions are saved.

    Its attribute `app` is the ASGI app to pass to `serve`.

    Args:
        name: The server's name in the trainer's list, such as "tools" or "tools/0".
        app: The ASGI app to wrap.
        codec: Exports and imports the app's sessions.
        root: The snapshot root.
        token: The bearer token of the control routes.
        mode: How sessions are saved. "export" uses the codec, and is the default with one. "replay"
            saves a session's requests, for apps whose responses depend only on those and that have
            no effects elsewhere. "stateless" is for apps that keep nothing between calls.
            "restart_only", the default without a codec, makes rollouts that used the server start
            over after a restore.
        isolation: Pass "shared" if sessions influence each other. Then a save waits for the
            running calls, and no session can be left out of it or moved to another replica.
        format_version: The version of the saved sessions. A snapshot of another one is refused.
        reads: The paths whose requests change nothing.
        forkable: Declares that the app finds a session by the header `x-quiesce-rollout` alone, not
            by an id or a cookie in the request. Forks can call only such servers, and in replay
            mode only their live sessions can be rewound.

    Raises:
        ValueError: `mode` does not fit `codec` or `isolation`.
    """

    def __init__(
        self,
        name: str,
        app: App,
        codec: SessionCodec | None = None,
        *,
        root: Path | str,
        token: str | None,
        mode: Mode | None = None,
        isolation: wire.Isolation = "per_session",
        format_version: int = 1,
        reads: Iterable[str] = (),
        forkable: bool = False,
    ) -> None:
        settings = ResourceSettings(
            name=name,
            app=app,
            codec=codec,
            root=root,
            token=token,
            mode=mode,
            isolation=isolation,
            format_version=format_version,
            reads=reads,
            forkable=forkable,
        )
        super().__init__(settings)


def _joins(session: ResourceSession, caller: CallingRun, request: ToolRequest) -> bool:
    """Return whether another open call of the request's run has reached this session."""
    group = session.group
    return group is not None and group.has_any(caller.run, {*request.open_calls} - {request.id})


def _with_state_of(session: ResourceSession, reply: Reply) -> Reply:
    """Add headers that say which state a call has found, if it has changed nothing."""
    reply = with_chain(with_rebuilt_by(reply, session.rebuilt_by), session.chain)
    return at_revision(reply, session.revision)


def _is_model_error(path: str, body: bytes, reply: Reply) -> bool:
    return is_model_call(path, body) and blame.error_in(reply.status, reply.body) is not None


def _deferred() -> Refused:
    note_deferral()
    return Refused(wire.PARKED, "The call had to wait, and was not applied. Send it again.")


def _has_unknown_calls(session: ResourceSession, headers: Mapping[str, str]) -> bool:
    """Return whether the session has calls that the journal of a request's caller lacks."""
    name = recovery.REBUILD_TO if recovery.REBUILD in headers else wire.EXPECT_REVISION
    revision = number_in(headers, name)
    if revision is None or revision > session.revision:
        return False
    chain = headers.get(recovery.EXPECT_CHAIN, "")
    return revision < session.revision or chain not in ("", session.chain)
