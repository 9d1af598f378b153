"""The resource server, which wraps the ASGI app of a tool or environment and saves its sessions.

Each rollout's calls run one at a time. A repeated call gets the recorded response, and a call that
expects a different session state is refused.
"""

from __future__ import annotations

import asyncio
import contextlib
import itertools
from collections.abc import Iterable, Iterator, Mapping
from functools import partial
from pathlib import Path
from typing import Any

from attrs import evolve
from starlette.requests import Request
from starlette.responses import Response

from quiesce.fsm.ports.logs import logger
from quiesce.fsm.ports.outcome import Refused
from quiesce.fsm.ports.parsing import check_choice
from quiesce.participants.gym.protocol import branching, recovery, wire
from quiesce.participants.gym.protocol.deltas import TrackedDict
from quiesce.participants.gym.servers.hold.gate import Gate
from quiesce.participants.gym.servers.hold.part import Export, Part, Read
from quiesce.participants.gym.servers.hold.recovery_cache import RecoveryCache
from quiesce.participants.gym.servers.hold.routes import ControlPlane, Route, inventory_route
from quiesce.participants.gym.servers.hold.state import GateView
from quiesce.participants.gym.servers.http import limits
from quiesce.participants.gym.servers.http.asgi import (
    App,
    Caller,
    answered,
    body_of,
    buffered,
    caller_of,
    error_answer,
    log_raised,
    number_in,
)
from quiesce.participants.gym.servers.http.reply_cache import ReplyCache
from quiesce.participants.gym.servers.resource import sessions as saved
from quiesce.participants.gym.servers.resource.calls import (
    CallTracker,
    Outlived,
    RequestIdentity,
    ToolRequest,
    answer_of,
    at_revision,
    headers_in,
    named_apart,
)
from quiesce.participants.gym.servers.resource.mcp import is_handshake, refusing_questions
from quiesce.participants.gym.servers.resource.request_log import RequestLog, SessionDiverged
from quiesce.participants.gym.servers.resource.sessions import (
    Answer,
    CodecAdapter,
    Mode,
    Session,
    SessionCodec,
    chained,
    rewind,
    with_chain,
)
from quiesce.participants.rollouts.model_apis.sse import subscribes
from quiesce.participants.rollouts.reply import Reply

log = logger("quiesce.gym.resource")


LOOKUP_PATIENCE_S = 5.0


class ResourceServer(Part[Session]):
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
        isolation: Pass "shared" if sessions influence each other. Then no session can be left out
            of a snapshot or moved to another replica.
        format_version: The version of the saved sessions. A snapshot of another one is refused.
        reads: The paths whose requests change nothing.
        forkable: Declares that the app finds a session by the header `x-quiesce-rollout` alone, not
            by an id or a cookie in the request. Forks can call only such servers.

    Raises:
        ValueError: `mode` does not fit `codec` or `isolation`.
    """

    kind: wire.Kind = "resource"
    # Numbers the generations of sessions in this process. A restore starts a new one, so that an
    # app without a codec does not find the old sessions.
    _lives = itertools.count()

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
        self.mode = mode or ("restart_only" if codec is None else "export")
        check_choice("mode", self.mode, Mode)
        check_choice("isolation", isolation, wire.Isolation)
        if (self.mode == "export") != (codec is not None):
            raise ValueError(f"{name}: mode 'export' goes with a codec, and only with one")
        if (self.mode, isolation) == ("replay", "shared"):
            raise ValueError(f"{name}: shared state is not made again session by session")
        self._forkable = forkable
        self.name, self.isolation, self._states = name, isolation, CodecAdapter(codec, isolation)
        self._sessions = TrackedDict[Session]()
        shared = self.isolation == "shared"
        self._part = saved.SessionsPart(self._sessions, codec, self.mode, shared=shared)
        self._left_out: dict[str, object] = {}  # the call that each left-out rollout is stuck in
        self._staged = {}
        self._calls, self._kept = CallTracker(), ReplyCache()
        self._unmarked = 0  # number of calls in flight that belong to no rollout
        self._retiring: dict[str, asyncio.Task[None]] = {}
        self._frozen = False
        self._oldest_incarnation = 0
        self._used, self._life = False, next(self._lives)
        self.gate = Gate(self, root)
        self._recovery_cache = RecoveryCache[Session](
            self.gate, self._heed, lambda session: session.revision
        )
        self._reads = frozenset([reads] if isinstance(reads, str) else reads)
        self.inner, self._codec, self._format_version = app, codec, format_version
        self._tasks: set[asyncio.Task[Response]] = set()
        extra = {
            wire.RETIRE: Route(wire.Retire, self._retire, limits.LISTS_BYTES),
            recovery.RECALL: self._recovery_cache.route,
            recovery.INVENTORY: inventory_route(self._inventory),
            branching.LOOKUP: Route(branching.Lookup, self._lookup, answer=branching.Copy),
            branching.OFFER: Route(branching.Offer, self._offer, limits.LISTS_BYTES),
        }
        self.app = ControlPlane(self._serve, self.gate, self.capabilities, token, extra)

    @property
    def _app(self) -> App:
        """The wrapped app, as the calls of rollouts reach it."""
        return refusing_questions(self.inner)

    # Describe this server to the trainer: its kind, name and how its sessions are saved.
    def capabilities(self) -> wire.Capabilities:
        mode = "export" if self.mode == "replay" else self.mode
        return self.gate.capabilities(mode, self.isolation, format_version=self._format_version)

    async def _serve(self, scope: Any, receive: Any, send: Any) -> None:
        """Handle an ASGI request, tracking it in a session if it belongs to a rollout."""
        if scope["type"] == "lifespan":
            await self.inner(scope, receive, send)
            return
        if scope["type"] != "http":  # a WebSocket counts as a call in flight while it is open
            await self._pass_on(scope, receive, send)
            return
        request, headers = Request(scope, receive), headers_in(scope)
        marked = wire.ROLLOUT in headers
        if self.mode == "stateless" or (not marked and subscribes(request)):
            await self.inner(scope, receive, send)  # it changes nothing, and may never end
        elif not marked:
            await self._pass_on(scope, receive, send)
        else:
            response = await answered(self._marked(request, headers))
            await response(scope, receive, send)

    async def _pass_on(self, scope: Any, receive: Any, send: Any) -> None:
        """Forward a call that belongs to no rollout.

        It may come from a tool that needs it to finish a turn, so a hold delays it only if it may
        change shared state (H7).
        """
        if self._shared:
            await self.gate.until(partial(self._lets_turns, self.gate))
        self._unmarked += 1
        try:
            await self.inner(scope, receive, send)
        finally:
            self._unmarked -= 1
            self._part.others += 1
            self.gate.stir()

    def _lets_turns(self, gate: GateView) -> bool:
        """Return whether calls may pass. In a hold they may until its first drain (H7)."""
        return not (gate.still or (gate.closed and self._frozen))

    # -- a rollout's call ----------------------------------------------------------------------

    async def _marked(self, request: Request, headers: dict[str, str]) -> Response:
        """Serve a call that carries a rollout's headers."""
        caller, body = caller_of(headers), await body_of(request, limits.CALL_BYTES)
        if branching.FORK in headers:
            self._check_forkable()
        # Use a separate task, so that a disconnecting caller cannot interrupt a mutation.
        task = asyncio.create_task(self._in_turn(caller, ToolRequest(request.scope, headers, body)))
        self._tasks.add(task)
        task.add_done_callback(self._ended)
        return await asyncio.shield(task)

    def _ended(self, task: asyncio.Task[Response]) -> None:
        """Forget a call's finished task, and mark its exception as retrieved."""
        self._tasks.discard(task)
        if not task.cancelled():
            task.exception()  # Its caller may be gone, and asyncio would log it.

    async def _in_turn(self, caller: Caller, request: ToolRequest) -> Response:
        """Wait for the gate and for the rollout's lock, then serve the call."""
        turn = self._calls.turn_of(caller.rollout_id)
        may_pass = partial(self._lets_turns, self.gate.seen_by(caller.during_pause))
        while True:
            await self.gate.until(may_pass)
            async with turn:
                if may_pass():  # the server may have frozen while this call waited for the lock
                    return await self._alone(caller, request)

    async def _alone(self, caller: Caller, request: ToolRequest) -> Response:
        """Serve a call under its rollout's lock, and undo it if a restore ends its run."""
        rollout_id, session = caller.rollout_id, self._session_of(caller)
        with self._recovery_cache.serving_call():
            try:
                self._sessions.stir(rollout_id)
                return await self._calls.run(rollout_id, self._locked(caller, session, request))
            except Outlived:
                self._undo(rollout_id)
                detail = f"{rollout_id}: run {caller.run} is over"
                raise Refused(wire.STALE_ATTEMPT, detail) from None
            finally:
                self._sessions.stir(rollout_id)
                self.gate.stir()

    def _session_of(self, caller: Caller) -> Session:
        """Return the caller's session, or a new one. Raises Refused if its run is superseded."""
        known = self._sessions.entries.get(caller.rollout_id)
        stale = caller.run.incarnation < self._oldest_incarnation
        if stale or (known and caller.is_behind(known.run, known.lineage)):
            raise Refused(wire.STALE_ATTEMPT, f"{caller.rollout_id}: run {caller.run} is over")
        if known is None:
            self._states.drop(caller.rollout_id)  # an earlier process may have left state on disk
            known = Session(caller.run, caller.lineage)
            self._sessions.put(caller.rollout_id, known)
        return known

    async def _locked(self, caller: Caller, session: Session, request: ToolRequest) -> Response:
        """Answer a call by rewinding the session, from the cache, or by calling the app."""
        rollout_id, asking, body = caller.rollout_id, RequestIdentity.of(request), request.body
        if caller.begins_anew(session.run, session.lineage):
            self._states.drop(rollout_id)
            self._kept.drop(rollout_id)
            session.begin_anew(caller.run, caller.lineage)
        session.run = caller.run
        if caller.recovering:
            if (limit := number_in(request.headers, recovery.REWIND)) is not None:
                is_branch = branching.BRANCH in request.headers
                return self._rewind(rollout_id, session, limit, branch=is_branch)
            # A recovered run gets the cached response (L4).
            if kept := self._kept.get(rollout_id, asking.request_id, str(asking)):
                return answer_of(kept)
            session.must_be_at(asking.revision, asking.chain)
            session.answers.pop(asking.request_id, None)  # the lost run may have used this id
        scope = self._scope(rollout_id, session, request)
        await self._make_again(rollout_id, session, scope)
        if request.scope["path"] in self._reads:
            # A restarted server must not respond from an empty session.
            session.must_be_at(asking.revision, asking.chain)
            reply, _ = await buffered(self._app, scope, body)
            reply = at_revision(with_chain(reply, session.chain), session.revision)
            self._kept.put(rollout_id, asking.request_id, str(asking.on(session)), reply)
            return answer_of(reply)
        return answer_of(await self._mutate(rollout_id, session, asking, scope, body))

    def _rewind(self, rollout_id: str, session: Session, limit: int, *, branch: bool) -> Response:
        """Rewind a session, and respond with its resulting revision and chain (L5, B3).

        Except for a branch, nothing is rewound until the trainer's `recall` has named the snapshot.
        """
        if self.mode == "restart_only" or self.isolation == "shared":
            raise Refused(wire.RESTART_ONLY, f"{self.name} cannot put one session back")
        response = error_answer(Refused(wire.REVISION_MISMATCH, "ask again what came since"))
        if self._recovery_cache.told or branch:
            spare = self._recovery_cache.by_rollout.get(rollout_id)
            # Reuse the seed, because responses contain random draws and must come out the same.
            seed = (spare or session).log.seed if branch or self.mode == "replay" else ""
            if rewind(rollout_id, session, spare, limit, self._states):
                self._kept.drop(rollout_id)
                self.gate.touch()
            if seed and not session.revision:
                session.log = RequestLog(seed=seed)
                session.note_rewind()
            response.headers[wire.REVISION] = str(session.revision)
            response.headers[recovery.CHAIN] = session.chain
        return response

    def _scope(self, rollout_id: str, session: Session, request: ToolRequest) -> Any:
        """Return the ASGI scope for the app.

        Without a codec, the app's old sessions cannot be dropped. So each history of a rollout gets
        its own name, and does not find the state of another.
        """
        self._used = True
        if self._codec is not None:
            return request.scope
        return named_apart(request, rollout_id, session, self._life)

    async def _make_again(self, rollout_id: str, session: Session, scope: Any) -> None:
        """Replay a restored session's logged requests. If that fails, drop the session."""
        try:
            await session.log.make_again(self._app, scope)
        except SessionDiverged as problem:
            self._sessions.drop(rollout_id)
            self._states.drop(rollout_id)
            self._kept.drop(rollout_id)
            log.warning("%s starts over: %s", rollout_id, problem)
            log.debug("%s: the answer is %r", rollout_id, problem.body[:2000])
            raise Refused(wire.REVISION_MISMATCH, f"{rollout_id}: {problem}") from None

    async def _mutate(
        self, rollout_id: str, session: Session, asking: RequestIdentity, scope: Any, body: bytes
    ) -> Reply:
        """Apply a call that changes the session, once. A repeat gets the recorded reply."""
        request_id, expected, digest = asking.request_id, asking.revision, asking.digest
        if not 0 < len(request_id) <= 200:
            raise Refused(wire.BAD_REQUEST, f"header {wire.REQUEST} is missing or too long")
        known = session.answers.get(request_id)
        if known is not None:
            if known.digest != digest:
                raise Refused(wire.CONFLICT, f"request {request_id} was sent with another body")
            return at_revision(known.reply, known.revision)
        session.must_be_at(expected, asking.chain)
        if expected is not None:
            session.forget_answers(expected)
        recorded = self.mode == "replay" or is_handshake(body)
        handle = session.log.ask if recorded else buffered
        reply, whole = await handle(self._app, scope, body)
        session.uncertain = session.uncertain or not whole
        asking, reply = asking.on(session), chained(session.chain, digest, reply)
        session.revision += 1
        self._part.others += self.isolation == "shared"
        session.record(request_id, Answer(digest, session.revision, reply))
        self.gate.touch(included=session.start_over_reason(self.mode) is None)
        reply = at_revision(reply, session.revision)
        self._kept.put(rollout_id, request_id, str(asking), reply)
        return reply

    # -- control messages, holds and saves -------------------------------------------------------

    @property
    def _shared(self) -> bool:
        """Whether the sessions are saved as one shared state, which any call may change."""
        return (self.isolation, self.mode) == ("shared", "export")

    async def _retire(self, message: wire.Retire) -> wire.Report:
        """Drop the sessions of the message's rollouts, after any pause and their open calls."""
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
        try:
            while True:
                await self.gate.until_open()
                async with self._calls.turn_of(rollout_id):
                    if not self.gate.closed:
                        self._forget_if_over(rollout_id, incarnation)
                        return
        except Exception as error:  # noqa: BLE001  the codec is user code
            log_raised(log, f"drop_session({rollout_id!r})", error)
        finally:
            del self._retiring[rollout_id]

    def _forget_if_over(self, rollout_id: str, incarnation: int) -> None:
        """Drop the rollout's session, unless a newer trainer than `incarnation` uses it."""
        session = self._sessions.entries.get(rollout_id)
        if session is not None and session.run.incarnation <= incarnation:
            self._forget(rollout_id)

    async def _inventory(self, incarnation: int) -> list[str]:
        """Return the rollouts with a session of this or an earlier trainer incarnation."""
        sessions = self._sessions.entries.items()
        return [name for name, session in sessions if session.run.incarnation <= incarnation]

    def _check_forkable(self) -> None:
        """Raise Refused(not_forkable) unless sessions can be forked safely (B4).

        A fork sends what its parent sent. An app that finds sessions by anything in those requests
        would apply the fork's calls to the parent.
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
        with contextlib.suppress(TimeoutError, Refused):
            async with asyncio.timeout(LOOKUP_PATIENCE_S), self._calls.turn_of(rollout_id):
                session = self._sessions.entries.get(rollout_id)
                # A session that the last hold left out is consistent again, as its call has ended.
                whole = session is not None and not session.uncertain and session.state is None
                if whole and self._forkable and not self._shared:
                    return branching.Copy(session=self._part.record(rollout_id))
        return branching.Copy()

    async def _offer(self, message: branching.Offer) -> wire.Report:
        """Store the copy of a parent's session, from which a fork's session is built (B4)."""
        self._check_forkable()
        if message.session is not None:
            own = message.session | {"rollout_id": message.rollout_id, "lineage": message.lineage}
            try:
                spares, _ = saved.checked(lambda _: iter([own]))
            except ValueError as problem:
                raise Refused(wire.BAD_REQUEST, f"session: {problem}") from None
            if self.mode == "export" and spares[message.rollout_id].log.behind:
                why = "its clients know it by the id that its handshake gave them"
                raise Refused(branching.NOT_FORKABLE, f"{self.name} cannot fork a session: {why}")
            # A session read by a `recall` is the fork's own, and newer than the parent's.
            known = self._recovery_cache.by_rollout.get(message.rollout_id)
            if known is None or known.lineage != message.lineage:
                self._recovery_cache.add(spares)
        return self.gate.status()

    def _heed(self, message: recovery.Recall) -> None:
        """Drop all sessions if a `recall` message says to forget everything (L7)."""
        if message.forget:
            self._staged = {}
            self.activate(self._oldest_incarnation)

    def _forget(self, rollout_id: str) -> None:
        """Delete the rollout's session here and in the app, and everything cached for it."""
        self._sessions.drop(rollout_id)
        self._kept.drop(rollout_id)
        self._recovery_cache.by_rollout.pop(rollout_id, None)
        self._states.clear_away(rollout_id)

    # At the start of a pause, include left-out sessions again unless they still hang.
    def begin(self) -> None:
        self._frozen = False
        for rollout_id, call in list(self._left_out.items()):
            # A call that one save stopped waiting for does not delay the next (H8).
            if not self.gate.gives_up or self._calls.under_way.get(rollout_id) is not call:
                del self._left_out[rollout_id]
                self._leave_out(rollout_id, left_out=False)

    # Let no more calls begin until the pause ends.
    def freeze(self) -> None:
        self._frozen = True

    def blockers(self) -> list[str]:
        """Return the rollouts whose calls in flight may change what is saved."""
        if self._shared:
            others = ["calls without a rollout"] * bool(self._unmarked)
            return [*sorted(self._calls.under_way), *others]
        return sorted(filter(self._is_saved, self._calls.under_way))

    def _is_saved(self, rollout_id: str) -> bool:
        """Return whether the rollout has a session that the next snapshot will include."""
        session = self._sessions.entries.get(rollout_id)
        return session is not None and session.start_over_reason(self.mode) is None

    # Stop waiting for calls in flight, and leave their sessions out unless state is shared.
    def give_up(self) -> None:
        if self._shared:
            return  # a call affects the shared state, so no session can be left out
        for rollout_id in self._calls.under_way:
            self._leave_out(rollout_id, left_out=True)
        self._left_out.update(self._calls.under_way)

    def _leave_out(self, rollout_id: str, *, left_out: bool) -> None:
        """Set whether the rollout's session is left out of the snapshot that is being taken."""
        if session := self._sessions.entries.get(rollout_id):
            session.left_out = left_out
            self._sessions.stir(rollout_id)

    # Return the sessions to save. Raises Refused if a failed call spoiled shared state.
    def export(self, _: wire.Commit) -> Export:
        if self._shared:
            torn = [name for name, known in self._sessions.entries.items() if known.uncertain]
            if torn:
                raise Refused(wire.UNCERTAIN, f"shared state after: {', '.join(torn[:100])}")
        self._part.others += bool(self._unmarked)  # such a call may have changed any session
        self._part.look()
        return self._part.export()

    # Refresh what is saved of each idle session before a pause, yielding after each one.
    def before_ahead(self, _: wire.Precopy) -> Iterator[None]:
        yield from self._part.look_at_all(self._stands_still)

    def ahead(self, _: wire.Precopy) -> Export:
        """Export the idle sessions, or none if a call might change any session."""
        self._part.look(self._stands_still)
        return evolve(self._part.export(), still=self._stands_still)

    def _stands_still(self, name: str) -> bool:
        """Return whether this rollout has a session that no call can be changing right now."""
        alone = self.isolation != "shared" and not self._unmarked
        return alone and name in self._sessions.entries and name not in self._calls.under_way

    # Read and validate this server's snapshot files, and return sessions and a report.
    def check(self, read: Read) -> tuple[dict[str, Session], wire.Report]:
        return saved.checked(read)

    def activate(self, incarnation: int) -> None:
        """Replace the live sessions with the staged ones.

        This may be repeated if a codec raised, because an import replaces the session. If a call of
        an older run is still running, only its own rollout waits for it (see `_undo`).
        """
        running = self._calls.running()
        for rollout_id in self._sessions.entries.keys() - running:
            self._states.clear_away(rollout_id)
        self._oldest_incarnation, self._kept = incarnation, ReplyCache()
        self._recovery_cache.clear()
        self._life = next(self._lives) if self._used else self._life
        self._sessions.become({})
        there = {
            name: session
            for name, session in self._staged.items()
            if name in running or self._states.puts(name, session.state)
        }
        for name, session in there.items():
            session.run = wire.RunId(incarnation, session.run.attempt_index + 1)
            session.left_out = name in running
            if not session.left_out:
                session.state = None
        self._sessions.become(there)
        self._staged, self._left_out = {}, {}
        self._calls.end_runs()

    # Let the next snapshot reuse the restored sessions' lines, and return their versions.
    def share(self, _: str, restored: Mapping[str, Session]) -> Mapping[str, Any]:
        return self._part.share(restored)

    def _undo(self, rollout_id: str) -> None:
        """Replace a session with its saved state, after a call that outlived a restore."""
        self._states.clear_away(rollout_id)
        session = self._sessions.entries.get(rollout_id)
        if session is not None and self._states.puts(rollout_id, session.state):
            session.left_out, session.state = False, None
        else:
            self._sessions.drop(rollout_id)

    # Return the number of rollouts that have a session here.
    def live_runs(self) -> int:
        return len(self._sessions.entries)
