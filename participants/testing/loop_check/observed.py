"""Traces a loop's requests and responses, and the side effects that they really caused."""

from __future__ import annotations

import json
from collections.abc import Awaitable, Callable
from typing import Any

import httpx
from attrs import frozen

from quiesce.participants.gym.protocol.reply import Reply
from quiesce.participants.gym.servers.agent.runs import LoopRun
from quiesce.participants.gym.servers.agent.server import AgentServer
from quiesce.participants.gym.servers.agent.transport import JournalTransport
from quiesce.participants.gym.servers.http.asgi import App
from quiesce.participants.gym.servers.resource.request_log import is_made_again
from quiesce.participants.gym.servers.runs.service_router import ServiceRouter
from quiesce.participants.replay.journal import STEP, Entry, Failure
from quiesce.participants.testing.in_process import body_of


@frozen
class TracedCall:
    """A request or a step of the loop.

    Attributes:
        what: Its name, such as `POST policy/v1/responses`.
        body: The request's body, parsed if it is JSON, or the digest of a step.
    """

    what: str
    body: Any


@frozen
class TracedOutcome:
    """The outcome of call `number`, as the loop received it."""

    number: int
    outcome: str


Trace = list[TracedCall | TracedOutcome]


class ObservedTransport(JournalTransport):
    """A run's transport that traces its calls and their outcomes."""

    trace: Trace
    effects: list[TracedCall]

    def _issue(self, server: str, route: bytes, request: httpx.Request, body: bytes) -> Entry:
        """Append the request to the trace, and return its journal entry."""
        what = f"{request.method} {server}{route.decode('ascii')}"
        self.trace.append(TracedCall(what, _json_or_text(body)))
        return super()._issue(server, route, request, body)

    def _issue_step(self, name: str, digest: str) -> Entry:
        """Append the `@step` call to the trace, and return its journal entry."""
        self.trace.append(TracedCall(f"{STEP} {name}", digest))
        return super()._issue_step(name, digest)

    async def _outcome_of(self, entry: Entry, begin: Callable[[], None]) -> Reply | Failure:
        """Wait for the call's reply or failure, and append it to the trace."""
        outcome = await super()._outcome_of(entry, begin)
        self.trace.append(TracedOutcome(entry.number, _format_outcome(outcome)))
        return outcome

    async def step(
        self, name: str, digest: str, work: Callable[[], Awaitable[Reply | Failure]]
    ) -> Reply | Failure:
        """Run or replay an async `@step`, adding it to `effects` only if it really runs."""

        async def counted() -> Reply | Failure:
            """Add the step to `effects`, and run it."""
            self.effects.append(TracedCall(f"{STEP} {name}", digest))
            return await work()

        return await super().step(name, digest, counted)

    def step_now(
        self, name: str, digest: str, work: Callable[[], Reply | Failure]
    ) -> Reply | Failure:
        """Run or replay a blocking `@step`, adding it to `effects` only if it really runs."""

        def counted() -> Reply | Failure:
            """Add the step to `effects`, and run it."""
            self.effects.append(TracedCall(f"{STEP} {name}", digest))
            return work()

        return super().step_now(name, digest, counted)


class ObservedAgent(AgentServer):
    """An agent server that traces its runs.

    Attributes:
        trace: The calls and outcomes of all runs.
        effects: The steps that were executed instead of replayed.
    """

    def __init__(self, *args: Any, **options: Any) -> None:
        super().__init__(*args, **options)
        self.trace: Trace = []
        self.effects: list[TracedCall] = []

    def _transport_of(self, run: LoopRun, router: ServiceRouter) -> JournalTransport:
        """Create a transport for the run that writes to this server's trace and effects."""
        transport = ObservedTransport(run, self.gate, router)
        transport.trace, transport.effects = self.trace, self.effects
        return transport

    def what_no_journal_can_repeat(self) -> str:
        """Describe what the runs did that prevents saving them."""
        done = [run.scheduler.unrepeatable for run in self._runs() if isinstance(run, LoopRun)]
        return "; ".join(f"the loop {what}" for what in done if what)


def counted(server: str, app: App, effects: list[TracedCall]) -> App:
    """Wrap a resource server's app so that each request is appended to `effects`.

    Requests that are replayed to rebuild a restored session are left out.
    """

    async def passed_on(scope: Any, receive: Any, send: Any) -> None:
        """Append the request to `effects` unless it is replayed, then call the app."""
        if scope["type"] != "http" or is_made_again():
            await app(scope, receive, send)
            return
        body = await body_of(receive)
        query = f"?{scope['query_string'].decode()}" if scope["query_string"] else ""
        what = f"{scope['method']} {server}{scope['path']}{query}"
        effects.append(TracedCall(what, _json_or_text(body)))
        pieces = iter([{"type": "http.request", "body": body, "more_body": False}])

        async def again() -> Any:
            """Return the request body that was already read, then further ASGI messages."""
            message = next(pieces, None)
            return await receive() if message is None else message

        await app(scope, again, send)

    return passed_on


def _format_outcome(outcome: Reply | Failure) -> str:
    if isinstance(outcome, Failure):
        return f"{outcome.kind}: {outcome.message}"
    return f"{outcome.status} {outcome.body.decode(errors='replace')}"


def _json_or_text(body: bytes) -> Any:
    try:
        return json.loads(body)
    except ValueError:
        return body.decode(errors="replace")
