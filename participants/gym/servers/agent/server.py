"""The agent server: runs loops written by other people, and can stop, save and continue them."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Coroutine, Mapping, Sequence
from pathlib import Path
from typing import Any

import httpx
from attrs import evolve
from starlette.requests import Request
from starlette.responses import Response

from quiesce.fsm.ports.logs import logger
from quiesce.fsm.ports.outcome import Refused
from quiesce.fsm.ports.spelling import check_choice
from quiesce.participants.gym.protocol import wire
from quiesce.participants.gym.servers.agent import control_messages
from quiesce.participants.gym.servers.agent.neighbours import Neighbours
from quiesce.participants.gym.servers.agent.rollouts import Mode, Rollouts
from quiesce.participants.gym.servers.agent.runs import (
    GATE,
    RESULT,
    STEP,
    KeptResult,
    Known,
    Run,
    SavedRun,
    digest_of,
    reply_record,
    result_of,
)
from quiesce.participants.gym.servers.agent.transport import JournalTransport
from quiesce.participants.gym.servers.hold.gate import Gate
from quiesce.participants.gym.servers.hold.routes import ControlPlane, Route
from quiesce.participants.gym.servers.http import limits
from quiesce.participants.gym.servers.http.admission import Admission
from quiesce.participants.gym.servers.http.asgi import (
    App,
    answered,
    check_rollout_id,
    error_answer,
    json_answer,
    log_raised,
    message_from,
    no_request,
    not_found,
)
from quiesce.participants.replay.context import GUARD
from quiesce.participants.replay.journal import Record
from quiesce.participants.replay.patches import clocks, http_clients, sockets, thread_pools

log = logger("quiesce.gym.agent")

Loop = Callable[[dict[str, Any], httpx.AsyncClient], Awaitable[Any]]
NO_RUN_TOKEN = (
    "POST /run has no token, so that only this host may start rollouts: give the agent server and "
    "the NeMo Gym actor a run_token"
)
MAX_CLOSED = 65_536  # rollouts of which is remembered that they are over
CLOSE_TIMEOUT_S = 30.0  # for a cancelled loop to end before the next run of its rollout begins


class AgentServer(Rollouts):
    """Serves POST /run and the control routes; `app` is the ASGI app.

    loop: `async def loop(task, http) -> result`, unchanged code of others; its only way to the
    world is `http`. servers: name to base URL, of each replica where there are several (`tools/0`,
    `tools/1`: a loop calls `http://tools`); `policy` names the service of the model. root: the
    snapshot root. token: of the control routes. run_token: of POST /run; without one only
    processes of this host may start rollouts. mode: "restart_only" for loops that do I/O past
    `http`. sources: loops see a clock and randomness that a replay gives them again; False: the
    real ones. inner: a transport for all servers, or one by name, in place of the network.
    app: of an agent that is a server itself. Requests without our headers go to it, and so do the
    loop's own to the server `name`, as part of its run.
    """

    def __init__(
        self,
        name: str,
        loop: Loop,
        servers: Mapping[str, str],
        root: Path | str,
        token: str | None,
        *,
        run_token: str | None = None,
        policy: str = "policy",
        mode: Mode = "export",
        isolation: wire.Isolation = "per_session",
        sources: bool = True,
        inner: httpx.AsyncBaseTransport | Mapping[str, httpx.AsyncBaseTransport] | None = None,
        app: App | None = None,
    ) -> None:
        check_choice("mode", mode, Mode)
        check_choice("isolation", isolation, wire.Isolation)
        super().__init__(mode)
        self.name, self.isolation = name, isolation
        self._loop, self._sources = loop, sources
        self._run_admission = Admission(run_token, "run_token")
        thread_pools.install()
        sockets.install()
        self._app = app
        itself = None if app is None else (name, app)
        self._neighbours = Neighbours(servers, inner, policy, itself)
        self._tasks: set[asyncio.Task[None]] = set()
        self.gate = Gate(self, root)
        extra = {
            wire.ACKNOWLEDGE: Route(wire.Acknowledge, self._acknowledge, limits.LISTS_BYTES),
            wire.RETIRE: Route(wire.Retire, self._retire, limits.LISTS_BYTES),
        }
        self.app = ControlPlane(
            self._serve, self.gate, self.capabilities, token, extra,
            loopback_only=NO_RUN_TOKEN if run_token is None else "",
        )  # fmt: skip

    def capabilities(self) -> wire.Capabilities:
        calls = tuple(sorted(self._neighbours.urls))
        return self.gate.capabilities(self.mode, self.isolation, calls=calls)

    def waits_for(self, blocker: str) -> str:
        """Not this server is to blame for a call that hangs, but the one that it went to."""
        run = self._known.entries.get(blocker)
        if not isinstance(run, Run):
            return blocker
        longest = run.longest_call(replies_held=self.gate.holds_replies)
        if longest is None:
            return f"the loop of {blocker} is at work"
        call, place, took_s = longest
        if place == STEP:
            return f"step {call.route!r} of {blocker} has not ended for {took_s:.0f} s"
        server = self._neighbours.server_for(call.server, blocker)
        return (
            f"{server} has not answered {blocker} for {took_s:.0f} s ({call.method} {call.route})"
        )

    # -- /run ----------------------------------------------------------------------------------

    async def aclose(self) -> None:
        """Close the connections to the neighbours."""
        for transport in set(self._neighbours.transports.values()):
            await transport.aclose()

    async def _serve(self, scope: Any, receive: Any, send: Any) -> None:
        if scope["type"] != "http":
            await no_request(scope, receive, send, self.aclose)
            return
        request = Request(scope, receive)
        if self._app is not None and wire.ROLLOUT not in request.headers:
            await self._pass_on(self._app, request, send)
            return
        serves = (request.method, scope["path"]) == ("POST", "/run")
        response = await answered(self._answer_run(request) if serves else not_found(request))
        await response(scope, receive, send)

    async def _pass_on(self, app: App, request: Request, send: Any) -> None:
        """To the agent's own server, for callers that know nothing of us. What such a call starts
        is not saved: no hold concerns it (H7)."""
        if request.method == "POST":
            try:
                self._run_admission.check(request, NO_RUN_TOKEN)  # W13
            except Refused as refusal:
                await error_answer(refusal)(request.scope, request.receive, send)
                return
        await app(request.scope, request.receive, send)

    async def _answer_run(self, request: Request) -> Response:
        self._run_admission.check(request, NO_RUN_TOKEN)  # W13
        what = "the body of /run"
        asked = await message_from(request, wire.RunRequest, what, limits.CALL_BYTES)
        reply = await self.run(asked)
        return json_answer(reply_record(reply))

    async def run(self, request: wire.RunRequest) -> wire.RunReply:
        """One rollout, to its end. The run goes on if the caller goes away; a repeat joins it.

        Raises Refused: stale_attempt, no_continuation, or why the rollout has to start over.
        """
        check_rollout_id(request.rollout_id)
        if request.attempt_index < 0 or not 0 <= request.lineage <= request.attempt_index:
            raise Refused(wire.BAD_REQUEST, "attempt_index and lineage do not fit together")
        while True:
            self._check_not_stale(request)
            known = self._known.entries.get(request.rollout_id)
            if isinstance(known, Run) and known.run == request.run:
                return await asyncio.shield(known.reply)
            if isinstance(known, KeptResult) and self._is_for(known, request):
                return self._hand_out(known, request)
            if len(self._tasks) >= limits.RUNS:
                raise Refused(wire.BUSY, f"{limits.RUNS} runs are under way; start another server")
            if not self.gate.closed:
                return await asyncio.shield(self._start(request, known).reply)
            await self.gate.until_open()  # H6: it waits

    def _check_not_stale(self, request: wire.RunRequest) -> None:
        known = self._known.entries.get(request.rollout_id)
        closed = self._closed.get(request.rollout_id)
        newer = known is not None and known.run > request.run
        over = closed is not None and closed >= request.run
        if newer or over or request.incarnation < self._oldest_incarnation:
            raise Refused(wire.STALE_ATTEMPT, f"{request.rollout_id}: run {request.run} is over")

    @staticmethod
    def _is_for(kept: KeptResult, request: wire.RunRequest) -> bool:
        """A repeat of the run that ended, or a restored controller that knows of the result."""
        return request.expect == "finished" or (kept.run == request.run and not kept.restored)

    def _hand_out(self, kept: KeptResult, request: wire.RunRequest) -> wire.RunReply:
        reply = evolve(kept.reply, attempt_index=request.attempt_index)
        self._known.put(kept.rollout_id, KeptResult(reply, request.incarnation))
        return reply

    def _start(self, request: wire.RunRequest, known: Known | None) -> Run:
        record = self._record_for(request, known)
        older = known if isinstance(known, Run) else None
        if older is not None:
            older.cancel(wire.STALE_ATTEMPT, f"run {request.run} was started")
        http_clients.install()  # again for each run: what is patched may be imported late
        if self._sources:
            clocks.install()
        run = Run(request, record, self.gate, self._known.stir, sources=self._sources)
        self._known.put(request.rollout_id, run)
        self._detach(self._execute(run, older))
        self.gate.touch()
        return run

    def _detach(self, work: Coroutine[Any, Any, None]) -> None:
        task = asyncio.create_task(work)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)

    @staticmethod
    def _record_for(request: wire.RunRequest, known: Known | None) -> Record | None:
        """R7: what the sender expects has to be here; never a silent fresh start."""
        if request.expect == "fresh":
            if request.lineage != request.attempt_index:
                raise Refused(wire.BAD_REQUEST, "a fresh run begins its own lineage")
            return None
        if request.expect == "continuation" and isinstance(known, SavedRun):
            last = known.journal.last_call()
            call = None if last is None else last.call
            if (request.expect_call, request.lineage) == (call, known.lineage):
                if digest_of(request.task) != known.task_digest:
                    raise Refused(wire.REPLAY_MISMATCH, f"{request.rollout_id}: another task")
                return known.journal.record()
        expected = f"{request.expect} {request.expect_call or ''}".rstrip()
        raise Refused(wire.NO_CONTINUATION, f"{request.rollout_id}: no {expected} here")

    async def _execute(self, run: Run, older: Run | None) -> None:
        if older is not None and older.loop is not None:
            await asyncio.wait([older.loop], timeout=CLOSE_TIMEOUT_S)
        if run.scheduler.over:
            return
        run.loop = asyncio.create_task(self._call_loop(run))
        await asyncio.wait([run.loop])
        run.move(RESULT, GATE)
        self.gate.stir()
        await self.gate.until_open()  # H6: no finish is recorded while closed
        if run.scheduler.over:
            return
        if run.journal.left:
            detail = f"the loop ended, with {run.journal.left} calls of the saved run not made"
            run.cancel(wire.REPLAY_MISMATCH, detail)
            return
        reply = result_of(run, *run.loop.result())
        self._known.put(run.rollout_id, KeptResult(reply, run.run.incarnation))
        run.finish(reply)
        self.gate.touch()

    async def _call_loop(self, run: Run) -> tuple[Any, str | None]:
        """The loop's result, or what it raised. A loop that cancels itself has failed too."""
        transport = self._transport_of(run, self._neighbours)
        run.scheduler.transport = transport
        run.scheduler.adopt_this_task()
        GUARD.set(control_messages)
        try:
            async with httpx.AsyncClient(transport=transport, timeout=None) as http:
                return await self._loop(run.task, http), None
        except asyncio.CancelledError:
            return None, "CancelledError"
        except Exception as error:  # noqa: BLE001  a loop is somebody's code
            if not run.scheduler.over:
                log_raised(log, f"the loop of {run.rollout_id}", error)
            return None, f"{type(error).__name__}: {error}"
        finally:
            transport.calls.close()

    def _transport_of(self, run: Run, neighbours: Neighbours) -> JournalTransport:
        return JournalTransport(run, self.gate, neighbours)

    # -- acknowledge, retire -------------------------------------------------------------------

    async def _acknowledge(self, message: wire.Acknowledge) -> wire.Report:
        """Says which of these rollouts are over here, also to one that asks again (W3)."""
        if message.incarnation >= self._oldest_incarnation:
            here = filter(self._has, message.results)
            self._forget(list({result.rollout_id for result in here}))
        over = tuple(result for result in message.results if self._is_over(result.rollout_id))
        return evolve(self.gate.status(), finished=over)

    def _has(self, result: wire.Finished) -> bool:
        """By digest: after a restore the result has another run number."""
        known = self._known.entries.get(result.rollout_id)
        return isinstance(known, KeptResult) and known.reply.result_digest == result.result_digest

    def _is_over(self, rollout_id: str) -> bool:
        return rollout_id in self._closed and rollout_id not in self._known.entries

    async def _retire(self, message: wire.Retire) -> wire.Report:
        entries = self._known.entries
        known = {
            name: entries[name]
            for name in message.rollouts
            if name in entries and entries[name].run.incarnation <= message.incarnation
        }
        for rollout in known.values():
            if isinstance(rollout, Run):
                rollout.cancel(wire.STALE_ATTEMPT, "its group was dropped")
        self._forget(list(known))
        return self.gate.status()

    def _forget(self, rollouts: Sequence[str]) -> None:
        for rollout_id in rollouts:
            self._closed[rollout_id] = self._known.entries[rollout_id].run
            self._known.drop(rollout_id)
            self._closed.move_to_end(rollout_id)
            self.gate.touch()
        while len(self._closed) > MAX_CLOSED:
            self._closed.popitem(last=False)
