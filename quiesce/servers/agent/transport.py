"""The httpx transport that records and replays all calls of an agent loop.

The loop sees a plain `httpx.AsyncClient`. URLs such as `http://policy/...` and `http://tools/...`
address the agent server's configured services by name. Clients that a loop creates itself are
routed here too.

A server's address can change with each restart, and a restored loop still sees the old one in
replayed links and redirects. Calls to it go to the current address.
"""

from __future__ import annotations

import asyncio
import functools
import hashlib
import os
from collections.abc import Awaitable, Callable
from contextvars import Context
from itertools import chain
from typing import cast

import httpx
from attrs import evolve

from quiesce.fsm.ports.outcome import Refused
from quiesce.models.images import may_have_image
from quiesce.replay import call_inputs, other_hosts
from quiesce.replay.callers import note_direct_post
from quiesce.replay.context import CURRENT, JOB, environment_call, submit_to_loop
from quiesce.replay.digests import BodyDigests
from quiesce.replay.event_stream import EventStream, as_response
from quiesce.replay.patches.replacing import report_websocket
from quiesce.replay.steps import context_of_step
from quiesce.replay.subtasks import Subtask
from quiesce.replay.thread_jobs import ThreadCancelled
from quiesce.servers.agent import control_messages
from quiesce.servers.agent.call_order import CallOrder
from quiesce.servers.agent.calls import (
    OutgoingCalls,
    UntimedWork,
    outgoing_request,
    response_of,
)
from quiesce.servers.agent.runs import LoopRun, rebuild_transport_error
from quiesce.servers.agent.turn_limit import TurnLimit
from quiesce.servers.agent.withholding import obstacle_before
from quiesce.servers.hold.gate import GateView
from quiesce.servers.http.asgi import encoded
from quiesce.servers.runs import rollout_states
from quiesce.servers.runs.call_errors import verdict_on
from quiesce.servers.runs.service_router import ServiceRouter
from quiesce.storage.journal.credentials import recorded_body, recorded_route
from quiesce.storage.journal.deltas import Patch, Patcher, without_excerpts
from quiesce.storage.journal.journal import STEP, Address, Entry, Failure, ReplayMismatch
from quiesce.storage.journal.saved_calls import is_repeatable, is_user_step
from quiesce.storage.journal.unrecorded import STEP_FILES
from quiesce.util.reply import Reply

MIN_TIMED_STEP_S = 0.01  # A shorter blocking step is not worth its times in the journal.

# -- former addresses -----------------------------------------------------------------------------


class AddressResolver:
    """Resolves URLs to services for one run, and records their current addresses in its journal."""

    def __init__(self, run: LoopRun, router: ServiceRouter) -> None:
        self._journal, self._router = run.journal, router
        before = self._addresses_in_run(run.run.attempt_index)
        for service in router.services:
            base = router.urls[router.server_for(service, run.rollout_id)]
            now = Address(service, run.run.attempt_index, *_base_fingerprint(base))
            if service not in before or before[service].digest != now.digest:
                self._journal.note_address(now)
        present = self._addresses_in_run(run.run.attempt_index)
        self._earlier = [
            address
            for address in self._journal.addresses
            if address.service in router.services and address != present[address.service]
        ]

    def find(self, url: httpx.URL) -> tuple[str, bytes] | None:
        """Return the service that a URL addresses and the path below it, or None if unknown.

        Addresses that a service had in earlier runs of the rollout are recognized too.
        """
        now = self._router.find(url)
        if not self._earlier or url.host in self._router.services:
            return now
        routes = {a.service: route for a in self._earlier if (route := _route(url, a)) is not None}
        routes.update([now] if now else [])
        service = self._resolve_ambiguous(url) if len(routes) > 1 else None
        if service in routes:
            return service, routes[service]
        return now or next(iter(routes.items()), None)

    def _resolve_ambiguous(self, url: httpx.URL) -> str | None:
        """Return which service a URL means, if its address changed owner between runs.

        A replayed call uses the recorded service. For a new call, find the newest reply that
        contains the address, and use the service that had the address at that time. Return None if
        there is no such reply.
        """
        journal = self._journal
        if journal.unreplayed:
            return journal.entry(journal.issued + 1).server
        for entry in map(journal.entry, range(journal.issued, 0, -1)):
            if _mentions_address(entry, url.netloc):
                then = self._addresses_in_run(entry.attempt_index).values()
                return next((a.service for a in then if _route(url, a) is not None), None)
        return None

    def _addresses_in_run(self, attempt_index: int) -> dict[str, Address]:
        """Return the address that each service had in the run with this index."""
        return {a.service: a for a in self._journal.addresses if a.attempt_index <= attempt_index}


@functools.cache
def _base_fingerprint(base: httpx.URL) -> tuple[int, str]:
    """Return the length of a base URL's path, and the digest of the URL."""
    length = len(base.raw_path.rstrip(b"/"))
    return length, _digest(base, length)


def _digest(url: httpx.URL, path_bytes: int) -> str:
    """Hash the URL's scheme, host and port, and the first `path_bytes` of its path."""
    address = b"%b://%b%b" % (url.raw_scheme, url.netloc, url.raw_path[:path_bytes])
    return hashlib.sha256(address).hexdigest()[:16]


def _route(url: httpx.URL, address: Address) -> bytes | None:
    """Return the route of the URL below this address, or None if the URL is not below it."""
    route = url.raw_path[address.path_bytes :]
    is_there = route.startswith(b"/") and _digest(url, address.path_bytes) == address.digest
    return route if is_there else None


def _mentions_address(entry: Entry, netloc: bytes) -> bool:
    """Return whether a tool's or `@step` function's reply contains this host and port.

    Model replies are ignored, because a model may repeat an outdated address from its prompt.
    """
    reply = entry.outcome
    if entry.call is not None or not isinstance(reply, Reply):
        return False
    return netloc in reply.body or any(netloc.decode() in value for _, value in reply.headers)


# -- cookies for `http://NAME` --------------------------------------------------------------------


def _rewrite_cookies(reply: Reply, base: httpx.URL) -> Reply:
    """Remove from each cookie what ties it to the server's real address, `base`.

    The loop's client would otherwise reject the cookie, or never send it back.
    """
    if all(name != "set-cookie" for name, _ in reply.headers):
        return reply
    prefix = base.raw_path.decode("latin-1").rstrip("/")
    headers = (
        (name, _rewrite_cookie(value, prefix) if name == "set-cookie" else value)
        for name, value in reply.headers
    )
    return evolve(reply, headers=tuple(headers))


def _rewrite_cookie(cookie: str, prefix: str) -> str:
    """Return the cookie without Domain and Secure, and with `prefix` removed from its Path."""
    pair, *attributes = cookie.split(";")
    parts = [pair]
    for attribute in attributes:
        name, _, value = (part.strip() for part in attribute.partition("="))
        if name.lower() == "path" and prefix and f"{value}/".startswith(f"{prefix}/"):
            parts.append(f" Path={value.removeprefix(prefix) or '/'}")
        elif name.lower() not in ("domain", "secure"):
            parts.append(attribute)
    return ";".join(parts)


# -- the transport ---------------------------------------------------------------------------------


class _RunFinished(Exception):
    """Tells a task that serves other runs to repeat its call outside its own run."""


class JournalTransport(httpx.AsyncBaseTransport):
    """The transport of one run, which answers calls from the journal or else sends them."""

    records_requests = True
    holds_images = False  # whether rows may leave their images to the journal
    turn_limit: TurnLimit | None = None
    _shared_calls: tuple[int, ...] = ()  # those that other runs might need when the agent returned

    def __init__(
        self,
        run: LoopRun,
        gate: GateView,
        router: ServiceRouter,
        new_calls: Callable[[LoopRun, GateView, ServiceRouter], OutgoingCalls] = OutgoingCalls,
    ) -> None:
        self._run = run
        self._gate = gate
        self._router = router
        self._addresses = AddressResolver(run, router)
        self._bodies = Patcher()
        self._digests = BodyDigests(run.journal.beginning.seed)
        self._known_bodies = 0  # `_bodies` has seen the requests up to this call
        self._calls_of_tasks: dict[int, Subtask] = {}  # those in flight that are safe to repeat
        self._order = CallOrder(run, router)
        self.calls = new_calls(run, gate, router)

    def end_calls(self) -> None:
        """Cancel the calls in flight as the agent returns, and note which of them others need."""
        self._run.scheduler.has_loop_ended = True
        self._shared_calls = tuple(
            number for number, subtask in self._calls_of_tasks.items() if subtask.worker
        )
        self.calls.close()

    def repeat_shared_calls(self) -> None:
        """Let the tasks that serve other runs continue, now that this one has finished."""
        for number in self._shared_calls:
            self._run.scheduler.enqueue_outcome(number, _RunFinished())

    def knows(self, url: httpx.URL) -> bool:
        """Return whether the URL belongs to a configured service, or to any model."""
        return self._addresses.find(url) is not None or other_hosts.is_model_route(url)

    def is_other_host(self, url: httpx.URL) -> bool:
        """Return whether the URL belongs to a model that is no configured service."""
        return self._addresses.find(url) is None and other_hosts.is_model_route(url)

    def has_server_at(self, origin: httpx.URL) -> bool:
        """Return whether some URLs with this scheme, host and port belong to a service."""
        return self.knows(origin) or self._router.has_server_at(origin)

    @property
    def has_steps_in_flight(self) -> bool:
        return rollout_states.STEP in self._run.in_flight.copy().values()

    def is_tool(self, url: httpx.URL) -> bool:
        """Return whether the URL belongs to a configured tool."""
        found = self._addresses.find(url)
        return found is not None and found[0] not in (self._router.policy, self._router.itself)

    def model_url(self, route: str) -> httpx.URL:
        """Return the URL of a route at this rollout's policy server."""
        return self._router.url_for(self._router.policy, self._run.rollout_id, route.encode())

    async def call_model_unrecorded(self, call: httpx.Request) -> httpx.Response:
        """Send a request to a `model_url`, without making it a turn or capturing its tokens."""
        control_messages.check(call)
        server = self._router.server_for(self._router.policy, self._run.rollout_id)
        return await self._router.transports[server].handle_async_request(call)

    async def recorded(
        self, name: str, digest: str, work: Callable[[], Awaitable[Reply | Failure]]
    ) -> Reply | Failure:
        """Like `step`, but for work outside the run, which no hold waits for."""
        entry = self._issue_step(name, digest, "")
        if entry.outcome is not None:
            return self._revealed(entry, entry.outcome)
        outcome = await work()
        self.calls.settle(entry, outcome)
        self.calls.log_soon()
        self._run.scheduler.mark_active()
        return outcome

    async def handle_async_request(self, request: httpx.Request) -> httpx.Response:
        """Answer an agent loop's request from the journal, or send it and record the outcome."""
        loop = self._run.scheduler.loop
        if asyncio.get_running_loop() is loop:
            return await self._handle_or_unwind(request)
        # The request comes from a thread of the run that has its own event loop.
        await request.aread()
        with self._run.scheduler.submitting():
            return await asyncio.wrap_future(submit_to_loop(self._handle_or_unwind(request), loop))

    async def _handle_or_unwind(self, request: httpx.Request) -> httpx.Response:
        """Handle a request, but unwind a thread whose run is over."""
        scheduler = self._run.scheduler
        if self.turn_limit and self.turn_limit.is_ignored and self._run.over:
            await self.turn_limit.stop_caller()
        worker = None if JOB.get() is None or scheduler.over else JOB.get().subtask.worker
        # A thread's first call is rather one that has lost a race.
        is_shared = worker is not None and worker.call_ended_at > 0
        try:
            return await self._handle(request)
        except (httpx.TransportError, Refused) as error:
            if not scheduler.over or JOB.get() is None:
                raise
            found = self._addresses.find(request.url)
            if not (is_shared and found and found[0] == self._router.policy):
                # A plain thread passes on only an `Exception` to the code that waits for it.
                kind = RuntimeError if JOB.get().is_background else ThreadCancelled
                raise kind(str(error)) from None
        # Other rollouts may need this thread, and even this reply.
        call = httpx.Request(
            request.method,
            self.model_url(found[1].decode()),
            headers=[each for each in request.headers.multi_items() if each[0] != "host"],
            content=request.content,
        )
        return await asyncio.create_task(self._read_unrecorded(call), context=Context())

    async def _read_unrecorded(self, call: httpx.Request) -> httpx.Response:
        response = await self.call_model_unrecorded(call)
        await response.aread()
        return response

    async def _handle(self, request: httpx.Request) -> httpx.Response:
        """Answer a request from the journal, or send it and record its outcome."""
        body = await request.aread()
        control_messages.check(request)
        if "sec-websocket-key" in request.headers:
            report_websocket(self._run.scheduler, request.url.host, request.url.port)
        server, route = self._find(request)
        if server == self._router.itself:
            response = await self._router.transports[server].handle_async_request(request)
            await response.aread()  # The patches of other clients than httpx need its content.
            return response
        sender = request.extensions.get(other_hosts.SENDER)
        try:
            url = (
                request.url if sender else self._router.url_for(server, self._run.rollout_id, route)
            )
        except Refused as refusal:
            raise httpx.ConnectError(f"{server}: {refusal.detail}", request=request) from None
        limit = self._limit_on(server, request.method, route, body)
        if limit and limit.is_used_up:
            return response_of(await limit.refuse())
        entry = self._issue(server, route, request, body)
        self.calls.store_request(entry, url, request, body)
        has_setback = self._run.rollout_id in self._router.retries.setbacks
        if self._run.messages or entry.abandoned or has_setback:
            self.calls.note_messages(entry, body)
        subtask = self._run.scheduler.subtasks.executing()
        if subtask.kind == "task" and JOB.get() is None and self._is_repeatable(entry, request):
            self._calls_of_tasks[entry.number] = subtask
        self._order.note_call(entry, subtask)
        return await self._respond(entry, url, request, limit)

    async def _respond(
        self,
        entry: Entry,
        url: httpx.URL,
        request: httpx.Request,
        limit: TurnLimit | None,
    ) -> httpx.Response:
        """Wait for an issued call's outcome or first piece."""
        server = entry.server
        begin = functools.partial(self.calls.begin, entry, url, request, request.content)
        if limit:
            limit.count()
        outcome = None
        try:
            outcome = await self._outcome_or_stream(entry, begin)
        except _RunFinished:
            note_direct_post(url)
            repeating = self._send_unrecorded(server, url, request)
            return await Context().run(asyncio.ensure_future, repeating)
        finally:
            self._calls_of_tasks.pop(entry.number, None)
            if limit and not isinstance(outcome, EventStream):
                limit.review(entry)

        receive = functools.partial(self._receive, entry, request)
        if not isinstance(outcome, EventStream):
            return response_of(self._as_addressed(receive(outcome), request, server))

        def receive_rest(rest: Reply | Failure) -> Reply:
            if limit:
                limit.review(entry)
            return receive(self._delivered(entry, rest))

        self.calls.streams.follow(entry, receive_rest)
        headers = encoded(self._as_addressed(outcome.head, request, server).headers)
        return cast("httpx.Response", as_response(httpx, outcome, headers, request))

    def _receive(self, entry: Entry, request: httpx.Request, outcome: Reply | Failure) -> Reply:
        """Note that the agent gets a call's outcome, and raise it if it is a failure."""
        self._note_received(entry, request.content, outcome)
        if isinstance(outcome, Failure):
            if sender := request.extensions.get(other_hosts.SENDER):
                raise sender.error_of(outcome)
            raise rebuild_transport_error(outcome.kind, outcome.message, request)
        return outcome

    def _as_addressed(self, reply: Reply, request: httpx.Request, server: str) -> Reply:
        """Adapt the cookies if the server was addressed by its name, and not its real address."""
        if request.url.host != server:
            return reply
        return _rewrite_cookies(reply, self._router.url_for(server, self._run.rollout_id, b"/"))

    def _note_received(self, entry: Entry, body: bytes, outcome: Reply | Failure) -> None:
        """Record what shows later whether the agent has overcome a model's failure."""
        run = self._run
        is_answered = outcome.good and not verdict_on(outcome)
        if not is_answered or run.messages or run.unreached:
            self.calls.note_messages(entry, body, is_answered=is_answered)
        if not is_answered and entry.number in run.messages:
            self._order.note_failure(entry, outcome)

    def _limit_on(self, server: str, method: str, route: bytes, body: bytes) -> TurnLimit | None:
        limit = self.turn_limit if server == self._router.policy else None
        return limit if limit and limit.applies_to(method, route, body) else None

    def _is_repeatable(self, entry: Entry, request: httpx.Request) -> bool:
        if entry.is_other_host:
            return other_hosts.is_model_call(request.url.path, request.content)
        has_no_state = entry.call is not None or entry.server in self._gate.stateless
        return has_no_state and entry.server not in self._router.irreversible

    async def _send_unrecorded(
        self, service: str, url: httpx.URL, request: httpx.Request
    ) -> httpx.Response:
        if sender := request.extensions.get(other_hosts.SENDER):
            outcome = await other_hosts.send(request)
            if isinstance(outcome, Failure):
                raise sender.error_of(outcome)
            return response_of(outcome)
        server = self._router.server_for(service, self._run.rollout_id)
        call = outgoing_request(url, request, request.content)
        response = await self._router.transports[server].handle_async_request(call)
        await response.aread()
        return response

    def _find(self, request: httpx.Request) -> tuple[str, bytes]:
        """Return the request's service and route. Raises if unknown, or the run is cancelled."""
        if self._run.scheduler.cancelled:
            raise httpx.TransportError(self._run.why_over, request=request)
        if other_hosts.SENDER in request.extensions:
            return other_hosts.admit(request, self._run.scheduler)
        found = self._addresses.find(request.url)
        if found is None:
            known = ", ".join(self._router.services)
            raise httpx.ConnectError(
                f"this agent server knows no server {request.url.host!r} (known: {known})",
                request=request,
            )
        return found

    def _issue(self, server: str, route: bytes, request: httpx.Request, body: bytes) -> Entry:
        """Return the call's journal entry, saved or new. A replay mismatch ends the run."""
        if CURRENT.get() is not self._run.scheduler and (call := environment_call()) is not None:
            call.note_recorded_call()
        model, path = server == self._router.policy, route.decode("ascii")
        journal = self._run.journal
        expected = journal.entry(journal.issued + 1).digest if journal.unreplayed else ""
        digest = self._digests.digest(body, expected)
        # For a new score, a judge at another address is another judge.
        may_have_moved = journal.unreplayed and self._run.plan.cause != "rescored"
        if may_have_moved and other_hosts.SENDER in request.extensions:
            server = other_hosts.saved_server(journal, server, request.method, path, digest)
        saved_calls = self._run.saved_calls
        # A difference would discard turns, whose tokens the withheld result needs.
        if model and saved_calls and (self.calls.awaits_suspect or saved_calls.has_stood_in):
            digest = saved_calls.stand_in(server, path, digest)
        kind = server, request.method, path, digest
        is_tool = not model and other_hosts.SENDER not in request.extensions
        inputs = self._inputs_of_tool_call(server, request, body) if is_tool else ""
        obstacle = None
        if saved_calls:
            asked = request.method, recorded_route(path), digest
            obstacle = obstacle_before(self._run, self._router, server, asked)
        try:
            if server in self._router.attached:
                self._run.note_attached_tool(server)
            elif server in self._router.unsaved:
                self._run.note_unsaved_tool(server)
            number = None if obstacle else self._run.number_for(*kind, inputs)
            patch, holds_images = self._patch_of(body, number or journal.issued + 1)
            entry = journal.issue(
                *kind,
                model=model,
                request=patch,
                number=number,
                inputs=inputs,
                holds_images=model and holds_images,
                sender=self._run.scheduler.sender,
            )
        except ReplayMismatch as mismatch:
            refusal = self._run.diverge(str(mismatch))
            raise httpx.TransportError(str(refusal), request=request) from None
        self._run.scheduler.note_call(entry)
        if obstacle:
            self.calls.obstacles[entry.number] = obstacle
        return entry

    def _inputs_of_tool_call(self, server: str, request: httpx.Request, body: bytes) -> str:
        """Return what a rerun must share with this call, besides its body, to skip it."""
        scheduler = self._run.scheduler
        headers = request.headers.raw
        texts = chain((request.url.raw_path, body), (value for _, value in headers))
        if scheduler.temporary_files.are_named_in(texts):
            what = f"passes its temporary files to the tool {server}"
            scheduler.note_unrecorded(STEP_FILES, what)
            return Context().run(os.urandom, 4).hex()  # No other run has these files.
        return "" if server in self._gate.stateless else call_inputs.of_headers(headers)

    def _patch_of(self, body: bytes, number: int) -> tuple[Patch, bool]:
        """Encode a request body for the journal, as its difference from an earlier request.

        Return () if requests are not recorded, or if the call is being replayed. During a replay,
        the recorded bodies are also decoded, because later requests are encoded relative to them.
        The flag says whether the patch has new images, and gives back the body unchanged.
        """
        journal = self._run.journal
        saved = journal.issued + journal.unreplayed
        for earlier in range(self._known_bodies + 1, min(number, saved) + 1):
            if patch := journal.entry(earlier).request:
                self._bodies.text(earlier, without_excerpts(patch))
        self._known_bodies = max(self._known_bodies, number)
        if number <= saved or not self.records_requests:
            return (), False
        text = journal.keys.mask(recorded_body(body))
        recorded = self._bodies.patch(number, text)
        new = (piece for piece in recorded if isinstance(piece, str))
        if not (self.holds_images and any(map(may_have_image, new))):
            return recorded, False
        # Removing a credential always shortens the text.
        return recorded, len(text if text.isascii() else text.encode()) == len(body)

    # -- steps ---------------------------------------------------------------------------------

    async def step(
        self,
        name: str,
        digest: str,
        work: Callable[[], Awaitable[Reply | Failure]],
        inputs: str,
        extras: UntimedWork | None = None,
    ) -> Reply | Failure:
        """Return an async `@step` function's saved outcome, or call `work` and record it.

        `digest` is the hash of the function's arguments. Only the outcome is recorded, and not what
        `work` does internally.
        """
        entry = self._issue_step(name, digest, inputs)
        context = context_of_step(self._run.scheduler.seeded, entry.number)
        if extras is not None and entry.outcome is not None and is_repeatable(entry):
            await extras.repeat_if_needed(self._revealed(entry, entry.outcome), context)
        begin = functools.partial(self.calls.begin_step, entry, work, context, extras)
        return await self._outcome_of(entry, begin)

    def step_now(
        self,
        name: str,
        digest: str,
        work: Callable[[], Reply | Failure],
        inputs: str = "",
        extras: UntimedWork | None = None,
    ) -> Reply | Failure:
        """Return a synchronous `@step` function's saved outcome, or call `work` and record it.

        This blocks the event loop. `digest` is the hash of the function's arguments.
        """
        entry = self._issue_step(name, digest, inputs)
        scheduler = self._run.scheduler
        with scheduler.clock.blocking_call():
            if entry.outcome is None:
                outcome = self._call_blocking_step(entry, work)
            else:
                outcome = self._revealed(entry, entry.outcome)
                repeat_s = 0.0
                if extras is not None and is_repeatable(entry):
                    began_s = scheduler.catch_up.now_s()
                    context = context_of_step(scheduler.seeded, entry.number)
                    extras.repeat_now_if_needed(outcome, context)
                    repeat_s = scheduler.catch_up.now_s() - began_s
                if len(entry.times_ms) == 2:
                    took_s = (entry.times_ms[1] - entry.times_ms[0]) / 1e3
                    scheduler.pass_blocking_call(max(0.0, took_s - repeat_s))
        return outcome

    def _call_blocking_step(
        self, entry: Entry, work: Callable[[], Reply | Failure]
    ) -> Reply | Failure:
        scheduler = self._run.scheduler
        if not self._run.go_live():
            raise asyncio.CancelledError
        began_s = scheduler.clock.peek_s()
        real_began_s = scheduler.catch_up.now_s()
        outcome = context_of_step(scheduler.seeded, entry.number).run(work)
        self.calls.settle(entry, outcome)
        if (took_s := scheduler.catch_up.now_s() - real_began_s) >= MIN_TIMED_STEP_S:
            self.calls.note_times(entry, began_s, began_s + took_s)
        self.calls.log_soon()
        return outcome

    def _revealed(self, entry: Entry, outcome: Reply | Failure) -> Reply | Failure:
        """Return a recorded outcome with its keys. A key that is gone ends the run."""
        try:
            return self._run.journal.revealed(entry, outcome)
        except ReplayMismatch as mismatch:
            raise self._run.diverge(str(mismatch)) from None

    def _issue_step(self, name: str, digest: str, inputs: str) -> Entry:
        """Return the step's journal entry, saved or new. A replay mismatch ends the run."""
        kind = STEP, "DO", name, digest
        try:
            number = self._run.number_for(*kind, inputs)
            entry = self._run.journal.issue(
                *kind, model=False, number=number, inputs=inputs, sender=self._run.scheduler.sender
            )
        except ReplayMismatch as mismatch:
            raise self._run.diverge(str(mismatch)) from None
        self._run.scheduler.note_call(entry)
        if is_user_step(entry):
            self._run.note_step(entry)
        return entry

    async def _outcome_of(self, entry: Entry, begin: Callable[[], None]) -> Reply | Failure:
        outcome = await self._outcome_or_stream(entry, begin)
        assert not isinstance(outcome, EventStream)
        return outcome

    async def _outcome_or_stream(
        self, entry: Entry, begin: Callable[[], None]
    ) -> Reply | Failure | EventStream:
        """Wait for a call's outcome or its first piece. Call `begin` if it has to be made."""
        job = JOB.get()
        is_postponed = self.calls.is_postponed(entry)
        reply = self._run.scheduler.wait_for(
            entry.number, None if entry.abandoned or is_postponed else entry.outcome
        )
        if entry.outcome is not None and entry.server != STEP:
            self.calls.streams.open_saved(entry)
        if is_postponed:
            self.calls.begin_postponed(entry)
        elif (entry.outcome is None and not entry.abandoned) or self.calls.is_unresolved(entry):
            begin()
        if job is not None:
            job.calls += 1
        try:
            outcome: Reply | Failure | EventStream = await reply
        except asyncio.CancelledError:
            self._run.scheduler.stop_waiting(entry.number)
            self.calls.give_up(entry)
            raise
        finally:
            if job is not None:
                job.calls -= 1
        if isinstance(outcome, EventStream):
            return outcome
        self.calls.streams.open.pop(entry.number, None)
        return self._delivered(entry, outcome)

    def _delivered(self, entry: Entry, outcome: Reply | Failure) -> Reply | Failure:
        """Return an outcome that has come as an event of the run. A check traces these."""
        return self._revealed(entry, outcome)
