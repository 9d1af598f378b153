"""Sends a run's model calls, parks them during a hold, retries them and journals their outcomes."""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import json
import math
import re
from collections.abc import Awaitable, Callable, Iterable, Iterator, Mapping
from functools import partial
from typing import Any

import httpx

from quiesce.fsm.running.timing import now_s
from quiesce.models.apis import replies
from quiesce.models.apis.prompts import short_request
from quiesce.models.apis.sse import is_stream
from quiesce.participants.gym.client.client import NEVER_SENT
from quiesce.participants.gym.client.connections import has_whole_body, read_content
from quiesce.participants.gym.protocol import branching, ends, recovery, weights, wire, work
from quiesce.participants.gym.protocol.ends import RETRY_PAUSES_S
from quiesce.participants.gym.protocol.model_routes import (
    generates,
    is_model_path,
    suits_any_replica,
)
from quiesce.replay import other_hosts
from quiesce.replay.other_hosts import OnPiece
from quiesce.replay.work_time import OpenCall, Work
from quiesce.servers.hold.gate import GateView
from quiesce.servers.http import correction
from quiesce.servers.http.asgi import encoded
from quiesce.servers.runs import call_errors, retries, stored_responses, suspects
from quiesce.servers.runs.rollout_states import GATE, MODEL, RETRY, ServerRun
from quiesce.servers.runs.service_router import ServiceRouter
from quiesce.storage.journal.journal import Entry, Failure
from quiesce.storage.journal.saved_calls import is_user_step
from quiesce.storage.journal.unrecorded import NEW_SESSIONS
from quiesce.util.json_values import json_of, mapping
from quiesce.util.reply import Reply, reply_headers

MIN_PROBE_TIMEOUT_S = 5.0
MAX_PROBE_TIMEOUT_S = 600.0
PROBE_STEP_S = 0.5
PROBE_PATH = "/x-quiesce/probe"
READ_TIMEOUT = Failure(httpx.ReadTimeout.__name__, "")
TIMEOUT_S = "quiesce_timeout_s"  # the extension of a request that holds its client's read timeout
FAILED_GENERATIONS = 3  # the attempts of one call, before its agent gets the error
UNSENDABLE = httpx.LocalProtocolError.__name__  # such as a line break in a header; no retry helps
_FINAL = ("Timeout", UNSENDABLE)
_FAILED = frozenset({wire.GENERATION_FAILED, wire.REPLY_INCOMPLETE})
_NOT_GENERATED = _FAILED | {wire.PARKED, wire.GENERATION_ABORTED}
# It may quote an API key, which must not be journaled.
_QUOTED_HEADER = re.compile("(?<=^Illegal header value).*")
_UNJOURNALED_NUMBERS = itertools.count(-2, -1)
Outcome = Reply | Failure


class CallSender:
    """Makes the calls of one run."""

    can_go_back = False  # whether the run can return to a call whose error its agent has seen

    def __init__(self, run: ServerRun, gate: GateView, router: ServiceRouter) -> None:
        self._run = run
        self._gate = gate
        self._router = router
        self._judged: dict[int, retries.JudgedCall] = {}  # those in flight, by number
        self._unsettled: dict[int, retries.JudgedCall] = {}  # those whose outcome is not yet due
        self._session_used_s: dict[str, float] = {}  # by server

    async def call_model(self, entry: Entry, request: httpx.Request) -> tuple[Outcome, str | None]:
        """Send a model call, and return its outcome and the key under which its tokens are stored.

        The call waits while the server is paused. Retries are safe, because the policy server
        recognizes calls by their number.
        """

        async def send() -> Outcome:
            try:
                return await self._send_or_rebuild(entry, request)
            except asyncio.CancelledError:
                self.abandon(entry)
                raise

        send_in_time = partial(self._in_time, entry, request, send)
        outcome = await self._with_retries(entry, request, kind_at_policy(request), send_in_time)
        return outcome, dict(outcome.headers).get(wire.ROW) if isinstance(outcome, Reply) else None

    async def _send_or_rebuild(self, entry: Entry, request: httpx.Request) -> Outcome:
        """Send a call, and again with its whole input if its server has lost the earlier part."""
        if not stored_responses.may_be_named_by(request):
            return await self._send_to_policy(entry, request)
        request.headers[wire.DIGEST] = entry.digest  # The policy server takes both for one call.
        outcome = await self._send_to_policy(entry, request)
        if not stored_responses.is_lost(outcome, self._run.journal):
            return outcome
        body = stored_responses.with_whole_input(request.content, self._run.journal.record())
        if body is None:
            return outcome
        stale = b"content-length", wire.HOLDS_IMAGES.encode()
        headers = replace_headers(request.headers.raw, {}, without=stale)
        whole = httpx.Request(
            "POST", request.url, headers=headers, content=body, extensions=request.extensions
        )
        rebuilt = await self._send_to_policy(entry, whole)
        return outcome if stored_responses.is_refusal(rebuilt) else rebuilt

    async def _in_time(
        self, _entry: Entry, _request: httpx.Request, send: Callable[[], Awaitable[Outcome]], /
    ) -> Outcome:
        """Make one try, within the client's read timeout if that is known."""
        return await send()

    async def _with_retries(
        self,
        entry: Entry | None,
        request: httpx.Request,
        kind: call_errors.Kind | None,
        send: Callable[[], Awaitable[Outcome]],
        *,
        is_repeatable: bool = True,
    ) -> Outcome:
        """Call `send` until the agent may have its outcome, or suspend the run for a repair.

        Args:
            entry: None for a call to the policy server that is not journaled.
            kind: None if nothing is known about the request's effects.
        """
        router = self._router
        if kind is None:
            return await send()
        server = entry.server if entry else router.policy
        run = self._run
        digest = entry.digest if entry else None
        call = call_errors.OutgoingCall(
            rollout_id=run.rollout_id,
            server=router.server_for(server, run.rollout_id)
            if server in router.services
            else server,
            name=self._name_of(server),
            kind=kind,
            path=request.url.path,
            body=request.content,
            # The requests of a new session may have new ids.
            position=(
                run.lineage,
                server,
                digest if is_repeatable else run.journal.revisions.get(server, 0),
            ),
            number=entry.number if entry else 0,
            session_used_s=self._session_used_s.get(server, math.inf),
            is_repeatable=is_repeatable,
            can_go_back=self.can_go_back and entry is not None,
            risks_turns=self._risks_turns,
            send=send,
            probe=partial(self._probe, server, request, is_turn=kind == "policy"),
            take_lease=partial(router.take_trial_lease, run.rollout_id),
            return_lease=partial(router.return_trial_lease, run.rollout_id),
            was_sampled=self._was_sampled,
            store_suspects=self._store_suspects,
            waiting=partial(self._waiting, entry),
            until_open=partial(self._gate.until, lambda: not self._gate.closed),
            clock_s=self._run.clock.holds.open.read_s,
            mask=lambda text: self._run.journal.keys.mask_error(
                other_hosts.without_keys(request, text)
            ),
        )
        judged = retries.JudgedCall(router.retries, call)
        sender = request.extensions.get(other_hosts.SENDER)
        if call.can_go_back and router.retries.repeats and (sender is None or sender.is_lasting()):
            self._judged[call.number] = judged
        try:
            outcome = await judged.outcome()
        except retries.NeedsRepair as problem:
            raise await self._run.suspend(wire.NEEDS_REPAIR, str(problem)) from None
        finally:
            was_judged = self._judged.pop(call.number, None) is not None
        if was_judged:
            self._unsettled[call.number] = judged
        if outcome.good and server in router.unsaved and router.retries.repeats:
            self._session_used_s[server] = now_s()
        may_have_restarted = run.plan.journal is not None or judged.has_seen_outage
        if kind != "tool" and may_have_restarted and stored_responses.is_lost(outcome, run.journal):
            cause: ends.Cause = ends.MODEL_SERVER if server == router.policy else ends.TOOL_SERVER
            return stored_responses.as_outage(outcome, cause)
        return outcome

    @contextlib.contextmanager
    def _waiting(self, entry: Entry | None) -> Iterator[None]:
        """Count a call as parked between its tries. An open call stops the run's clock."""
        if entry is not None:
            self._move(entry, GATE)
            yield
            return
        number = next(_UNJOURNALED_NUMBERS)
        self._run.clock.open_call(number)
        try:
            yield
        finally:
            self._run.clock.close_call(number, is_delivered=False)

    async def model_responds(self, request: httpx.Request, timeout_s: float) -> bool:
        """Return whether the model of this request answers a probe within a client's timeout."""
        body = short_request(request.content)
        policy = self._router.policy
        if body is None:
            return False
        return await self._probe(policy, request, body, timeout_s, is_turn=True) < 500

    def _name_of(self, server: str) -> str:
        return "The model server" if server == self._router.policy else f"The server {server}"

    def _risks_turns(self) -> bool:
        """Return whether the run has turns, and state that may keep it from going back exactly."""
        record = self._run.journal.record()
        has_state = any(entry.revision or is_user_step(entry) for entry in record.entries)
        return bool(self._run.journal.committed()) and (has_state or bool(record.unrecorded))

    def _store_suspects(self) -> None:
        if self.can_go_back:
            suspects.store(self._router.retries.setback_of(self._run.rollout_id), self._run.journal)

    def _was_sampled(self, text: bytes) -> bool:
        turns = (entry.outcome for entry in self._run.journal.committed())
        return any(
            text.decode(errors="replace") in replies.text_in(turn)
            for turn in turns
            if isinstance(turn, Reply)
        )

    async def _probe(
        self,
        service: str,
        request: httpx.Request,
        body: bytes,
        limit_s: float | None,
        *,
        is_turn: bool,
    ) -> int:
        """Return the status of a probe, with this body for a model and none for a tool.

        A model gets as long as the agent's client would wait. A pause may freeze or stop it, so
        neither the time nor a failure counts then. Nor does a stall of this process or of the
        policy server, which says nothing about the model. If the request `is_turn`, its probe gets
        the job's and the run's sampling too.
        """
        clock_s = self._run.clock.holds.open.read_s
        limit_s = limit_s or request.extensions.get(TIMEOUT_S) or MAX_PROBE_TIMEOUT_S
        limit_s = min(max(limit_s if body else 0.0, MIN_PROBE_TIMEOUT_S), MAX_PROBE_TIMEOUT_S)
        while True:
            await self._gate.until(lambda: not self._gate.closed)
            left_s = limit_s
            probing = asyncio.create_task(self._send_probe(service, request, body, is_turn))
            try:
                while not probing.done() and left_s > 0:
                    began_s = clock_s()
                    await asyncio.wait([probing], timeout=PROBE_STEP_S)
                    left_s -= min(clock_s() - began_s, PROBE_STEP_S)
                    if service == self._router.policy and not probing.done():
                        url = self._router.url_for(
                            service, self._run.rollout_id, work.ROUTE.encode()
                        )
                        await self._send_unrecorded(service, httpx.Request("GET", url))
                status = probing.result() if probing.done() else 504
            finally:
                probing.cancel()
            if status == 200 or not self._gate.closed:
                return status

    async def _send_probe(
        self, service: str, request: httpx.Request, body: bytes, is_turn: bool
    ) -> int:
        if sender := request.extensions.get(other_hosts.SENDER):
            return call_errors.status_of(await sender.with_body(body).send())
        ours = {name for name in request.headers if name.startswith("x-quiesce-")}
        ours.add("content-length")
        mark = {wire.PROBE: self._run.rollout_id}
        if is_turn:
            mark[wire.SAMPLING] = json.dumps(self._run.sampling or {})
        headers = replace_headers(request.headers.raw, mark, without=map(str.encode, ours))
        if body:
            probe = httpx.Request(request.method, request.url, headers=headers, content=body)
            return call_errors.status_of(await self._send_unrecorded(service, probe))
        # A gateway passes OPTIONS on to the same backend, where it runs no handler of the tool.
        for method, path in (("OPTIONS", request.url.raw_path), ("GET", PROBE_PATH.encode())):
            url = request.url.copy_with(raw_path=path.partition(b"?")[0])
            outcome = await self._send_unrecorded(
                service, httpx.Request(method, url, headers=headers)
            )
            status = outcome.status if isinstance(outcome, Reply) else httpx.codes.BAD_GATEWAY
            if status != httpx.codes.NOT_IMPLEMENTED:
                break
        return status if status in (502, 503, 504) else 200

    async def _send_unrecorded(self, service: str, request: httpx.Request) -> Outcome:
        router = self._router
        if service == router.policy and router.retries.repeats:
            request.headers[retries.SEND_ONCE] = "yes"
        transport = router.transports[router.server_for(service, self._run.rollout_id)]
        try:
            response = await transport.handle_async_request(request)
            async with contextlib.aclosing(response):
                body = await response.aread()
        except httpx.TransportError as error:
            return Failure(type(error).__name__, _QUOTED_HEADER.sub("", str(error)))
        return Reply(response.status_code, reply_headers(response.headers.raw), body)

    async def call_untrained(self, request: httpx.Request) -> Outcome:
        """Send a request to the policy server, without journaling it or capturing its tokens."""
        kind = kind_at_policy(request)
        send = partial(self._send_unrecorded, self._router.policy, request)
        return await self._with_retries(None, request, "judge" if kind == "policy" else kind, send)

    def abandon(self, entry: Entry) -> None:
        """Have the policy server cancel a generation whose reply is no longer needed (W54)."""
        if self._run.in_flight.get(entry.number) == MODEL and not self._run.over:
            router, rollout_id = self._router, self._run.rollout_id
            url = router.url_for(entry.server, rollout_id, wire.ABANDON.encode())
            request = httpx.Request("DELETE", url, headers=self._identity_headers(entry))
            router.notify(router.server_for(entry.server, rollout_id), request)

    async def _send_to_policy(self, entry: Entry, request: httpx.Request) -> Outcome:
        """Get one answer of the model server, across pauses, aborts and lost policy servers."""
        reached, failures, pauses_s = dict[str, object](), 0, iter(RETRY_PAUSES_S)
        while True:
            await self._wait_at_gate(entry, lambda: not self._gate.closed)
            server = self._router.server_for(entry.server, self._run.rollout_id)
            target = {server: self._router.locate(server)}
            if reached and reached != target:  # the earlier one may still write the row (L10)
                raise await self._run.suspend(
                    wire.SERVER_LOST,
                    f"The model server {min(reached)} was declared lost during a call.",
                )
            if self._router.sent_calls is not None:
                self._router.sent_calls.add(self._run)
            outcome, _, never_sent = await self._send(entry, MODEL, request)
            await self._check_refusal(outcome)
            code = error_code_of(outcome)
            failures += code in _FAILED
            # Retry a call that has no finished generation (W53).
            repeats = code in _NOT_GENERATED and failures < FAILED_GENERATIONS
            reached |= {} if never_sent or code in _NOT_GENERATED else target
            lost = isinstance(outcome, Failure) and not outcome.kind.endswith(_FINAL)
            lost = lost or (never_sent and self._is_server_known(entry))
            if code == wire.PARKED and self._gate.closed:
                pauses_s = iter(RETRY_PAUSES_S)  # A long reply may span any number of updates.
            if (pause_s := next(pauses_s)) is None or not (repeats or lost):
                break
            # Between attempts the run is not parked, but it parks at once if our own gate closes
            # (H5).
            await self._sleep_before_retry(entry, pause_s)
        if lost:
            await self._suspend_if_unreachable(entry)
        return outcome

    async def _suspend_if_unreachable(self, entry: Entry) -> None:
        """After a call could not reach its server, suspend the run to continue it later (L1).

        The agent thus never sees the outage. Do nothing unless the server is known to exist,
        because its URL may simply be wrong.
        """
        if self._is_server_known(entry):
            raise await self._run.suspend(
                wire.SERVER_AWAY, f"The server {entry.server} does not respond."
            )

    def _is_server_known(self, entry: Entry) -> bool:
        """Return whether the server is known to exist. One never reached may have a wrong URL."""
        return entry.server in self._router.reached or self._run.recovering

    async def _sleep_before_retry(self, entry: Entry, pause_s: float) -> None:
        """Sleep before a retry, but return as soon as the server is paused."""
        if self._gate.closed:
            return  # a commit at this instant must find the run parked
        self._move(entry, RETRY)
        with contextlib.suppress(TimeoutError):
            await asyncio.wait_for(self._gate.until(lambda: self._gate.closed), pause_s)

    # -- one attempt ---------------------------------------------------------------------------

    async def _send(
        self,
        entry: Entry,
        place: str,
        request: httpx.Request,
        extra_headers: Mapping[str, str] = {},
        *,
        is_charged: bool = True,
    ) -> tuple[Outcome, dict[str, str], bool]:
        """Send a call once, and return (outcome, response headers, whether it was never sent).

        `place` says what the run waits for meanwhile, such as the model. `is_charged` says whether
        the request is the agent's own, so that its time counts on the run's clock.
        """
        on_piece = await self._begin_try(entry, request)
        on_piece = on_piece if is_charged else None
        self._move(entry, place)
        router = self._router
        ours, stale = (
            {**self._identity_headers(entry), **extra_headers},
            (recovery.REWIND.encode(), recovery.MAY_DEFER.encode(), recovery.OPEN_CALLS.encode()),
        )
        request.headers = httpx.Headers(replace_headers(request.headers.raw, ours, without=stale))
        server = router.server_for(entry.server, self._run.rollout_id)
        router.send_to(server, request)
        # This transport returns nothing until the response has ended.
        is_whole = isinstance(router.transports[server], httpx.ASGITransport)
        is_relayed = entry.call is not None or recovery.MAY_DEFER in extra_headers
        if on_piece is not None and is_relayed and not is_whole:
            request.headers[correction.HEADER] = correction.LIVE
        call = self._run.clock.call(entry.number)
        if is_charged:
            has_reports = entry.call is not None or work.HEADER in request.headers
            call.begin_try(partial(self._query_work, entry) if has_reports else None)
            if not has_reports and entry.server in router.max_blocked_s:
                call.confirm_with(partial(self._estimate_unless_blocked, entry, call))
        report = ""
        try:
            async with router.canceller.calling(server):
                response = await router.transports[server].handle_async_request(request)
                reply, report = await self._read_reply(entry, server, response, on_piece)
        except TimeoutError:
            self._note_interruption(entry)
            return (
                Failure(httpx.ReadError.__name__, f"The server {server} was declared lost."),
                {},
                False,
            )
        except httpx.TransportError as error:
            failure = Failure(type(error).__name__, _QUOTED_HEADER.sub("", str(error)))
            if isinstance(error, httpx.ReadError | httpx.RemoteProtocolError):
                router.reached.add(entry.server)
            if isinstance(error, httpx.NetworkError | httpx.ConnectTimeout):
                router.failing.add(server)
            if not isinstance(error, NEVER_SENT):
                self._note_interruption(entry)
            return failure, {}, isinstance(error, NEVER_SENT)
        finally:
            call.end_try(_work_in(report))
        router.reached.add(entry.server)
        router.responses[server] += 1
        if entry.call is None and reply.good:
            router.retries.record_tool_success(entry.server, path_of(entry))
        return reply, dict(reply.headers), False

    async def _read_reply(
        self, entry: Entry, server: str, response: httpx.Response, on_piece: OnPiece | None
    ) -> tuple[Reply, str]:
        """Return what a response comes to, and its server's report of the work."""
        call = self._run.clock.call(entry.number)
        content, report = await _read(response, call, on_piece, is_from_tool=not entry.call)
        if entry.call is not None and content.endswith(correction.AWAITS_READER):
            rest = await self._rest_of(entry, server, response.headers[wire.ROW])
            content, report = work.split_trailer(content + rest)
        reply = Reply(response.status_code, reply_headers(response.headers.raw), content)
        if correction.STREAM in response.headers:
            return _recorded_response(reply)
        if entry.call is not None and is_stream(response.headers):
            reply = correction.apply(reply)
        return reply, report

    async def _rest_of(self, entry: Entry, server: str, row: str) -> bytes:
        """Get the end of a live stream. One response would never end behind a buffering proxy."""
        url = self._router.url_for(entry.server, self._run.rollout_id, wire.REST.encode())
        headers = {**self._identity_headers(entry), wire.ROW: row}
        request = httpx.Request("GET", url, headers=headers)
        response = await self._router.transports[server].handle_async_request(request)
        async with contextlib.aclosing(response):
            if not response.is_success:
                raise httpx.RemoteProtocolError("The policy server has lost the stream.")
            return await response.aread()

    async def _begin_try(self, _entry: Entry, _request: httpx.Request, /) -> OnPiece | None:
        """Return what gets the pieces of this try's reply, if its agent reads them live."""
        return None

    def _note_interruption(self, entry: Entry) -> None:
        if entry.call is not None:
            self._run.interrupted_calls.add(entry.call)

    async def _estimate_unless_blocked(self, entry: Entry, call: OpenCall) -> Work | None:
        """Confirm a call's time once its tool responds, as another call may block that."""
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(self._router.max_blocked_s[entry.server]):
                return await self._query_work(entry) or call.estimate
        return None

    async def _query_work(self, entry: Entry) -> Work | None:
        """Return the work done on a call in flight, or None if its server does not say."""
        router = self._router
        url = router.url_for(entry.server, self._run.rollout_id, work.ROUTE.encode())
        call_id = entry.call or request_id(self._run.lineage, entry)
        # Without the header `wire.CALL`, no server takes this for the call itself.
        headers = {wire.ROLLOUT: self._run.rollout_id, work.HEADER: call_id}
        if entry.call is None:  # A server that makes no reports keeps a probe from its app.
            headers[wire.PROBE] = self._run.rollout_id
        transport = router.transports[router.server_for(entry.server, self._run.rollout_id)]
        try:
            response = await transport.handle_async_request(
                httpx.Request("GET", url, headers=headers)
            )
            await response.aread()
        except httpx.TransportError:
            return Work(0.0, 0.0)  # The call will fail too, and its retry counts from the start.
        return _work_in(response.headers.get(work.HEADER, ""))

    def _identity_headers(self, entry: Entry) -> dict[str, str]:
        """Return the headers that identify the run and this call."""
        run, journal = self._run, self._run.journal
        headers = {
            wire.ROLLOUT: run.rollout_id,
            wire.RUN: str(run.run),
            wire.LINEAGE: str(run.lineage),
        }
        if entry.call is not None:
            headers |= {wire.CALL: entry.call, correction.HEADER: "yes", work.HEADER: "yes"}
            if entry.call in run.interrupted_calls:
                headers[wire.RESENT] = "yes"
            if run.sampling:
                headers[wire.SAMPLING] = json.dumps(run.sampling)
            if self._gate.weights is not None:
                headers[weights.HEADER] = self._gate.weights.encoded()
            if (after := journal.after()) is not None:
                headers[wire.AFTER] = after
                headers[wire.ROW] = journal.row_key(after)  # for a new policy server (L10)
        else:
            headers[wire.REQUEST] = request_id(run.lineage, entry)
            headers[wire.EXPECT_REVISION] = str(journal.revisions.get(entry.server, 0))
            headers[recovery.EXPECT_CHAIN] = self._chain(entry.server)
            if journal.forks:
                headers[branching.FORK] = "yes"
            is_anew = NEW_SESSIONS in journal.unrecorded or entry.server in self._router.attached
            if is_anew and not journal.revisions.get(entry.server):
                headers[branching.BRANCH] = branching.ANEW
            is_replayed = run.repeats_ids and run.plan.cause in ("restored", "recovered")
            if is_replayed and not journal.revisions.get(entry.server):
                headers[recovery.REPLAYED] = "yes"
            if run.plan.cause == "rescored":
                headers[recovery.RESCORED] = "yes"
        if run.recovering:
            headers[recovery.RECOVERING] = "yes"
        if run.during_pause:
            headers[wire.DURING_PAUSE] = run.during_pause
        return headers

    def _chain(self, server: str) -> str:
        """Return the digest of the session's call history that this server last reported."""
        journal = self._run.journal
        if server not in journal.revisions:
            return ""
        entries = map(journal.entry, range(journal.issued + journal.unreplayed, 0, -1))
        revision = journal.revisions[server]
        last = next((e for e in entries if e.server == server and e.revision == revision), None)
        return chain_of(last.outcome if last else None)

    # -- bookkeeping ---------------------------------------------------------------------------

    def _move(self, entry: Entry, place: str) -> None:
        """Record where a call is waiting, and wake a save that may be waiting for it."""
        self._run.move(entry.number, place)
        self._gate.wake_drain()

    async def _wait_at_gate(self, entry: Entry, condition: Callable[[], bool]) -> None:
        """Wait until the condition holds. Meanwhile the call counts as paused, so saves proceed."""
        if not condition():
            self._move(entry, GATE)
            await self._gate.until(condition)

    def settle(self, entry: Entry, outcome: Outcome, **fields: Any) -> None:
        """Record the call's outcome in the journal."""
        run = self._run
        if (
            fields.get("row")
            and isinstance(outcome, Reply)
            and (wire.SAMPLED_AGAIN, "yes") in outcome.headers
        ):
            run.journal.note_resumption(wire.REGENERATED)
        run.journal.settle(entry, outcome, run.run.attempt_index, **fields)
        # Other outcomes, such as a blocking step's, concern no other part of a snapshot.
        self._gate.touch(included=bool(fields))

    async def _check_refusal(self, outcome: Outcome) -> None:
        """Suspend or cancel the run, and raise Refused, if the response says it cannot continue.

        An example is a tool server that has lost the rollout's session.
        """
        code = code_of(outcome)
        if code in (wire.REVISION_MISMATCH, wire.SERVER_LOST):
            raise await self._run.suspend(code, "A server has lost the rollout's session.")
        if code == wire.NOT_RECORDED:
            raise self._run.cancel(code, detail_of(outcome))
        if code == branching.NOT_FORKABLE and self._run.journal.forks:
            raise self._run.cancel(code, detail_of(outcome))
        if code in wire.LOST or (code == wire.RESTART_ONLY and self._run.recovering):
            raise self._run.cancel(
                code, "A server refused to continue the rollout, so it has to start over."
            )


def kind_at_policy(request: httpx.Request) -> call_errors.Kind | None:
    """Classify a request to the policy server. None means that it may change the model server."""
    scope = {"method": request.method, "path": request.url.path}
    if generates(scope):
        return "policy"
    if is_model_path(request.url.path):  # such as for embeddings
        return "judge"
    return "query" if suits_any_replica(scope) else None


async def _read(
    response: httpx.Response, call: OpenCall, on_piece: OnPiece | None, *, is_from_tool: bool
) -> tuple[bytes, str]:
    """Return a response's body, and remove and return its server's report of the work."""
    report = response.headers.pop(work.HEADER, "")
    async with contextlib.aclosing(response):
        if has_whole_body(response) and not (on_piece and is_stream(response.headers)):
            body = await read_content(response)
        else:
            call.mark_head_received()
            pieces = other_hosts.ArrivingBody(response.status_code, response.headers.raw, on_piece)
            if is_from_tool:
                pieces.add(b"")  # Its first event may wait for what the agent does next.
            async for piece in response.aiter_bytes():
                call.mark_received()
                pieces.add(piece)
            body = pieces.reply().body
    return (body, report) if report else work.split_trailer(body)


def _recorded_response(stream: Reply) -> tuple[Reply, str]:
    """Return the response with which a session's live stream ends, and its report of the work."""
    reply = correction.apply(stream)
    headers = encoded(pair for pair in reply.headers if pair[0] != work.RECORDED)
    report = dict(reply.headers).get(work.RECORDED, "")
    return Reply(reply.status, reply_headers(headers), reply.body), report


def _work_in(report: str) -> Work | None:
    times_s = work.decode(report)
    return None if times_s is None else Work(*times_s)


def replace_headers(
    headers: Iterable[tuple[bytes, bytes]], new: Mapping[str, str], *, without: Iterable[bytes]
) -> list[tuple[bytes, bytes]]:
    """Set the `new` headers and remove those in `without`, in one pass. Use lower-case names."""
    added = [(name.encode(), value.encode("ascii")) for name, value in new.items()]
    gone = {*without, *dict(added)}
    return [pair for pair in headers if pair[0].lower() not in gone] + added


def request_id(lineage: int, entry: Entry) -> str:
    """Return a tool call's idempotency key, which stays the same after a restore.

    `lineage` is the number of the run in which the rollout last started from its prompt.
    """
    return f"{lineage}.{entry.number}"


def path_of(entry: Entry) -> str:
    return entry.route.partition("?")[0]


def chain_of(outcome: Outcome | None) -> str:
    """Return the digest of the session's call history from a response's header, or ""."""
    return dict(outcome.headers).get(recovery.CHAIN, "") if isinstance(outcome, Reply) else ""


def code_of(outcome: Outcome) -> str | None:
    """Return the error code of a 409 refusal, or None for any other outcome."""
    code = _refusal(outcome).get("code")
    return code if isinstance(code, str) else None


def error_code_of(outcome: Outcome) -> str | None:
    """Return the code in an error body of the policy server, whatever its status."""
    is_error = isinstance(outcome, Reply) and not outcome.good
    code = _error_in(outcome).get("code") if is_error else None
    return code if isinstance(code, str) else None


def detail_of(outcome: Outcome) -> str:
    """Return the message of a 409 refusal, or "" for any other outcome."""
    return str(_refusal(outcome).get("detail", ""))


def _refusal(outcome: Outcome) -> Mapping[str, Any]:
    """Return the `error` object of a 409 response, or an empty one for any other outcome."""
    is_refusal = isinstance(outcome, Reply) and outcome.status == httpx.codes.CONFLICT
    return _error_in(outcome) if is_refusal else {}


def _error_in(outcome: Outcome) -> Mapping[str, Any]:
    """Return the `error` object in a response's JSON body, or an empty one."""
    body = json_of(outcome.body) if isinstance(outcome, Reply) else None
    return mapping(mapping(body).get("error"))
