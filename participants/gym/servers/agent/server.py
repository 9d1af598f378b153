"""The agent server, which runs user-written agent loops and can pause, save and resume them."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Mapping
from contextvars import copy_context
from copy import deepcopy
from pathlib import Path
from typing import Any

import httpx
from attrs import evolve
from starlette.requests import Request

from quiesce.fsm.ports.logs import logger
from quiesce.fsm.ports.outcome import Refused
from quiesce.fsm.ports.spelling import check_choice
from quiesce.participants.gym.protocol import branching, wire
from quiesce.participants.gym.protocol.loose_json import mapping
from quiesce.participants.gym.servers.agent import control_messages
from quiesce.participants.gym.servers.agent.branching import NO_BRANCH, Branch
from quiesce.participants.gym.servers.agent.rollouts import Rollouts
from quiesce.participants.gym.servers.agent.runs import LoopRun
from quiesce.participants.gym.servers.agent.transport import JournalTransport
from quiesce.participants.gym.servers.http.asgi import (
    App,
    error_answer,
    log_raised,
)
from quiesce.participants.gym.servers.runs import outages
from quiesce.participants.gym.servers.runs.known import (
    STEP,
    SavedRun,
)
from quiesce.participants.gym.servers.runs.neighbours import Neighbours
from quiesce.participants.gym.servers.runs.server import NO_RUN_TOKEN, Mode
from quiesce.participants.gym.servers.runs.write_ahead import WriteAhead
from quiesce.participants.replay.context import GUARD
from quiesce.participants.replay.journal import Journal, Record
from quiesce.participants.replay.patches import clocks, http_clients, sockets, thread_pools
from quiesce.participants.replay.records import journal_of
from quiesce.participants.replay.rewinding import cut

log = logger("quiesce.gym.agent")

MAX_GO_BACKS = 3  # a loop whose replay keeps diverging starts over
Loop = Callable[[dict[str, Any], httpx.AsyncClient], Awaitable[Any]]


class AgentServer(Rollouts):
    """Runs an agent loop for each rollout, and records its calls so that a restore can replay them.

    Its attribute `app` is the ASGI app to pass to `serve`. It serves POST /run and the control
    routes.

    Args:
        name: The server's name in the trainer's list, such as "agent" or "agent/0".
        loop: `async def loop(task, http)`, which returns the rollout's result. It calls the model
            and the tools through the httpx client `http`.
        servers: The base URL of each server that the loop calls, by name. List replicas as
            `tools/0` and `tools/1`; the loop calls them as `http://tools`.
        root: The snapshot root.
        token: The bearer token of the control routes.
        run_token: The bearer token of POST /run. Without one, only processes on this host may start
            rollouts.
        policy: The name of the model's service in `servers`.
        mode: Pass "restart_only" if the loop does I/O that cannot be recorded. Its rollouts then
            start over after a restore.
        isolation: Pass "shared" if rollouts influence each other, as for `ResourceServer`.
        sources: Give loops a clock and random numbers that a replay repeats. If False, they get the
            real ones.
        inner: A transport for all servers, or one for each name, in place of the network.
        app: The ASGI app of an agent that is itself a server. It gets requests without quiesce's
            headers, and the loop's requests to the server `name`, which are part of the run.
        write_ahead: Keep journals in the root, at most one turn behind, so that a replica can
            continue from them if this server is lost.
        record_requests: Record the task and request bodies, so that rollouts can be read, replayed
            and forked. A restore needs only their digests.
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
        write_ahead: bool = False,
        record_requests: bool = True,
    ) -> None:
        check_choice("mode", mode, Mode)
        check_choice("isolation", isolation, wire.Isolation)
        itself = None if app is None else (name, app)
        neighbours = Neighbours(servers, inner, policy, itself)
        super().__init__(mode, name, neighbours, root, token, run_token)
        self.isolation, self._loop, self._sources, self._app = isolation, loop, sources, app
        self._records_requests = record_requests
        if write_ahead and mode == "export":
            self._ahead = WriteAhead(self.gate.root)
        thread_pools.install()
        sockets.install()

    def waits_for(self, blocker: str) -> str:
        """Describe what keeps a rollout from parking, naming the server of a call that hangs.

        Args:
            blocker: The id of a rollout that a save is waiting for.

        Returns:
            A description for error messages and logs.
        """
        run = self._known.entries.get(blocker)
        if not isinstance(run, LoopRun):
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

    async def _serve(self, scope: Any, receive: Any, send: Any) -> None:
        request = Request(scope, receive) if scope["type"] == "http" else None
        if self._app is None or request is None or wire.ROLLOUT in request.headers:
            await super()._serve(scope, receive, send)
        else:
            await self._pass_on(self._app, request, send)

    async def _pass_on(self, app: App, request: Request, send: Any) -> None:
        """Forward a request without quiesce's headers to the agent's own app.

        The work that such a request starts is not saved, and holds do not affect it (H7).
        """
        if request.method == "POST":
            try:
                # a POST may start work, so it needs the run token (W13)
                self._run_admission.check(request, NO_RUN_TOKEN)
            except Refused as refusal:
                await error_answer(refusal)(request.scope, request.receive, send)
                return
        await app(request.scope, request.receive, send)

    def _new_run(self, request: wire.RunRequest, saved: SavedRun | None) -> LoopRun:
        return self._run_of(request, None if saved is None else saved.record(), None)

    def _new_fork(self, request: wire.RunRequest) -> LoopRun:
        if self.mode == "restart_only":
            why = f'{self.name} cannot replay its loops (mode="restart_only")'
            raise Refused(branching.NOT_FORKABLE, f"{request.rollout_id}: {why}")
        try:
            record = journal_of(mapping(mapping(request.past).get("journal")))
        except ValueError as problem:
            raise Refused(wire.BAD_REQUEST, f"past: {problem}") from None
        return self._run_of(request, record, Branch.of_fork(Journal(record)))

    def _run_of(
        self, request: wire.RunRequest, record: Record | None, branch: Branch | None
    ) -> LoopRun:
        http_clients.install()  # repeated for each run, because a library may be imported late
        if self._sources:
            clocks.install()
        run = LoopRun(
            request, record, self.gate.seen_by(request.during_pause), self._known.stir,
            sources=self._sources, ahead=self._ahead, branch=branch,
        )  # fmt: skip
        if request.go_back and record and (branch or NO_BRANCH).went_back < MAX_GO_BACKS:
            # The successor must not inherit this run's context, or its loop's changes to the task.
            again = evolve(request, task=deepcopy(request.task))
            context = copy_context()
            run.go_back = lambda diverged, why: context.run(self._go_back, again, diverged, why)
        return run

    def _go_back(self, request: wire.RunRequest, run: LoopRun, detail: str) -> None:
        """Replace a diverged run with one that has only the matching part of its journal (B2).

        The swap is atomic, so no snapshot misses the rollout. The diverged run has sent nothing, so
        its successor takes its run number and responds to its caller.
        """
        whole = run.journal
        agreed = cut(run.record(), whole.issued, whole.heard)
        branch = (run.branch or NO_BRANCH).back(whole, Journal(agreed))
        successor = self._run_of(request, agreed, branch)
        successor.journal.note_going_back(whole)
        successor.reply, run.reply = run.reply, successor.reply
        run.scheduler.superseded = True
        self._succeeds(run, successor)
        self._launch(successor, run)
        turns = len(whole.committed()), len(successor.journal.committed())
        log.info("%s goes back from turn %d to turn %d: %s", run.rollout_id, *turns, detail)

    async def _play(self, run: LoopRun) -> tuple[Any, str | None]:
        """Run the loop and return its result and error. An outage overrides its outcome (W50)."""
        result, error = await self._call_loop(run)
        return result, outages.verdict(run.journal.record(), error)

    async def _call_loop(self, run: LoopRun) -> tuple[Any, str | None]:
        """Call the loop, and return its result and error. Cancelling itself counts as an error."""
        transport = self._transport_of(run, self._neighbours)
        transport.records_requests = self._records_requests
        run.scheduler.transport = transport
        run.scheduler.adopt_this_task()
        GUARD.set(control_messages)
        try:
            async with httpx.AsyncClient(transport=transport, timeout=None) as http:
                return await self._loop(run.task, http), None
        except asyncio.CancelledError:
            return None, "CancelledError"
        except Exception as error:  # noqa: BLE001  # the loop is user code
            if not run.scheduler.over:
                log_raised(log, f"the loop of {run.rollout_id}", error)
            return None, outages.raised(error) or f"{type(error).__name__}: {error}"
        finally:
            transport.calls.close()

    def _transport_of(self, run: LoopRun, neighbours: Neighbours) -> JournalTransport:
        return JournalTransport(run, self.gate.seen_by(run.during_pause), neighbours)
