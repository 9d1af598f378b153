"""The servers of a drill, which repeat a task's replies and random numbers, and stop its rollouts.

They run in other processes, so the drill talks to them through files.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import pickle
import signal
import threading
from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable
from contextvars import Context, ContextVar
from functools import partial
from pathlib import Path
from random import Random
from typing import Any, Literal

import httpx
from attrs import evolve, field, frozen

from quiesce.checks.drill.received import Received, ReceivedCall, noting_calls
from quiesce.jobs.launching.serializing import loads
from quiesce.jobs.launching.servers import ServerContext, ServerSpec, placeholder_url
from quiesce.participants.gym.protocol import wire
from quiesce.participants.gym.protocol import work as work_reports
from quiesce.participants.gym.protocol.placement import service_of
from quiesce.replay.clock_and_random import Randomness
from quiesce.servers.agent.calls import OutgoingCalls
from quiesce.servers.agent.partners import PartnerRun
from quiesce.servers.agent.runs import LoopRun
from quiesce.servers.agent.server import AgentServerCore, AgentSettings
from quiesce.servers.agent.transport import JournalTransport
from quiesce.servers.http.asgi import App, encoded
from quiesce.servers.policy.server import PolicySettings
from quiesce.servers.resource.event_streams import OnStream
from quiesce.servers.resource.server import ResourceServerCore, ResourceSettings
from quiesce.servers.resource.sessions import ResourceSession
from quiesce.servers.runs.calls import Outcome
from quiesce.servers.runs.rollout_states import build_run_reply
from quiesce.servers.runs.service_router import ServiceRouter
from quiesce.storage.journal.journal import Entry
from quiesce.storage.journal.saved_calls import is_user_step
from quiesce.storage.journal.seeds import without_ids
from quiesce.util.reply import body_digest, call_number, reply_headers

CALL_HEADER = "x-quiesce-drill-call"  # tells a scripted model which of its replies is due
# A model call's position in its run. Unlike its id, this is the same in a rollout that runs again.
TURN_HEADER = "x-quiesce-drill-turn"
POLL_S = 0.02


@frozen
class Play:
    """One rollout of a drill.

    Attributes:
        task: The index of its task.
        seed: What it draws its random numbers from, or "" for its own seed. Its ids are its own.
        replies: Whether it records the model's replies for its task, or reuses those.
        call: The model call at which it waits for its interruption.
    """

    task: int
    seed: str = ""
    replies: Literal["record", "reuse", "live"] = "live"
    call: int = 0


@frozen
class DrillServers:
    """Controls one start of a drill's servers, through the files in `folder`.

    Those in `shared` outlast a restart.
    """

    shared: Path
    folder: Path

    # -- in the drill's process ------------------------------------------------------------------

    def wrap(self, spec: ServerSpec) -> ServerSpec:
        """Return the spec of the same server, under the control of this object."""
        return evolve(spec, builder=pickle.dumps(_Builder(spec.builder, spec.kind, self)))

    def add(self, rollout_id: str, play: Play) -> None:
        (self.shared / f"{rollout_id}.play").write_bytes(pickle.dumps(play))

    def stop(self, rollout_ids: Iterable[str], *, at_end: bool) -> None:
        """Make rollouts wait as their agents return, or else at the model call of their `Play`."""
        for rollout_id in rollout_ids:
            self.mark(rollout_id, "stop_at_end" if at_end else "stop_at_call")

    def continue_into_tools(self) -> None:
        """Answer the waiting model calls, and let no tool call or step return any more."""
        (self.folder / "stop_in_tools").touch()

    def has_stopped(self, rollout_id: str) -> bool:
        return self.has_mark(rollout_id, "stopped")

    def is_in_tool(self, rollout_id: str) -> bool:
        return self.has_mark(rollout_id, "in_tool")

    def reply_of(self, rollout_id: str) -> wire.RunReply | None:
        """Return the result of a rollout that has stopped at its end."""
        path = self.folder / f"{rollout_id}.reply"
        return pickle.loads(path.read_bytes()) if path.exists() else None

    def refusal_of(self, rollout_id: str) -> str:
        """Return why a program server could not resume a rollout, or ""."""
        path = self.folder / f"{rollout_id}.refusal"
        return path.read_text() if path.exists() else ""

    def received(self, rollout_id: str) -> Received:
        """Return the calls that the tools have received from a rollout, in all starts so far."""
        paths = self.shared.glob(f"{rollout_id}.*.received")
        return frozenset(pickle.loads(path.read_bytes()) for path in paths)

    def send_signal(self, number: signal.Signals) -> None:
        """Send a signal to each server's process group."""
        for path in sorted(self.folder.glob("*.pid")):
            with contextlib.suppress(ProcessLookupError, ValueError):
                os.killpg(int(path.read_text()), number)

    # -- in the servers, where a rollout's context would make each access to a file its effect ---

    def play_of(self, rollout_id: str) -> Play:
        play: Play = pickle.loads(Context().run((self.shared / f"{rollout_id}.play").read_bytes))
        return play

    def mark(self, rollout_id: str, name: str, content: bytes = b"") -> None:
        Context().run((self.folder / f"{rollout_id}.{name}").write_bytes, content)

    def note_refusal(self, rollout_id: str, why: str) -> None:
        self.mark(rollout_id, "refusal", why.encode(errors="replace"))

    def note_received(self, rollout_id: str, call: ReceivedCall) -> None:
        def write() -> None:
            content = pickle.dumps(call)
            draft = self.folder / f"{rollout_id}.{body_digest(content)}.received"
            draft.write_bytes(content)
            draft.replace(self.shared / draft.name)  # A kill must leave no partial file.

        Context().run(write)

    def has_mark(self, rollout_id: str, name: str) -> bool:
        return Context().run((self.folder / f"{rollout_id}.{name}").exists)

    def stops_in_tools(self) -> bool:
        return Context().run((self.folder / "stop_in_tools").exists)

    async def finish_tool_call(self, rollout_id: str) -> None:
        """Never return, if the drill wants to crash after a call's work and before its outcome."""
        if self.stops_in_tools():
            self.mark(rollout_id, "in_tool")
            await asyncio.Event().wait()


@frozen
class _Builder:
    inner: bytes = field(repr=False)
    kind: wire.Kind
    servers: DrillServers

    def __call__(self, name: str, context: ServerContext) -> App:
        host = placeholder_url(name).removeprefix("http://")
        (self.servers.folder / f"{host}.pid").write_text(str(os.getpid()))
        app: App = loads(self.inner)(name, evolve(context, create=self._create))
        return _StoppingPolicy(app, self.servers) if self.kind == "policy" else app

    def _create(self, server_class: Any, settings: Any) -> Any:
        if isinstance(settings, AgentSettings):
            return _AgentServer(evolve(settings, waits_for_start=False), self.servers)
        if isinstance(settings, ResourceSettings):
            return _ResourceServer(settings, self.servers)
        if not isinstance(settings, PolicySettings):
            from quiesce.checks.drill.programs import DrilledProgramServer

            return DrilledProgramServer(settings, self.servers.note_refusal)
        assert settings.inner is not None
        model = _RecordedModel(settings.inner, self.servers.shared)
        # Both would make further requests for a turn.
        return server_class(evolve(settings, inner=model, token_mode="off", check_logprobs=False))


# -- the model -------------------------------------------------------------------------------------

_TURN = ContextVar[tuple[Play, int] | None]("quiesce_drill_turn", default=None)


class _StoppingPolicy:
    """A policy server that the chosen calls do not reach, so that they cost nothing."""

    def __init__(self, app: App, servers: DrillServers) -> None:
        self._app = app
        self._servers = servers
        self._in_flight = Counter[str]()

    async def __call__(self, scope: Any, receive: Any, send: Any) -> None:
        headers = dict(scope.get("headers", ()))
        call = headers.get(wire.CALL.encode())
        rollout_id = headers.get(wire.ROLLOUT.encode(), b"").decode()
        is_about_call = scope["path"] in (wire.ABANDON, wire.TAKE, wire.REST, work_reports.ROUTE)
        if not (call and rollout_id) or is_about_call:
            _TURN.set(None)
            await self._app(scope, receive, send)
            return
        servers = self._servers
        play = servers.play_of(rollout_id)
        number = call_number(call.decode())
        if servers.has_mark(rollout_id, "stop_at_call") and number >= play.call:
            while not servers.stops_in_tools():
                if not self._in_flight[rollout_id]:
                    servers.mark(rollout_id, "stopped")
                await asyncio.sleep(POLL_S)
        _TURN.set((play, int(headers.get(TURN_HEADER.encode(), number))))
        scope["headers"] = [*scope["headers"], (CALL_HEADER.encode(), call)]
        self._in_flight[rollout_id] += 1
        try:
            await self._app(scope, receive, send)
        finally:
            self._in_flight[rollout_id] -= 1


class _RecordedModel(httpx.AsyncBaseTransport):
    """Gives a task's later rollouts the replies of its first one, as far as those go.

    A request gets the reply to an equal one, or else that of the same turn, as it may have a time
    or an id in it.
    """

    def __init__(self, inner: httpx.AsyncBaseTransport, folder: Path) -> None:
        self._inner = inner
        self._folder = folder

    async def handle_async_request(self, request: httpx.Request) -> httpx.Response:
        found = _TURN.get()
        if found is None or found[0].replies == "live" or request.method != "POST":
            return await self._inner.handle_async_request(request)
        play, turn = found
        folder = self._folder / f"{play.task}-{body_digest(request.url.raw_path)}"
        digest = body_digest(await request.aread())
        if play.replies == "reuse" and (path := self._best_reply(folder, turn, digest)):
            headers, content = pickle.loads(path.read_bytes())
            return httpx.Response(httpx.codes.OK, headers=headers, content=content)
        response = await self._inner.handle_async_request(request)
        if play.replies == "reuse" or response.status_code != httpx.codes.OK:
            return response
        headers = encoded(reply_headers(response.headers.raw))

        async def recorded() -> AsyncIterator[bytes]:
            pieces = []
            async with contextlib.aclosing(response):
                async for piece in response.aiter_bytes():
                    pieces.append(piece)
                    yield piece
            folder.mkdir(exist_ok=True)
            (folder / f"{turn}.{digest}").write_bytes(pickle.dumps((headers, b"".join(pieces))))

        return httpx.Response(httpx.codes.OK, headers=headers, content=recorded())

    def _best_reply(self, folder: Path, turn: int, digest: str) -> Path | None:
        paths = [*folder.glob(f"*.{digest}")] or folder.glob(f"{turn}.*")
        return min(paths, key=lambda path: abs(int(path.stem) - turn), default=None)

    async def aclose(self) -> None:
        await self._inner.aclose()


# -- agents and tools ------------------------------------------------------------------------------


def _replace_seeds() -> dict[str, str]:
    """Return a table of seeds to use instead of those of histories and sessions in this process.

    Ids still come from the own seed, or a rollout would find what an earlier one has named.
    """
    replacements: dict[str, str] = {}
    original = Randomness.seed

    def seed(self: Randomness, seed: str) -> None:
        original(self, replacements.get(seed) or seed)
        if replacements.get(seed) and self.new_ids is None:
            self.new_ids = Random(f"{seed}:{self.name}")

    Randomness.seed = seed  # type: ignore[method-assign]
    return replacements


_RUN = ContextVar[LoopRun]("quiesce_drilled_run")


class _AgentServer(AgentServerCore):
    def __init__(self, settings: AgentSettings, servers: DrillServers) -> None:
        super().__init__(evolve(settings, loop=self._play_and_stop))
        self._agent = settings.loop
        self._servers = servers
        self._seeds = _replace_seeds()

    def _new_transport(self, run: LoopRun, router: ServiceRouter) -> JournalTransport:
        _RUN.set(run)  # This is the task that calls the agent.
        self._seeds[run.journal.seed] = self._servers.play_of(run.rollout_id).seed
        if sources := run.scheduler.current_sources():
            sources.seed(run.journal.seed)
        if isinstance(run, PartnerRun):
            return super()._new_transport(run, router)
        return JournalTransport(
            run, self.gate.seen_by(run.during_pause), router, partial(_Calls, self._servers)
        )

    async def _play_and_stop(self, task: dict[str, Any], http: httpx.AsyncClient) -> Any:
        run = _RUN.get()
        result = await self._agent(task, http)
        if run.scheduler.catch_up.is_observed:
            self._servers.mark(run.rollout_id, "read_clock")
        if self._servers.has_mark(run.rollout_id, "stop_at_end"):
            reply = Context().run(build_run_reply, run, result, None)
            self._servers.mark(run.rollout_id, "reply", pickle.dumps(reply))
            self._servers.mark(run.rollout_id, "stopped")
            await asyncio.Event().wait()
        return result


class _Calls(OutgoingCalls):
    """Numbers a run's turns, and stops its tool calls and steps before their outcome is saved."""

    def __init__(self, servers: DrillServers, *args: Any) -> None:
        super().__init__(*args)
        self._servers = servers
        self._turns: dict[int, int] = {}  # by the number of the entry

    def store_request(self, entry: Entry, *args: Any) -> None:
        if entry.call is not None:
            self._turns[entry.number] = len(self._turns) + 1
        super().store_request(entry, *args)

    def _identity_headers(self, entry: Entry) -> dict[str, str]:
        headers = super()._identity_headers(entry)
        if entry.number in self._turns:
            headers[TURN_HEADER] = str(self._turns[entry.number])
        return headers

    async def _send(self, entry: Entry, *args: Any, **options: Any) -> Any:
        sent = await super()._send(entry, *args, **options)
        if entry.call is None:
            await self._servers.finish_tool_call(self._run.rollout_id)
        return sent

    async def _step(
        self, entry: Entry, work: Callable[[], Awaitable[Outcome]], *more: Any
    ) -> Outcome:
        async def work_and_stop() -> Outcome:
            outcome = await work()
            if is_user_step(entry):
                await self._servers.finish_tool_call(self._run.rollout_id)
            return outcome

        return await super()._step(entry, work_and_stop, *more)

    def settle(self, entry: Entry, outcome: Outcome, **fields: Any) -> None:
        if is_user_step(entry) and self._servers.stops_in_tools():  # It blocks the event loop.
            self._servers.mark(self._run.rollout_id, "in_tool")
            Context().run(threading.Event().wait)
        super().settle(entry, outcome, **fields)


class _ResourceServer(ResourceServerCore):
    def __init__(self, settings: ResourceSettings, servers: DrillServers) -> None:
        super().__init__(settings)
        self._servers = servers
        self._seeds = _replace_seeds()

    def _scope(self, rollout_id: str, session: ResourceSession, request: Any) -> Any:
        if seed := self._servers.play_of(rollout_id).seed:
            self._seeds[without_ids(session.log.seed)] = f"{seed} {service_of(self.name)}"
        return super()._scope(rollout_id, session, request)

    def _app(self, rollout_id: str, on_stream: OnStream = None) -> App:
        note = partial(self._servers.note_received, rollout_id)
        app = noting_calls(super()._app(rollout_id, on_stream), service_of(self.name), note)

        async def call_and_stop(scope: Any, receive: Any, send: Any) -> None:
            await app(scope, receive, send)
            await self._servers.finish_tool_call(rollout_id)

        return call_and_stop
