"""The policy server, a proxy that forwards model calls, captures tokens and records each call."""

from __future__ import annotations

import asyncio
import contextlib
import math
import re
from collections.abc import (
    AsyncIterator,
    Awaitable,
    Callable,
    Iterable,
    Iterator,
    Mapping,
    Sequence,
)
from functools import partial
from pathlib import Path
from typing import Any
from urllib.parse import quote

import httpx
from attrs import evolve, field, frozen
from starlette.requests import Request
from starlette.responses import Response

from quiesce.fsm.ports.outcome import Refused
from quiesce.models.apis import UNKNOWN, api_of
from quiesce.models.apis.api import ModelApi
from quiesce.models.sampling import Parameters, Renamed, Sampling
from quiesce.models.trained_models import (
    MAX_NAME_CHARS,
    OTHER_MODEL,
    SENT_MODEL,
    ModelNames,
    TrainedModels,
)
from quiesce.participants.data_plane.log_sink import LogSink
from quiesce.participants.data_plane.plane import CaptureSink
from quiesce.participants.gym.protocol import recovery, weights, wire
from quiesce.participants.gym.protocol import work as work_reports
from quiesce.participants.gym.protocol.deltas import DeltaReceiver, TrackedDict
from quiesce.participants.gym.protocol.model_routes import generates, suits_any_replica
from quiesce.participants.gym.protocol.offload import offload_if
from quiesce.participants.gym.saved.chunked_records import Read
from quiesce.servers.hold.gate import GateView, ServerGate
from quiesce.servers.hold.part import Part, PartExport
from quiesce.servers.hold.recovery_cache import RecoveryCache
from quiesce.servers.hold.routes import ControlPlane, Route, inventory_route
from quiesce.servers.hold.settings import ServerSettings
from quiesce.servers.http import correction, limits
from quiesce.servers.http.asgi import (
    CallingRun,
    call_in,
    encoded,
    error_response,
    handle_errors,
    json_response,
    log_raised,
    number_in,
    parse_caller,
    read_body,
    serve_non_http,
    to_response,
)
from quiesce.servers.http.reply_cache import ReplyCache
from quiesce.servers.policy import ledger as ledgers
from quiesce.servers.policy.capture import CallVersions, Capture, StoreRow, reported_version
from quiesce.servers.policy.hidden_aborts import is_hidden_abort
from quiesce.servers.policy.ledger import CallLedger, LedgerCall
from quiesce.servers.policy.loop_request import CACHE_SALT, LoopRequest, read_request
from quiesce.servers.policy.model_servers import (
    Known,
    ModelServer,
    PauseRoutes,
    model_servers_at,
    routes_of,
)
from quiesce.servers.policy.model_time import TIMER, ModelTime, uncharged
from quiesce.servers.policy.options import TokenMode, Tokens
from quiesce.servers.policy.prompt_ids import PromptParser
from quiesce.servers.policy.replicas import ModelReplicas
from quiesce.servers.policy.reply_stream import ReplyStream
from quiesce.servers.policy.response_parser import ModelReply
from quiesce.servers.policy.sampler import Sampler
from quiesce.servers.policy.token_log import TokenLog
from quiesce.servers.policy.tokens.generation import (
    NOT_SERVED,
    CallAttempt,
    OutdatedWeights,
    TokenGenerator,
    TokenReply,
)
from quiesce.servers.policy.trial_lease import TrialLease
from quiesce.servers.policy.updates import Freezer, Updates
from quiesce.servers.policy.upstream import TRIES, Upstream
from quiesce.util.json_values import mapping
from quiesce.util.logs import logger
from quiesce.util.parsing import check_choice
from quiesce.util.reply import Reply, body_digest, call_id, reply_headers

log = logger("quiesce.gym.policy")

NEW_CALL = "It is scored again, but has made a new model call, with the body {:.8}."
_REPEATED_FAILURES = (wire.GENERATION_ABORTED, wire.GENERATION_FAILED, wire.REPLY_INCOMPLETE)

LONG_REQUEST_BYTES = 8 * limits.MIB  # Parsing this much takes a few ms; more goes to a thread.


@frozen(kw_only=True, repr=False)
class PolicySettings(ServerSettings):
    """The arguments of `PolicyServer`, and the settings that only a job chooses.

    Attributes:
        log: The job's row log, for the tokens that calls need in order to continue (F14.14).
        refuses_turns: Whether to generate no turns, because rollouts are only scored again.
    """

    upstream: str | Sequence[str]
    sink: CaptureSink
    policy_version: int = 0
    tokens: Tokens = "wanted"
    token_mode: TokenMode = "off"
    pause_routes: Known | PauseRoutes | None = None
    model_servers: Sequence[str] = ()
    reset_cache: bool = True
    versioned_fields: Mapping[str, str] | None = None
    keep_fields: Iterable[str] = ()
    trained_models: ModelNames = None
    sampling: Sampling | None = None
    model_name: str | None = None
    check_logprobs: bool = False
    inner: httpx.AsyncBaseTransport | None = None

    log: LogSink | None = None
    refuses_turns: bool = field(default=False, alias="_refuses_turns")


class PolicyServerCore(Part[CallLedger]):
    """Forwards model calls and captures their tokens. `PolicyServer` is its public front."""

    kind: wire.Kind = "policy"

    def __init__(self, settings: PolicySettings) -> None:
        check_choice("tokens", settings.tokens, Tokens)
        check_choice("token_mode", settings.token_mode, TokenMode)
        self.name = settings.name
        self._trained = TrainedModels.of(settings.trained_models)
        self._refuses_turns = settings.refuses_turns
        self._sampler = Sampler(
            settings.name, settings.sampling, check_logprobs=settings.check_logprobs
        )
        self._renaming = {"model": settings.model_name} if settings.model_name else {}
        self._capture = Capture(
            settings.name, settings.sink, tokens=settings.tokens, keep_fields=settings.keep_fields
        )
        self._generator = TokenGenerator(
            settings.name,
            settings.token_mode,
            self._capture.counts,
            settings.versioned_fields or (),
        )
        self._abortable_calls = dict[asyncio.Timeout, None]()  # in order
        urls: Sequence[Any] = (
            settings.upstream
            if isinstance(settings.upstream, list | tuple)
            else [settings.upstream]
        )
        upstreams = [
            Upstream(url, adds_fields=settings.tokens != "given", inner=settings.inner)
            for url in urls or [""]
        ]
        self._upstream = upstreams[0]
        self._ledgers = TrackedDict[CallLedger]()
        self._staged = {}
        # Calls in flight, in order, so that a drain need not scan all ledgers.
        self._in_flight: dict[LedgerCall, None] = {}
        self._model_time = ModelTime(lambda: bool(self._in_flight))
        self._oldest_incarnation = 0
        self._received = DeltaReceiver()
        self._part = ledgers.LedgerPart(
            self._ledgers, self._received.lists["continuations"], self._capture.counts
        )
        self.gate = ServerGate(self, settings)
        self._token_log = TokenLog(settings.log, self._ledgers, self.gate) if settings.log else None
        self._reply_cache = ReplyCache()
        routes = routes_of(settings.pause_routes)
        servers = model_servers_at(settings.model_servers, self._upstream.client, routes)
        replicas = {one: model_servers_at((), one.client, routes)[0] for one in upstreams[1:]}
        # With `model_servers`, the upstreams are routers, which cannot be paused.
        self._freezer = Freezer(
            self.gate,
            servers,
            routes,
            [] if settings.model_servers else [*replicas.values()],
            self._model_time.set_frozen,
        )
        self._trial_lease = TrialLease()
        self._updates = Updates(
            self.gate,
            servers,
            settings.policy_version,
            settings.versioned_fields or {},
            reset_cache=settings.reset_cache,
        )
        workers = servers if settings.model_servers else []
        on_first_use = partial(self._on_first_use, replicas)
        self._replicas = ModelReplicas(upstreams, workers, on_first_use)
        self.gate.on_weights = self._follow_weights
        self._recovery_cache = RecoveryCache[CallLedger](
            self.gate, self._on_recall, lambda _, saved: saved.tokens
        )
        self.app = ControlPlane(
            self._serve, self.gate, self.capabilities, settings.token, self._routes()
        )

    def _on_first_use(self, replicas: Mapping[Upstream, ModelServer], upstream: Upstream) -> None:
        """Include a replica in later weight updates, because calls are about to move to it."""
        self._updates.add_servers([replicas[upstream]])
        self._freezer.mark_used(replicas[upstream])

    def _routes(self) -> dict[str, Route]:
        """Return the control routes that a policy server adds or replaces."""
        routes = {
            recovery.RECALL: self._recovery_cache.route,
            recovery.LINKS: Route(
                recovery.CheckLinks, self._check_links, response_type=recovery.Links
            ),
            recovery.INVENTORY: inventory_route(self._inventory),
            f"{wire.CHECKPOINT}/resume": Route(wire.Release, self._freezer.resume),
            weights.FREEZE: Route(wire.Control, self._freezer.freeze),
            weights.ABORT_GENERATIONS: Route(wire.Control, self._abort_generations),
            weights.BEFORE_UPDATE: Route(weights.BeforeUpdate, self._before_update),
            weights.AFTER_UPDATE: Route(wire.Control, self._after_update),
            weights.CHECK_MODELS: Route(
                weights.CheckModels, self._replicas.check, response_type=weights.ModelsReport
            ),
            weights.POLICY_VERSION: Route(weights.NewWeights, self._new_weights),
            f"{wire.CHECKPOINT}/status": Route(wire.Control, self._status),
            wire.RETIRE: Route(wire.Retire, self._retire, limits.LISTS_BYTES),
        }
        if self._token_log is not None:
            receive = self._token_log.receive
            routes[recovery.LOGGED] = Route(recovery.Logged, receive, limits.STATE_BYTES)
        return routes

    @property
    def policy_version(self) -> int:
        """The version of the weights that the model servers have, or -1 if it is unknown."""
        return self._updates.version

    @policy_version.setter
    def policy_version(self, version: int) -> None:
        self._updates.version = version
        self._replicas.note_push()

    def capabilities(self) -> wire.Capabilities:
        """Describe this server to the trainer: its kind, name and how it is saved."""
        return self.gate.capabilities("export", "per_session")

    async def sync_log(self, _: recovery.SyncLog) -> wire.Report:
        """Log all tokens that this server has received so far, and report their counts."""
        if self._token_log is not None:
            await self._token_log.write_all()
        return wire.Report("", counts=dict(self._capture.counts))

    async def aclose(self) -> None:
        """Close the connections to the upstream."""
        if self._token_log is not None:
            self._token_log.close()
        self._freezer.close()
        self._replicas.close()
        for upstream in self._replicas.upstreams:
            await upstream.client.aclose()

    async def _serve(self, scope: Any, receive: Any, send: Any) -> None:
        """Handle an ASGI request: a rollout's model call, its cancellation, or any other."""
        if scope["type"] != "http":
            await serve_non_http(scope, receive, send, self.aclose)
            return
        request = Request(scope, receive)
        numbered = request.method == "POST" or wire.CALL in request.headers
        if scope["path"] == wire.ABANDON:
            work = self._abandon(request)
        elif scope["path"] == wire.TAKE:
            work = self._take(request)
        elif scope["path"] == wire.REST:
            work = self._serve_rest(request)
        elif scope["path"] == work_reports.ROUTE:
            work = self._report_work(request)
        elif scope["path"] == wire.TRIAL:
            work = self._trial_lease.serve(request)
        elif scope["path"] == wire.IMAGES:
            work = self._omitted_images(request)
        elif numbered and wire.ROLLOUT in request.headers:
            work = self._serve_rollout_call(request)
        else:
            # An unidentified caller may be a tool that needs the model to finish a turn. Its call
            # is in no snapshot, so no hold delays it (H7).
            work = self._serve_other_call(request)
        response = await handle_errors(work)
        await response(scope, receive, send)

    async def _serve_other_call(self, request: Request) -> Response:
        """Forward a request to a model server without recording it or capturing tokens."""
        body, upstreams = await read_body(request, limits.CALL_BYTES), self._replicas.upstreams
        can_move = suits_any_replica(request.scope)
        moves_left = len(upstreams) - 1 if can_move else 0
        # A probe is about the model server that has failed a rollout's call.
        probed = self._ledgers.entries.get(request.headers.get(wire.PROBE, ""))
        is_turn = wire.PROBE in request.headers and wire.SAMPLING in request.headers
        while True:
            if probed is not None:
                replica = self._replicas.choose(request.headers[wire.PROBE], probed.replica)
            else:
                replica = self._replicas.choose_without_rollout() if can_move else 0
            if is_turn:
                sent = await self._like_a_turn(request, body, upstreams[replica])
            else:
                sent = await self._salted(request, body)
            try:
                return await upstreams[replica].forward(request, sent)
            except Refused as refusal:
                has_others = refusal.code == wire.UNREACHABLE and self._replicas.mark_lost(replica)
                if not (has_others and moves_left):
                    raise
                moves_left -= 1

    async def _salted(self, request: Request, body: bytes) -> bytes:
        """Return the body with the cache salt, so that a judge reads no cache of older weights."""
        path = request.scope["path"]
        salt = self._updates.cache_salt()
        if salt is None or not generates(request.scope) or api_of(path) is UNKNOWN:
            return body
        reading = partial(read_request, path, body, PromptParser(), {CACHE_SALT: salt})
        return (await offload_if(len(body) > LONG_REQUEST_BYTES, reading)).body

    async def _like_a_turn(self, request: Request, body: bytes, upstream: Upstream) -> bytes:
        """Return a probe's body with the sampling and the model name that a turn gets."""
        sampling = self._sampler.parameters_for(request.headers)
        reading = partial(
            read_request,
            request.scope["path"],
            body,
            PromptParser(),
            self._overrides(),
            trained=self._trained,
            sampling=sampling,
            renamed_for=partial(self._sampler.names[upstream].renamed, sampling),
        )
        return (await offload_if(len(body) > LONG_REQUEST_BYTES, reading)).body

    # -- calls from agent servers --------------------------------------------------------------

    async def _serve_rollout_call(self, request: Request) -> Response:
        """Serve a rollout's model call. A repeat gets the reply of the original call."""
        caller, number = parse_caller(request.headers), call_in(request.headers, wire.CALL)
        after = call_in(request.headers, wire.AFTER)
        if number is None:
            raise Refused(wire.BAD_REQUEST, f"header {wire.CALL} is missing")
        body = await read_body(request, limits.CALL_BYTES)
        self.gate.receive_weights(request.headers.get(weights.HEADER))
        ledger, gate = self._ledger_for(caller), self.gate.seen_by(caller.during_pause)
        call = ledger.calls.get(number)
        digest = _digest_of(request, body, call)
        if call is not None and call.task is None and not caller.recovering:
            # Of two parallel calls, the saved run may have received only the later one (H5).
            is_earlier_runs = not call.row.startswith(f"{caller.capture_key}/")
            if (
                is_earlier_runs
                and call.digest == digest
                and (after or 0) < number < max(ledger.calls)
            ):
                call = None
        if call is not None and caller.recovering and (call.task is None or call.digest != digest):
            ledger.run = caller.run
            # A recovered run gets the cached reply (L4).
            if cached := self._reply_cache.get(caller.rollout_id, call.row, digest):
                self._check_repeat(gate, call, number, digest)
                return _response_to(request, cached, call)
            call = None  # the history has diverged, or the reply is no longer cached
        if call is not None:
            self._check_repeat(gate, call, number, digest)
        else:
            if gate.closed:
                raise self._parked_error()
            self._add_previous_turn(caller, ledger, after, request.headers.get(wire.ROW, ""))
            call = self._begin(caller, ledger, number, digest, after)
            if wire.RESENT in request.headers:
                ledger.tokens.interrupted.add(number)
            call.stream.correctable = correction.HEADER in request.headers
            call.stream.is_live = request.headers.get(correction.HEADER) == correction.LIVE
            call.timer = self._model_time.new_timer()
            work = self._run_call(caller, ledger, call, request, body)
            call.task = asyncio.create_task(work)
            self._in_flight[call] = None
            call.task.add_done_callback(partial(self._on_call_ended, call))
        ledger.run = caller.run
        if call.task is None:
            raise Refused(
                wire.CONFLICT,
                f"{call_id(number)} was already answered, and its reply is no longer cached.",
            )
        with self._recovery_cache.serving_call():
            await call.stream.opened()
            if (head := call.stream.head) is None:  # not streamed
                return _response_to(request, await _await_reply(call.task), call)
        pieces = _pieces(call, gate, request)
        head = evolve(head, headers=(*head.headers, *call.stream.live_headers))
        return _StreamedResponse(call.stream, _with_row(head, call), pieces)

    async def _report_work(self, request: Request) -> Response:
        """Report how long the model has worked on a call, before a time limit ends it."""
        ledger = self._ledgers.entries.get(request.headers.get(wire.ROLLOUT, ""))
        number = call_in(request.headers, work_reports.HEADER)
        call = ledger.calls.get(number) if ledger and number else None
        report = call.work_report() if call else work_reports.encode(0.0, 0.0)
        return Response(status_code=httpx.codes.NO_CONTENT, headers={work_reports.HEADER: report})

    async def _omitted_images(self, request: Request) -> Response:
        """Return the images that a rollout's rows omit, for a worker that has lost its journal."""
        ledger = self._ledgers.entries.get(request.headers.get(wire.ROLLOUT, ""))
        return json_response(ledger.omitted_images if ledger else {})

    def _on_call_ended(self, call: LedgerCall, task: asyncio.Task[Reply]) -> None:
        """Stop counting a call as in flight, and wake a save that may be waiting for it."""
        del self._in_flight[call]
        self.gate.wake_drain()
        if not task.cancelled():
            task.exception()  # mark it as retrieved, since the caller may be gone

    def _ledger_for(self, caller: CallingRun) -> CallLedger:
        """Return the calling rollout's list of model calls, or an empty one if it starts afresh.

        Raises Refused(stale_attempt) if the caller's run has been superseded.
        """
        ledger = self._ledgers.entries.get(caller.rollout_id)
        stale = caller.run.incarnation < self._oldest_incarnation
        if stale or (ledger and caller.is_stale(ledger.run, ledger.lineage)):
            raise Refused(
                wire.STALE_ATTEMPT,
                f"{caller.rollout_id}: run {caller.run} is over, "
                "because a newer run or a restore has replaced it",
            )
        if ledger is None or caller.has_newer_history(ledger.run, ledger.lineage):
            return CallLedger(caller.run, caller.lineage)
        return ledger

    def _check_repeat(self, gate: GateView, call: LedgerCall, number: int, digest: str) -> None:
        """Raise Refused if a retry's body differs from the original's, or a pause blocks replies.

        `call` is the original, and `digest` is the hash of the retry.
        """
        if call.digest != digest:
            raise Refused(
                wire.CONFLICT,
                f"{call_id(number)} was sent before with another body. A retry must not change it.",
            )
        if gate.holds_replies:
            raise self._parked_error()

    def _add_previous_turn(
        self, caller: CallingRun, ledger: CallLedger, after: int | None, row: str
    ) -> None:
        """Record the caller's previous model call, if another policy server has served it (L10).

        `after` is that call's number, and `row` is the key under which its tokens are stored.
        """
        if after is not None and after not in ledger.calls:
            own = rf"{re.escape(caller.rollout_id)}(-a[0-9]+)?/{call_id(after)}"
            if re.fullmatch(own, row):
                ledger.add_finished(after, row)

    def _begin(
        self, caller: CallingRun, ledger: CallLedger, number: int, digest: str, after: int | None
    ) -> LedgerCall:
        """Add model call `number`, whose request hashes to `digest`, to the rollout's ledger.

        `after` is the number of the previous call. Raises Refused if the ledger lacks that call.
        """
        self._freezer.recover()
        older = self._ledgers.entries.get(caller.rollout_id)
        if older is not None and older is not ledger:
            older.close()
        recalled = self._recovery_cache.by_rollout.pop(caller.rollout_id, None)
        if recalled is not None and older is None and recalled.lineage == caller.lineage:
            ledger.tokens = recalled.tokens  # They were saved by a policy server that is lost.
        if self._token_log is not None:
            self._token_log.adopt(caller.rollout_id, ledger)
        if after is not None:
            if after not in ledger.calls:
                detail = (
                    f"This policy server has no record of {call_id(after)} of "
                    f"{caller.rollout_id}. It may have restarted."
                )
                raise Refused(wire.LINEAGE_LOST, detail)
            ledger.forget_replies(after)
        call = LedgerCall(digest, f"{caller.capture_key}/{call_id(number)}")
        ledger.begin(number, call)
        self._ledgers.put(caller.rollout_id, ledger)
        self.gate.touch()
        return call

    def _parked_error(self) -> Refused:
        """Return the error that tells a caller to send its call again after the pause."""
        return Refused(
            wire.PARKED,
            f"The policy server {self.name!r} is paused ({self.gate.phase}). Send the call again.",
        )

    async def _run_call(
        self,
        caller: CallingRun,
        ledger: CallLedger,
        call: LedgerCall,
        request: Request,
        body: bytes,
    ) -> Reply:
        """Run one model call. Its tokens are stored before the caller sees the reply's end."""
        TIMER.set(call.timer)
        try:
            reply = await self._reply_or_error(
                call, self._generate_and_capture(caller, ledger, call, request, body)
            )
            if (wire.ROW, call.row) in reply.headers:
                ledger.record(call)
                self._ledgers.mark_dirty(caller.rollout_id)
                self._reply_cache.put(caller.rollout_id, call.row, call.digest, reply)
            call.stream.finish(reply, (wire.ROW, call.row))
            return reply
        finally:
            call.stream.end(broken=True)
            if call.waiting_for:  # not recorded, so a repeat goes to the model again
                ledger.drop(call)
            self.gate.wake_drain()

    async def _reply_or_error(self, call: LedgerCall, work: Awaitable[Reply]) -> Reply:
        """Await a call's reply, and turn any exception into an error reply."""
        try:
            return await work
        except Refused as refusal:
            if refusal.code in _REPEATED_FAILURES:
                self._count_failure(call, refusal)
            return _error_reply(refusal)
        except Exception as error:  # noqa: BLE001  sink and transport may be user code
            # A dropped connection would make the agent server retry 60 times, so send an error.
            log_raised(log, f"the model call {call.row}", error)
            why = f"{call.row} raised {type(error).__name__}: see the log of {self.name}"
            return _error_reply(Refused(wire.IO_ERROR, why))

    def _count_failure(self, call: LedgerCall, refusal: Refused) -> None:
        """Count a failed or aborted generation, and log the first of each kind."""
        if not self._capture.counts[refusal.code]:
            log.warning(
                "%s: %s (%s). Such calls are repeated, and counted as %s.",
                self.name, refusal.detail, call.row, refusal.code,
            )  # fmt: skip
        self._capture.counts[refusal.code] += 1

    async def _generate_and_capture(
        self,
        caller: CallingRun,
        ledger: CallLedger,
        call: LedgerCall,
        request: Request,
        body: bytes,
    ) -> Reply:
        """Get the model's reply, and store its tokens in a row that a header names (W35)."""
        gate, version = self.gate.seen_by(caller.during_pause), self._updates.current()
        after, after_row = call_in(request.headers, wire.AFTER), request.headers.get(wire.ROW, "")
        is_turn = generates(request.scope)
        sampling = self._sampler.parameters_for(request.headers)
        overrides = self._overrides() if is_turn else {}

        async def read(
            parameters: Parameters, renamed_for: Callable[[ModelApi, str], Renamed]
        ) -> LoopRequest:
            reading = partial(
                read_request,
                request.scope["path"] if is_turn else "",
                body,
                ledger.prompts.parser,
                overrides,
                ledger.images_up_to(after, after_row),
                trained=self._trained,
                sampling=parameters,
                renamed_for=renamed_for,
                image_ids=ledger.prompts.image_ids,
                omits_images=wire.HOLDS_IMAGES in request.headers,
            )
            return await offload_if(len(body) > LONG_REQUEST_BYTES, reading)

        async with self._abortable() if is_turn else contextlib.nullcontext():
            # The rollout usually stays on its server, and then its request is read only once.
            names = self._sampler.names[self._replicas.upstreams[ledger.replica]]
            loop_request = await read(sampling, partial(names.renamed, sampling))
            if self._refuses_turns and is_turn and loop_request.is_trained:
                raise Refused(wire.NOT_RECORDED, NEW_CALL.format(body_digest(body)))
            replica = self._choose_replica(caller, ledger)
            first_label = self._label(loop_request, replica, version)
            upstream = self._replicas.upstreams[replica]
            loop_request, model_reply = await self._sampler.names[upstream].generate(
                loop_request,
                sampling,
                open_route=partial(upstream.open_route, request),
                probe=partial(self._probe, caller, upstream, request),
                respell=lambda parameters, renamed: read(parameters, lambda *_: renamed),
                generate=partial(
                    self._generate, caller, ledger, call, request, replica=replica, version=version
                ),
            )
            server = self._sampler.known_of(upstream)
        model_reply = await self._as_taken(ledger, call, model_reply, gate)
        if isinstance(model_reply, TokenReply):
            row: Mapping[str, Any] = {
                **self._capture.row_of_tokens(loop_request, model_reply.reply, model_reply.output),
                **model_reply.columns,
            }
            is_regenerated = model_reply.is_regenerated
        elif is_turn or (request.method == "POST" and mapping(model_reply.data).get("choices")):
            model_reply.check_finished()
            is_regenerated = call_in(request.headers, wire.CALL) in ledger.tokens.interrupted
            if not loop_request.is_trained:
                return _with_other_model(model_reply.for_the_caller(), loop_request.model)
            if not model_reply.succeeded or model_reply.is_unread:
                return model_reply.for_the_caller()
            version = self._label(loop_request, replica, first_label)
            row = await self._capture.row(loop_request, model_reply, CallVersions(version, version))
            self._capture.check_complete(upstream.name, model_reply, row)
            self._capture.check(request.scope["path"], model_reply, row)
        else:
            return model_reply.reply
        await gate.until(lambda: not gate.holds_replies)
        call.waiting_for = "row"
        # Only now is it known whether a pause that this call overlapped has changed the weights.
        last = call.last_version if is_turn else None
        last = self._updates.current() if last is None else last
        if isinstance(model_reply, ModelReply) and last != version:
            row = await self._capture.row(loop_request, model_reply, CallVersions(version, last))
        columns = self._sampler.columns(loop_request, sampling, server)
        row = {"incarnation": caller.run.incarnation, **row, **columns}
        if self._renaming:
            row[SENT_MODEL] = self._renaming["model"]
        store: StoreRow = partial(ledger.prompts.store, previous=after_row)
        if self._token_log is not None and isinstance(model_reply, TokenReply):
            store = self._token_log.writing_before(store, caller.rollout_id)
        await self._capture.put(call.row, row, store)
        ledger.omitted_images |= loop_request.omitted_images
        call.image_ids = frozenset(row["image_ids"].split())
        reply = _with_row(model_reply.reply, call)
        if is_regenerated:
            return evolve(reply, headers=(*reply.headers, (wire.SAMPLED_AGAIN, "yes")))
        return reply

    async def _as_taken(
        self, ledger: CallLedger, call: LedgerCall, reply: ModelReply | TokenReply, gate: GateView
    ) -> ModelReply | TokenReply:
        """Wait until the agent has read or closed a live stream, and return what it has taken."""
        if reply.cut is None:
            return reply
        if isinstance(reply, ModelReply):
            if not reply.succeeded:
                return reply
            reply.check_finished()
        if call.last_version is None and not gate.holds_replies:
            call.last_version = self._updates.current()
        call.waiting_for = "reader"
        if call.stream.taken_bytes is None:
            ledger.with_rest = (call, *ledger.with_rest)
        self.gate.wake_drain()
        taken_bytes = await call.stream.until_taken()
        call.waiting_for = "upstream"
        if isinstance(reply, ModelReply):
            return reply.cut(taken_bytes)
        return await reply.cut(taken_bytes)

    async def _probe(
        self, caller: CallingRun, upstream: Upstream, request: Request, body: bytes
    ) -> int:
        is_evaluating = self.gate.is_held_by(caller.during_pause)
        async with self._freezer.thawed() if is_evaluating else contextlib.nullcontext():
            return await upstream.probe(request, body)

    def _overrides(self) -> dict[str, str]:
        return self._renaming | self._updates.versioned_fields()

    def _choose_replica(self, caller: CallingRun, ledger: CallLedger) -> int:
        if self.gate.is_held_by(caller.during_pause) and self._freezer.is_freezing():
            return 0  # Only this server's own model server is kept thawed for an evaluation.
        ledger.replica = self._replicas.choose(caller.rollout_id, ledger.replica)
        return ledger.replica

    def _label(self, request: LoopRequest, replica: int, version: int) -> int:
        """Return `version`, unless the model server or the requested model may be outdated."""
        if not self._replicas.agrees(replica):
            return weights.UNKNOWN_VERSION
        is_outdated = self._updates.is_superseded(str((request.options or {}).get("model")))
        return weights.UNKNOWN_VERSION if is_outdated else version

    @contextlib.asynccontextmanager
    async def _abortable(self) -> AsyncIterator[None]:
        """Let `_abort_generations` interrupt the block, and have its call sent again."""
        try:
            async with asyncio.timeout(None) as scope:
                self._abortable_calls[scope] = None
                yield
        except TimeoutError:
            if not scope.expired():
                raise
            raise self._parked_error() from None
        finally:
            del self._abortable_calls[scope]

    async def _generate(
        self,
        caller: CallingRun,
        ledger: CallLedger,
        call: LedgerCall,
        request: Request,
        loop_request: LoopRequest,
        *,
        replica: int,
        version: int,
    ) -> ModelReply | TokenReply:
        """Send a call to the rollout's model server, and return the reply.

        `version` is the weight version when the call began. If that has changed before a try, or an
        update is in progress, raise Refused so that the caller sends the call again.
        """
        gate, number = self.gate.seen_by(caller.during_pause), call_in(request.headers, wire.CALL)
        timer = call.timer
        assert number is not None
        assert timer is not None
        evaluating = self.gate.is_held_by(caller.during_pause)

        def before_send() -> None:
            """Have the caller resend, rather than retry during or after an update."""
            updating = gate.drained and gate.weights is not None and gate.weights.paused
            if updating or self._updates.current() != version:
                raise Refused(wire.PARKED, "the weights are being updated: send the call again")
            timer.restart()

        def is_unfrozen() -> bool:
            return not (gate.closed and self._freezer.is_freezing())

        async def until_unfrozen() -> None:
            if not is_unfrozen():
                with uncharged():
                    await gate.until(is_unfrozen)

        async def until_tokens_known() -> None:
            if self._token_log is not None:
                await self._token_log.until_received()

        def on_change() -> None:
            self._ledgers.mark_dirty(caller.rollout_id)
            if self._token_log is not None:
                self._token_log.note_change(caller.rollout_id)

        def is_outdated(reported: str) -> bool:
            if reported and self._updates.current() == version != weights.UNKNOWN_VERSION:
                self._replicas.record_report(replica, reported, version)
            return self._replicas.is_outdated(replica)

        attempt = CallAttempt(
            request=request, loop_request=loop_request, upstream=self._replicas.upstreams[replica],
            stream=call.stream, tokens=ledger.tokens, number=number,
            incarnation=caller.run.incarnation, row=call.row, before_send=before_send,
            version=lambda: self._label(loop_request, replica, self._updates.current()),
            is_outdated=is_outdated, until_unfrozen=until_unfrozen, timer=timer,
            until_tokens_known=until_tokens_known, on_change=on_change,
        )  # fmt: skip
        try:
            async with contextlib.AsyncExitStack() as stack:
                if evaluating:
                    await stack.enter_async_context(self._freezer.thawed())
                if loop_request.is_trained and generates(request.scope):
                    probing = self._sampler.probing(attempt.upstream, attempt.send)
                    await stack.enter_async_context(probing)
                timer.run_if(True)
                try:
                    if not loop_request.is_trained:
                        return await self._forward(attempt, ledger, call)
                    reply = await self._generator.generate(attempt)
                    return reply or await self._forward(attempt, ledger, call)
                finally:
                    timer.run_if(False)
        except Refused as refusal:
            if refusal.code != wire.UNREACHABLE:
                raise
            self._sampler.forget(attempt.upstream)
            may_continue = generates(request.scope) and (
                self._generator.is_on or attempt.has_prefix
            )
            if self._replicas.mark_lost(replica) or may_continue:
                # The agent server repeats an aborted call, so it keeps its number and its tokens.
                raise Refused(wire.GENERATION_ABORTED, refusal.detail) from refusal
            raise

    async def _forward(
        self, attempt: CallAttempt, ledger: CallLedger, call: LedgerCall
    ) -> ModelReply:
        """Forward a call to the model server on the agent's own path, without token mode."""
        stream = call.stream
        if self._capture.required and not stream.correctable:
            # Do not stream to the caller, because the reply may still be refused.
            stream = ReplyStream(correctable=True)
        try:
            model_reply = await attempt.upstream.generate(
                attempt.request,
                attempt.loop_request,
                stream,
                attempt.before_send,
                attempt.note_interruption,
            )
        except asyncio.CancelledError:
            if call.last_version is not None:
                attempt.note_interruption()
                self._generator.count_regeneration(0, NOT_SERVED)
            raise
        except Refused as refusal:
            if refusal.code == wire.UNREACHABLE and stream.has_live_sample:
                # The next try is a new call, so that its agent reads that sample live too.
                ledger.lost_streams[attempt.number] += 1
                if ledger.lost_streams[attempt.number] % TRIES:
                    raise Refused(wire.GENERATION_ABORTED, refusal.detail) from refusal
            raise
        is_turn = attempt.loop_request.is_trained and generates(attempt.request.scope)
        if is_turn and model_reply.succeeded:
            reported = await offload_if(model_reply.is_long, partial(reported_version, model_reply))
            if attempt.is_outdated(reported):
                attempt.note_interruption()
                raise OutdatedWeights(attempt.upstream.name)
        if await is_hidden_abort(model_reply, attempt.send, self._is_model_paused):
            attempt.note_interruption()
            raise Refused(wire.GENERATION_ABORTED, "a paused model server ended the generation")
        if attempt.faults and self._generator.is_on and model_reply.lacks_token_ids:
            attempt.note_interruption()  # A fault must not cost the call its tokens.
            why = f"{attempt.upstream.name} failed at {attempt.faults[-1]}"
            raise Refused(wire.GENERATION_FAILED, why)
        return model_reply

    async def _is_model_paused(self, is_vllm: bool) -> bool:
        """Return whether any model server that calls go to is known to be paused."""
        if await self._freezer.is_paused(is_vllm=is_vllm):
            return True
        return await self._updates.is_replacement_paused(is_vllm=is_vllm)

    async def _abandon(self, request: Request) -> Response:
        """Cancel the generation of a call for which its caller no longer waits (W54)."""
        caller, number = parse_caller(request.headers), call_in(request.headers, wire.CALL)
        ledger = self._ledgers.entries.get(caller.rollout_id)
        if ledger is not None and number is not None and ledger.run == caller.run:
            ledger.abandon(number)
        return Response(status_code=httpx.codes.NO_CONTENT)

    async def _take(self, request: Request) -> Response:
        """Note how much of a live stream the agent has taken (W14)."""
        caller, number = parse_caller(request.headers), call_in(request.headers, wire.CALL)
        ledger = self._ledgers.entries.get(caller.rollout_id)
        if ledger is not None and ledger.run == caller.run and number in ledger.calls:
            taken_bytes = number_in(request.headers, correction.TAKEN)
            ledger.calls[number].stream.take(math.inf if taken_bytes is None else taken_bytes)
        return Response(status_code=httpx.codes.NO_CONTENT)

    async def _serve_rest(self, request: Request) -> Response:
        """Send what follows the first part of a live stream, once its row is written (W14)."""
        caller, row = parse_caller(request.headers), request.headers.get(wire.ROW, "")
        ledger = self._ledgers.entries.get(caller.rollout_id)
        if ledger is None or (call := ledger.take_with_rest(row)) is None:
            raise Refused(wire.CONFLICT, f"The stream of {row} is no longer known.")
        pieces = _pieces(call, self.gate.seen_by(caller.during_pause), request, is_rest=True)
        return _StreamedResponse(call.stream, Reply(httpx.codes.OK, (), b""), pieces)

    # -- the trainer's messages ----------------------------------------------------------------

    def _follow_weights(
        self, before: weights.WeightsState | None, now: weights.WeightsState
    ) -> None:
        """Adopt the trainer's weight version, and resume model servers that were left paused."""
        self._updates.follow(before, now)
        self._replicas.follow(now)
        self._freezer.recover()

    async def _before_update(self, message: weights.BeforeUpdate) -> wire.Report:
        """Before a weight update, note which model servers are up, and which models they serve.

        With `message.wait_for_tools`, first wait a limited time for tools' own model calls to end.
        """
        if message.wait_for_tools:
            try:
                async with asyncio.timeout(message.timeout_s / 2):
                    upstreams = self._replicas.upstreams
                    await asyncio.gather(*(one.until_outside_calls_end() for one in upstreams))
            except TimeoutError:
                log.warning(
                    "%s: the weight update begins although tools are still calling the model. "
                    "Those calls may be interrupted, or use the new weights.",
                    self.name,
                )
        await asyncio.gather(self._updates.before_update(), self._replicas.before_update())
        return self.gate.status()

    async def _after_update(self, message: wire.Control) -> wire.Report:
        """Reset the prefix caches. That of an outdated server can wait for its next update."""
        await self._updates.after_update(message, self._replicas.outdated_names())
        return self.gate.status()

    async def _abort_generations(self, message: wire.Control) -> wire.Report:
        """Close the requests of all generations, which makes model servers abort them."""
        self._freezer.check_held(message, "abort the generations")
        for call in self._in_flight:
            if call.last_version is None:
                call.last_version = self._updates.current()
        scopes = list(self._abortable_calls)
        for scope in scopes:
            if scope.when() is None:
                scope.reschedule(0.0)
        while self._abortable_calls.keys() & scopes:  # noqa: ASYNC110
            await asyncio.sleep(0.001)
        return self.gate.status()

    async def _status(self, message: wire.Control) -> wire.Report:
        """Report the pause state, with the counts of token rows and failed generations."""
        report = await self.gate.report_status(message)
        return evolve(report, counts=report.counts | dict(self._capture.counts))

    async def _new_weights(self, message: weights.NewWeights) -> wire.Report:
        """Adopt the weight version that the trainer reports after an update (U8).

        The message counts even if the update's pause has ended, because the weights have changed.
        """
        current, fence = self.gate.fence or message.fence, message.fence
        if current.root != fence.root or current > fence:
            raise Refused(
                wire.STALE_FENCE,
                f"{message.label} was superseded by another job, or by a newer save, pause or "
                f"restore ({current}).",
            )
        self._updates.version = message.policy_version
        if message.policy_version != weights.UNKNOWN_VERSION:
            await self._replicas.confirm_update()
        return self.gate.status()

    async def _retire(self, message: wire.Retire) -> wire.Report:
        """Drop the recorded calls of the message's rollouts, once no pause is in force."""
        await self.gate.until_open()
        for rollout_id in message.rollouts:
            if self._token_log is not None:
                self._token_log.forget(rollout_id)
            ledger = self._ledgers.entries.get(rollout_id)
            if ledger is not None and ledger.run.incarnation <= message.incarnation:
                self._forget(rollout_id)
        return self.gate.status()

    async def _inventory(self, incarnation: int) -> list[str]:
        """Return the ids of the known rollouts, up to trainer start number `incarnation`."""
        ledgers = self._ledgers.entries.items()
        return [name for name, ledger in ledgers if ledger.run.incarnation <= incarnation]

    async def _check_links(self, message: recovery.CheckLinks) -> recovery.Links:
        """Answer a health check: report whether the store for captured tokens is unreachable.

        The store counts as unreachable if writes are pending and none succeeds within the timeout.
        """
        is_stuck = await self._capture.is_stuck(message.timeout_s)
        return recovery.Links((recovery.DATA_PLANE,) if is_stuck else ())

    def _on_recall(self, message: recovery.Recall) -> None:
        """Drop all recorded calls if the trainer says that this server was declared lost (L7)."""
        for rollout_id in list(self._ledgers.entries) if message.forget else ():
            self._forget(rollout_id)
        if message.forget and self._token_log is not None:
            self._token_log.reset()

    def _forget(self, rollout_id: str) -> None:
        """Cancel the rollout's model calls, and drop their records and cached replies."""
        self._ledgers.entries[rollout_id].close()
        self._ledgers.drop(rollout_id)
        self._reply_cache.drop(rollout_id)

    # -- Part ----------------------------------------------------------------------------------

    def begin(self) -> None:
        """Do nothing when a pause starts, because a policy server has nothing to prepare."""

    def freeze(self) -> None:
        """Do nothing, because the pause already blocks new calls, and open ones end unaided."""

    def blockers(self) -> list[str]:
        """Return the row keys of the model calls that a save still has to wait for."""
        waits = ("row",) if self.gate.drain_mode == "none" else ("upstream", "row")
        return [call.row for call in self._in_flight if call.waiting_for in waits]

    def waits_for(self, blocker: str) -> str:
        """Say whether this call is waiting for the model server or for the data plane."""
        if any(call.row == blocker and call.waiting_for == "row" for call in self._in_flight):
            return f"the data plane has not taken the tokens of {blocker}"
        return f"{self._upstream.name} has not answered {blocker}"

    def give_up(self) -> None:
        """Stop making the save wait for generations, and hold back their replies instead."""
        self.gate.hold_replies()  # their rollouts are saved at the previous turn boundary

    def export(self, commit: wire.Precopy) -> PartExport:
        """Return the recorded model calls to save, for the rollouts that `commit` names.

        `commit` may list only the changes since an earlier message. Raises Refused(unknown_delta)
        if this server does not have the earlier list.
        """
        self._update_continuations(commit)
        return self._export()

    def _update_continuations(self, message: wire.Precopy) -> None:
        """Record at which model call each rollout is saved, as the trainer's message says.

        The message may contain only the changes since the last one.
        """
        by_rollout = {line.rollout_id: line for line in message.continuations}
        self._received.apply({"continuations": by_rollout}, message.delta)

    def _export(self) -> PartExport:
        """Return the recorded calls to save, with the capture counters in the report."""
        self._part.refresh_changed()
        return self._part.export()

    def before_ahead(self, message: wire.Control) -> Iterator[None]:
        """Refresh what is saved of each rollout before a pause, yielding after each one."""
        if isinstance(message, wire.Precopy):
            self._update_continuations(message)
        yield from self._part.refresh_all()

    def ahead(self, _: wire.Control) -> PartExport:
        """Return the state to write before the pause, so that the pause is shorter."""
        return self._export()

    def check(self, read: Read) -> tuple[dict[str, CallLedger], wire.Report]:
        """Load and validate the snapshot files; return each rollout's model calls and a report."""
        return ledgers.read_and_check(read)

    def activate(self, incarnation: int) -> None:
        """Cancel all calls, and replace the recorded model calls with the restored ones."""
        for ledger in self._ledgers.entries.values():
            ledger.close()
        self._recovery_cache.clear()
        if self._token_log is not None:
            self._token_log.activate()
        self._oldest_incarnation, self._reply_cache = incarnation, ReplyCache()
        for ledger in self._staged.values():
            ledger.run = wire.RunId(incarnation, ledger.run.attempt_index + 1)
        self._ledgers.replace_all(self._staged)
        self._staged = {}

    def drop(self) -> None:
        """Discard the calls and tokens of a restore that is not activated."""
        super().drop()
        if self._token_log is not None:
            self._token_log.drop_staged()

    def share(self, file: str, restored: Mapping[str, CallLedger]) -> Mapping[str, Any]:
        """Let the next snapshot reuse a restored file's lines, and return their versions."""
        return self._part.share(file, restored)

    def live_runs(self) -> int:
        """Return the number of rollouts whose model calls this server tracks."""
        return len(self._ledgers.entries)


class PolicyServer(PolicyServerCore):
    """A proxy that forwards model calls to an OpenAI-compatible server and captures tokens.

    Its attribute `app` is the ASGI app to pass to `serve`.

    Args:
        name: The server's name in the trainer's list, such as "policy" or "policy/0".
        upstream: The URL of the model server, or of a router in front of several. In a list, the
            others are replicas that take its rollouts while the first is unreachable.
        sink: Receives each call's token-capture row before the reply is sent.
        root: The snapshot root.
        token: The bearer token of the control routes.
        policy_version: The version of the weights until the trainer sets one. The attribute of this
            name may be set at any time, which says that every model server has those weights.
        tokens: "wanted" passes on replies without token ids or logprobs, and marks their rows.
            "required" refuses them. "given" adds nothing to requests, and captures what is there.
        token_mode: "auto" generates from token ids if the model server can, so that interrupted
            replies continue. "append_only" also builds each prompt from the previous call's tokens.
        pause_routes: How to pause the model servers for `engine.paused(generations="freeze")`.
        model_servers: If `upstream` is a router, the URLs of the model servers behind it. Each of
            them is paused, and has its cache reset.
        reset_cache: Whether to reset the model servers' prefix caches after a weight update.
        versioned_fields: Fields to set in each request at the moment it is sent, such as `{"model":
            "adapter-{version}"}` or `{"cache_salt": "{incarnation}-{version}"}`. The incarnation is
            the trainer's start number, which tells apart the versions that a restore uses again.
        keep_fields: Further fields to capture, such as "request.temperature" or "reply.usage".
        trained_models: The models whose calls are turns. The default is all. Calls to others are
            forwarded unchanged, and their tokens are not captured.
        sampling: Parameters that replace the agent's own in each call to a trained model.
        model_name: The name that replaces the agent's own in each call to a trained model. Rows
            have the agent's in `model`, and this one in `sent_model`.
        check_logprobs: Whether to find out which logprobs vLLM or SGLang reports, by generating
            three tokens. Rows then record that, and logprobs that ignore the sampling cause a
            warning.
        inner: An httpx transport to use instead of the network.
    """

    def __init__(
        self,
        name: str,
        upstream: str | Sequence[str],
        sink: CaptureSink,
        root: Path | str,
        token: str | None,
        *,
        policy_version: int = 0,
        tokens: Tokens = "wanted",
        token_mode: TokenMode = "off",
        pause_routes: Known | PauseRoutes | None = None,
        model_servers: Sequence[str] = (),
        reset_cache: bool = True,
        versioned_fields: Mapping[str, str] | None = None,
        keep_fields: Iterable[str] = (),
        trained_models: ModelNames = None,
        sampling: Sampling | None = None,
        model_name: str | None = None,
        check_logprobs: bool = False,
        inner: httpx.AsyncBaseTransport | None = None,
        _refuses_turns: bool = False,
    ) -> None:
        settings = PolicySettings(
            name=name,
            upstream=upstream,
            sink=sink,
            root=root,
            token=token,
            policy_version=policy_version,
            tokens=tokens,
            token_mode=token_mode,
            pause_routes=pause_routes,
            model_servers=model_servers,
            reset_cache=reset_cache,
            versioned_fields=versioned_fields,
            keep_fields=keep_fields,
            trained_models=trained_models,
            sampling=sampling,
            model_name=model_name,
            check_logprobs=check_logprobs,
            inner=inner,
            _refuses_turns=_refuses_turns,
        )
        super().__init__(settings)


class _StreamedResponse(Response):
    """A streamed response that drops the connection if its stream breaks.

    Otherwise a truncated reply would look complete.
    """

    def __init__(self, stream: ReplyStream, head: Reply, pieces: AsyncIterator[bytes]) -> None:
        super().__init__(status_code=head.status)
        self.raw_headers = encoded(head.headers)
        self._stream, self._pieces = stream, pieces

    async def __call__(self, _scope: Any, _receive: Any, send: Any) -> None:
        start = {"status": self.status_code, "headers": self.raw_headers}
        await send({"type": "http.response.start", **start})
        body = "http.response.body"
        async for piece in self._pieces:
            await send({"type": body, "body": piece, "more_body": True})
        if not self._stream.broken:
            await send({"type": body, "body": b"", "more_body": False})


async def _pieces(
    call: LedgerCall, gate: GateView, request: Request, *, is_rest: bool = False
) -> AsyncIterator[bytes]:
    """Yield a streamed model reply's bytes, waiting while a pause holds back replies.

    One that has already been generated is not held back.
    """
    stream = call.stream
    async for piece in stream.read(is_rest=is_rest):
        await gate.until(lambda: stream.ended or stream.has_rest or not gate.holds_replies)
        if stream.broken:
            return
        yield piece
    is_last = is_rest or not stream.has_rest
    if work_reports.HEADER in request.headers and is_last and not stream.broken:
        yield work_reports.trailer(call.work_report())


def _digest_of(request: Request, body: bytes, earlier: LedgerCall | None) -> str:
    """Return the digest of a call, from the one that its agent server has computed if possible.

    `earlier` is the call with the same number. In an older snapshot, it has the body's digest.
    """
    path = request.scope["path"].encode() + b"\n"
    if (known := request.headers.get(wire.DIGEST)) is not None:
        digest = body_digest(path + known.encode())
        if earlier is None or earlier.digest == digest:
            return digest
        return earlier.digest if earlier.digest == body_digest(path + body) else digest
    return body_digest(path + body)


def _response_to(request: Request, reply: Reply, call: LedgerCall) -> Response:
    """Return a reply as a response, with the model's time if the caller wants that."""
    response = to_response(reply)
    if work_reports.HEADER in request.headers:
        response.raw_headers += encoded([(work_reports.HEADER, call.work_report())])
    return response


async def _await_reply(task: asyncio.Task[Reply]) -> Reply:
    """Await a call's reply. Raises Refused(stale_attempt) if the call is cancelled meanwhile."""
    if not task.done():
        await asyncio.wait([task])
    if task.cancelled():
        raise Refused(
            wire.STALE_ATTEMPT, "the model call was cancelled, because the rollout's run has ended"
        )
    return task.result()


def _error_reply(refusal: Refused) -> Reply:
    response = error_response(refusal)
    return Reply(response.status_code, reply_headers(response.raw_headers), bytes(response.body))


def _with_other_model(reply: Reply, model: str) -> Reply:
    """Return the reply with a header that names its model, which is not trained."""
    name = quote(model[:MAX_NAME_CHARS], errors="replace")
    return Reply(reply.status, (*reply.headers, (OTHER_MODEL, name)), reply.body)


def _with_row(reply: Reply, call: LedgerCall) -> Reply:
    """Return the reply with a header that names the row holding the call's tokens."""
    return Reply(reply.status, (*reply.headers, (wire.ROW, call.row)), reply.body)
