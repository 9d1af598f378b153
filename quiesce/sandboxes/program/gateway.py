"""The gateway, which is the only part of quiesce that a sandbox can reach.

    /<key>/v1/...              model calls, in any API that the policy server supports
    /<key>/commands[/...]      reports from the stand-in for the shell

Each start of a program gets its own key, and only the key identifies the caller.
"""

from __future__ import annotations

import asyncio
import contextlib
import re
import secrets
from collections.abc import AsyncIterator, Awaitable, Mapping
from typing import Any

import httpx
from attrs import define, field
from starlette.requests import ClientDisconnect
from starlette.requests import Request as Incoming
from starlette.responses import Response

from quiesce.fsm.ports.outcome import Refused
from quiesce.models.apis import PATHS, UNKNOWN, api_of, messages, sse
from quiesce.models.apis.requests import Request
from quiesce.participants.gym.protocol import wire
from quiesce.participants.gym.protocol.offload import offload_if_long
from quiesce.sandboxes.program import commands
from quiesce.sandboxes.program.attempt import ProgramAttempt
from quiesce.sandboxes.program.budget import LimitReached
from quiesce.servers.http import asgi, limits
from quiesce.servers.http.asgi import (
    encoded,
    error_response,
    handle_errors,
    json_response,
    read_body,
)
from quiesce.servers.runs.outages import describe_failure
from quiesce.servers.runs.service_router import ServiceRouter
from quiesce.storage.journal.journal import ReplayMismatch
from quiesce.util.json_values import json_of
from quiesce.util.logs import logger
from quiesce.util.reply import UNCOMPRESSED, Reply, parse_unsigned, reply_headers

log = logger("quiesce.gym.program")

INTERVAL_S = 10.0
LATEST_START_S = 200.0  # Node and Bun wait 300 s for a response, whatever the client's timeout is

MAX_REQUESTS = 128  # concurrent requests per program
_PLAIN_PATH = re.compile(r"(/[\w-][\w.:-]*)+/?", re.ASCII)
# An allowlist, because a model server also has routes that change its weights, for example.
_HARMLESS = re.compile(
    r"GET (/v1)?/models(/.+)?|POST .*/(count_tokens|input_tokens|tokenize|detokenize)"
)
_RUNNING = re.compile(r"/commands/([0-9a-f]{64})/((?:[0-9a-f]{2})*)")
_FORWARDED = re.compile("content-type|accept|authorization|(x-)?api-key|(anthropic|openai)-.*")
_STATUS = {"record": 201, "setup": 202, "unrecorded": 204}

# -- keep-alives for slow model calls -------------------------------------------------------------


class KeepAlive:
    """Sends one response, preceded by keep-alives if it takes long.

    Attributes:
        begun: Whether status 200 has been sent ahead of the reply.
    """

    def __init__(self, send: Any) -> None:
        self._send, self.begun = send, False

    async def run(self, request: Request, headers: Mapping[str, str]) -> None:
        """Send filler bytes that clients ignore, until cancelled.

        It waits first, so that a quick reply keeps its own status and headers.
        """
        content_type, filler = _filler(request, headers)
        await asyncio.sleep(_start_s(headers))
        self.begun = True
        head = [(b"content-type", content_type)]
        await self._send({"type": "http.response.start", "status": 200, "headers": head})
        while True:
            await self._send({"type": "http.response.body", "body": filler, "more_body": True})
            await asyncio.sleep(INTERVAL_S)

    async def finish(self, response: Response, scope: Any, receive: Any) -> None:
        """Send the response, or break the connection if it is an error and 200 was sent.

        The broken connection makes the client retry.
        """
        if not self.begun:
            await response(scope, receive, self._send)
        elif response.status_code < 400:
            await self._send({"type": "http.response.body", "body": response.body})


def _start_s(headers: Mapping[str, str]) -> float:
    """Return the delay before the first keep-alive.

    A keep-alive commits the response to status 200, which hides a later error's status. So wait up
    to half of the client's timeout, which the OpenAI and Anthropic SDKs send in a header.
    """
    timeout = headers.get("x-stainless-read-timeout") or headers.get("x-stainless-timeout", "")
    timeout_s = parse_unsigned(timeout.partition(".")[0])
    return min(timeout_s / 2, LATEST_START_S) if timeout_s else INTERVAL_S


def _filler(request: Request, headers: Mapping[str, str]) -> tuple[bytes, bytes]:
    """Return the reply's content type, and keep-alive bytes that its client will ignore."""
    api = api_of(request.path, request.body)
    if not api.streams(request.body):
        return b"application/json", b" "
    filler = b": keep-alive\n\n"
    if api is messages.API:
        filler = sse.event_of({"type": "ping"})
    elif headers.get("originator", "").startswith("codex"):
        # Codex's timer ignores comments. Only Codex gets this event, because the OpenAI SDK
        # rejects any event that precedes the stream's real first one.
        filler = sse.event_of({"type": "keepalive"})
    return b"text/event-stream", filler


# -- the gateway -----------------------------------------------------------------------------------


@define
class _Client:
    """A program that may use the gateway, and its requests in flight."""

    attempt: ProgramAttempt
    requests: set[asyncio.Task[Response]] = field(factory=set)


class SandboxGateway:
    """The gateway's ASGI app."""

    def __init__(self, router: ServiceRouter) -> None:
        self._router = router
        self._clients: dict[str, _Client] = {}

    def live_attempts(self) -> list[ProgramAttempt]:
        """Return the running programs that are not on their way back to a save point."""
        return [client.attempt for client in self._clients.values() if client.attempt.live.is_set()]

    @contextlib.asynccontextmanager
    async def opened(self, attempt: ProgramAttempt) -> AsyncIterator[str]:
        """Accept this program's requests during the block, and yield the secret for its URL.

        On exit, its requests and background tasks are cancelled.
        """
        key = secrets.token_hex(16)
        self._clients[key] = client = _Client(attempt)
        try:
            yield key
        finally:
            del self._clients[key]
            tasks = [*client.requests, *attempt.tasks()]
            for task in tasks:
                task.cancel()
            await asyncio.gather(*tasks, return_exceptions=True)

    async def __call__(self, scope: Any, receive: Any, send: Any) -> None:
        if b"sec-websocket-key" in dict(scope.get("headers", ())):
            log.warning("A program's WebSocket cannot be recorded. Have the program use HTTP.")
        if scope["type"] != "http":
            await send({"type": "websocket.close"})
            return
        keep_alive = KeepAlive(send)
        response = await handle_errors(self._dispatch(Incoming(scope, receive), keep_alive))
        await keep_alive.finish(response, scope, receive)

    async def _dispatch(self, incoming: Incoming, keep_alive: KeepAlive) -> Response:
        """Find the program by the key in the URL, and serve its request in a cancellable task."""
        key, _, path = incoming.scope["path"].removeprefix("/").partition("/")
        client = self._clients.get(key)
        if client is None:
            raise Refused(
                wire.UNAUTHORIZED, "The key in this URL does not belong to a running program."
            )
        if len(client.requests) >= MAX_REQUESTS:
            raise Refused(
                wire.BUSY, f"This program is at its limit of {MAX_REQUESTS} concurrent requests."
            )
        task = asyncio.create_task(self._serve(client.attempt, f"/{path}", incoming, keep_alive))
        client.requests.add(task)
        task.add_done_callback(client.requests.discard)
        await asyncio.wait([task])
        if task.cancelled():
            raise Refused(wire.STALE_ATTEMPT, "The program's run has ended. Request cancelled.")
        return task.result()

    async def _serve(
        self, attempt: ProgramAttempt, path: str, incoming: Incoming, keep_alive: KeepAlive
    ) -> Response:
        """Serve a sandboxed program's model call, or a request to record or replay a command.

        If a request differs from the saved run, the program is stopped. That request gets no
        response, so that the program cannot act on one meanwhile.
        """
        try:
            if incoming.method == "POST" and path.startswith("/commands"):
                return await _serve_command(attempt, path, incoming)
            return await self._serve_model_call(attempt, path, incoming, keep_alive)
        except LimitReached as limit:
            # Use 403, because clients retry 409, 429 and 5xx, and some retry 400.
            error = {"type": "permission_error", "code": "limit_reached", "message": str(limit)}
            return json_response({"type": "error", "error": error}, httpx.codes.FORBIDDEN)
        except ReplayMismatch as mismatch:
            attempt.diverge(str(mismatch))
            # Never respond, because the program would act on the response before it is stopped.
            await asyncio.Event().wait()
            raise

    async def _serve_model_call(
        self, attempt: ProgramAttempt, path: str, incoming: Incoming, keep_alive: KeepAlive
    ) -> Response:
        """Serve a program's request to the model API, and refuse routes that are not allowed."""
        method, query = incoming.method, incoming.scope["query_string"]
        generates = method == "POST" and api_of(path) is not UNKNOWN
        allowed = generates or _HARMLESS.fullmatch(f"{method} {path}")
        if not allowed or not _PLAIN_PATH.fullmatch(path) or asgi.is_control(path.encode()):
            why = f"a program may call {PATHS}, list models and count tokens"
            raise Refused(wire.NO_ROUTE, f"there is no {method} {path[:200]} here: {why}")
        target = path.encode() + (b"?" + query if re.fullmatch(rb"[\w=&.-]+", query) else b"")
        headers = {
            name: value
            for name, value in incoming.headers.items()
            if _FORWARDED.fullmatch(name) and value.isascii()
        } | UNCOMPRESSED
        body = await read_body(incoming, limits.CALL_BYTES)
        if not generates:
            return await self._forward(
                attempt, attempt.policy_request(method, target, headers, body)
            )
        request = await offload_if_long(body, lambda: _parse_request(path, body))
        keeping_alive = asyncio.create_task(keep_alive.run(request, incoming.headers))
        try:
            outcome = await _until_disconnect(
                incoming, attempt.call(request, target, headers, body)
            )
        finally:
            keeping_alive.cancel()
        if isinstance(outcome, Reply):
            if keep_alive.begun and not outcome.good and not describe_failure(outcome, model=True):
                attempt.lost_calls.defer(request, outcome)
            return _asgi_response(outcome)
        return error_response(
            Refused(wire.UNREACHABLE, f"Could not reach the policy server ({outcome.kind}).")
        )

    async def _forward(self, attempt: ProgramAttempt, request: httpx.Request) -> Response:
        """Forward a call that generates nothing. It is not recorded, so no pause delays it (H7)."""
        server = self._router.server_for(self._router.policy, attempt.run.rollout_id)
        try:
            answer = await self._router.transports[server].handle_async_request(request)
            async with contextlib.aclosing(answer):
                body = await answer.aread()
        except httpx.TransportError as error:
            raise Refused(
                wire.UNREACHABLE, f"Could not reach the policy server ({type(error).__name__})."
            ) from None
        return _asgi_response(Reply(answer.status_code, reply_headers(answer.headers.raw), body))


async def _serve_command(attempt: ProgramAttempt, path: str, incoming: Incoming) -> Response:
    """Serve the wrapper that replaces the sandbox's shell to record and replay commands.

    At /commands it gets a command's recorded output, or is told to run the command. It then posts
    the output to a path below /commands, to be recorded.
    """
    if path == "/commands":
        arguments = await read_body(incoming, limits.CALL_BYTES)
        if attempt.patterns.is_helper(arguments):
            return Response(status_code=_STATUS["unrecorded"])
        arguments = attempt.patterns.without_random_names(arguments)
        mode = await attempt.commands.decide(arguments)
        if isinstance(mode, bytes):
            # If this was the last command of its turn, restore the files as the turn left them.
            await attempt.restore_turn_files(attempt.recorded.last_command + 1)
            return Response(mode)
        name = commands.command_excerpt(arguments).encode().hex()
        route = "" if mode == "unrecorded" else f"{path}/{commands.digest_of(arguments)}/{name}"
        return Response(route, _STATUS[mode])
    if (running := _RUNNING.fullmatch(path)) is None or not attempt.commands.has_room:
        raise Refused(
            wire.NO_ROUTE,
            "Cannot record the shell command. Its URL is invalid, or the run has recorded too "
            "much output.",
        )
    name = bytes.fromhex(running[2]).decode(errors="replace")[: commands.SHOWN_CHARS]
    await attempt.commands.record(running[1], name, _frames(incoming))
    return Response()


async def _frames(incoming: Incoming) -> AsyncIterator[bytes]:
    """Yield a command's output frames. The stream of a killed command simply ends early."""
    with contextlib.suppress(ClientDisconnect):
        async for piece in incoming.stream():
            yield piece


def _parse_request(path: str, body: bytes) -> Request:
    """Parse a model call's body. Raises Refused unless it is a JSON object."""
    data = json_of(body)
    if not isinstance(data, dict):
        raise Refused(wire.BAD_REQUEST, "the body of a model call must be a JSON object")
    return Request.of(path, data)


async def _until_disconnect(incoming: Incoming, work: Awaitable[Any]) -> Any:
    """Await the model call `work`, and cancel it if the program disconnects.

    A reply that the program never receives must not count as a turn.
    """
    task, gone = asyncio.ensure_future(work), asyncio.ensure_future(incoming.receive())
    try:
        await asyncio.wait([task, gone], return_when=asyncio.FIRST_COMPLETED)
    finally:
        gone.cancel()
        task.cancel()
        await asyncio.wait([task])
    return task.result()


def _asgi_response(reply: Reply) -> Response:
    """Return the reply as an ASGI response, without the header that names its token row."""
    response = Response(reply.body, reply.status)
    response.raw_headers += encoded(pair for pair in reply.headers if pair[0] != wire.ROW)
    return response
