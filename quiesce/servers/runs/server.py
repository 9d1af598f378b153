"""The base class of servers that start and continue runs, and retain their results."""

from __future__ import annotations

import asyncio
import json
from abc import abstractmethod
from collections import OrderedDict
from collections.abc import Callable, Coroutine, Iterator, Mapping, Sequence
from typing import Any
from weakref import WeakValueDictionary

import httpx
from attrs import evolve, field, frozen
from starlette.requests import Request
from starlette.responses import Response

from quiesce.fsm.ports.outcome import Refused
from quiesce.participants.data_plane.log_sink import LogSink
from quiesce.participants.gym.protocol import branching, recovery, wire
from quiesce.participants.gym.protocol.deltas import TrackedDict
from quiesce.participants.gym.protocol.ends import AGENT_ERROR, RunError
from quiesce.participants.gym.saved.agents import RetainedResult, SavedRun, read_logged_run
from quiesce.participants.gym.saved.logged_results import read_logged_result
from quiesce.replay.work_time import HoldTimes
from quiesce.servers.hold.gate import ServerGate
from quiesce.servers.hold.part import Part, PartExport
from quiesce.servers.hold.recovery_cache import RecoveryCache
from quiesce.servers.hold.routes import ControlPlane, Route, inventory_route
from quiesce.servers.hold.settings import ServerSettings
from quiesce.servers.http import limits
from quiesce.servers.http.admission import Admission
from quiesce.servers.http.asgi import (
    App,
    check_rollout_id,
    handle_errors,
    not_found,
    read_message,
    serve_non_http,
)
from quiesce.servers.runs import outages
from quiesce.servers.runs.journal_log import JournalLog
from quiesce.servers.runs.options import Mode, SessionHooks
from quiesce.servers.runs.resume import expected_state, plan_for, recovered_state
from quiesce.servers.runs.retries import Retries
from quiesce.servers.runs.rollout_states import (
    GATE,
    RESULT,
    Ending,
    RolloutState,
    ServerRun,
    build_run_reply,
)
from quiesce.servers.runs.saved import AgentPart, result_line
from quiesce.servers.runs.sent_calls import SentCallLog
from quiesce.servers.runs.service_router import ServiceRouter
from quiesce.servers.runs.write_ahead import WriteAhead
from quiesce.storage.journal.records import encode_journal
from quiesce.storage.journal.resume import ResumePlan
from quiesce.util.logs import logger
from quiesce.util.shielding import shield

log = logger("quiesce.gym.agent")
NO_RUN_TOKEN = (
    "Only this host may start rollouts, because POST /run has no token. Give the agent server "
    "and the coordinator a run_token."
)
MAX_CLOSED = 65_536  # how many ended rollouts are remembered
CLOSE_TIMEOUT_S = 30.0  # for a cancelled run to end before the next run of its rollout begins
STILL_RUNNING = (
    "This run did not begin, because the code of the rollout's previous run is still executing. "
    "Python cannot stop a thread, so give the agent's commands and other waits a time limit."
)


@frozen(kw_only=True, repr=False)
class RunSettings(ServerSettings):
    """The settings that agent and program servers share. `AgentServer` describes the first four.

    Attributes:
        trusts_addresses: Whether runs wait for a server even if it has never responded (L1).
        call_retries: Whether failed calls are sent again. Otherwise an outage ends its run.
        waits_for_start: With retries, whether a server that has never answered may be starting.
        waits_for_tools: With retries, whether runs go back to failed tool calls too.
        irreversible_tools: With retries, the tools whose state can neither go back nor be built
            anew.
        unsaved_tools: The tools whose sessions a restored loop builds anew, by running again.
        attached_tools: Those of them in whose sessions a restored run may continue.
        parallel_tools: For each tool whose calls may overlap, whether a codec exports it (W97).
        group_tools: The tools at which the members of a group share a replica.
        max_blocked_s: By tool, how long another call or its codec may block it.
        locate: Returns where a policy server runs. At another place, it counts as another (L10).
        log: The job's row log, which takes the place of its part and of `write_ahead` (F14).
    """

    servers: Mapping[str, str]
    run_token: str | None = field(default=None, repr=False)
    policy: str = "policy"
    inner: httpx.AsyncBaseTransport | Mapping[str, httpx.AsyncBaseTransport] | None = None

    trusts_addresses: bool = False
    call_retries: bool = False
    waits_for_start: bool = True
    waits_for_tools: bool = True
    irreversible_tools: frozenset[str] = frozenset()
    unsaved_tools: frozenset[str] = frozenset()
    attached_tools: Mapping[str, SessionHooks] = field(factory=dict)
    parallel_tools: Mapping[str, bool] = field(factory=dict)
    group_tools: frozenset[str] = frozenset()
    max_blocked_s: Mapping[str, float] = field(factory=dict)
    locate: Callable[[str], object] | None = None
    log: LogSink | None = None


def _router_for(settings: RunSettings, own_app: App | None) -> ServiceRouter:
    retries = None
    if settings.call_retries:
        retries = Retries(
            waits_for_start=settings.waits_for_start, waits_for_tools=settings.waits_for_tools
        )
    return ServiceRouter(
        settings.servers,
        settings.inner,
        settings.policy,
        None if own_app is None else (settings.name, own_app),
        unsaved=settings.unsaved_tools,
        attached=settings.attached_tools,
        irreversible=settings.irreversible_tools if settings.call_retries else frozenset(),
        parallel=settings.parallel_tools,
        by_group=settings.group_tools,
        max_blocked_s=settings.max_blocked_s,
        retries=retries,
        locate=settings.locate,
    )


class RunServer[R: ServerRun](Part[SavedRun | RetainedResult]):
    """Serves POST /run and the control routes, as the ASGI app `app`.

    A subclass defines what a run does, and which calls a hold waits for.
    """

    kind: wire.Kind = "agent"
    mode: Mode = "export"
    isolation: wire.Isolation = "per_session"
    _part: AgentPart
    _write_ahead: WriteAhead | None = None
    _journal_log: JournalLog | None = None
    _records_requests = True

    def __init__(self, settings: RunSettings, own_app: App | None = None) -> None:
        self.name = settings.name
        self._router = router = _router_for(settings, own_app)
        if settings.log is not None:
            router.sent_calls = SentCallLog(settings.log)
        if settings.trusts_addresses:
            self.trust_addresses()
        self._run_admission = Admission(settings.run_token, "run_token")
        self._rollouts = TrackedDict[RolloutState]()
        self._live = set[str]()  # as of the last count
        self._uncounted = self._rollouts.changes()
        # the last run of each ended rollout
        self._closed: OrderedDict[str, wire.RunId] = OrderedDict()
        self._oldest_incarnation = 0
        self._staged = {}
        self._tasks: set[asyncio.Task[None]] = set()
        # For each rollout whose code is executing, the task that ends when that code has.
        self._executing: dict[str, asyncio.Task[Any]] = {}
        self._restore_cleanup: asyncio.Task[Any] | None = None
        self.gate = ServerGate(self, settings)
        self.gate.on_change = self._follow_gate
        self._holds = WeakValueDictionary[str, HoldTimes]()  # by `during_pause`
        self._recovery_cache = RecoveryCache[SavedRun | RetainedResult](self.gate, self._on_recall)
        extra = {
            recovery.RECALL: self._recovery_cache.route,
            recovery.LINKS: Route(
                recovery.CheckLinks, router.check_links, response_type=recovery.Links
            ),
            f"{wire.CHECKPOINT}/status": Route(wire.Control, self._status),
            recovery.INVENTORY: inventory_route(self._inventory),
            branching.LOOKUP: Route(branching.Lookup, self._lookup, response_type=branching.Copy),
            wire.ACKNOWLEDGE: Route(wire.Acknowledge, self._acknowledge, limits.LISTS_BYTES),
            wire.RETIRE: Route(wire.Retire, self._retire, limits.LISTS_BYTES),
        }
        self.app = ControlPlane(
            self._serve,
            self.gate,
            self.capabilities,
            settings.token,
            extra,
            loopback_only=NO_RUN_TOKEN if settings.run_token is None else "",
        )

    def capabilities(self) -> wire.Capabilities:
        """Describe this server to the trainer, including the servers that it calls."""
        calls = tuple(sorted(self._router.urls))
        return self.gate.capabilities(self.mode, self.isolation, calls=calls)

    async def _status(self, _: wire.Control) -> wire.Report:
        """Report the pause state, with the counts of calls that wait to be sent again."""
        report = self.gate.status()
        waiting = +self._router.retries.waiting
        return evolve(report, counts={**report.counts, **waiting})

    def trust_addresses(self) -> None:
        """Make runs wait for an unreachable server even if it has never responded (L1).

        By default such a call fails in the agent, because the server's URL may be wrong.
        """
        self._router.reached.update(self._router.services)

    def _holds_of(self, request: wire.RunRequest) -> HoldTimes:
        """Return the holds that the clock of this request's run leaves out."""
        holds = self._holds.get(request.during_pause)
        if holds is None:
            holds = HoldTimes(asyncio.get_running_loop())
            self._holds[request.during_pause] = holds
            self._follow_gate()
        return holds

    def _follow_gate(self) -> None:
        for during_pause, holds in self._holds.items():
            gate = self.gate.seen_by(during_pause)
            holds.follow(closed=gate.closed, holds_replies=gate.holds_replies)

    @abstractmethod
    def _new_run(self, request: wire.RunRequest, plan: ResumePlan, saved: SavedRun | None) -> R:
        """Create a run that follows the plan, or raise Refused if this server cannot.

        Args:
            saved: The saved run that the plan's journal comes from, if any.
        """

    @abstractmethod
    async def _play(self, run: R) -> tuple[Any, RunError | None]:
        """Run the rollout, and return its result and its error. This must never raise."""

    async def _review(self, _: R, ending: Ending, /) -> Ending:
        """Return the ending to report for a run whose code has ended, or else suspend the run."""
        return ending

    # -- /run ----------------------------------------------------------------------------------

    async def aclose(self) -> None:
        """Close the connections to the servers that this one calls."""
        await self._router.aclose()

    async def _serve(self, scope: Any, receive: Any, send: Any) -> None:
        """Handle an ASGI request outside the control routes, where only POST /run exists."""
        if scope["type"] != "http":
            await serve_non_http(scope, receive, send, self.aclose)
            return
        request = Request(scope, receive)
        serves = (request.method, scope["path"]) == ("POST", "/run")
        response = await handle_errors(self._serve_run(request) if serves else not_found(request))
        await response(scope, receive, send)

    async def _serve_run(self, request: Request) -> Response:
        """Authenticate and parse POST /run, and respond with the rollout's result."""
        self._run_admission.check(request, NO_RUN_TOKEN)  # before the body is read (W13)
        what = "the body of /run"
        self.gate.receive_context(request.headers)
        run_request = await read_message(request, wire.RunRequest, what, limits.STATE_BYTES)
        if (
            recovery.REPEAT in request.headers
            and run_request.rollout_id not in self._rollouts.entries
        ):
            self._check_not_stale(run_request)
            raise Refused(
                self._code_for_unknown_run(run_request),
                f"This server does not have run {run_request.run} of {run_request.rollout_id}. "
                "It may have restarted.",
            )
        reply = await self.run(run_request)
        return Response(result_line(reply), media_type="application/json")

    def _code_for_unknown_run(self, _: wire.RunRequest, /) -> str:
        return wire.SERVER_LOST

    async def run(self, request: wire.RunRequest) -> wire.RunReply:
        """Run one rollout to its end, and return its reply.

        The run continues if the caller disconnects. A repeated request waits for the same run.

        Raises:
            Refused: The code is `stale_attempt`, `no_continuation`, or the reason why the rollout
                has to start over.
        """
        check_rollout_id(request.rollout_id)
        if request.attempt_index < 0 or not 0 <= request.lineage <= request.attempt_index:
            raise Refused(
                wire.BAD_REQUEST,
                "The request's lineage must be between 0 and its attempt_index. The lineage is "
                "the run in which the rollout last started from its prompt. "
                f"Got {request.lineage} and {request.attempt_index}.",
            )
        await self._admit(request)
        recovers = request.expect == "recovery"
        written = await self._prepare_recovery(request) if recovers else None
        gate = self.gate.seen_by(request.during_pause)
        while True:
            self._check_not_stale(request)
            state = self._rollouts.entries.get(request.rollout_id)
            if isinstance(state, ServerRun) and state.run == request.run:
                return await self._reply_of(state)
            if isinstance(state, RetainedResult) and self._answers_request(state, request):
                return self._deliver_result(state, request)
            if len(self._tasks) >= limits.RUNS:
                raise Refused(
                    wire.BUSY,
                    f"This server is at its limit of {limits.RUNS} running rollouts. Start "
                    "another server.",
                )
            if not gate.closed:
                found = self._state_for(request, state, written)
                if isinstance(found, RetainedResult):
                    return self._deliver_result(found, request)
                return await self._reply_of(self._start(request, state, found))
            await gate.until_open()  # no run starts during a hold

    async def _admit(self, _: wire.RunRequest, /) -> None:
        """Act on a request before it starts or joins a run. The base class does nothing."""

    async def _prepare_recovery(self, request: wire.RunRequest) -> SavedRun | None:
        """Return what a lost run has written ahead, to its own file or to the job's log."""
        if self._write_ahead is not None:
            return await self._write_ahead.read(request)
        if not request.logged:
            return None
        try:
            records = list(map(json.loads, request.logged.split("\n")))
            if (result := read_logged_result(records)) is None:
                return self._read_logged(request, records)
        except (TypeError, ValueError) as problem:
            raise Refused(
                wire.BAD_REQUEST,
                f"The logged journal of {request.rollout_id} is invalid: {problem}",
            ) from None
        self._recovery_cache.add({request.rollout_id: result})
        return None

    def _read_logged(self, request: wire.RunRequest, records: list[Any]) -> SavedRun | None:
        """Return the run whose records the request has brought, if usable. Raises ValueError."""
        return read_logged_run(records, request.rollout_id)

    async def _reply_of(self, run: ServerRun) -> wire.RunReply:
        return await self._when_released(run, run.reply)

    async def _when_released(
        self, run: ServerRun, reply: asyncio.Future[wire.RunReply]
    ) -> wire.RunReply:
        """Return the run's reply, or raise its refusal once another server may take over."""
        try:
            return await shield(reply)
        except Refused as refusal:
            if self._journal_log is not None and self._journal_log.is_behind(run):
                await self._journal_log.write(run)  # It is suspended, and may have gone back.
            ending = self._executing.get(run.rollout_id)
            if ending is not None and refusal.code != wire.STALE_ATTEMPT and not run.is_isolated:
                await asyncio.wait([ending], timeout=CLOSE_TIMEOUT_S)
            raise

    def _check_not_stale(self, request: wire.RunRequest) -> None:
        """Raise Refused if the requested run has been closed or superseded."""
        state = self._rollouts.entries.get(request.rollout_id)
        closed = self._closed.get(request.rollout_id)
        newer = state is not None and state.run > request.run
        over = closed is not None and closed >= request.run
        if newer or over or request.incarnation < self._oldest_incarnation:
            raise Refused(
                wire.STALE_ATTEMPT,
                f"Run {request.run} of {request.rollout_id} has ended, or a newer run has "
                "replaced it.",
            )

    @staticmethod
    def _answers_request(retained: RetainedResult, request: wire.RunRequest) -> bool:
        """Return whether to answer the request with this stored result instead of a new run.

        That applies to a retry of the finished run's request, and to a request from a restored
        trainer that knows that the rollout has finished.
        """
        return request.expect == "finished" or (
            retained.run == request.run and not retained.restored
        )

    def _deliver_result(self, retained: RetainedResult, request: wire.RunRequest) -> wire.RunReply:
        """Return a retained result under the request's run number, and keep retaining it."""
        reply = evolve(retained.reply, attempt_index=request.attempt_index)
        self._rollouts.put(retained.rollout_id, RetainedResult(reply, request.incarnation))
        return reply

    def _start(
        self, request: wire.RunRequest, state: RolloutState | None, saved: SavedRun | None
    ) -> ServerRun:
        """Start the requested run, from `saved` if given. Cancel `state` if it is an older run."""
        if isinstance(state, ServerRun):
            state.cancel(wire.STALE_ATTEMPT, f"It was replaced by run {request.run}.")
        plan = plan_for(request, saved)
        self._router.groups[request.rollout_id] = request.group or request.rollout_id
        run = self._new_run(request, plan, saved)
        if self._records_requests and not run.journal.task:
            run.journal.task = json.dumps(request.task)  # before its loop can change it
        if plan.cause:
            run.journal.note_resumption(plan.cause)
        return self._launch(run)

    def _launch(self, run: R) -> R:
        """Register the run, and execute it in the background once its predecessor has ended."""
        self._rollouts.put(run.rollout_id, run)
        self._detach(self._execute(run))
        self.gate.touch()
        return run

    def _detach(self, work: Coroutine[Any, Any, None]) -> None:
        """Run a coroutine as a background task, and keep a reference until it ends."""
        task = asyncio.create_task(work)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)

    def _state_for(
        self, request: wire.RunRequest, state: RolloutState | None, logged: SavedRun | None
    ) -> SavedRun | RetainedResult | None:
        """Return the state that the run continues from, or None to run from the beginning.

        `state` is what this server has in memory, and `logged` is from the write-ahead journal.
        """
        if request.expect != "recovery":
            return expected_state(request, state)
        if self.mode == "restart_only":
            raise Refused(
                wire.RESTART_ONLY,
                f"Cannot recover {request.rollout_id}, because its agent cannot be replayed. It "
                "has to start over.",
            )
        in_snapshot = self._recovery_cache.by_rollout.pop(request.rollout_id, None)
        return recovered_state(request, state, logged, in_snapshot)

    def _on_recall(self, message: recovery.Recall) -> None:
        """Stop calling the lost servers, and drop all rollouts if this one was declared lost."""
        self._router.set_lost_servers(message.lost)
        if message.forget:
            for run in self._runs():
                run.cancel(wire.SERVER_LOST, "its server was declared lost")
            self._forget(list(self._rollouts.entries), over=False)

    async def _execute(self, run: R) -> None:
        """Run the rollout once the code of its previous run has ended, or else fail it."""
        name = run.rollout_id
        tasks = self._executing.get(name), self._restore_cleanup
        if older := [task for task in tasks if task is not None and not task.done()]:
            began_s = run.clock.peek_s()
            await asyncio.wait(older, timeout=CLOSE_TIMEOUT_S)
            run.clock.reset(began_s)  # The wait does not count towards the run's time limit.
        if run.over:
            return
        if name in self._executing and not run.is_isolated:
            log.warning("%s: %s", name, STILL_RUNNING)
            if run.plan.journal is None:
                error = RunError(AGENT_ERROR, STILL_RUNNING)
                await self._conclude(run, asyncio.sleep(0, (None, error)))
            else:
                run.cancel(wire.UNCERTAIN, STILL_RUNNING)
            return
        task = asyncio.current_task()
        assert task is not None
        self._executing[name] = task
        try:
            await self._conclude(run, self._play(run))
            await run.unwind()
        finally:
            if self._executing.get(name) is task:
                del self._executing[name]

    async def _conclude(
        self, run: R, work: Coroutine[Any, Any, tuple[Any, RunError | None]]
    ) -> None:
        """Do the run's work, and retain and deliver its result."""
        run.work = asyncio.create_task(work)
        await asyncio.wait([run.work])
        run.move(RESULT, GATE)
        gate = self.gate.seen_by(run.during_pause)
        gate.wake_drain()
        if run.over:
            return
        ending = await self._review(run, ending_of(run.work))
        if not run.over:
            await gate.until_open()  # no result is recorded during a hold
        if run.over:
            return
        if run.journal.unreplayed:
            detail = (
                f"the loop ended, with {run.journal.unreplayed} calls of the saved run not made"
            )
            run.diverge(detail)
            return
        reply = outages.with_errors_met(build_run_reply(run, *ending), run.journal.record())
        self._rollouts.put(run.rollout_id, RetainedResult(reply, run.run.incarnation))
        run.finish(reply)
        self.gate.touch()

    # -- lookup, acknowledge, retire -----------------------------------------------------------

    async def _lookup(self, message: branching.Lookup) -> branching.Copy:
        """Return a copy of the rollout's journal, or its result if it has finished."""
        state = self._rollouts.entries.get(message.rollout_id)
        if state is None or isinstance(state, RetainedResult):
            return branching.Copy(reply=state.reply if state else None)
        journal = encode_journal(state.state_to_save().record())
        return branching.Copy(journal=journal, attempt_index=state.run.attempt_index)

    async def _acknowledge(self, message: wire.Acknowledge) -> wire.Report:
        """Drop the results that the trainer has received, and report whose rollouts have ended.

        The report includes results that were already dropped, so the message is safe to retry (W3).
        """
        if message.incarnation >= self._oldest_incarnation:
            retained_results = filter(self._has_result, message.results)
            self._forget(list({result.rollout_id for result in retained_results}))
        over = tuple(result for result in message.results if self._is_over(result.rollout_id))
        return evolve(self.gate.status(), finished=over)

    def _has_result(self, result: wire.ResultRef) -> bool:
        """Return whether this server still holds the result.

        Results are compared by hash, because a restore changes their run numbers.
        """
        state = self._rollouts.entries.get(result.rollout_id)
        return (
            isinstance(state, RetainedResult) and state.reply.result_digest == result.result_digest
        )

    def _is_over(self, rollout_id: str) -> bool:
        """Return whether the rollout recently ended here, and has not been started again."""
        return rollout_id in self._closed and rollout_id not in self._rollouts.entries

    async def _retire(self, message: wire.Retire) -> wire.Report:
        """Cancel and drop the message's rollouts, and remove their journal files."""
        entries = self._rollouts.entries
        current = {
            name: entries[name]
            for name in message.rollouts
            if name in entries and entries[name].run.incarnation <= message.incarnation
        }
        for rollout in current.values():
            if isinstance(rollout, ServerRun):
                rollout.cancel(wire.STALE_ATTEMPT, "its group was dropped")
        self._forget(list(current))
        if self._write_ahead is not None and message.incarnation >= self._oldest_incarnation:
            # A lost server may have written their journals.
            unknown = (name for name in message.rollouts if name not in entries)
            self._write_ahead.forget([(name, message.incarnation) for name in unknown])
            self._write_ahead.remove_older_than(message.incarnation)
        return self.gate.status()

    async def _inventory(self, incarnation: int) -> list[str]:
        """Return the rollouts in memory or on disk, up to trainer start number `incarnation`."""
        written = await self._write_ahead.rollouts(incarnation) if self._write_ahead else []
        current = self._rollouts.entries.items()
        return [
            *written,
            *(name for name, rollout in current if rollout.run.incarnation <= incarnation),
        ]

    def _forget(self, rollouts: Sequence[str], *, over: bool = True) -> None:
        """Drop these rollouts and close their runs. If `over`, also remove their journal files."""
        if over and rollouts and self._write_ahead is not None:
            entries = self._rollouts.entries
            self._write_ahead.forget([(name, entries[name].run.incarnation) for name in rollouts])
        for rollout_id in rollouts:
            self._closed[rollout_id] = self._rollouts.entries[rollout_id].run
            self._rollouts.drop(rollout_id)
            self._router.forget(rollout_id)
            self._router.retries.forget(rollout_id)
            self._closed.move_to_end(rollout_id)
            self.gate.touch()
        while len(self._closed) > MAX_CLOSED:
            self._closed.popitem(last=False)

    # -- Part ----------------------------------------------------------------------------------

    def freeze(self) -> None:
        """Do nothing, because runs stop making calls by themselves once the server is paused."""

    def before_ahead(self, _: wire.Control) -> Iterator[None]:
        """Prepare the rollouts' state for `ahead`, which exports it before the pause.

        Yield after each rollout, so that the caller can let other tasks run.
        """
        self._part.mark_changed_journals()
        yield from self._part.refresh_all()

    def ahead(self, _: wire.Control) -> PartExport:
        """Return the state to write before the pause."""
        return evolve(self.export(_), is_idle=lambda name: name in self._rollouts.entries)

    def export(self, _: wire.Control) -> PartExport:
        """Return each run as of its last boundary, and the results (H5)."""
        self._part.refresh_changed()
        return self._part.export()

    async def sync_log(self, _: recovery.SyncLog) -> wire.Report:
        # Until its verdict, a journal says that the cancelled call has met an outage.
        runs = [run for run in self._runs() if not run.awaits_verdict]
        if self._journal_log is not None:
            await self._journal_log.write(*runs)
        self._part.mark_changed_journals()
        self._part.refresh_changed()
        return self._part.export().report

    def give_up(self) -> None:
        """Stop making the save wait for calls, and hold back their replies instead."""
        self.gate.hold_replies()

    def activate(self, incarnation: int) -> None:
        """Cancel all runs, and replace the live rollouts with the restored ones."""
        for run in self._runs():
            run.cancel(wire.STALE_ATTEMPT, "a snapshot was restored")
        if self._executing:  # The restored trainer may play their tasks under other ids.
            ending = asyncio.wait(list(self._executing.values()), timeout=CLOSE_TIMEOUT_S)
            self._restore_cleanup = asyncio.create_task(ending)
        self._oldest_incarnation = incarnation
        self._closed.clear()
        self._recovery_cache.clear()
        self._router.reset_routes()
        self._router.retries.setbacks.clear()
        if self._write_ahead is not None:
            self._write_ahead.remove_older_than(incarnation)
        self._rollouts.replace_all(
            {name: _next_run(staged, incarnation) for name, staged in self._staged.items()}
        )
        self._staged = {}

    def share(self, file: str, restored: Mapping[str, RolloutState]) -> Mapping[str, Any]:
        """Let the next snapshot reuse a restored file's lines, and return their versions."""
        return self._part.share(file, restored)

    def live_runs(self) -> int:
        """Return the number of runs that have not ended."""
        for name in self._uncounted:
            state = self._rollouts.entries.get(name)
            if isinstance(state, ServerRun) and not state.over:
                self._live.add(name)
            else:
                self._live.discard(name)
        self._uncounted.clear()
        return len(self._live)

    def _runs(self) -> list[ServerRun]:
        """Return the runs started in this process, without saved runs and finished results."""
        return [state for state in self._rollouts.entries.values() if isinstance(state, ServerRun)]


def _next_run(state: SavedRun | RetainedResult, incarnation: int) -> SavedRun | RetainedResult:
    """Renumber a restored rollout, so that run n of the snapshot continues as run n+1 (R3)."""
    attempt_index = state.run.attempt_index + 1
    if isinstance(state, SavedRun):  # updated in place, because thousands are activated at once
        state.run = wire.RunId(incarnation, attempt_index)
        return state
    reply = evolve(state.reply, attempt_index=attempt_index)
    return RetainedResult(reply, incarnation, restored=True)


def ending_of(work: asyncio.Task[Ending]) -> Ending:
    """Return the result and the error of a run's completed task, however that has ended."""
    try:
        return work.result()
    except BaseException as error:  # noqa: BLE001  # The task runs user code.
        return None, outages.error_of(error)
