"""The trainer's typed HTTP client for Gym servers (specs/wire.md).

Requests and responses are the messages of `wire`. A failure raises `Refused` if the server
declined, or `Unavailable` if the outcome is unknown. Both name the server and say what to do.
"""

from __future__ import annotations

import asyncio
import heapq
import json
import os
from collections import Counter
from collections.abc import Awaitable, Callable, Coroutine, Iterable, Iterator, Mapping
from contextlib import contextmanager, suppress
from typing import Any

import httpx
import msgspec
from attrs import define, field, frozen

from quiesce.fsm.ports.outcome import Refused, Unavailable
from quiesce.fsm.ports.store import Fence
from quiesce.participants.gym.client import tls
from quiesce.participants.gym.client.connections import ConnectionPool, MinimalClient
from quiesce.participants.gym.client.fan_out import FanOut
from quiesce.participants.gym.client.urls import base_url
from quiesce.participants.gym.protocol import placement, recovery, wire
from quiesce.participants.gym.protocol.offload import offload_if_long
from quiesce.util import strict
from quiesce.util.jsontext import loads
from quiesce.util.logs import logger
from quiesce.util.parsing import check_choice
from quiesce.util.secrets import bearer, redacted_url

log = logger("quiesce.gym")

SHOWN = 8  # only the slowest servers of each operation are reported, since there may be a thousand
BETWEEN_STEPS = frozenset({"renew", "status"})
NO_ANSWER = "no answer yet"
SILENT_S = 2.0  # longer than a healthy server takes to respond to one poll

# Control requests are idempotent (H2), so they are retried after a connection error, until the
# deadline.
RETRY_PAUSES_S = (0.05, 0.2, 0.8)
NEVER_SENT = (httpx.ConnectError, httpx.ConnectTimeout, httpx.PoolTimeout)
REPLY_SLACK_S = 7.0  # extra time for a drain's response; a health check fails sooner

# -- timings of control requests, for the trace ----------------------------------------------------


@frozen
class Timing:
    """The duration of one operation on one server, including retries and polls.

    Attributes:
        ago_s: The seconds since the operation began.
    """

    server: str
    operation: str
    ago_s: float
    took_s: float
    problem: str = ""


@define
class _Timed:
    """The timing of one operation on one server, which may still be running."""

    began_s: float
    ended_s: float
    problem: str = ""

    @property
    def took_s(self) -> float:
        return self.ended_s - self.began_s


class Timings:
    """Collects the timings of the newest save, pause or restore, until `take` is called."""

    def __init__(self) -> None:
        self._fence: Fence | None = None
        self._timed: dict[str, dict[str, _Timed]] = {}  # by operation, then server
        self._blockers: dict[str, tuple[str, ...]] = {}  # by server, while it drains

    @contextmanager
    def timing(self, fence: Fence, operation: str, server: str) -> Iterator[None]:
        """Record the block's duration and any error as this server's time for the operation."""
        if operation in BETWEEN_STEPS:
            yield
            return
        if fence != self._fence:
            self._fence, self._timed = fence, {}
        if operation != "drain":
            self._blockers.clear()
        now = asyncio.get_running_loop().time
        servers = self._timed.setdefault(operation, {})
        timed = servers.setdefault(server, _Timed(now(), now()))
        timed.problem = NO_ANSWER
        try:
            yield
            timed.problem = ""
        except BaseException as error:
            timed.problem = str(error) or type(error).__name__
            raise
        finally:
            timed.ended_s = now()

    def record_blockers(self, server: str, blockers: tuple[str, ...]) -> None:
        """Record what a draining server is waiting for."""
        self._blockers[server] = blockers

    def unanswered(self) -> tuple[str, ...]:
        """Return the servers whose response is overdue, and what the draining servers wait for."""
        since_s = asyncio.get_running_loop().time() - SILENT_S
        requests = (pair for servers in self._timed.values() for pair in servers.items())
        silent = [
            name
            for name, timed in requests
            if timed.problem == NO_ANSWER and timed.ended_s < since_s
        ]
        waiting = (
            f"{server}: {blocker}"
            for server, blockers in self._blockers.items()
            for blocker in blockers
        )
        return (*silent, *waiting)

    def take(self) -> tuple[Timing, ...]:
        """Clear the timings, and return the slowest of each operation, earliest operation first."""
        taken, self._timed = self._timed, {}
        now_s = asyncio.get_running_loop().time()
        return tuple(
            Timing(name, operation, now_s - timed.began_s, timed.took_s, timed.problem)
            for operation, servers in taken.items()
            for name, timed in heapq.nlargest(
                SHOWN, servers.items(), key=lambda pair: pair[1].took_s
            )
        )


# -- the client ------------------------------------------------------------------------------------


@frozen
class GymServer:
    """The address of an agent, policy or resource server.

    Attributes:
        kind: "agent", "policy" or "resource".
        name: A name that is unique among all servers, such as "tools" or the replica "tools/1".
        url: The server's base URL.
        socket: The path of a Unix socket to connect to. `url` then only names the server.

    Raises:
        ValueError: The kind or the URL is invalid.
    """

    kind: wire.Kind
    name: str
    url: str = field(repr=lambda url: repr(redacted_url(url)))
    socket: str | None = None

    def __attrs_post_init__(self) -> None:
        check_choice(f"the kind of server {self.name!r}", self.kind, wire.Kind)
        base_url(self.url, f"{self.kind} server {self.name!r}")
        object.__setattr__(self, "url", str(self.url).rstrip("/"))

    def __str__(self) -> str:
        return f"{self.kind} server {self.name!r} ({redacted_url(self.url)})"


class GymClient:
    """Makes HTTP requests to a list of servers.

    Args:
        token: The bearer token of the control routes, or None if they need none.
        run_token: The bearer token of POST /run.
        transport: A transport in place of the network, for tests. It must tolerate being closed.
        fan_out: Delivers a message to many servers at once.

    Attributes:
        on_response: Called with a server's name and instance id when it responds to a control
            request.

    Raises:
        ValueError: Two servers have the same name.
    """

    def __init__(
        self,
        servers: Iterable[GymServer],
        token: str | None,
        *,
        run_token: str | None = None,
        transport: httpx.AsyncBaseTransport | None = None,
        retry_pauses_s: tuple[float, ...] = RETRY_PAUSES_S,
        fan_out: FanOut | None = None,
    ) -> None:
        self._fan_out = fan_out
        self.servers = {server.name: server for server in _check_servers(servers)}
        self.timings = Timings()
        self.on_response: Callable[[str, str], None] = lambda _server, _instance: None
        # By rollout id, the runs that got no response but may have reached their server.
        self.unanswered: dict[str, wire.RunId] = {}
        self.context: dict[str, str] = {}  # headers of every request
        self._pauses_s = (*retry_pauses_s, None)
        sockets = {
            server.url: os.path.expanduser(server.socket)
            for server in self.servers.values()
            if server.socket is not None
        }
        control, runs = bearer(token), bearer(run_token, "run_token")
        self._control = MinimalClient(
            transport or ConnectionPool(sockets=sockets, keep_idle=True), control
        )
        self._runs = MinimalClient(transport or ConnectionPool(sockets=sockets), runs)

    def add(self, servers: Iterable[GymServer]) -> None:
        """Add the servers whose names are new. Raises ValueError for an invalid name."""
        new = (server for server in servers if server.name not in self.servers)
        self.servers = {
            server.name: server for server in _check_servers([*self.servers.values(), *new])
        }

    def of(self, kind: wire.Kind) -> tuple[GymServer, ...]:
        """Return the servers of this kind."""
        return tuple(server for server in self.servers.values() if server.kind == kind)

    async def aclose(self) -> None:
        await self._runs.transport.aclose()
        await self._control.transport.aclose()

    async def capabilities(self, server: GymServer, timeout_s: float) -> wire.Capabilities:
        """Fetch a server's description of itself, and record that it has responded."""
        response = await self._request(server, "GET", wire.CAPABILITIES, None, timeout_s)
        capabilities = _read(wire.Capabilities, response, server, wire.CAPABILITIES)
        self.on_response(server.name, capabilities.instance)
        return capabilities

    async def operate(
        self, operation: str, server: GymServer, message: wire.Control
    ) -> wire.Report:
        """Request one save or restore operation (`wire.OPERATIONS`) of a server, and time it.

        "drain" gets a longer HTTP timeout, because the server may spend all of `message.timeout_s`
        waiting for calls to end. `Report.quiet` says whether they did.
        """
        route = f"{wire.CHECKPOINT}/{operation}"
        slack_s = REPLY_SLACK_S if operation == "drain" else 0.0
        with self.timings.timing(message.fence, operation, server.name):
            return await self.post_for_report(server, route, message, message.timeout_s + slack_s)

    async def relay(
        self, route: str, messages: Mapping[str, Any], wait_s: float
    ) -> dict[str, wire.Report]:
        """POST each server's message through the relays, and return the reports that arrive.

        Repeat the other messages directly, which is safe (H2) and tells why they failed. Only a
        disk error is raised here, because a failed write must not be repeated (F1.4).
        """
        if self._fan_out is None or not messages:
            return {}
        distinct = {id(message): message for message in messages.values()}
        encoded = {key: msgspec.json.encode(message) for key, message in distinct.items()}
        bodies = {name: encoded[id(message)] for name, message in messages.items()}
        responses, reports = await self._fan_out.post(route, self.context, bodies, wait_s), {}
        for name, (status, body) in responses.items():
            with suppress(ValueError, msgspec.DecodeError):
                if status == httpx.codes.OK:
                    sent = msgspec.json.decode(body, type=wire.WireReport)
                    reports[name] = wire.Report.from_wire(sent)
                    self.on_response(name, reports[name].instance)
                    continue
                refusal = _refusal(status, loads(body), self.servers[name], route)
                if refusal.code == wire.IO_ERROR:
                    raise refusal
        return reports

    async def post_for_report(
        self, server: GymServer, route: str, message: Any, timeout_s: float
    ) -> wire.Report:
        """POST a control message, and return the server's report."""
        sent = await self.post(server, route, message, wire.WireReport, timeout_s)
        report = wire.Report.from_wire(sent)
        self.on_response(server.name, report.instance)
        return report

    async def post[T](
        self, server: GymServer, route: str, message: Any, kind: type[T], timeout_s: float
    ) -> T:
        """POST a control message, and parse the response as `kind`."""
        body = await offload_if_long(message, lambda: _encoded(strict.write(message)))
        response = await self._request(server, "POST", route, body, timeout_s)
        return await offload_if_long(response.content, lambda: _read(kind, response, server, route))

    async def run(self, server: GymServer, request: wire.RunRequest) -> wire.RunReply:
        """Run one rollout, without a time limit. The caller decides whether to retry (R7)."""
        body, headers = _encoded(wire.to_json_data(request)), {wire.ROLLOUT: request.rollout_id}
        if self.unanswered.get(request.rollout_id) == request.run:
            headers[recovery.REPEAT] = "yes"  # so a restarted server does not treat it as a new run
        try:
            response = await self._runs.request(
                "POST", f"{server.url}/run", body, **headers, **self.context
            )
        except httpx.RequestError as error:
            if not isinstance(error, NEVER_SENT):
                self.unanswered[request.rollout_id] = request.run
            raise _unreachable_error(server, "/run", error) from error
        if response.status_code >= httpx.codes.BAD_GATEWAY:
            self.unanswered[request.rollout_id] = request.run
        reply = _read(wire.RunReply, response, server, "/run")
        self.unanswered.pop(request.rollout_id, None)
        if reply.rollout_id != request.rollout_id:
            what = (
                f"{server} answered /run for {request.rollout_id} with the result of "
                f"{reply.rollout_id[:80]!r}"
            )
            raise Refused(
                wire.BAD_ANSWER, f"{what}. Check whether a proxy in between caches responses."
            )
        return reply

    # -- sending -------------------------------------------------------------------------------

    async def _request(
        self, server: GymServer, method: str, route: str, body: bytes | None, timeout_s: float
    ) -> httpx.Response:
        """Send a control request with retries. Raise `Unavailable` if it fails or times out."""
        try:
            async with asyncio.timeout(timeout_s):
                return await self._request_with_retries(server, method, route, body)
        except TimeoutError:
            raise Unavailable(
                f"{server} did not answer {method} {route} within {timeout_s:.3g} s. "
                "Check that it is running, and read its log"
            ) from None

    async def _request_with_retries(
        self, server: GymServer, method: str, route: str, body: bytes | None
    ) -> httpx.Response:
        """Send a control request, and retry it after connection errors."""
        for pause_s in self._pauses_s:
            try:
                return await self._control.request(method, server.url + route, body, **self.context)
            except httpx.RequestError as error:
                if pause_s is None:
                    raise _unreachable_error(server, route, error) from error
                await asyncio.sleep(pause_s)
        raise AssertionError("The last try must return or raise.")


def _encoded(message: Any) -> bytes:
    """Encode a message as JSON in ASCII, because UTF-8 cannot represent lone surrogates."""
    return json.dumps(message, separators=(",", ":"), allow_nan=False).encode()


async def cancel_all(tasks: Iterable[asyncio.Task[Any] | None]) -> None:
    """Cancel these background tasks, and wait until they have ended."""
    running = list(filter(None, tasks))
    for task in running:
        task.cancel()
    await asyncio.gather(*running, return_exceptions=True)


async def gather_or_cancel[T](calls: Mapping[str, Coroutine[Any, Any, T]]) -> dict[str, T]:
    """Run the calls concurrently. The first failure cancels the others and is raised."""
    try:
        async with asyncio.TaskGroup() as group:
            tasks = {name: group.create_task(call) for name, call in calls.items()}
    except ExceptionGroup as failures:
        raise failures.exceptions[0] from None
    return {name: task.result() for name, task in tasks.items()}


async def gather_refusals(calls: Mapping[str, Awaitable[Any]]) -> dict[str, Refused]:
    """Run all calls to completion, and return the refusals by name. Other errors are raised."""
    results = await asyncio.gather(*calls.values(), return_exceptions=True)
    refusals: dict[str, Refused] = {}
    for name, result in zip(calls, results, strict=True):
        if isinstance(result, Refused):
            refusals[name] = result
        elif isinstance(result, BaseException):
            raise result
    return refusals


async def gather_all[T](calls: Mapping[str, Coroutine[Any, Any, T]]) -> dict[str, T]:
    """Run all calls to completion and return their results, or raise one error for all refusals.

    That error is `Unavailable` only if every refusal was.
    """
    tasks = {name: asyncio.create_task(call) for name, call in calls.items()}
    if refusals := (await gather_refusals(tasks)).values():
        detail = "; ".join(refusal.detail for refusal in refusals)
        codes = [refusal.code for refusal in refusals if not isinstance(refusal, Unavailable)]
        raise Refused(codes[0], detail) if codes else Unavailable(detail)
    return {name: task.result() for name, task in tasks.items()}


def _check_servers(servers: Iterable[GymServer]) -> tuple[GymServer, ...]:
    """Return the servers as a tuple. Raise ValueError for an invalid or conflicting name."""
    listed = tuple(servers)
    names = Counter(server.name for server in listed)
    for server in listed:
        placement.check_server(server.name)
        if names[server.name] > 1:
            raise ValueError(f"two Gym servers are called {server.name!r}; rename one of them")
    for service, replicas in placement.services(names).items():
        if len({server.kind for server in listed if server.name in replicas}) > 1:
            raise ValueError(
                f"the replicas of {service!r} are servers of several kinds. Rename some, so that "
                "each service has one kind"
            )
    return listed


def _read[T](kind: type[T], response: httpx.Response, server: GymServer, route: str) -> T:
    """Parse a response as `kind`. Raises `Refused` for an error or an unexpected body."""
    try:
        body = loads(response.content)
    # not JSON, a number that is too long, or nested too deeply
    except (ValueError, RecursionError):
        body = None
    if response.status_code != httpx.codes.OK:
        raise _refusal(response.status_code, body, server, route)
    try:
        return strict.read(kind, body, f"answer of {server} to {route}")
    except strict.BadInput as bad:
        raise Refused(
            wire.BAD_ANSWER, f"{bad}. Check that the server runs the same version of quiesce."
        ) from None


def _refusal(status: int, body: Any, server: GymServer, route: str) -> Refused:
    """Return the exception that corresponds to a server's error response."""
    error = body.get("error") if isinstance(body, dict) else None
    if isinstance(error, dict) and isinstance(error.get("code"), str):
        detail = f"{server}, {route}: {error.get('detail', '')}"
        if error["code"] == wire.NEEDS_REPAIR and "cause" in error:
            return wire.RepairRefusal(detail, str(error["cause"]))
        return Refused(error["code"], detail)
    if status == httpx.codes.NOT_FOUND:
        return Refused(
            "no_route",
            f"{server} has no route {route}, so it cannot take part in snapshots. Serve it with "
            "quiesce's agent, policy or resource server, or remove it from the coordinator's "
            "list. If it is behind an ingress, it may not be up yet.",
        )
    return Unavailable(f"{server} answered {route} with HTTP {status}. Read its log")


def _unreachable_error(server: GymServer, route: str, error: httpx.RequestError) -> Unavailable:
    """Return the `Unavailable` error for a request that failed in transport."""
    what = str(error) or type(error).__name__
    advice = "" if tls.is_tls_error(error) else ". Check that it is running"
    return Unavailable(f"{server} could not be reached for {route} ({what}){advice}")
