"""The agent server, which runs user-written agent loops and can pause, save and resume them."""

from __future__ import annotations

import asyncio
import contextlib
import math
from collections.abc import Mapping, Sequence
from contextvars import Context, copy_context
from copy import deepcopy
from functools import partial
from pathlib import Path
from typing import Any

import httpx
from attrs import evolve, frozen
from starlette.requests import Request

from quiesce.fsm.ports.outcome import Refused
from quiesce.models.trained_models import TrainedModels
from quiesce.participants import environment_host
from quiesce.participants.gym.protocol import blame, branching, recovery, replays, weights, wire
from quiesce.participants.gym.protocol.ends import (
    AGENT_ERROR,
    SETUP_ERROR,
    TOOL_SERVER,
    UNCAPTURED,
    RunError,
    RunFailed,
)
from quiesce.participants.gym.saved.agents import RetainedResult, SavedRun, read_part
from quiesce.participants.gym.saved.chunked_records import Read
from quiesce.replay import callers
from quiesce.replay.context import GUARD
from quiesce.replay.patches import (
    callbacks,
    clocks,
    connections,
    http_clients,
    plain_threads,
    side_effects,
    signals,
    sockets,
    temporary_names,
    thread_pools,
    thread_timers,
)
from quiesce.replay.run_state import ignore
from quiesce.replay.scope import Scope
from quiesce.replay.thread_jobs import ThreadCancelled
from quiesce.servers.agent import control_messages, external
from quiesce.servers.agent.activity import ActivityRecord, Findings
from quiesce.servers.agent.admission import CatchUpQueue
from quiesce.servers.agent.held_blobs import HeldBlobs
from quiesce.servers.agent.memory_waits import MemoryWaits
from quiesce.servers.agent.partners import (
    CallKind,
    CheckedRun,
    PartnerRun,
    PartnerTransport,
    until_ended_or_quiet,
)
from quiesce.servers.agent.runs import LoopRun
from quiesce.servers.agent.transport import JournalTransport
from quiesce.servers.agent.trials import Trials
from quiesce.servers.agent.turn_limit import TurnLimit
from quiesce.servers.agent.watchdog import Watchdog
from quiesce.servers.agent.withholding import (
    can_withhold,
    end_reproduction,
    must_repeat,
    withhold,
)
from quiesce.servers.hold.model_users import ModelUsers
from quiesce.servers.hold.routes import Route
from quiesce.servers.http.asgi import (
    App,
    error_response,
    log_raised,
)
from quiesce.servers.http.limits import STATE_BYTES
from quiesce.servers.runs import outages, suspects
from quiesce.servers.runs.journal_log import JournalLog
from quiesce.servers.runs.options import Loop, Mode
from quiesce.servers.runs.rollout_states import (
    RESOURCE,
    STATELESS,
    STEP,
    Ending,
    RolloutState,
    ServerRun,
    build_run_reply,
)
from quiesce.servers.runs.saved import AgentPart
from quiesce.servers.runs.server import NO_RUN_TOKEN, RunServer, RunSettings, ending_of
from quiesce.servers.runs.service_router import ServiceRouter
from quiesce.servers.runs.write_ahead import WriteAhead
from quiesce.storage.journal.blobs import digests_of
from quiesce.storage.journal.journal import Record, ReplayMismatch, with_blobs, with_references
from quiesce.storage.journal.records import decode_journal, encode_journal
from quiesce.storage.journal.resume import ResumePlan
from quiesce.storage.journal.unrecorded import DIVERGED, can_replay_finished, rerun_reason
from quiesce.storage.journal.values import decode_task
from quiesce.storage.upgrade.replays import with_episode_calls, without_futures
from quiesce.util import open_files
from quiesce.util.logs import logger
from quiesce.util.parsing import check_choice

log = logger("quiesce.gym.agent")
raised_log = logger("quiesce.gym.agent.raised")  # `quiesce run` shows tracebacks in its place.

RESTART_AFTER_S = 1.0  # The trainer has to learn first which groups start over.


@frozen(kw_only=True, repr=False)
class AgentSettings(RunSettings):
    """The arguments of `AgentServer`, and the settings that only a job chooses.

    Attributes:
        holds_images: Whether rows leave their images to the journal. Only a job's readers are sure
            to fill them in.
        supervision: Where to publish whose code executes, and what has ended earlier processes.
        repeated_tools: The tools whose calls a restore makes again, for the forecast (W80).
        max_turns: The most turns of a rollout, which are its calls to `trained_models`.
    """

    loop: Loop
    mode: Mode = "export"
    isolation: wire.Isolation = "per_session"
    fast_restore: bool = False
    app: App | None = None
    write_ahead: bool = False
    record_requests: bool = True
    allow_uncaptured: bool = False

    holds_images: bool = False
    supervision: tuple[ActivityRecord, Findings] | None = None
    repeated_tools: frozenset[str] = frozenset()
    max_turns: int | None = None
    trained_models: Sequence[str] = ()


class AgentServerCore(RunServer[LoopRun]):
    """Runs, records and resumes agent loops. `AgentServer` is its public front."""

    def __init__(self, settings: AgentSettings) -> None:
        check_choice("mode", settings.mode, Mode)
        check_choice("isolation", settings.isolation, wire.Isolation)
        super().__init__(settings, settings.app)
        self._settings = settings
        router = self._router
        self.mode = settings.mode
        self._gave_up_s = -math.inf
        self._part = AgentPart(
            self._rollouts,
            saves_runs=settings.mode == "export",
            repeated_tools=settings.repeated_tools,
        )
        self.app.routes[weights.STOP_CLOCKS] = Route(wire.Control, self._stop_clocks)
        self.isolation = settings.isolation
        self._loop = settings.loop
        self._app = settings.app
        self._records_requests = settings.record_requests
        self._blobs = HeldBlobs()
        self._checked_calls = set[CallKind]()
        self.app.routes[recovery.LOGGED] = Route(recovery.Logged, self._receive_blobs, STATE_BYTES)
        self.app.routes[replays.ROUTE] = Route(
            replays.FinishedGroups, self._check_finished, STATE_BYTES, replays.Outcomes
        )
        if settings.log is not None:
            self._journal_log = JournalLog(settings.log)
        elif settings.write_ahead and settings.mode == "export":
            self._write_ahead = WriteAhead(self.gate.root)
        models = [router.urls[server] for server in router.services[settings.policy]]
        self._model_users = ModelUsers(self.gate, models, self._drain)
        self.app.routes[f"{wire.CHECKPOINT}/drain"] = Route(wire.Drain, self._model_users.drain)
        self._is_model = router.is_model  # one object for all runs
        self._watchdog: Watchdog | None = None
        self._trials: Trials | None = None
        self._admission = CatchUpQueue()
        self._waits = MemoryWaits(self._restart_soon)
        self._restarting: asyncio.Task[None] | None = None
        thread_pools.install()
        thread_timers.install()
        sockets.install()
        connections.install()
        plain_threads.install()
        callbacks.install()
        side_effects.install()
        temporary_names.install()
        environment_host.register("quiesce.replay.environment_calls")
        if settings.supervision is not None:
            record, findings = settings.supervision
            self._watchdog = Watchdog(record)
            self._trials = Trials(findings, self._watchdog)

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
        longest = run.longest_call()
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
        plan = self._prepared(plan)
        blobs = None
        if self._journal_log is not None:
            blobs = self._blobs.of(request.rollout_id, request.lineage)
            plan = evolve(plan, journal=plan.journal and with_references(plan.journal, blobs))
        run = LoopRun(
            request,
            plan,
            self.gate.seen_by(request.during_pause),
            self._rollouts.mark_dirty,
            fast_restore=self._settings.fast_restore,
            write_ahead=self._write_ahead,
            holds=self._holds_of(request),
            unsaved_tools=self._router.unsaved,
            attached_tools=self._router.attached,
        )
        run.journal.blobs = blobs
        run.scheduler.is_saved = self.mode == "export"
        run.root = self.gate.root if run.scheduler.is_saved else None
        # A successor must not inherit this run's context, or its loop's changes to the task.
        again = evolve(request, task=deepcopy(request.task))
        context = copy_context()
        if run.scheduler.is_saved and plan.cause != "rescored":
            run.recover = lambda lost, journal: context.run(self._recover, again, lost, journal)
        if plan.journal is not None:
            is_plain = run.aligned and plan.cause != "rescored" and not plan.journal.forks
            run.may_leave_replay = is_plain and not plan.go_backs_left
            run.replace = lambda diverged, why: context.run(self._replace, again, diverged, why)
            if run.follows_lost_run:
                run_again: Any = partial(self._run_again, again, run)
                run.scheduler.on_rerun = partial(context.run, run_again)
        return run

    def _prepared(self, plan: ResumePlan) -> ResumePlan:
        """Install the patches that a run needs, and choose its way to resume."""
        http_clients.install()  # repeated for each run, because a library may be imported late
        signals.install()
        clocks.install(plan.journal.beginning.seed if plan.journal else "")
        journal = plan.journal and with_episode_calls(plan.journal, external.ACTIONS)
        return evolve(plan, journal=journal and without_futures(journal)).with_way()

    def _replace(self, request: wire.RunRequest, run: LoopRun, detail: str) -> None:
        """Let another run take over from one that has diverged, if that can save any turns."""
        plan = run.plan
        if self._waits.end_if_shared(run):
            return
        may_go_back = plan.go_backs_left and not plan.has_new_judge(run.journal)
        if may_go_back and not run.scheduler.may_send.is_set():
            self._go_back(request, run, detail)
        elif not (plan.is_fork or plan.way == "rerun_with_steps"):
            log.info("%s runs again, because %s", run.rollout_id, detail)
            if not rerun_reason(run.journal.unrecorded):
                run.journal.note_unrecorded(DIVERGED)
            self._take_over(request, run, plan.running_again(run.journal))

    def _run_again(
        self, request: wire.RunRequest, run: LoopRun, reason: str, with_steps: bool
    ) -> None:
        """Replace a run that is about to reach what its lost predecessor has left."""
        if run.over or self._waits.end_if_shared(run):
            return
        log.info("%s runs again, because it %s", run.rollout_id, reason)
        way: Any = "rerun_with_steps" if with_steps else "replay"  # The journal may need more.
        journal = run.journal.record()
        plan = evolve(run.plan, journal=journal, way=way, sessions="rebuild_on_demand")
        self._take_over(request, run, plan)
        run.cancel(wire.REPLAY_MISMATCH, f"it {reason}")

    def _recover(self, request: wire.RunRequest, run: LoopRun, journal: Record) -> None:
        """Let another run continue from this journal, as after the loss of a server."""
        self._waits.is_damaged |= run.scheduler.has_met_peers
        plan = ResumePlan(cause="recovered", journal=journal, sessions="rebuild_on_demand")
        self._take_over(request, run, plan)

    def _take_over(self, request: wire.RunRequest, run: LoopRun, plan: ResumePlan) -> LoopRun:
        """Replace `run` atomically, so that no snapshot misses the rollout.

        The new run reuses the old one's number, and answers `request`.
        """
        successor = self._new_run(request, plan)
        successor.reply, run.reply = run.reply, successor.reply
        successor.last_headers = run.last_headers
        successor.scheduler.owns_saved_sessions = (
            run.scheduler.owns_saved_sessions or run.has_step_marks
        )
        run.scheduler.superseded = True
        return self._launch(successor)

    def _go_back(self, request: wire.RunRequest, run: LoopRun, detail: str) -> None:
        """Restart a run that has sent nothing from the last call that matched its journal."""
        journal = run.journal
        run.scheduler.save_generators()
        successor = self._take_over(request, run, run.plan.going_back(journal))
        successor.journal.note_going_back(journal)
        turns = len(journal.committed()), len(successor.journal.committed())
        log.info(
            "%s goes back from turn %d to turn %d and continues from there, because its replay "
            "differs from the saved run: %s",
            run.rollout_id,
            *turns,
            detail,
        )

    async def _play(self, run: LoopRun) -> tuple[Any, RunError | None]:
        """Run the agent loop, and return its result and its error, if any."""
        callers.begin(run.scheduler, self._is_model)
        run.unreached = callers.LIVE[run.scheduler].unreached
        has_failed = True
        try:
            result, error = await self._call_loop(run)
            has_failed = error is not None
        finally:
            uncaptured = callers.end(run.scheduler, has_failed=has_failed)
        if self._trials is not None:
            self._trials.check_replies(run)
        if uncaptured is not None and not self._settings.allow_uncaptured:
            result = None
            error = RunError(UNCAPTURED, uncaptured)
        if not run.over:
            run.note_end()
        run.lacked_files |= open_files.are_used_up()
        return result, error

    async def _review(self, run: LoopRun, ending: Ending, /) -> Ending:
        """Withhold a result that a server's failure has shaped, or report an outage (W50)."""
        result, error = ending
        self._waits.review(run, error)
        if run.over:
            return ending
        if run.journal.unreplayed and error is None:
            run.leave_replay()
        await run.until_judged()
        if run.is_reproduction:
            await end_reproduction(run, self._router)
        obstacle = self._obstacle_of(run, error)
        if obstacle and self.mode == "export" and can_withhold(run, self._router, obstacle):
            await withhold(run, self._router, obstacle, ending)
        elif run.saved_calls is not None and not run.over:
            try:
                run.saved_calls.finish(has_failed=error is not None)
            except ReplayMismatch as mismatch:
                run.diverge(str(mismatch))
        journal_log = self._journal_log
        if journal_log is not None and not run.over and journal_log.lacks_own_work(run):
            # The trainer may hold this ending, and a crash must not undo it (F14.1).
            await journal_log.write(run)
        await self._close_sessions(run)  # The job may end with this result.
        run.note_repeated_effects()
        if run.lacked_files:  # The loop may have caught the error.
            error = outages.OUT_OF_FILES
        record = run.journal.record()
        failed = self._router.retries.setback_of(run.rollout_id).failed
        if obstacle is None and failed and run.journal.replayed_turns >= failed.turns:
            obstacle = outages.skipped_call(record, run.messages, failed)
        return result, outages.rollout_error(record, error, obstacle)

    async def _close_sessions(self, run: LoopRun) -> None:
        """Close what a run whose agent has ended leaves open, unless another has to take over."""
        environments = run.scheduler.environments
        may_close = environments is not None or run.attached is not None
        if self._journal_log is not None and may_close and run.has_step_marks:
            await self._journal_log.sync()  # A power cut must not lead back into a closed session.
        if not run.over and run.scheduler.may_have_used_lost_session() and run.may_lag_sessions:
            run.diverge("it may have read a session that is ahead of its journal")
        if environments is not None and not run.over:
            await environments.close()
        if run.attached is not None and not run.over:
            await run.attached.confirm_if_used()
        if not run.over and run.scheduler.may_have_used_lost_session():
            run.diverge("it may have read a session that has expired")
        if run.attached is not None and not run.over:
            await run.attached.close()

    def _obstacle_of(self, run: LoopRun, error: RunError | None) -> outages.Obstacle | None:
        """Return a failure that no sample has caused, and that the agent has not overcome."""
        record = run.journal.record()
        retries = self._router.retries
        if run.over or outages.reported_outage(record):
            return None
        if retries.repeats and run.unreached:
            detail = f"the agent could not connect to the model at {min(run.unreached.values())}"
            if blame.blame_for(httpx.codes.BAD_GATEWAY, detail) == blame.SETUP:
                return outages.Obstacle(None, RunError(SETUP_ERROR, detail))
            return outages.Obstacle(None, RunError.of_outage(TOOL_SERVER, detail))
        excuse = partial(retries.is_part_of_task, run.rollout_id) if retries.repeats else None
        of_model = outages.model_obstacle(record, run.messages, error)
        is_due = partial(must_repeat, run, self._router)
        return of_model or outages.tool_obstacle(record, run.messages, excuse, is_due)

    async def _call_loop(self, run: LoopRun) -> tuple[Any, RunError | None]:
        """Run the user's agent loop, and return (result, None) or (None, error).

        A `CancelledError` from the loop is returned as an error too.
        """
        transport = self._new_transport(run, self._router)
        transport.records_requests = self._records_requests
        transport.holds_images = self._settings.holds_images
        transport.calls.can_go_back = self.mode == "export"
        transport.calls.model_users = self._model_users
        if not isinstance(run, PartnerRun):
            transport.calls.journal_log = self._journal_log
        limit = None
        run.journal.max_turns = self._settings.max_turns
        if self._settings.max_turns is not None:
            trained = TrainedModels(tuple(self._settings.trained_models))
            run.journal.trained_models = trained.names
            limit = TurnLimit(run.journal, self._settings.max_turns, trained)
        transport.turn_limit = limit
        run.scheduler.transport = transport
        run.scheduler.adopt_this_task()
        GUARD.set(control_messages)
        scope = Scope(run.scheduler, self, during_pause=run.during_pause)
        watchdog = self._watchdog
        try:
            async with httpx.AsyncClient(transport=transport, timeout=None) as http, scope:
                with watchdog.watching(run, scope) if watchdog else contextlib.nullcontext():
                    # Loading may read the clock, or import a module only in one of the runs.
                    playing = self._loop(Context().run(decode_task, run.task), http)
                    try:
                        result = await (limit.enforce(playing) if limit else playing)
                    except Exception:
                        await transport.calls.streams.close()
                        raise
                    await transport.calls.streams.close()
                    await callers.let_subtasks_end(run.scheduler)
                    ending: Ending = result, None
        except (asyncio.CancelledError, ThreadCancelled):
            ending = None, RunError(AGENT_ERROR, "CancelledError")
        except RunFailed as failure:
            ending = None, failure.error
        except GeneratorExit:  # The collector may be closing this coroutine.
            raise
        except BaseException as error:  # noqa: BLE001  # the loop is user code
            if not (run.scheduler.over or open_files.is_shortage(error)):
                log_raised(raised_log, f"the loop of {run.rollout_id}", error)
            ending = None, outages.error_of(error)
        finally:
            transport.end_calls()
        return ending

    def _new_transport(self, run: LoopRun, router: ServiceRouter) -> JournalTransport:
        """Create the httpx transport that records and replays this run's calls."""
        gate = self.gate.seen_by(run.during_pause)
        if isinstance(run, PartnerRun):
            return PartnerTransport(run, gate, router)
        return JournalTransport(run, gate, router)

    # -- blobs -----------------------------------------------------------------------------------

    async def _receive_blobs(self, message: recovery.Logged) -> wire.Report:
        """Store blobs from the job's log, for the recovery whose request follows."""
        try:
            await self._blobs.receive(message.lines)
        except ValueError as problem:
            raise Refused(wire.BAD_REQUEST, f"A logged blob is invalid: {problem}") from None
        return self.gate.status()

    def _read_logged(self, request: wire.RunRequest, records: list[Any]) -> SavedRun | None:
        if not self._blobs.have_arrived(request):  # The trainer sends them again with the next run.
            raise Refused(
                self._code_for_unknown_run(request),
                f"This server lacks saved states of {request.rollout_id}. It may have restarted.",
            )
        return super()._read_logged(request, records)

    async def _lookup(self, message: branching.Lookup) -> branching.Copy:
        """Return a copy whose journal has its blobs, because a fork may play on any server."""
        copy = await super()._lookup(message)
        read = self._blobs.reader(message.rollout_id)

        def complete(journal: dict[str, Any] | None) -> dict[str, Any] | None:
            if journal is None or not digests_of(journal):
                return journal
            return encode_journal(with_blobs(decode_journal(journal), read))

        reply = copy.reply and evolve(copy.reply, journal=complete(copy.reply.journal))
        return evolve(copy, journal=complete(copy.journal), reply=reply)

    def _forget(self, rollouts: Sequence[str], *, over: bool = True) -> None:
        super()._forget(rollouts, over=over)
        self._blobs.forget(rollouts)

    def activate(self, incarnation: int) -> None:
        super().activate(incarnation)
        self._blobs.clear()

    # -- rollouts that wait for each other --------------------------------------------------------

    async def _admit(self, request: wire.RunRequest) -> None:
        if self._restarting is not None:
            await asyncio.wait([self._restarting])
        if request.sharing is None or (partners := request.sharing.partners) is None:
            return
        self._check_not_stale(request)
        state = self._rollouts.entries.get(request.rollout_id)
        if state is None:
            raise Refused(self._code_for_unknown_run(request), "This server has restarted.")
        if isinstance(state, LoopRun) and not state.over:
            self._replay_partners(request, state.group, partners)

    async def _reply_of(self, run: ServerRun) -> wire.RunReply:
        reply = run.reply  # A successor would take this over.
        if isinstance(run, LoopRun) and (run.group or run.during_pause):
            await self._waits.until_answered(run)
        return await self._when_released(run, reply)

    def _replay_partners(
        self, request: wire.RunRequest, name: str, partners: Sequence[wire.Partner]
    ) -> None:
        """Replay those of these finished rollouts that have no effects, once in each process."""
        self._waits.note_partners(name, tuple(it.rollout_id for it in partners if it.is_member))
        journals = [member.journal.record() for member in self._waits.members(name)]
        for partner in partners:
            if self._waits.has_executed(partner.rollout_id):
                continue
            journal = _journal_of(partner)
            if journal is None or self.mode == "restart_only":
                continue
            if not can_replay_finished(journal.unrecorded):
                continue
            if self._trials is not None and self._trials.distrusts(partner.rollout_id):
                continue
            run = PartnerRun(
                evolve(
                    request,
                    rollout_id=partner.rollout_id,
                    attempt_index=partner.attempt_index + 1,
                    task=partner.task,
                    with_journal=False,
                    sharing=wire.Sharing(name),
                ),
                self._prepared(ResumePlan(cause="restored", journal=journal)),
                self.gate.seen_by(request.during_pause),
                ignore,
                fast_restore=self._settings.fast_restore,
                holds=self._holds_of(request),
            )
            journals.append(journal)
            run.group_journals = journals
            run.may_leave_replay = True
            self._waits.add(run)
            self._detach(self._replay_partner(run))

    async def _replay_partner(self, run: PartnerRun) -> None:
        await self._admission.admit(run)
        run.work = asyncio.create_task(self._play(run))
        await asyncio.wait([run.work])
        if run.over:
            self._waits.is_damaged |= run.scheduler.has_met_peers
        else:
            _, error = ending_of(run.work)
            if error is None or not run.is_behind:
                self._waits.note_replayed(run)
            if run.cancel_leftover_tasks():
                self._waits.is_damaged = True
            else:
                run.finish(build_run_reply(run, None, error))
        self._waits.remove(run)
        self._router.forget(run.rollout_id)
        await run.unwind()

    async def _check_finished(self, message: replays.FinishedGroups) -> replays.Outcomes:
        """Replay these finished rollouts together, and return how they end now."""
        # This process serves only checks, whose end makes the tasks that they leave behind fail.
        asyncio.get_running_loop().set_exception_handler(
            lambda _, context: log.debug("In the replay of a finished rollout: %s", context)
        )
        runs = [run for members in message.groups for run in self._start_checks(members)]
        try:
            await until_ended_or_quiet(runs)
            return replays.Outcomes({it.rollout_id: end for it in runs if (end := it.outcome())})
        finally:
            for run in runs:
                run.cancel(wire.NOT_RECORDED, "its check is over")
                self._router.forget(run.rollout_id)
                self._detach(run.unwind())

    def _start_checks(self, members: Sequence[wire.Partner]) -> list[CheckedRun]:
        journals = {it.rollout_id: _journal_of(it) for it in members}
        runs = []
        for saved in members:
            if (journal := journals[saved.rollout_id]) is None:
                continue
            number = saved.attempt_index + 1
            request = wire.RunRequest(
                rollout_id=saved.rollout_id,
                attempt_index=number,
                incarnation=0,
                lineage=number,
                expect="fresh",
                task=saved.task,
            )
            plan = self._prepared(ResumePlan(cause="restored", journal=journal))
            run = CheckedRun(request, plan, self.gate, ignore, holds=self._holds_of(request))
            run.group_journals = list(filter(None, journals.values()))
            run.calls_of_process = self._checked_calls
            run.work = asyncio.create_task(self._play(run), context=Context())
            runs.append(run)
        return runs

    def _restart_soon(self) -> None:
        """Have the supervisor replace this process, in which a group would find its old values."""

        async def restart(watchdog: Watchdog) -> None:
            await asyncio.sleep(RESTART_AFTER_S)
            await self.gate.until_open()
            watchdog.restart()

        if self._watchdog is not None and self._restarting is None:
            log.warning("%s restarts, so that a stuck group starts over in new memory.", self.name)
            self._restarting = asyncio.create_task(restart(self._watchdog))

    # -- under a supervisor ----------------------------------------------------------------------

    def _code_for_unknown_run(self, request: wire.RunRequest) -> str:
        is_excused = self._trials is not None and self._trials.is_excused(request)
        return wire.WORKER_RESTARTED if is_excused else wire.SERVER_LOST

    async def _prepare_recovery(self, request: wire.RunRequest) -> SavedRun | None:
        if self._trials is not None:
            await self._trials.fetch_images(request, self._router)
        return await super()._prepare_recovery(request)

    def _state_for(
        self, request: wire.RunRequest, state: RolloutState | None, logged: SavedRun | None
    ) -> SavedRun | RetainedResult | None:
        found = super()._state_for(request, state, logged)
        retries = self._router.retries
        setback = retries.setback_of(request.rollout_id)
        if request.expect != "recovery":  # They were about another sample.
            setback.failed = setback.suspicion = None
            self._blobs.forget([request.rollout_id])
        is_unknown = request.rollout_id not in retries.setbacks
        if is_unknown and isinstance(found, SavedRun) and found.journal.suspects:
            setback = retries.setbacks[request.rollout_id] = suspects.load(found.journal)
        if setback.suspicion is not None and setback.suspicion.is_confirmed:
            return RetainedResult(setback.suspicion.result, request.incarnation)
        if self._trials is None or isinstance(found, RetainedResult):
            return found
        return self._trials.result_of(request, found) or found

    async def _execute(self, run: LoopRun) -> None:
        self._waits.add(run)
        try:
            await self._waits.until_partners_are_replayed(run)
            await self._admission.admit(run)
            if self._trials is not None:
                await self._trials.wait_for_turn(run)
            await super()._execute(run)
        finally:
            self._waits.remove(run)

    # -- holds and saves -------------------------------------------------------------------------

    async def _stop_clocks(self, _: wire.Control) -> wire.Report:
        """Accept the message, which has nothing to do because every hold stops the clocks."""
        return self.gate.status()

    def begin(self) -> None:
        """Do nothing when a pause starts, because each run stops at its own next call or event."""

    def blockers(self) -> list[str]:
        """Return the ids of the rollouts whose calls a hold with drain="calls" still waits for."""
        if self.gate.holds_replies or self.mode == "restart_only":
            return []
        # A call that one save stopped waiting for does not delay the next (H8).
        since_s = self._gave_up_s if self.gate.skips_stragglers else -math.inf
        return sorted(
            run.rollout_id
            for run in self._rollouts.entries.values()
            if isinstance(run, LoopRun) and run.is_draining(since_s)
        )

    def give_up(self) -> None:
        """Stop waiting for the calls in flight, in this hold and in later ones."""
        self._gave_up_s = asyncio.get_running_loop().time()
        super().give_up()

    async def _drain(self, message: wire.Drain) -> wire.Report:
        """Wait until the runs have paused, and return a report.

        For a weight update, the report counts the runs that are still calling a tool, which may be
        using the model.
        """
        report = await self.gate.drain(message)
        if self.gate.weights is None or not self.gate.weights.paused:
            return report
        calls = sum(
            not {STATELESS, RESOURCE}.isdisjoint(run.in_flight.values()) for run in self._runs()
        )
        return evolve(report, runs_in_tools=calls)

    def check(self, read: Read) -> tuple[dict[str, SavedRun | RetainedResult], wire.Report]:
        """Read and validate this server's snapshot files, and return rollouts and a report."""
        return read_part(read)


class AgentServer(AgentServerCore):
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
        fast_restore: Give a restored loop its saved replies at once, and the true time throughout.
            A duration that it measures across the crash is then too short.
        inner: A transport for all servers, or one for each name, in place of the network.
        app: The ASGI app of an agent that is itself a server. It gets requests without quiesce's
            headers, and the loop's requests to the server `name`, which are part of the run.
        write_ahead: Keep journals in the root, at most one turn behind, so that a replica can
            continue from them if this server is lost.
        record_requests: Record the task and request bodies, so that rollouts can be read, replayed
            and forked. A restore needs only their digests.
        allow_uncaptured: Keep the result of a rollout whose tokens may lack a model call.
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
        fast_restore: bool = False,
        inner: httpx.AsyncBaseTransport | Mapping[str, httpx.AsyncBaseTransport] | None = None,
        app: App | None = None,
        write_ahead: bool = False,
        record_requests: bool = True,
        allow_uncaptured: bool = False,
    ) -> None:
        settings = AgentSettings(
            name=name,
            loop=loop,
            servers=servers,
            root=root,
            token=token,
            run_token=run_token,
            policy=policy,
            mode=mode,
            isolation=isolation,
            fast_restore=fast_restore,
            inner=inner,
            app=app,
            write_ahead=write_ahead,
            record_requests=record_requests,
            allow_uncaptured=allow_uncaptured,
        )
        super().__init__(settings)


def _journal_of(partner: wire.Partner) -> Record | None:
    with contextlib.suppress(ValueError):
        return decode_journal(partner.journal or {})
    return None
