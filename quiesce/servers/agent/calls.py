"""Sends a run's outgoing calls, parks them at the gate, retries them and records their outcomes.

This code runs outside the run's context, so the run's clock, timeouts and cancellations do not
affect it. The loop receives each outcome through its scheduler.

A loop receives an event stream as it arrives. Subscriptions to the future messages of an MCP
server, or of a session that takes one call at a time, are refused.
"""

from __future__ import annotations

import asyncio
import contextlib
import random
import weakref
from collections import defaultdict
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator, Mapping
from contextvars import Context
from functools import cached_property, partial
from typing import Any, Protocol
from urllib.parse import unquote

import httpx
from attrs import evolve

from quiesce.fsm.ports.outcome import Refused
from quiesce.fsm.running.timing import now_s
from quiesce.models.apis.prompts import messages_key
from quiesce.models.apis.sse import is_stream, subscribes
from quiesce.participants.gym.client.connections import complete_request
from quiesce.participants.gym.protocol import branching, ends, recovery, wire
from quiesce.participants.gym.protocol.ends import RETRY_PAUSES_S
from quiesce.participants.gym.protocol.work import READS_TRAILER
from quiesce.replay import other_hosts
from quiesce.replay.catch_up import SLACK_S
from quiesce.replay.context import SCOPE
from quiesce.replay.event_stream import EventStream, as_response
from quiesce.replay.other_hosts import OnPiece
from quiesce.replay.patches.thread_timers import expire_until
from quiesce.replay.replaying import PACING_CHECK_S
from quiesce.replay.run_clock import SHORT_S
from quiesce.replay.work_time import EPSILON_S, POLL_S, OpenCall, Work
from quiesce.servers.agent.attached_tools import KEY_HEADER, AttachedSessions
from quiesce.servers.agent.hidden_progress import HiddenProgress
from quiesce.servers.agent.rebuilding import (
    CallsOverlapped,
    CannotAlign,
    SessionDiverged,
    SessionRebuilder,
    close_point_of,
    revision_of,
)
from quiesce.servers.agent.run_streams import RunStreams
from quiesce.servers.agent.runs import ALIGNING, LoopRun
from quiesce.servers.agent.stateless_names import StatelessNames
from quiesce.servers.agent.streams import SavedStream
from quiesce.servers.agent.withholding import (
    can_withhold,
    end_reproduction,
    reproduce_crash,
    withhold,
)
from quiesce.servers.hold.gate import GateView
from quiesce.servers.hold.model_users import ModelUsers, tool_work
from quiesce.servers.http import correction
from quiesce.servers.http.asgi import encoded
from quiesce.servers.runs import call_errors, outages
from quiesce.servers.runs.call_errors import Kind
from quiesce.servers.runs.calls import (
    READ_TIMEOUT,
    TIMEOUT_S,
    UNSENDABLE,
    CallSender,
    Outcome,
    code_of,
    detail_of,
    path_of,
    replace_headers,
    request_id,
)
from quiesce.servers.runs.journal_log import JournalLog, adds_only_model_call
from quiesce.servers.runs.rollout_states import (
    GATE,
    RESOURCE,
    RETRY,
    STATELESS,
    STEP,
)
from quiesce.servers.runs.service_router import ServiceRouter
from quiesce.storage.journal.credentials import is_credential
from quiesce.storage.journal.journal import (
    REPLY,
    Entry,
    Failure,
    Record,
    as_unused,
    rewound,
    sessions_in_overlap,
)
from quiesce.storage.journal.pieces import CUT, is_partial
from quiesce.storage.journal.unrecorded import CONNECTION, EVENT, Unrecorded, UnrecordedKind
from quiesce.storage.journal.websocket_calls import PIPELINED
from quiesce.storage.upgrade.replays import DELAYED
from quiesce.util.logs import logger
from quiesce.util.reply import UNCOMPRESSED, Reply, parse_unsigned

log = logger("quiesce.gym.agent")

_DECODING_HEADERS = frozenset({"content-encoding", "content-length", "transfer-encoding"})

_MCP_HEADERS = "mcp-protocol-version", "mcp-method", "mcp-session-id"
NO_SUBSCRIPTION = Reply(
    405,
    (("allow", "POST, DELETE"), ("content-type", "text/plain")),
    b"Agent loops cannot subscribe to a server's event stream. Send messages in responses.",
)

# A call to a session that takes this long may hang. Calls that wait behind it are charged from then
# on, so that the loop's time limits can still end the rollout.
MAX_QUEUED_S = 600.0
CLOSING_S = 2.0  # The next call waits this long for an app whose stream is closed, uncharged.
MAX_JOIN_PAUSE_S = 0.25  # between two tries of a call that may overlap others
LONG_BODY_BYTES = 1 << 15  # Hashing a shorter body costs less than a header.
ADMISSION_PAUSE_S = 2.0  # on average, between two tries to enter a full environment
MIN_KEY_CHARS = 6  # A shorter one is a placeholder, such as EMPTY.
MAX_SETUP_ERRORS = 30  # An agent that has got as many for one request may go on trying for ever.

# The extension of a request that was cut off beside others, which may have seen its effects.
_IS_REPEAT = "quiesce_repeats_overlapping_call"

WITHDRAWN = "Withdrawn"  # the failure of a tool call that the loop abandoned before it was sent
# After one of these failures, a tool may still apply the call.
_OPEN_FAILURES = (
    httpx.ReadTimeout.__name__,
    httpx.WriteTimeout.__name__,
    DELAYED,
    call_errors.CANCELLED.kind,
)

OutcomeOrError = Outcome | httpx.TransportError


# -- responses for the loop ------------------------------------------------------------------------


def response_of(reply: Reply) -> httpx.Response:
    """Build the httpx response that the loop receives for a complete reply."""
    headers, body, by_name = encoded(reply.headers), reply.body, dict(reply.headers[::-1])
    if is_stream(by_name):
        response: httpx.Response = as_response(httpx, EventStream.of_complete(reply), headers)
        return response
    if not _DECODING_HEADERS.isdisjoint(by_name):
        return httpx.Response(reply.status, headers=headers, content=body)
    # This builds the same response faster, by skipping httpx's decoders.
    if body:
        headers.append((b"Content-Length", b"%d" % len(body)))
    response = httpx.Response(reply.status, headers=headers, stream=httpx.ByteStream(body))
    response._content = body
    response.is_stream_consumed = response.is_closed = True
    return response


# -- the timeouts of HTTP clients -----------------------------------------------------------------


def _take_read_timeout(request: httpx.Request) -> float | None:
    """Return the request's read timeout, and keep the network from applying it in real time."""
    timeouts = request.extensions.get("timeout", {})
    request.extensions["timeout"] = {**timeouts, "read": None, "write": None}
    limit_s: float | None = request.extensions.setdefault(TIMEOUT_S, timeouts.get("read"))
    return limit_s


async def _times_out(
    call: OpenCall,
    sending: asyncio.Future[Any],
    limit_s: float,
    progress: HiddenProgress | None = None,
) -> bool:
    """End a call's try when `sending` ends or its server has been silent for too long."""
    silence = None  # the call's time at its limit
    while silence is None and not sending.done():
        left_s = limit_s - call.estimate.silent_s
        if progress is not None and progress.gives_up():
            silence = Work(call.estimate.worked_s, limit_s)
        elif call.is_silent_for(limit_s):
            silence = call.estimate
            if progress is not None and await progress.meets_limit():
                silence = None
        elif left_s > EPSILON_S:
            await asyncio.wait([sending], timeout=max(left_s, min(POLL_S, limit_s)))
        else:
            await asyncio.wait([sending, call.confirm()], return_when=asyncio.FIRST_COMPLETED)
    if call.is_finished:  # The loop has abandoned it.
        return False
    worked_s, silent_s = silence or call.last_try
    is_late = silence is not None or silent_s > limit_s
    if is_late:
        call.end_try()
        call.last_try = Work(worked_s - silent_s + limit_s, limit_s)
    return is_late


async def _cancel(task: asyncio.Task[Any]) -> None:
    """Cancel a task, let it react, and ignore its outcome."""
    task.add_done_callback(lambda done: done.cancelled() or done.exception())
    if task.cancel():
        await asyncio.wait([task])


# -- sending calls ---------------------------------------------------------------------------------


class UntimedWork(Protocol):
    """What is done before and after a step's function, on no clock of the run."""

    async def prepare(self) -> None: ...

    async def finish(self) -> Outcome:
        """Return the outcome to record."""

    async def repeat_if_needed(self, saved: Outcome, context: Context) -> None:
        """Call the function in its step's context, unless the saved outcome can stand for it."""

    def repeat_now_if_needed(self, saved: Outcome, context: Context) -> None:
        """Do the same for a function that blocks the event loop."""


class OutgoingCalls(CallSender):
    """The model calls, tool calls and steps of one agent loop."""

    _run: LoopRun
    model_users: ModelUsers | None = None
    journal_log: JournalLog | None = None
    _retried_in_group: tuple[int, ...] = ()

    def __init__(self, run: LoopRun, gate: GateView, router: ServiceRouter) -> None:
        super().__init__(run, gate, router)
        self._clock = run.scheduler.clock
        setback = router.retries.setback_of(run.rollout_id)
        setback.begin_run()
        # Without the model's pauses between them, its own calls may exceed a rate limit.
        if self.is_rerun and setback.was_told_to_wait:
            self._clock.catch_up.keep_pace()
        self.obstacles: dict[int, outages.Obstacle] = {}  # by the call that ends the run
        self._tasks: dict[int, asyncio.Task[None]] = {}
        self._sent: set[int] = set()  # steps and resource server calls that may have had an effect
        self._stateless: set[int] = set()  # calls in flight to stateless servers
        self._locks = defaultdict[str, asyncio.Lock](asyncio.Lock)  # by resource server
        self._locked_at_s: dict[str, float] = {}
        # The numbers of the open calls to each tool whose calls may overlap, oldest first.
        self._parallel: dict[str, list[int]] = {server: [] for server in router.parallel}
        overlapped = sessions_in_overlap(run.journal.record()) if run.plan.journal else set()
        self._unrestorable = tuple(overlapped.difference(router.attached))
        self._rebuilder = SessionRebuilder(run, self._send_with_retries) if run.recovering else None
        self._restored = dict(run.journal.revisions)  # the sessions that may need a rebuild
        self._attached = AttachedSessions(run, router) if router.attached else None
        if self._attached is not None:
            self._attached.take_over()
        self._live = run.scheduler.may_send  # calls are sent once this is set
        if not run.aligned:
            self._live = asyncio.Event()
            aligning = run.scheduler.loop.create_task(self._align(), context=Context())
            self._tasks[ALIGNING] = aligning

    @cached_property
    def streams(self) -> RunStreams:
        # A proxy, so that a finished run is freed without the collector.
        return RunStreams(self._run, self._gate, self._router.retries, weakref.proxy(self))

    def task_of(self, number: int) -> asyncio.Task[None] | None:
        return self._tasks.get(number)

    @property
    def is_rerun(self) -> bool:
        return self._run.saved_calls is not None

    @property
    def awaits_suspect(self) -> bool:
        """Whether the run has yet to repeat a call that may have caused an outage."""
        suspicion = self._router.retries.setback_of(self._run.rollout_id).suspicion
        return suspicion is not None and suspicion.is_open

    def store_request(
        self, entry: Entry, url: httpx.URL, request: httpx.Request, body: bytes
    ) -> None:
        """Store a tool request, even a replayed one, as a recovered run may have to resend it."""
        if entry.server in self._router.attached:
            self._run.last_headers[entry.server] = request.headers
        elif entry.revision and entry.revision == self._restored.get(entry.server):
            self._request_rebuild(entry, outgoing_request(url, request, body))
        if self._rebuilder is not None and entry.call is None:
            self._rebuilder.requests[entry.number] = outgoing = outgoing_request(url, request, body)
            outgoing.extensions.pop("timeout", None)

    def _request_rebuild(self, entry: Entry, request: httpx.Request) -> None:
        """Have a restored session rebuilt now, with the credentials of its last call (W23)."""
        del self._restored[entry.server]
        if entry.server not in self._run.plan.stale_sessions:
            request.headers.update(self._identity_headers(entry) | recovery.REBUILD_HEADERS)
            request.headers[recovery.REBUILD_TO] = str(entry.revision)
            server = self._router.server_for(entry.server, self._run.rollout_id)
            self._router.notify(server, request, unless=lambda: self._run.over)

    def begin(self, entry: Entry, url: httpx.URL, request: httpx.Request, body: bytes) -> None:
        """Start a model or tool call in the background, and queue its outcome for the loop."""
        if entry.abandoned or entry.outcome is not None:  # Only its effect is still due (H5).
            self._sent.add(entry.number)
            request.extensions.pop("timeout", None)
        self._detach(entry, partial(self._call, entry, url, request, body), Context())

    def begin_step(
        self,
        entry: Entry,
        work: Callable[[], Awaitable[Outcome]],
        context: Context,
        extras: UntimedWork | None,
    ) -> None:
        """Start a `@step` function in the background, and queue its outcome for the loop."""
        self._sent.add(entry.number)
        self._detach(entry, partial(self._step, entry, work, extras), context)

    def _detach(
        self, entry: Entry, work: Callable[[], Awaitable[OutcomeOrError]], context: Context
    ) -> None:
        """Start a call's work in a task of its own, which runs in `context`."""
        scheduler = self._run.scheduler
        if not entry.abandoned and (entry.outcome is None or self.is_postponed(entry)):
            self._clock.open_call(entry.number)
            if entry.outcome is None and entry.times_ms:  # This run makes the call at another time.
                self.note_times(entry, self._clock.calls[entry.number].began_s)
        delivery = self._run_and_deliver(entry, work, in_replay=not self._live.is_set())
        task = scheduler.loop.create_task(delivery, context=context)
        self._tasks[entry.number] = task
        task.add_done_callback(partial(self._forget, entry, context.get(SCOPE)), context=Context())

    def _forget(self, entry: Entry, scope: Any, task: asyncio.Task[None]) -> None:
        """Drop a call's completed task, and fail a run that would wait for it in vain."""
        del self._tasks[entry.number]
        if scope is None or self._run.over:
            return
        if error := asyncio.CancelledError() if task.cancelled() else task.exception():
            scope.fail(f"The step {entry.route} raised {type(error).__name__}.")

    def is_postponed(self, entry: Entry) -> bool:
        """Return whether the saved run had this call's reply, but its time had not yet come.

        In a rerun, that applies to every saved outcome.
        """
        if self.is_rerun:
            return entry.outcome is not None
        if len(entry.times_ms) < 2 or entry.abandoned or not isinstance(entry.outcome, Reply):
            return False
        events = self._run.journal.record().events
        return all(event.key != (REPLY, entry.number) for event in events)

    def begin_postponed(self, entry: Entry) -> None:
        """Queue a postponed reply for the loop when its time has come."""

        async def wait() -> Outcome:
            assert entry.outcome is not None
            await self._pass_saved_time(entry)
            await self._until_due(entry)
            return entry.outcome

        self._detach(entry, wait, Context())
        call = self._clock.call(entry.number)
        call.expect_saved(call.began_s)

    async def _pass_saved_time(self, entry: Entry) -> None:
        """Finish a saved call as soon as the run's clocks can skip the rest of its time."""
        clock = self._clock
        call = clock.call(entry.number)
        took_s = (entry.times_ms[-1] - entry.times_ms[0]) / 1e3
        ended_s = self._run.journal.beginning.at_us / 1e6 + entry.times_ms[-1] / 1e3
        # The reply is neither slower nor later than it was, so no limit expires that did not.
        end_s = min(call.began_s + took_s, ended_s - clock.shift_s)
        call.begin_try()
        call.continue_at(min(end_s, clock.event_s))
        if isinstance(stream := self.streams.open.get(entry.number), SavedStream):
            for after_s, size in stream.pieces():
                await self._skip_to(call, min(end_s, call.began_s + after_s))
                await clock.until_due(entry.number)
                clock.reach(entry.number)
                self._run.scheduler.enqueue_piece(entry.number, size, stream.release)
            await clock.until_due(entry.number)
        await self._skip_to(call, end_s)
        call.finish(max(0.0, end_s - call.began_s))

    async def _skip_to(self, call: OpenCall, at_s: float) -> None:
        scheduler = self._run.scheduler
        call.expect_saved(at_s)
        while not call.is_finished and call.at_s < at_s - EPSILON_S:
            wait_s = scheduler.wait_s(at_s + self._clock.ahead_s)
            # Its other tasks may be about to make calls or set timers, at the present time.
            if not wait_s and (scheduler.is_busy_waiting or not scheduler.has_ready_callbacks):
                break
            await asyncio.sleep(min(wait_s, PACING_CHECK_S))
        call.continue_at(at_s)

    async def _stay_unanswered(self, entry: Entry) -> None:
        """Hold a call that an earlier run gave up, so that a crash is no second chance."""
        saved_calls = self._run.saved_calls
        if saved_calls is None or not (waited_s := saved_calls.unanswered_s(entry)):
            return
        self._move(entry, GATE)
        call = self._clock.call(entry.number)
        call.begin_try()
        while not call.is_finished and (left_s := waited_s + SLACK_S - call.estimate.worked_s) > 0:  # noqa: ASYNC110
            await asyncio.sleep(max(left_s, PACING_CHECK_S))
        saved_calls.replace_unanswered(entry)
        call.begin_at(call.at_s)

    def is_unresolved(self, entry: Entry) -> bool:
        """Return whether the saved run gave up on this call while it could still have an effect."""
        if entry.server == STEP:
            return entry.outcome is None
        if entry.call is not None or entry.server in self._gate.stateless or entry.is_other_host:
            return False
        timed_out = isinstance(entry.outcome, Failure) and entry.outcome.kind in _OPEN_FAILURES
        if entry.outcome is not None and not (timed_out or is_partial(entry.outcome)):
            return False
        since = self._run.journal.record().entries[entry.number - 1 :]
        return all(call.revision is None for call in since if call.server == entry.server)

    def give_up(self, entry: Entry) -> None:
        """Abandon a call that the loop no longer waits for.

        A `@step` function, or a tool call that may already have changed its server's state, keeps
        running until its outcome is known. Any other call is cancelled.
        """
        journal = self._run.journal
        is_open = journal.entry(entry.number).outcome is None and not self._run.over
        if journal.entry(entry.number).committed and not self._run.over:
            journal.discard_turn(entry)
        if entry.number in self._stateless:
            self._note_wait_in_vain(entry)
        self.streams.open.pop(entry.number, None)
        if not self._run.over and (call := self._clock.calls.get(entry.number)):
            self.note_times(entry, call.began_s, self._clock.peek_s())
        if not journal.entry(entry.number).abandoned:
            self.log_soon()  # A crash must not undo a timeout.
        journal.abandon(entry)
        if self._run.saved_calls is not None and not self._run.over:
            self._run.saved_calls.replace_unanswered(entry)
        self._judge_cancellation(entry)
        self._clock.close_call(entry.number, is_delivered=False)
        task = self._tasks.get(entry.number)
        if task is not None and entry.number not in self._sent:
            task.cancel()
            if is_open and self.is_unresolved(entry):
                self.settle(entry, Failure(WITHDRAWN, ""))

    def _judge_cancellation(self, entry: Entry) -> None:
        """Begin to find out whether the loop has waited in vain because of an outage."""
        run = self._run
        judged = self._judged.pop(entry.number, None) or self._unsettled.pop(entry.number, None)
        if judged is None or run.over:
            return
        earlier = self._outcomes_for(messages_key(judged.call.body)) if run.messages else []
        is_renewal = any(isinstance(it, Reply) and it.status == 401 for it in earlier)
        if (work := Context().run(judged.cancel, follows_401=is_renewal)) is None:
            return

        def record(verdict: str) -> None:
            current = run.journal.entry(entry.number)
            outcome = evolve(call_errors.CANCELLED, verdict=verdict)
            run.journal.amend(entry, outcome if verdict or current.revision is not None else None)
            self._gate.touch(included=False)

        def on_judged(judging: asyncio.Task[str]) -> None:
            if not (judging.cancelled() or run.over):
                record(judging.result())

        run.journal.abandon(entry)
        record(call_errors.OUTAGE)  # for a snapshot that is taken before the probe ends
        self.note_messages(entry, judged.call.body)
        task = run.scheduler.loop.create_task(work, context=Context())
        task.add_done_callback(on_judged, context=Context())
        run.judging += (task,)

    def close(self) -> None:
        """Cancel all calls in flight, because the run is over."""
        journal = self._run.journal
        for number, call in () if self._run.over else self._clock.calls.items():
            entry = journal.entry(number)
            if entry.outcome is None and not self.is_unresolved(entry):  # It has come too late.
                self.note_times(entry, call.began_s, self._clock.peek_s())
                journal.abandon(entry)
        for number in list(self._judged):
            self._judge_cancellation(self._run.journal.entry(number))
        for task in self._tasks.values():
            task.cancel()
        self.streams.fail()
        if not self._run.aligned:
            self._run.leave(ALIGNING)

    async def _align(self) -> None:
        """Rebuild the tool sessions of a run that was forked or sent back to an earlier turn.

        This happens after the recorded calls are replayed and before any new call is sent. If it
        fails, the run is cancelled without having generated any tokens.
        """
        run = self._run
        assert self._rebuilder is not None
        await run.scheduler.replayed.wait()
        try:
            for server in sorted(run.plan.stale_sessions):
                url = self._router.url_for(server, run.rollout_id, b"/")
                await self._rebuilder.align(server, url)
        except CannotAlign as problem:
            run.cancel(run.divergence_code, str(problem))
        except Refused as refusal:
            run.cancel(refusal.code, refusal.detail)
        except Exception as error:
            log.exception(
                "Could not rebuild the tool sessions of the forked rollout %s.", run.rollout_id
            )
            run.cancel(wire.UNCERTAIN, repr(error))
        else:
            run.aligned = True
            self._live.set()
        run.leave(ALIGNING)
        self._gate.wake_drain()

    async def _run_and_deliver(
        self, entry: Entry, work: Callable[[], Awaitable[OutcomeOrError]], *, in_replay: bool
    ) -> None:
        """Do a call's work once the replay is over, and pass its outcome to the scheduler."""
        run = self._run
        try:
            if in_replay and self._live.is_set():
                await asyncio.sleep(0)  # calls keep their order: those that waited go first
            await self._live.wait()  # until then, the replay may still diverge
            is_sent = not self.is_postponed(entry)
            if is_sent and self.streams.open:
                await self.streams.until_closed_are_recorded(entry)
            if is_sent and entry.number not in self._sent:
                await self._stay_unanswered(entry)
            if is_sent and not run.go_live():
                raise asyncio.CancelledError
            if entry.call is None or self._must_log_model_call(entry):
                await self._write_ahead(entry)
            outcome = await work()
            await self._log_outcome(entry)
            if is_sent and self._clock.catch_up.is_active:
                await self._finish_catch_up(entry)
        except asyncio.CancelledError:
            if not run.scheduler.over:
                raise
            # A thread that the loop left running may still be waiting for the outcome.
            outcome = httpx.TransportError(f"{run.rollout_id}: the run that made this call is over")
        finally:
            run.leave(entry.number)
            self._gate.wake_drain()
        self._deliver(entry, outcome)

    async def _finish_catch_up(self, entry: Entry) -> None:
        """Let the first new outcome take its time, although it may be stored or half finished."""
        clock = self._clock
        scheduler = self._run.scheduler
        if clock.catch_up.is_observed or not scheduler.is_at_rest:
            at_s = clock.call(entry.number).at_s + clock.ahead_s
            if (wait_s := scheduler.wait_s(at_s)) > SHORT_S:
                self._move(entry, GATE)
                await asyncio.sleep(wait_s)
        if len(clock.calls) <= 1:
            clock.catch_up.finish()

    def note_times(self, entry: Entry, *times_s: float) -> None:
        self._run.journal.note_times(entry, *(at_s + self._clock.shift_s for at_s in times_s))
        self._run.scheduler.note_work()

    def _must_log_model_call(self, entry: Entry) -> bool:
        """Return False if a replay would lead to this call, which then needs no line."""
        run = self._run
        if self.journal_log is None:
            return False
        saved = run.plan.journal if run.is_from_log else None
        is_next = saved is not None and entry.number == len(saved.entries) + 1
        if saved and is_next and adds_only_model_call(saved, run.record()):
            self._note_interruption(entry)  # The lost run has made it without logging it.
        return not self.journal_log.lacks_only_model_call(run)

    async def _write_ahead(self, entry: Entry) -> None:
        """Let a call wait until the job's log has its journal. That is not charged (F14)."""
        if self.journal_log is not None and self.journal_log.is_behind(self._run):
            self._move(entry, RETRY)
            await self.journal_log.write(self._run)
        if self.journal_log is not None and self._outlives_power_cut(entry):
            self._move(entry, RETRY)
            await self.journal_log.sync()

    def _outlives_power_cut(self, entry: Entry) -> bool:
        """Return whether the call may change a session that a restore continues in (F14.1)."""
        is_marked_step = entry.server == STEP and self._run.has_step_marks
        return (is_marked_step or entry.server in self._router.attached) and not self._run.over

    def log_soon(self) -> None:
        """Log what the run has just done, for a caller that cannot wait for the log (F14.1)."""
        if self.journal_log is not None and self._live.is_set():
            self.journal_log.write_soon(self._run)

    async def _log_outcome(self, entry: Entry) -> None:
        """Log a call's outcome with its times, because the event that has those comes later."""
        if self.journal_log is None:
            return
        if not (self.journal_log.is_behind(self._run) or self._outlives_power_cut(entry)):
            return
        if (call := self._clock.calls.get(entry.number)) and not self.is_postponed(entry):
            self.note_times(entry, call.began_s, call.at_s)
        await self._write_ahead(entry)
        await self._wait_at_gate(entry, lambda: not self._gate.holds_replies)

    def settle(self, entry: Entry, outcome: Outcome, **fields: Any) -> None:
        self._unsettled.pop(entry.number, None)
        super().settle(entry, outcome, **fields)

    def _deliver(self, entry: Entry, outcome: OutcomeOrError) -> None:
        saved = self._run.plan.journal
        is_sent_again = saved and entry.number <= len(saved.entries) and entry.outcome is None
        if is_sent_again and not self._run.over and (call := self._clock.calls.get(entry.number)):
            self.note_times(entry, call.began_s, call.at_s)  # Its events have the old beginning.
        self._clock.close_call(entry.number, is_delivered=True)
        self._run.scheduler.enqueue_outcome(entry.number, outcome)

    async def _until_due(self, entry: Entry) -> None:
        """Wait until no hold, and no earlier timer or reply, precedes this call's outcome."""
        self._clock.call(entry.number).finish()
        if self._run.scheduler.thread_timers:
            await expire_until(self._run.scheduler, self._clock.call(entry.number).at_s)
        await self._wait_at_gate(entry, lambda: not self._gate.holds_replies)
        while not self._clock.is_due(entry.number):
            self._move(entry, GATE)
            await self._clock.until_due(entry.number)
            await self._wait_at_gate(entry, lambda: not self._gate.holds_replies)

    async def _in_time(
        self, entry: Entry, request: httpx.Request, send: Callable[[], Awaitable[Outcome]], /
    ) -> Outcome:
        if (limit_s := _take_read_timeout(request)) is None:
            return await send()
        sending = asyncio.ensure_future(send())
        try:
            is_late = await _times_out(self._clock.call(entry.number), sending, limit_s)
            return READ_TIMEOUT if is_late else await sending
        finally:
            await _cancel(sending)

    async def _step(
        self, entry: Entry, work: Callable[[], Awaitable[Outcome]], extras: UntimedWork | None
    ) -> Outcome:
        """Run a `@step` function (`work`), and record its outcome in the journal.

        If the server has fully paused meanwhile, the outcome is recorded after it resumes.
        """
        await self._wait_at_gate(entry, lambda: not self._gate.holds_replies)
        self._move(entry, STEP)
        if extras is not None:
            await extras.prepare()
        call = self._clock.call(entry.number)
        call.begin_try()
        with tool_work(self.model_users, self._run.during_pause) as tool:
            outcome = await work()
            worked_s = tool.worked_s()
            if tool.has_waited_for_run:  # That run was held too, and the estimate leaves out holds.
                worked_s = min(worked_s, call.estimate.worked_s)
            call.finish(worked_s)
            await tool.finish()
        if extras is not None:
            outcome = await extras.finish()
        await self._until_due(entry)
        self.settle(entry, outcome)
        return outcome

    async def _call(
        self, entry: Entry, url: httpx.URL, request: httpx.Request, body: bytes
    ) -> OutcomeOrError:
        """Make a model or tool call. If the run ends, return an error instead of raising."""
        outgoing = outgoing_request(url, request, body)
        live = self._resource_call if entry.call is None else self._model_call
        try:
            has_lasting_effect = entry.call is not None or entry.server in self._router.irreversible
            if self._run.is_reproduction and (has_lasting_effect or not self.awaits_suspect):
                self._move(entry, GATE)
                raise await end_reproduction(self._run, self._router)
            if (obstacle := self.obstacles.pop(entry.number, None)) is not None:
                self._run.journal.discard(entry)  # The next run must not take it for a saved call.
                self._move(entry, GATE)
                may_fall_back = entry.server != self._router.policy
                raise await withhold(self._run, self._router, obstacle, may_fall_back=may_fall_back)
            if self._run.messages and self._has_had_its_chance(entry):
                self._move(entry, GATE)
                await self._run.until_judged()
                record = self._run.journal.record()
                obstacle = outages.model_obstacle(record, self._run.messages)
                await self._withhold(entry, obstacle)
            outcome = await live(entry, outgoing)
            if call_errors.verdict_on(outcome) == call_errors.SETUP:
                self._run.has_recorded_key |= self._has_received_key(outgoing)
        except Exception as error:
            if not isinstance(error, Refused):  # a bug, so the call's outcome is unknown
                log.exception(
                    "A call of rollout %s raised an unexpected error. The rollout starts over.",
                    self._run.rollout_id,
                )
                error = self._run.cancel(wire.UNCERTAIN, repr(error))
            return httpx.TransportError(str(error), request=request)
        return outcome

    def note_messages(self, entry: Entry, body: bytes, *, is_answered: bool = False) -> None:
        """Record a call's messages if it goes to a model, and any failures that it overcomes."""
        if entry.call is None and not other_hosts.is_model_call(path_of(entry), body):
            return
        run = self._run
        key = run.messages[entry.number] = messages_key(body)
        if not is_answered:
            return
        run.unreached.pop(key, None)
        for other in (
            run.journal.entry(number) for number, equal in run.messages.items() if equal == key
        ):
            is_fallback = (other.server, other.digest) != (entry.server, entry.digest)
            if is_fallback and call_errors.verdict_on(other.outcome) == call_errors.OUTAGE:
                self._router.retries.with_fallback.add(self._name_of(other.server))

    def _has_received_key(self, request: httpx.Request) -> bool:
        """Return whether the request's key is in a recorded result of a step or a tool."""
        values = (
            value for name, value in request.headers.raw if is_credential(name.decode("latin-1"))
        )
        keys = [key for value in values if len(key := value.rpartition(b" ")[2]) >= MIN_KEY_CHARS]
        outcomes = (entry.outcome for entry in self._run.journal.record().entries if not entry.call)
        bodies = [it.body for it in outcomes if isinstance(it, Reply) and it.good]
        return any(key in body for key in keys for body in bodies)

    def _has_had_its_chance(self, entry: Entry) -> bool:
        """Return whether the run must go back before this call, if it is to go back."""
        outcomes = self._outcomes_for(self._run.messages.get(entry.number))
        verdicts = [call_errors.verdict_on(outcome) for outcome in outcomes]
        is_futile = verdicts.count(call_errors.SETUP) >= MAX_SETUP_ERRORS
        return is_futile or entry.server in self._router.irreversible

    def _outcomes_for(self, key: int | None) -> list[Outcome | None]:
        """Return the outcomes of the run's calls whose messages have this key."""
        run = self._run
        return [run.journal.entry(n).outcome for n, other in run.messages.items() if other == key]

    async def _withhold(self, entry: Entry, obstacle: outages.Obstacle | None) -> None:
        if obstacle is not None and can_withhold(self._run, self._router, obstacle):
            self._move(entry, GATE)
            raise await withhold(self._run, self._router, obstacle)

    async def _model_call(self, entry: Entry, request: httpx.Request) -> Outcome:
        """Send a model call and journal its outcome, waiting out any pause on the way."""
        if self._run.write_ahead is not None:
            self._move(entry, RETRY)
            await self._run.write_ahead.wait_until_written(self._run)
        if len(request.content) >= LONG_BODY_BYTES:
            request.headers[wire.DIGEST] = entry.digest
        if entry.holds_images:
            request.headers[wire.HOLDS_IMAGES] = "yes"
        outcome, row = await self.call_model(entry, request)
        return await self._settle_when_due(entry, outcome, row=row)

    # -- streams -------------------------------------------------------------------------------

    async def _begin_try(self, entry: Entry, request: httpx.Request, /) -> OnPiece | None:
        return await self.streams.begin_try(entry, request)

    async def tell_taken(self, entry: Entry, taken_bytes: int | None) -> None:
        """Tell the policy server how much of a live stream the agent has taken, or None for all."""
        headers = self._identity_headers(entry)
        if taken_bytes is not None:
            headers[correction.TAKEN] = str(taken_bytes)
        await self._post_take(entry, headers)

    async def _post_take(self, entry: Entry, headers: Mapping[str, str]) -> None:
        url = self._router.url_for(entry.server, self._run.rollout_id, wire.TAKE.encode())
        request = httpx.Request("POST", url, headers=headers)
        while not (await self._send_unrecorded(entry.server, request)).good:  # noqa: ASYNC110
            await asyncio.sleep(POLL_S)

    async def close_session_stream(
        self, entry: Entry, name: str, failure: Failure | None = None
    ) -> None:
        """Disconnect a session's app. If that goes on, the loop continues as after a timeout."""
        await self._post_take(entry, {correction.STREAM: name})
        await asyncio.sleep(CLOSING_S)
        await self._clock.until_due(entry.number)
        await self._gate.until(lambda: not self._gate.holds_replies)
        stream = self.streams.being_read(entry)
        if stream is not None and self._run.journal.entry(entry.number).outcome is None:
            stream.stop()
            if (read := stream.to_record(stream.read_so_far(failure))) is not None:
                self.settle(entry, read)
                self._deliver(entry, read)

    async def _settle_when_due(self, entry: Entry, outcome: Outcome, **fields: Any) -> Outcome:
        self.streams.end_try(entry)
        await self._until_due(entry)
        return await self.streams.settle(entry, outcome, partial(self.settle, entry, **fields))

    # -- calls to other servers ----------------------------------------------------------------

    async def _resource_call(self, entry: Entry, request: httpx.Request) -> Outcome:
        """Send a tool call, after any earlier ones to its session, and journal its outcome."""
        if entry.is_other_host:
            return await self._other_host_call(entry, request)
        is_stateless = entry.server in self._gate.stateless
        is_mcp = any(name in request.headers for name in _MCP_HEADERS)
        admits_others = is_stateless or entry.server in self._parallel
        if subscribes(request) and (is_mcp or not (admits_others and self._run.recover)):
            self.settle(entry, NO_SUBSCRIPTION)
            return NO_SUBSCRIPTION
        if is_stateless:
            return await self._stateless_call(entry, request)
        if self._rebuilder is not None:
            await self._run.scheduler.replayed.wait()  # A rebuild needs all earlier requests.
        if entry.server in self._unrestorable:
            raise await self._run_again_in_new_session(entry)
        may_overlap = entry.server in self._parallel and not request.extensions.get(PIPELINED)
        attached = self._attached if entry.server in self._router.attached else None
        try:
            async with (
                contextlib.nullcontext() if may_overlap else self._server_lock(entry, request)
            ):
                if attached is not None:
                    self._move(entry, RETRY)
                    await attached.before_call(entry, request)
                await self._wait_at_gate(entry, lambda: not self._gate.holds_replies)
                self._sent.add(entry.number)
                with self._noting_overlap(entry):
                    outcome = await self._session_call(entry, request)
                if attached is not None:
                    attached.after_call(entry, outcome)
        except TimeoutError:
            outcome = Failure(
                "PoolTimeout", f"An earlier call to {entry.server} is still in flight."
            )
            self.settle(entry, outcome)
        # The session's next call may end before this one on the run's clock, so it must not wait.
        await self._until_due(entry)
        return outcome

    @contextlib.contextmanager
    def _noting_overlap(self, entry: Entry) -> Iterator[None]:
        """Count a call as open, and journal whether others to its session are (W97)."""
        numbers = self._parallel.get(entry.server, [])
        numbers.append(entry.number)
        if len(numbers) > 1:
            self._run.journal.note_overlap(numbers)
            if not (self._router.parallel[entry.server] or entry.server in self._router.attached):
                self._note_unrecorded_overlap(entry.server)
        try:
            yield
        finally:
            numbers.remove(entry.number)

    def _note_unrecorded_overlap(self, server: str) -> None:
        self._run.scheduler.note_unrecorded(EVENT, f"makes parallel calls to the tool {server}")

    async def _run_again_in_new_session(self, entry: Entry, effect: str = "") -> Refused:
        """Suspend the run, so that its agent makes all its calls to this tool again.

        The reason is the tool's `effect`, or else that the calls have overlapped (W97).
        """

        def without_session(record: Record) -> Record:
            entries = (as_unused(e) if e.server == entry.server else e for e in record.entries)
            return evolve(record, entries=tuple(entries))

        self._move(entry, GATE)
        await self._gate.until_open()
        if effect:
            what = f"calls the tool {entry.server}, which {effect}"
            # An attached tool's calls are all in the journal, so later runs can keep their session.
            kind: UnrecordedKind = EVENT if entry.server in self._router.attached else CONNECTION
            self._run.journal.note_unrecorded(Unrecorded(kind, what))
        else:
            self._note_unrecorded_overlap(entry.server)
        detail = f"Its calls to {entry.server} need a new session."
        code = wire.SERVER_LOST if effect else wire.REVISION_MISMATCH
        return await self._run.suspend(code, detail, without_session)

    async def _session_call(self, entry: Entry, request: httpx.Request) -> Outcome:
        """Send a call to a session, record it, and return the outcome for the loop.

        After a read timeout, the loop continues. The request stays in flight, to find out whether
        the server applies it (H5). A stream that the loop has begun to read is closed then.
        """
        call = self._clock.call(entry.number)
        limit_s = _take_read_timeout(request)
        request.headers.update(close_point_of(entry))
        kind: Kind = "judge" if _is_for_model(request) else "tool"
        # An unsaved session forgets a failed call to a model.
        is_repeatable = kind == "judge" and entry.server in self._router.unsaved
        sending: asyncio.Task[Outcome] | None = None

        async def send() -> Outcome:
            nonlocal sending
            with self.streams.handing_over_session(entry, is_tool=kind == "tool"):
                if limit_s is None:
                    outcome = await self._send_to_session(entry, request)
                else:
                    if sending is not None:
                        await _cancel(sending)
                    sending = asyncio.create_task(self._send_to_session(entry, request))
                    query = partial(self._query_work, entry)
                    progress = HiddenProgress(self._clock, call, entry.server, limit_s, query)
                    if await _times_out(call, sending, limit_s, progress):
                        return READ_TIMEOUT
                    outcome = await sending
                    sending = None
            if kind == "judge":  # A refusal of quiesce's own must not be taken for the model's.
                await self._check_refusal(outcome)
            return outcome

        try:
            outcome = received = await self._with_retries(
                entry, request, kind, send, is_repeatable=is_repeatable
            )
            call.finish()
            if sending is not None:
                if not sending.done():
                    self._move(entry, RESOURCE)
                    await self._deliver_timeout(entry, sending, received)
                outcome = await sending
        finally:
            if sending is not None:
                await _cancel(sending)
        await self._wait_at_gate(entry, lambda: not self._gate.holds_replies)
        await self._check_refusal(outcome)
        received = await self.streams.session_outcome(entry, outcome, received)
        self.settle(entry, received, revision=revision_of(outcome))
        if not self._clock.is_due(entry.number):
            self.note_times(entry, call.began_s, call.at_s)
        return received

    async def _stateless_call(self, entry: Entry, request: httpx.Request) -> Outcome:
        """Call a server that keeps no state, and record the outcome in the journal.

        Saves do not wait for the call, because the server may itself be waiting for a paused
        rollout. The call is neither sent nor recorded during a pause. So if a judge answers
        several rollouts of a group at once, a snapshot has all of those answers or none. The tool
        appends them to the log together.
        """
        await self._wait_at_gate(entry, lambda: not self._gate.closed)
        kind: Kind = "judge" if _is_for_model(request) else "tool"
        # A model's replies are independent, and so are the commands in sandboxes.
        if self._run.group_header and kind == "tool" and entry.server != wire.TERMINAL:
            request.headers.update(self._stateless_names.headers_for(entry, self._tasks))
            if recovery.REPEATS in request.headers and self.streams.breaks_of(entry):
                request.headers[recovery.CUT_OFF] = "yes"
                self._retried_in_group += (entry.number,)
        request.headers[READS_TRAILER] = "yes"
        judged = None

        async def send() -> Outcome:
            nonlocal judged
            judged = self._judged.get(entry.number)
            send_once = partial(self._send_with_retries, entry, request, {})
            return await self._in_time(entry, request, send_once)

        self._stateless.add(entry.number)
        try:
            sending = self._with_retries(entry, request, kind, send)
            outcome = await self.streams.until_closed(entry, sending, is_tool=kind == "tool")
        finally:
            self._stateless.discard(entry.number)
        # The agent may have closed the stream because its tool is down.
        may_be_outage = kind == "tool" and isinstance(outcome, Reply) and CUT in outcome.headers
        if may_be_outage and judged and (verdict := judged.cancel(follows_401=False)):
            self._move(entry, STATELESS)
            if await verdict:
                raise await self.streams.go_back(entry)
        if isinstance(outcome, Failure) and outcome.kind == READ_TIMEOUT.kind:
            self._note_wait_in_vain(entry)
        if isinstance(outcome, Failure):
            outcome = await self.streams.with_events(entry, outcome)
        if isinstance(outcome, Reply) and recovery.GROUP_ANSWER in dict(outcome.headers):
            outcome = await self._once_answers_are_logged(entry, outcome)
        await self._wait_at_gate(entry, lambda: not self._gate.closed)
        await self._go_back_if_told(entry, outcome)
        if code_of(outcome) == wire.NEEDS_REPAIR:
            raise await self._run.suspend(wire.NEEDS_REPAIR, detail_of(outcome))
        return await self._settle_when_due(entry, outcome)

    @cached_property
    def _stateless_names(self) -> StatelessNames:
        return StatelessNames(self._run, has_log=self.journal_log is not None)

    async def _once_answers_are_logged(self, entry: Entry, reply: Reply) -> Reply:
        """Wait, on no clock, until the tool has logged what it has answered the other members."""
        is_overtaken = (recovery.GROUP_ANSWER, recovery.OVERTAKEN) in reply.headers
        if is_overtaken and not reply.good:
            raise self._run.cancel(wire.SPLIT_GROUP, f"{entry.server} has failed a repeated call.")
        is_unfinished = is_partial(reply)
        if is_overtaken and is_unfinished:  # The agent may have waited for absent partners.
            detail = f"{entry.server} has not finished its response to a repeated call."
            raise self._run.cancel(wire.SPLIT_GROUP, detail)
        self._clock.call(entry.number).finish()
        self._move(entry, STATELESS)
        router = self._router
        rollout_id = self._run.rollout_id
        url = router.url_for(entry.server, rollout_id, recovery.ANSWERS_LOGGED.encode())
        request = httpx.Request("GET", url, headers={wire.ROLLOUT: rollout_id})
        if is_unfinished:
            request.headers[recovery.UNFINISHED] = str(entry.number)
        with contextlib.suppress(TimeoutError):  # The tool was declared lost.
            async with router.canceller.calling(router.server_for(entry.server, rollout_id)):
                await self._send_unrecorded(entry.server, request)
        headers = tuple(pair for pair in reply.headers if pair[0] != recovery.GROUP_ANSWER)
        return Reply(reply.status, headers, reply.body)

    def _note_wait_in_vain(self, entry: Entry) -> None:
        """Have the group start over if a fault has left this call waiting for absent partners."""
        run = self._run
        may_be_repeat = bool(run.group) or entry.number in self._retried_in_group
        if run.over or not (run.group_header and may_be_repeat) or entry.server == wire.TERMINAL:
            return
        url = self._router.url_for(entry.server, run.rollout_id, recovery.WAS_OVERTAKEN.encode())
        name = recovery.call_name(entry.number, "")
        headers = {wire.ROLLOUT: run.rollout_id, recovery.UNANSWERED: name}

        async def get_verdict() -> str:
            request = httpx.Request("GET", url, headers=headers)
            reply = None
            server = self._router.server_for(entry.server, run.rollout_id)
            with contextlib.suppress(TimeoutError):  # The tool was declared lost.
                async with self._router.canceller.calling(server):
                    reply = await self._send_unrecorded(entry.server, request)
            if isinstance(reply, Reply) and recovery.GROUP_ANSWER in dict(reply.headers):
                run.cancel(wire.SPLIT_GROUP, f"{entry.server} has not answered a repeated call.")
            return ""

        run.judging += (run.scheduler.loop.create_task(get_verdict(), context=Context()),)

    async def _other_host_call(self, entry: Entry, request: httpx.Request) -> Outcome:
        """Have the loop's own client call a model, and record the outcome. No save waits."""
        await self._wait_at_gate(entry, lambda: not self._gate.closed)
        call = self._clock.call(entry.number)

        async def send() -> Outcome:
            on_piece = await self._begin_try(entry, request)
            self._move(entry, STATELESS)
            call.begin_try()
            outcome = await other_hosts.send(request, on_piece)
            call.end_try()
            return outcome

        kind: Kind | None = "judge" if _is_for_model(request) else None
        sending = self._with_retries(entry, request, kind, send)
        outcome = await (self.streams.until_closed(entry, sending) if kind else sending)
        return await self._settle_when_due(entry, outcome)

    async def _go_back_if_told(self, entry: Entry, outcome: Outcome) -> None:
        """If a server has lost the effects of its last calls, continue from the first of them."""
        headers = dict(outcome.headers) if isinstance(outcome, Reply) else {}
        if (last := parse_unsigned(headers.get(recovery.LAST_CALL, ""))) is None:
            return
        journal = self._run.journal
        later = map(journal.entry, range(last + 1, entry.number))
        first = next((call for call in later if call.server == entry.server), entry).number
        if journal.is_inherited(first):
            raise self._run.cancel(branching.NOT_FORKABLE, detail_of(outcome))
        raise await self._run.suspend(
            wire.SERVER_LOST, detail_of(outcome), partial(rewound, number=first)
        )

    def _move(self, entry: Entry, place: str) -> None:
        """Record what a call is waiting for, so that a save knows whether to wait for it.

        `place` is a constant such as MODEL (a model's reply) or GATE (the end of a pause). Calls to
        stateless servers are always recorded as STATELESS, which saves do not wait for. So is one
        that may overlap others, because it may be waiting for a call that the save holds back.
        """
        if place == RESOURCE and entry.number in self._parallel.get(entry.server, ()):
            place = STATELESS
        super()._move(entry, STATELESS if entry.number in self._stateless else place)

    async def _send_to_session(self, entry: Entry, request: httpx.Request) -> Outcome:
        """Send a call to its session, which a recovered run rebuilds first if necessary."""
        if self._rebuilder is None:
            return await self._send_with_retries(entry, request, {})
        try:
            outcome = await self._rebuilder.outcome_of(entry, request)
        except CallsOverlapped:
            raise await self._run_again_in_new_session(entry) from None
        except SessionDiverged as diverged:  # go back, so that the loop gets the new response (L5)
            code, number = wire.REVISION_MISMATCH, diverged.entry.number
            if self._run.journal.is_inherited(number):  # it would no longer be the same fork
                raise self._run.cancel(code, str(diverged)) from None
            raise await self._run.suspend(
                code, str(diverged), partial(rewound, number=number)
            ) from None
        if entry.server in self._parallel and code_of(outcome) == wire.RESTART_ONLY:
            raise await self._run_again_in_new_session(entry)
        if entry.server in self._router.attached and code_of(outcome) == wire.RESTART_ONLY:
            raise await self._run_again_in_new_session(entry, "has lost track of its session")
        return outcome

    @contextlib.asynccontextmanager
    async def _server_lock(self, entry: Entry, request: httpx.Request) -> AsyncIterator[None]:
        """Hold a lock so that this run sends one call at a time to a tool server.

        Each call expects the session state that the previous call left. The wait is charged only
        after MAX_QUEUED_S. If a call that the loop abandoned is still in flight then, the request's
        httpx pool timeout limits the rest. A WebSocket's messages wait for each other without
        quiesce too, so that wait is always charged.

        Raises:
            TimeoutError: The pool timeout expired.
        """
        lock = self._locks[entry.server]
        end_s = self._locked_at_s.get(entry.server, now_s()) + MAX_QUEUED_S
        if is_pipelined := request.extensions.get(PIPELINED):
            self._clock.call(entry.number).begin_try()
        try:
            async with asyncio.timeout_at(end_s if len(self._tasks) > 1 else None):
                await lock.acquire()
        except TimeoutError:
            if not is_pipelined:
                self._clock.call(entry.number).begin_try()
            is_limited = self._has_abandoned_call(entry.server)
            limits = request.extensions.get("timeout", {}) if is_limited else {}
            async with asyncio.timeout(limits.get("pool")):
                await lock.acquire()
        if is_pipelined:
            self._clock.call(entry.number).begin_at(self._clock.peek_s())
        self._locked_at_s[entry.server] = now_s()
        try:
            yield
        finally:
            del self._locked_at_s[entry.server]
            lock.release()

    def _has_abandoned_call(self, server: str) -> bool:
        """Return whether an abandoned or timed-out call to `server` is still in flight."""
        sent = [self._run.journal.entry(number) for number in self._sent & self._tasks.keys()]
        abandoned = [entry for entry in sent if entry.abandoned or entry.outcome is not None]
        return any(entry.server == server for entry in abandoned)

    async def _send_with_retries(
        self, entry: Entry, request: httpx.Request, extra_headers: Mapping[str, str]
    ) -> Outcome:
        """Send a call with the extra headers `extra_headers`, and retry it if the connection fails.

        Retries have the same request id, so a server that already applied the call returns its
        recorded response. If it remains unknown whether the call was applied, the run is cancelled
        and the rollout starts over.
        """
        maybe_applied, kind = False, ""
        if entry.number == ALIGNING:  # park here, so a hold does not wait for hundreds of these
            await self._wait_at_gate(entry, lambda: not self._gate.closed)
        for pause_s in RETRY_PAUSES_S:
            outcome, never_sent = await self._send_when_admitted(entry, request, extra_headers)
            await self._reproduce_if_suspected(entry, outcome)
            if code_of(outcome) == recovery.SESSION_REPLACED and revision_of(outcome) is None:
                raise await self._run_again_in_new_session(entry, detail_of(outcome))
            if request.extensions.get(_IS_REPEAT) and code_of(outcome) == wire.REVISION_MISMATCH:
                raise await self._run_again_in_new_session(entry)
            if isinstance(outcome, Reply) or outcome.kind == UNSENDABLE:
                return outcome
            maybe_applied, kind = maybe_applied or not never_sent, outcome.kind
            # A restarted server would refuse any later call, but cannot tell that it had this one.
            is_first = not self._run.journal.revisions.get(entry.server)
            is_attached = entry.server in self._router.attached
            must_apply_once = maybe_applied and not (is_attached and KEY_HEADER in request.headers)
            if must_apply_once and is_first and entry.server in self._router.unsaved:
                raise await self._run_again_in_new_session(entry, "has lost a response")
            if must_apply_once and is_attached:
                request.headers[recovery.CUT_OFF] = "yes"
            if must_apply_once and not extra_headers:
                request.extensions[_IS_REPEAT] = self._run.journal.entry(entry.number).last_overlap
            if kind in _OPEN_FAILURES and not extra_headers:  # The transport has its own timeout.
                self.settle(entry, outcome)
                self._deliver(entry, outcome)
            if pause_s is not None:
                self._move(entry, RETRY)
                await asyncio.sleep(pause_s)
        await self._suspend_if_unreachable(entry)
        if maybe_applied:
            detail = (
                f"{entry.method} {entry.server}{entry.route} failed with {kind}, and it is "
                "unknown whether the server applied it."
            )
            raise self._run.cancel(wire.UNCERTAIN, detail)
        return outcome

    async def _reproduce_if_suspected(self, entry: Entry, outcome: Outcome) -> None:
        """Suspend the run if a tool says that this call may have killed its process."""
        message = dict(outcome.headers).get(ends.SUSPECT) if isinstance(outcome, Reply) else None
        can_run_again = not (self._run.journal.forks or entry.server in self._router.irreversible)
        if message and can_run_again and (judged := self._judged.get(entry.number)):
            judged.note_crash()
            error = ends.RunError(ends.CRASH, unquote(message))
            raise await reproduce_crash(self._run, self._router, judged.tries, error)

    async def _send_when_admitted(
        self, entry: Entry, request: httpx.Request, extra_headers: Mapping[str, str]
    ) -> tuple[Outcome, bool]:
        """Repeat a call, uncharged, while its environment is full.

        The server limits the tries, because only it sees whether other rollouts advance.
        """
        pause_s = ADMISSION_PAUSE_S / 8
        while True:
            outcome, never_sent = await self._send_when_ready(entry, request, extra_headers)
            code = code_of(outcome)
            if code not in (wire.NO_CAPACITY, wire.NEEDS_REPAIR):
                return outcome, never_sent
            if entry.number in self._stateless or revision_of(outcome) is not None:  # an app's own
                return outcome, never_sent
            if code == wire.NEEDS_REPAIR:
                detail = f"The environment {entry.server} starts no session. {detail_of(outcome)}"
                raise await self._run.suspend(wire.NEEDS_REPAIR, detail)
            self._move(entry, GATE)
            await asyncio.sleep(pause_s * random.uniform(0.5, 1.5))
            await self._wait_at_gate(entry, lambda: not self._gate.closed)
            pause_s = min(2 * pause_s, ADMISSION_PAUSE_S)

    async def _send_when_ready(
        self, entry: Entry, request: httpx.Request, extra_headers: Mapping[str, str]
    ) -> tuple[Outcome, bool]:
        """Send a call once its server can begin it. Also return whether it was never sent.

        That wait is not charged, and neither is a rebuild, whose requests have extra headers.
        """
        send = partial(self._send, entry, RESOURCE, request)
        if extra_headers or entry.number in self._stateless:
            outcome, _, never_sent = await send(extra_headers, is_charged=not extra_headers)
            if recovery.UNANSWERED in request.headers and call_errors.was_cut_off(outcome):
                request.headers[recovery.CUT_OFF] = "yes"  # for the next try
                self._retried_in_group += (entry.number,)
            return outcome, never_sent
        pause_s = MAX_JOIN_PAUSE_S / 256
        while True:
            for mode in ("yes", "wait"):
                headers = {recovery.MAY_DEFER: mode, **self._overlap_headers(entry, request)}
                outcome, _, never_sent = await send(headers, is_charged=mode == "yes")
                if code_of(outcome) != wire.PARKED or revision_of(outcome) is not None:
                    return outcome, never_sent
            if entry.server in self._parallel:
                await asyncio.sleep(pause_s)
                pause_s = min(2 * pause_s, MAX_JOIN_PAUSE_S)

    def _overlap_headers(self, entry: Entry, request: httpx.Request) -> dict[str, str]:
        if entry.server not in self._parallel:
            return {}
        journal = self._run.journal
        calls = map(journal.entry, self._parallel[entry.server])
        ids = (request_id(self._run.lineage, call) for call in calls)
        headers = {recovery.OPEN_CALLS: " ".join(ids)}
        if request.extensions.get(_IS_REPEAT):  # Only the session that has those calls may answer.
            headers[wire.EXPECT_REVISION] = recovery.NO_REVISION
        if self._run.saved_calls is not None and not journal.revisions.get(entry.server):
            headers[branching.BRANCH] = branching.ANEW
        return headers

    async def _deliver_timeout(
        self, entry: Entry, sending: asyncio.Task[Outcome], failure: Outcome
    ) -> None:
        """Give the loop its read timeout when that is due, unless the request ends first."""
        if (stream := self.streams.being_read(entry)) is not None and isinstance(failure, Failure):
            due = asyncio.create_task(self.close_session_stream(entry, stream.name, failure))
        else:
            due = asyncio.create_task(self._clock.until_due(entry.number))
        try:
            await asyncio.wait([due, sending], return_when=asyncio.FIRST_COMPLETED)
        finally:
            await _cancel(due)
        await self._gate.until(lambda: not self._gate.holds_replies)
        if stream is None and not sending.done():
            self.settle(entry, failure)
            self._deliver(entry, failure)


def _is_for_model(request: httpx.Request) -> bool:
    return other_hosts.is_model_call(request.url.path, request.content)


def outgoing_request(url: httpx.URL, request: httpx.Request, body: bytes) -> httpx.Request:
    """Return a copy of the request for `url`, with this body and headers to match."""
    # A loop may send its body in chunks, but here it is complete.
    headers = replace_headers(
        request.headers.raw, UNCOMPRESSED, without=(b"host", b"transfer-encoding")
    )
    return complete_request(request.method, url, headers, [body], request.extensions)
