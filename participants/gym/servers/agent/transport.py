"""The httpx transport that records and replays all calls of an agent loop.

The loop sees a plain `httpx.AsyncClient`. URLs such as `http://policy/...` and `http://tools/...`
address the agent server's configured services by name. Clients that a loop creates itself are
routed here too.
"""

from __future__ import annotations

import asyncio
import functools
from collections.abc import Awaitable, Callable

import httpx

from quiesce.fsm.ports.outcome import Refused
from quiesce.participants.gym.protocol.credentials import recorded_body
from quiesce.participants.gym.protocol.reply import Reply
from quiesce.participants.gym.servers.agent import control_messages
from quiesce.participants.gym.servers.agent.addresses import Addresses
from quiesce.participants.gym.servers.agent.calls import OutgoingCalls
from quiesce.participants.gym.servers.agent.cookies import for_service_name
from quiesce.participants.gym.servers.agent.runs import LoopRun, error_of
from quiesce.participants.gym.servers.agent.streams import response_of
from quiesce.participants.gym.servers.hold.state import GateView
from quiesce.participants.gym.servers.runs.service_router import ServiceRouter
from quiesce.participants.replay.context import CURRENT, JOB
from quiesce.participants.replay.digests import BodyDigests
from quiesce.participants.replay.excerpts import without_excerpts
from quiesce.participants.replay.journal import STEP, Entry, Failure, ReplayMismatch
from quiesce.participants.replay.steps import outside
from quiesce.participants.replay.text_deltas import Patch, Patcher


class JournalTransport(httpx.AsyncBaseTransport):
    """The transport of one run, which answers calls from the journal or else sends them."""

    records_requests = True

    def __init__(self, run: LoopRun, gate: GateView, router: ServiceRouter) -> None:
        self._run, self._neighbours = run, router
        self._addresses = Addresses(run, router)
        self._bodies, self._digests = Patcher(), BodyDigests()
        self.calls = OutgoingCalls(run, gate, router)

    def knows(self, url: httpx.URL) -> bool:
        """Return whether the URL belongs to a configured service."""
        return self._addresses.find(url) is not None

    async def handle_async_request(self, request: httpx.Request) -> httpx.Response:
        loop = self._run.scheduler.loop
        if asyncio.get_running_loop() is loop:
            return await self._handle(request)
        # The request comes from a thread of the run that has its own event loop.
        await request.aread()
        elsewhere = asyncio.run_coroutine_threadsafe(self._handle(request), loop)
        return await asyncio.wrap_future(elsewhere)

    async def _handle(self, request: httpx.Request) -> httpx.Response:
        """Answer a request from the journal, or send it and record its outcome."""
        body = await request.aread()
        control_messages.check(request)
        server, route = self._find(request)
        if server == self._neighbours.itself:
            return await self._neighbours.transports[server].handle_async_request(request)
        try:
            url = self._neighbours.url_for(server, self._run.rollout_id, route)
        except Refused as refusal:
            raise httpx.ConnectError(f"{server}: {refusal.detail}", request=request) from None
        entry = self._issue(server, route, request, body)
        self.calls.remember(entry, url, request, body)
        begin = functools.partial(self.calls.begin, entry, url, request, body)
        outcome = await self._outcome_of(entry, begin)
        if isinstance(outcome, Failure):
            raise error_of(outcome.kind, outcome.message, request)
        if request.url.host == server:  # addressed by service name, not by real address
            outcome = for_service_name(
                outcome, self._neighbours.url_for(server, self._run.rollout_id, b"/")
            )
        return response_of(outcome)

    def _find(self, request: httpx.Request) -> tuple[str, bytes]:
        """Return the request's service and route. Raises if unknown, or the run is cancelled."""
        if self._run.refusal is not None:
            raise httpx.TransportError(str(self._run.refusal), request=request)
        found = self._addresses.find(request.url)
        if found is None:
            known = ", ".join(self._neighbours.services)
            raise httpx.ConnectError(
                f"no server {request.url.host!r} here (known: {known})", request=request
            )
        return found

    def _issue(self, server: str, route: bytes, request: httpx.Request, body: bytes) -> Entry:
        """Return the call's journal entry, saved or new. A replay mismatch ends the run."""
        if CURRENT.get() is not self._run.scheduler:
            self._run.scheduler.cannot_repeat(
                "makes a call from a task or thread that it did not start"
            )
        self._run.scheduler.pass_over_jobs()
        model, path = server == self._neighbours.policy, route.decode("ascii")
        journal = self._run.journal
        expected = journal.entry(journal.issued + 1).digest if journal.left else ""
        digest, patch = self._digests.digest(body, expected), self._patch_of(body)
        try:
            return journal.issue(server, request.method, path, digest, model=model, request=patch)
        except ReplayMismatch as mismatch:
            refusal = self._run.diverge(str(mismatch))
            raise httpx.TransportError(str(refusal), request=request) from None

    def _patch_of(self, body: bytes) -> Patch:
        """Return the patch that records a new call's body, or nothing for a replayed call.

        A replayed call's saved patch is decoded instead, because later patches build on it.
        """
        journal = self._run.journal
        number = journal.issued + 1
        if not journal.left:
            return self._bodies.patch(number, recorded_body(body)) if self.records_requests else ()
        if patch := journal.entry(number).request:
            self._bodies.text(number, without_excerpts(patch))
        return ()

    # -- steps ---------------------------------------------------------------------------------

    async def step(
        self, name: str, digest: str, work: Callable[[], Awaitable[Reply | Failure]]
    ) -> Reply | Failure:
        """Return a step's saved outcome, or run `work` outside the run and record its outcome."""
        entry = self._issue_step(name, digest)
        context = outside()
        return await self._outcome_of(entry, lambda: self.calls.begin_step(entry, work, context))

    def step_now(
        self, name: str, digest: str, work: Callable[[], Reply | Failure]
    ) -> Reply | Failure:
        """Do the same as `step` for synchronous work, which blocks the event loop."""
        entry = self._issue_step(name, digest)
        if entry.outcome is None:
            outcome = outside().run(work)
            self.calls.settle(entry, outcome)
            return outcome
        return entry.outcome

    def _issue_step(self, name: str, digest: str) -> Entry:
        """Return the step's journal entry, saved or new. A replay mismatch ends the run."""
        self._run.scheduler.pass_over_jobs()
        try:
            return self._run.journal.issue(STEP, "DO", name, digest, model=False)
        except ReplayMismatch as mismatch:
            raise self._run.diverge(str(mismatch)) from None

    async def _outcome_of(self, entry: Entry, begin: Callable[[], None]) -> Reply | Failure:
        """Wait for a call's outcome, first calling `begin` if the call has to be made."""
        job = JOB.get()
        reply = self._run.scheduler.wait_for(
            entry.number, None if entry.abandoned else entry.outcome
        )
        if entry.outcome is None and not entry.abandoned:
            begin()
        if job is not None:
            job.calls += 1
        try:
            outcome: Reply | Failure = await reply
        except asyncio.CancelledError:
            self.calls.give_up(entry)
            raise
        finally:
            if job is not None:
                job.calls -= 1
        return outcome
