"""The agent server, which runs user-written agent loops and can pause, save and resume them."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Mapping, Set
from contextvars import copy_context
from copy import deepcopy
from pathlib import Path
from typing import Any

import httpx
from attrs import evolve
from starlette.requests import Request

from quiesce.fsm.ports.logs import logger
from quiesce.fsm.ports.outcome import Refused
from quiesce.fsm.ports.parsing import check_choice
from quiesce.fsm.running.timing import now_s
from quiesce.participants import open_files
from quiesce.participants.gym.protocol import branching, weights, wire
from quiesce.participants.gym.servers.agent import control_messages
from quiesce.participants.gym.servers.agent.calls import pause_clocks
from quiesce.participants.gym.servers.agent.runs import PARKED_AT, LoopRun
from quiesce.participants.gym.servers.agent.transport import JournalTransport
from quiesce.participants.gym.servers.hold.part import PartExport, Read
from quiesce.participants.gym.servers.hold.routes import Route
from quiesce.participants.gym.servers.http.asgi import (
    App,
    error_response,
    log_raised,
)
from quiesce.participants.gym.servers.runs import outages
from quiesce.participants.gym.servers.runs.rollout_states import (
    MODEL,
    STEP,
    RetainedResult,
    SavedRun,
)
from quiesce.participants.gym.servers.runs.saved import AgentPart, read_part
from quiesce.participants.gym.servers.runs.server import NO_RUN_TOKEN, Mode, RunServer
from quiesce.participants.gym.servers.runs.service_router import ServiceRouter
from quiesce.participants.gym.servers.runs.write_ahead import WriteAhead
from quiesce.participants.replay.context import GUARD
from quiesce.participants.replay.patches import clocks, http_clients, sockets, thread_pools
from quiesce.participants.rollouts.resume import ResumePlan

log = logger("quiesce.gym.agent")


Loop = Callable[[dict[str, Any], httpx.AsyncClient], Awaitable[Any]]
REPLAY_POLL_S = 0.02


class AgentServer(RunServer[LoopRun]):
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
        router = ServiceRouter(servers, inner, policy, itself)
        super().__init__(name, router, root, token, run_token)
        self.mode = mode
        # The runs that may have become active since they were found parked. A pause checks only
        # these, not the thousands that are still parked.
        self._maybe_active = self._rollouts.changes()
        self._parked_on_held_replies = (
            False  # some runs may count as parked only because replies are held
        )
        self._left_out: dict[LoopRun, Set[int]] = {}  # with the calls that made each a straggler
        self._part = AgentPart(self._rollouts, saves_runs=mode == "export")
        self.app.routes[weights.STOP_CLOCKS] = Route(wire.Control, self._stop_clocks)
        self.app.routes[f"{wire.CHECKPOINT}/drain"] = Route(wire.Drain, self._drain)
        precopy = f"{wire.CHECKPOINT}/precopy"
        self.app.routes[precopy] = evolve(self.app.routes[precopy], work=self._precopy)
        self.isolation, self._loop, self._sources, self._app = isolation, loop, sources, app
        self._records_requests = record_requests
        if write_ahead and mode == "export":
            self._write_ahead = WriteAhead(self.gate.root)
        thread_pools.install()
        sockets.install()

    def waits_for(self, blocker: str) -> str:
        """Describe what keeps a rollout from pausing, naming the server of a call that hangs.

        Args:
            blocker: The id of a rollout that a save is waiting for.

        Returns:
            A description for error messages and logs.
        """
        run = self._rollouts.entries.get(blocker)
        if not isinstance(run, LoopRun):
            return blocker
        longest = run.longest_call(replies_held=self.gate.holds_replies)
        if longest is None:
            return f"the loop of {blocker} is still running its own code"
        call, place, took_s = longest
        if place == STEP:
            return f"step {call.route!r} of {blocker} has not ended for {took_s:.0f} s"
        server = self._router.server_for(call.server, blocker)
        return (
            f"{server} has not answered {blocker} for {took_s:.0f} s ({call.method} {call.route})"
        )

    async def _serve(self, scope: Any, receive: Any, send: Any) -> None:
        """Handle an ASGI request. Without a rollout header, it goes to the user's app, if any."""
        request = Request(scope, receive) if scope["type"] == "http" else None
        if self._app is None or request is None or wire.ROLLOUT in request.headers:
            await super()._serve(scope, receive, send)
        else:
            await self._forward(self._app, request, send)

    async def _forward(self, app: App, request: Request, send: Any) -> None:
        """Pass a request that belongs to no rollout on to the user's ASGI app.

        The work that such a request starts is not saved, and pauses do not affect it (H7).
        """
        if request.method == "POST":
            try:
                # a POST may start work, so it needs the run token (W13)
                self._run_admission.check(request, NO_RUN_TOKEN)
            except Refused as refusal:
                await error_response(refusal)(request.scope, request.receive, send)
                return
        await app(request.scope, request.receive, send)

    def _new_run(
        self, request: wire.RunRequest, plan: ResumePlan, _: SavedRun | None = None
    ) -> LoopRun:
        """Create a run of the agent loop, which first replays the plan's journal, if it has one."""
        if plan.is_fork and self.mode == "restart_only":
            why = f'{self.name} cannot replay its loops (mode="restart_only")'
            raise Refused(branching.NOT_FORKABLE, f"{request.rollout_id}: {why}")
        http_clients.install()  # repeated for each run, because a library may be imported late
        if self._sources:
            clocks.install(plan.journal.beginning.seed if plan.journal else "")
        run = LoopRun(
            request, plan, self.gate.seen_by(request.during_pause), self._rollouts.mark_dirty,
            sources=self._sources, write_ahead=self._write_ahead,
        )  # fmt: skip
        if plan.go_backs_left:
            # The successor must not inherit this run's context, or its loop's changes to the task.
            again = evolve(request, task=deepcopy(request.task))
            context = copy_context()
            run.go_back = lambda diverged, why: context.run(self._go_back, again, diverged, why)
        return run

    def _go_back(self, request: wire.RunRequest, run: LoopRun, detail: str) -> None:
        """Restart a run from the last call at which its replay matched the recording (B2).

        A new run replaces `run` atomically, so no snapshot misses the rollout. The old run has sent
        no calls, so the new one reuses its run number and answers `request`. `detail` describes the
        mismatch for the log.
        """
        journal = run.journal
        run.scheduler.save_reads()
        successor = self._new_run(request, run.plan.going_back(journal))
        successor.journal.note_going_back(journal)
        successor.reply, run.reply = run.reply, successor.reply
        run.scheduler.superseded = True
        self._inherit_left_out(run, successor)
        self._launch(successor, run)
        turns = len(journal.committed()), len(successor.journal.committed())
        log.info(
            "%s goes back from turn %d to turn %d and continues from there, because its replay "
            "differs from the saved run: %s",
            run.rollout_id,
            *turns,
            detail,
        )

    async def _play(self, run: LoopRun) -> tuple[Any, str | None]:
        """Run the agent loop, and return its result and its error text, if any.

        If a server or sandbox failure spoiled the run, that failure is returned as the error, even
        if the loop returned normally (W50).
        """
        result, error = await self._call_loop(run)
        if run.lacked_files or open_files.are_used_up():  # The loop may have caught the error.
            error = outages.OUT_OF_FILES
        return result, outages.rollout_error(run.journal.record(), error)

    async def _call_loop(self, run: LoopRun) -> tuple[Any, str | None]:
        """Run the user's agent loop, and return (result, None) or (None, error text).

        A `CancelledError` from the loop is returned as an error text too.
        """
        transport = self._new_transport(run, self._router)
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
            if not (run.scheduler.over or open_files.is_shortage(error)):
                log_raised(log, f"the loop of {run.rollout_id}", error)
            return None, outages.outage_in(error) or f"{type(error).__name__}: {error}"
        finally:
            transport.calls.close()

    def _new_transport(self, run: LoopRun, router: ServiceRouter) -> JournalTransport:
        """Create the httpx transport that records and replays this run's calls."""
        return JournalTransport(run, self.gate.seen_by(run.during_pause), router)

    # -- holds and saves -------------------------------------------------------------------------

    async def _precopy(self, message: wire.Precopy) -> wire.Report:
        """Write changed state ahead of a save, after waiting a while for replays to finish.

        A replay that is still running would lengthen the save's pause.
        """
        runs = map(self._rollouts.entries.get, self._maybe_active)
        replaying = [run for run in runs if isinstance(run, LoopRun) and run.is_replaying]
        end_s = now_s() + message.timeout_s / 3
        while replaying and not self.gate.closed and now_s() < end_s:
            await asyncio.sleep(REPLAY_POLL_S)
            replaying = [run for run in replaying if run.is_replaying]
        return await self.gate.precopy(message)

    async def _stop_clocks(self, message: wire.Control) -> wire.Report:
        """Stop the clocks of the runs that the current pause has blocked, until it ends."""
        if self.gate.closed and self.gate.fence == message.fence:
            runs = (run for run in self._rollouts.entries.values() if isinstance(run, LoopRun))
            self._detach(pause_clocks(self.gate, runs))
        return self.gate.status()

    def begin(self) -> None:
        """At the start of a pause, work out again which runs the pause must wait for.

        Runs that an earlier save skipped as too slow are included again, unless the same call still
        hangs and this pause may skip runs too.
        """
        for run, calls in list(self._left_out.items()):
            # A run stays left out while the same call hangs, so only one save waits for it (H8).
            if not self.gate.skips_stragglers or calls.isdisjoint(run.in_flight):
                del self._left_out[run]
                self._leave_out(run, left_out=False)
        if self._parked_on_held_replies and not self.gate.holds_replies:
            self._maybe_active.update(dict.fromkeys(self._rollouts.entries))
            self._parked_on_held_replies = False

    def blockers(self) -> list[str]:
        """Return the ids of the rollouts that a save still has to wait for."""
        if self.mode == "restart_only":
            return []  # no runs are saved, so none can block a save
        return self._unparked_rollouts()

    async def _drain(self, message: wire.Drain) -> wire.Report:
        """Wait until the runs have paused, and return a report.

        The report counts the runs that are still calling a stateless tool. Such a tool may be using
        the model, so a weight update may have to wait for it.
        """
        report, entries = await self.gate.drain(message), self._rollouts.entries
        runs = (entries.get(name) for name in self._maybe_active)
        calls = sum(isinstance(run, LoopRun) and run.waits_for_stateless_call for run in runs)
        return evolve(report, counts={weights.STATELESS_CALLS: calls}) if calls else report

    def _unparked_rollouts(self) -> list[str]:
        """Return the ids of the rollouts that a save must wait for, as they have not paused yet.

        Those that have paused are removed from `_maybe_active`, so that the next check is faster.
        """
        unparked, replies_held = list[LoopRun](), self.gate.holds_replies
        for name in list(self._maybe_active):
            run = self._rollouts.entries.get(name)
            threaded = isinstance(run, LoopRun) and run.scheduler.jobs.any
            if threaded and self.gate.drained:
                continue  # the drain found it parked, and its journal cannot change now (H5)
            if isinstance(run, LoopRun) and not run.parked(replies_held=replies_held):
                unparked.append(run)
            elif isinstance(run, LoopRun) and run.waits_for_stateless_call:
                run.pause_clock_if_parked()  # it stays listed, since every hold must stop its clock
            elif not threaded:  # threads send no notification, so their runs stay listed
                del self._maybe_active[name]
                self._parked_on_held_replies = self._parked_on_held_replies or replies_held
        return sorted(run.rollout_id for run in unparked if run.start_over_reason() is None)

    def give_up(self) -> None:
        """Stop waiting: hold back model replies, and leave busy runs out of the snapshot."""
        self.gate.hold_replies()  # this parks the runs that only wait for a model reply
        for rollout_id in self.blockers():
            state = self._rollouts.entries[rollout_id]
            if isinstance(state, LoopRun):
                self._leave_out(state, left_out=True)
                # A model call can be parked, so it is no reason to leave the run out again.
                places = state.in_flight.items()
                self._left_out[state] = {n for n, at in places if at not in (*PARKED_AT, MODEL)}

    def _inherit_left_out(self, run: LoopRun, successor: LoopRun) -> None:
        """Leave the successor out of the snapshot if the run that it replaces was left out."""
        if self._left_out.pop(run, None) is not None:
            successor.left_out, self._left_out[successor] = True, frozenset()

    def _leave_out(self, run: LoopRun, *, left_out: bool) -> None:
        """Set whether the run is left out of the snapshot that is being taken."""
        run.left_out = left_out
        self._rollouts.mark_dirty(run.rollout_id)

    def export(self, _: wire.Commit) -> PartExport:
        """Return the runs and results to save. Raises Refused if a run is still active."""
        if self.mode != "restart_only" and (unparked := self._unparked_rollouts()):
            raise Refused(
                wire.BUSY,
                "Cannot save yet, because these rollouts have not paused: "
                f"{', '.join(unparked[:100])}",
            )
        self._part.refresh_changed()
        return self._part.export()

    def _is_idle(self, rollout_id: str) -> bool:
        """Return whether the rollout is here and is not executing, so its state can be copied.

        An idle run changes nothing until it receives an event, which changes its journal's version.
        """
        state = self._rollouts.entries.get(rollout_id)
        return state is not None and (not isinstance(state, LoopRun) or state.scheduler.is_idle)

    def check(self, read: Read) -> tuple[dict[str, SavedRun | RetainedResult], wire.Report]:
        """Read and validate this server's snapshot files, and return rollouts and a report."""
        return read_part(read)
