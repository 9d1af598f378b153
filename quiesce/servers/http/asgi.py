"""Reads requests and writes responses for all servers. Bad input never becomes a 500.

It also identifies the run that makes a call, and checks the paths of forwarded requests, however a
later server or proxy may interpret them.
"""

from __future__ import annotations

import asyncio
import functools
import ipaddress
import json
import logging
import posixpath
import re
import traceback
from collections.abc import Awaitable, Callable, Iterable, Mapping
from pathlib import Path
from typing import Any
from urllib.parse import unquote

import httpx
from attrs import frozen
from starlette.requests import Request
from starlette.responses import Response

from quiesce.fsm.ports.outcome import Refused
from quiesce.participants.gym.protocol import ends, recovery, wire
from quiesce.participants.gym.protocol.offload import offload_if_long
from quiesce.servers.http import limits
from quiesce.util import open_files, strict
from quiesce.util.jsontext import strict_loads
from quiesce.util.logs import logger
from quiesce.util.reply import Reply, call_number, parse_unsigned

log = logger("quiesce.gym")

App = Callable[[Any, Any, Any], Awaitable[None]]
LOOPBACK = "127.0.0.1"
FRAMES = 5  # how many frames of a traceback are logged
STATUS = {
    wire.UNAUTHORIZED: 401,
    wire.BAD_REQUEST: 400,
    wire.NO_ROUTE: 404,
    wire.TOO_LARGE: 413,
    wire.FOREIGN: 403,
    wire.NOT_JSON: 415,
    wire.IO_ERROR: 500,
    wire.UNREACHABLE: 502,
    wire.GENERATION_FAILED: 502,
    wire.REPLY_INCOMPLETE: 502,
    wire.GENERATION_ERROR: 502,
    wire.GENERATION_ABORTED: 503,
    wire.TOKENS_MISSING: 422,
}
_ROLLOUT_ID = re.compile(r"[A-Za-z0-9][A-Za-z0-9._-]{0,199}")

MAX_DECODED = 4  # rounds of percent-decoding; no chain of proxies does more
_PASSED_OVER = re.compile(r"(?s)[\0- ]|[;?#].*")


def json_response(value: Any, status: int = 200) -> Response:
    """Return a JSON response in ASCII, since models emit lone surrogates, which UTF-8 lacks."""
    return Response(json.dumps(value, allow_nan=False), status, media_type="application/json")


def error_response(refusal: Refused) -> Response:
    """Return `{"error": {"code", "detail"}}`, with the code's status in STATUS or else 409."""
    body = {"error": {"code": refusal.code, "detail": refusal.detail}}
    if isinstance(refusal, wire.RepairRefusal):
        body["error"]["cause"] = refusal.cause
    return json_response(body, STATUS.get(refusal.code, 409))


def to_response(reply: Reply) -> Response:
    """Convert a reply to an ASGI response with the same status, headers and body."""
    response = Response(reply.body, reply.status)
    response.raw_headers += encoded(reply.headers)
    return response


async def handle_errors(work: Awaitable[Response]) -> Response:
    """Await a handler, and turn refusals and I/O errors into error responses."""
    try:
        return await work
    except Refused as refusal:
        return error_response(refusal)
    except OSError as failure:
        log.error("A request failed with an I/O error: %s", failure)
        return error_response(Refused(wire.IO_ERROR, str(failure)))


async def read_body(request: Request, limit_bytes: int) -> bytes:
    """Read the complete body. Raises `Refused` if it is too large or arrives too slowly."""
    chunks, size_bytes = list[bytes](), 0
    try:
        async with asyncio.timeout(limits.BODY_TIMEOUT_S) as limit:
            end_s = limit.when() or 0.0
            while (message := await request.receive())["type"] != "http.disconnect":
                chunks.append(message.get("body", b""))
                size_bytes += len(chunks[-1])
                if size_bytes > limit_bytes:
                    raise Refused(wire.TOO_LARGE, f"the body has more than {limit_bytes} bytes")
                if not message.get("more_body"):
                    return b"".join(chunks)
                limit.reschedule(end_s + size_bytes / limits.BODY_BYTES_PER_S)
    except TimeoutError:
        raise Refused(wire.BAD_REQUEST, "the body did not arrive in time") from None
    raise Refused(wire.BAD_REQUEST, "the caller disconnected before it had sent the body")


async def read_message[T](
    request: Request,
    kind: type[T],
    what: str,
    limit_bytes: int,
    check: Callable[[T], None] = lambda _: None,
) -> T:
    """Parse a request's body as a wire message, in a thread if it is long. Raises `Refused`.

    Args:
        what: Describes the body, for error messages.
        check: Further validation, which raises `Refused`.
    """
    body = await _json_body(request, limit_bytes)

    def read() -> T:
        """Parse and validate the body."""
        message = parse_message(kind, body, what)
        check(message)
        return message

    return await offload_if_long(body, read)


async def _json_body(request: Request, limit_bytes: int) -> bytes:
    """Read the body, which must have the content type application/json.

    A page of another site can send a form or plain text without a CORS preflight, but not JSON.
    """
    content_type = request.headers.get("content-type", "").partition(";")[0].strip().lower()
    if content_type != "application/json":
        raise Refused(wire.NOT_JSON, "send the header content-type: application/json")
    return await read_body(request, limit_bytes)


def parse_message[T](kind: type[T], body: bytes, what: str) -> T:
    """Parse a JSON body as a wire message. Raises Refused(bad_request), naming every bad key."""
    try:
        data = strict_loads(body)
        if strict.is_too_deep(data, body):
            raise ValueError(f"{what} is nested more than {limits.NESTING} levels deep")
        return strict.read(kind, data, what)
    except ValueError as problem:  # not JSON, or BadInput
        raise Refused(wire.BAD_REQUEST, str(problem)[: limits.DETAIL]) from None


def check_rollout_id(rollout_id: str) -> str:
    """Return the id if it is safe in row keys and file names, or raise Refused(bad_request)."""
    if not _ROLLOUT_ID.fullmatch(rollout_id):
        raise Refused(
            wire.BAD_REQUEST,
            f"{rollout_id[:80]!r} is not a rollout id. Use up to 200 ASCII letters, digits, "
            "'.', '_' or '-', starting with a letter or digit.",
        )
    return rollout_id


def is_loopback(host: str) -> bool:
    """Return whether the host is `localhost` or a loopback address."""
    address = address_of(host)
    return host == "localhost" if address is None else address.is_loopback


def address_of(host: str) -> ipaddress.IPv4Address | ipaddress.IPv6Address | None:
    """Parse an IP address, or return None for a name. An IPv4-mapped address becomes IPv4."""
    try:
        address = ipaddress.ip_address(host)
    except ValueError:
        return None
    return getattr(address, "ipv4_mapped", None) or address


def host_of(authority: str) -> str:
    """Return the host of an authority such as `localhost:80` or `[::1]:80`."""
    if authority.startswith("["):
        return authority[1:].partition("]")[0]
    return authority.partition(":")[0]


class AppStopped(RuntimeError):
    """Unwinds an app whose response is no longer wanted. It is no error of that app."""


class NoReply(ConnectionError):
    """The server to which an app forwards has broken off its response."""


_OUTAGE = ((ends.HEADER, ends.TOOL_SERVER),)


def reply_to_error(error: BaseException) -> Reply:
    """Log what an app has raised, and return the response that takes the place of its own."""
    if isinstance(error, NoReply):
        return Reply(502, ((wire.NO_REPLY, "yes"),), str(error).encode())
    if open_files.is_shortage(error):
        return Reply(500, _OUTAGE, b"Too many open files")
    if not isinstance(error, AppStopped):
        log_raised(log, "the app", error)
    return Reply(500, (("content-type", "text/plain"),), b"Internal Server Error")


async def call_buffered(app: App, scope: Any, body: bytes) -> tuple[Reply, bool]:
    """Call an ASGI app, and return (its buffered response, whether it succeeded).

    The flag is False if the app raised, left the response unfinished, or returned a 5xx status.
    """
    status, complete, content = 500, False, bytearray()
    headers: tuple[tuple[str, str], ...] = ()
    sent = iter([{"type": "http.request", "body": body, "more_body": False}])
    never = asyncio.Event()

    async def receive() -> Any:
        message = next(sent, None)
        if message is None:
            await never.wait()
        return message

    async def send(message: Any) -> None:
        nonlocal status, headers, complete
        if message["type"] == "http.response.start":
            status, headers = int(message["status"]), decoded(message.get("headers", ()))
        elif message["type"] == "http.response.body":
            content.extend(message.get("body", b""))
            complete = not message.get("more_body", False)

    task = asyncio.current_task()
    try:
        await app(scope, receive, send)
    except BaseException as error:  # An app may raise anything, and may run the model's code.
        is_cancelled = task is not None and task.cancelling()
        if isinstance(error, GeneratorExit) or (is_cancelled and not isinstance(error, Exception)):
            raise
        return reply_to_error(error), False
    if open_files.are_used_up():  # The app may have caught the error.
        headers += _OUTAGE
    return Reply(status, headers, bytes(content)), complete and status < 500


def encoded(headers: Iterable[tuple[str, str]]) -> list[tuple[bytes, bytes]]:
    """Return the headers as the byte pairs that ASGI uses."""
    return [(name.encode("latin-1"), value.encode("latin-1")) for name, value in headers]


def decoded(headers: Any) -> tuple[tuple[str, str], ...]:
    return tuple((name.decode("latin-1"), value.decode("latin-1")) for name, value in headers)


def log_raised(target: logging.Logger, source: str, error: BaseException) -> None:
    """Log the type and location of an exception from user code.

    Its message may quote a prompt, so that is logged only at DEBUG (W29).
    """
    frames = traceback.extract_tb(error.__traceback__)[-FRAMES:]
    where = " < ".join(
        f"{Path(frame.filename).name}:{frame.lineno} {frame.name}" for frame in reversed(frames)
    )
    target.error("%s raised %s in %s", source, type(error).__name__, where)
    target.debug("%s raised", source, exc_info=error)


async def serve_non_http(
    scope: Any, receive: Any, send: Any, close: Callable[[], Awaitable[None]]
) -> None:
    """Handle a scope other than HTTP: reject a WebSocket, or call `close` at lifespan shutdown."""
    if scope["type"] == "websocket":
        await send({"type": "websocket.close"})
        return
    while True:
        message = await receive()
        if message["type"] == "lifespan.shutdown":
            await close()
        await send({"type": f"{message['type']}.complete"})
        if message["type"] == "lifespan.shutdown":
            return


async def not_found(request: Request) -> Response:
    """Raise Refused(no_route), which becomes a 404 response."""
    raise Refused(wire.NO_ROUTE, f"there is no {request.method} {request.scope['path'][:200]} here")


# -- the run behind a model or resource call -------------------------------------------------------


@frozen
class CallingRun:
    """The run that makes a model or resource call.

    Attributes:
        recovering: Whether an earlier run of this history may have made the same call.
        during_pause: As in the run's `RunRequest`.
    """

    rollout_id: str
    run: wire.RunId
    lineage: int
    recovering: bool = False
    during_pause: str = ""

    @property
    def capture_key(self) -> str:
        """The key prefix of the rows that hold the tokens of this run's model calls."""
        return wire.capture_key(self.rollout_id, self.run.attempt_index)

    def is_stale(self, run: wire.RunId, lineage: int) -> bool:
        """Return whether the calling run has been replaced by a newer run of its rollout.

        `run` is the newest run that the server has seen. `lineage` is the run number at which, as
        far as the server knows, the rollout last started from its prompt.
        """
        same_controller = self.run.incarnation == run.incarnation
        return self.run < run or (same_controller and self.lineage < lineage)

    def has_newer_history(self, run: wire.RunId, lineage: int) -> bool:
        """Return whether the rollout has started over since `run`, the last run a server saw.

        `lineage` is the run number at which the history of `run` began. The rollout has started
        over if the caller's history began later, or if a new trainer took over without a restore.
        """
        return self.lineage > lineage or self.run.incarnation > run.incarnation


def parse_caller(headers: Mapping[str, str]) -> CallingRun:
    """Return the rollout and run that sent a request, from quiesce's headers.

    Raises Refused(bad_request) if one is missing or invalid.
    """
    rollout_id = check_rollout_id(headers.get(wire.ROLLOUT, ""))
    try:
        run = wire.RunId.parse(headers.get(wire.RUN, ""))
    except ValueError:
        raise Refused(wire.BAD_REQUEST, f"header {wire.RUN} must be <number>.<number>") from None
    lineage = number_in(headers, wire.LINEAGE)
    if lineage is None or lineage > run.attempt_index:
        raise Refused(
            wire.BAD_REQUEST,
            f"header {wire.LINEAGE} is missing or too large. It must be the number of "
            "the run in which the rollout last started from its prompt "
            f"(0 to {run.attempt_index}).",
        )
    during_pause = headers.get(wire.DURING_PAUSE, "")
    return CallingRun(rollout_id, run, lineage, recovery.RECOVERING in headers, during_pause)


def call_in(headers: Mapping[str, str], name: str) -> int | None:
    """Return the number in a header value such as `call-3`, or None if the header is absent."""
    text = headers.get(name)
    if text is None:
        return None
    try:
        return call_number(text)
    except ValueError as problem:
        raise Refused(wire.BAD_REQUEST, f"header {name}: {problem}") from None


def number_in(headers: Mapping[str, str], name: str) -> int | None:
    """Return a header's value as a non-negative integer, or None if the header is absent."""
    text = headers.get(name)
    number = None if text is None else parse_unsigned(text)
    if text is not None and number is None:
        raise Refused(wire.BAD_REQUEST, f"header {name} must be a number, not {text[:80]!r}")
    return number


# -- paths of forwarded requests -------------------------------------------------------------------


def join_url(base: httpx.URL, route: bytes) -> httpx.URL:
    """Append `route`, an encoded path with its query, to `base` without changing any byte.

    Raises Refused(bad_request) if the route could escape the path of `base` (W28).
    """
    if not route.startswith(b"/"):
        raise Refused(wire.BAD_REQUEST, "the request's URL must be a path that begins with '/'")
    path = base.raw_path.rstrip(b"/")
    if path and ".." in segments(route):
        raise Refused(wire.BAD_REQUEST, "write the path without '..', encoded or not")
    return base.copy_with(raw_path=path + route)


@functools.lru_cache(256)  # loops call a few routes very often
def is_control(route: bytes) -> bool:
    """Return whether the route could reach a control route, even below a proxy's path prefix."""
    path = posixpath.normpath("/".join(segments(route)))
    return f"{wire.PREFIX}/" in f"/{path}/".lower()


@functools.lru_cache(256)
def segments(route: bytes) -> tuple[str, ...]:
    """Return the segments of a route's path, as the most lenient server would read them.

    The path is decoded repeatedly, and a backslash counts as `/`. Each segment loses its blanks,
    its control characters, and whatever follows a `;`, `?` or `#`.
    """
    path = route.partition(b"?")[0].decode("ascii")
    for _ in range(MAX_DECODED):
        path = unquote(path)
    parts = path.replace("\\", "/").split("/")
    return tuple(_PASSED_OVER.sub("", segment) for segment in parts)
