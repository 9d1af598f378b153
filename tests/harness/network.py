"""HTTP between simulated processes. Calls are numbered, so that a test can fail a chosen one."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from typing import Any

import httpx
from attrs import define, field, frozen

from quiesce.checks.in_process import build_scope
from quiesce.servers.http.asgi import call_buffered
from tests.harness.processes import OWN, Process, this_loop


@frozen
class Call:
    """One HTTP call. `caller` and `callee` are process names."""

    number: int
    caller: str
    callee: str
    path: str

    def __str__(self) -> str:
        return f"call {self.number}, {self.caller} to {self.callee}{self.path}"


@define(eq=False)
class Host:
    """A simulated server: its process, its app and its pending responses."""

    process: Process
    app: Any
    waiting: set[asyncio.Future[httpx.Response]] = field(factory=set)

    def __attrs_post_init__(self) -> None:
        self.process.at_death.append(self._hang_up)

    def _hang_up(self) -> None:
        for answer in list(self.waiting):
            _settle(answer, httpx.ReadError("the connection was reset"))


def url_of(name: str) -> str:
    """Return a server's URL. Each replica, such as `tools/0`, has its own host."""
    return f"http://{name.replace('/', '--')}"


Deliver = Callable[[], Awaitable[httpx.Response]]  # Delivers a call and returns the response.


class Network(httpx.AsyncBaseTransport):
    """A simulated network. While `armed`, it counts calls and passes number `at` to `fault`."""

    def __init__(self) -> None:
        self.hosts: dict[str, Host] = {}
        self.armed, self.at = False, 0
        self.fault: Callable[[Call, Deliver], Awaitable[httpx.Response]]
        self.calls = 0
        # One-way partitions. Each event is set when its partition heals.
        self._cut: dict[tuple[str, str], asyncio.Event] = {}

    async def handle_async_request(self, request: httpx.Request) -> httpx.Response:
        body, caller, name = await request.aread(), OWN.get().name, _name_at(request.url)

        async def whole() -> httpx.Response:
            return await self._deliver(caller, name, request, body)

        if not self.armed:
            return await whole()
        self.calls += 1
        if self.calls != self.at:
            return await whole()
        return await self.fault(Call(self.calls, caller, name, request.url.path), whole)

    async def _deliver(
        self, caller: str, name: str, request: httpx.Request, body: bytes
    ) -> httpx.Response:
        await self._pass(caller, name)
        host = self.hosts.get(name)
        if host is None or host.process.state == "dead":
            raise httpx.ConnectError(f"nobody listens at {name}")
        answer: asyncio.Future[httpx.Response] = asyncio.get_running_loop().create_future()
        host.waiting.add(answer)
        host.process.start(_serve(host.app, request, body, answer))
        try:
            response = await answer
        finally:
            host.waiting.discard(answer)
        await self._pass(name, caller)
        return response

    async def _pass(self, sender: str, receiver: str) -> None:
        """Delay a message by the latency, and until any partition heals, since TCP retransmits."""
        await asyncio.sleep(this_loop().latency_s())
        while (whole := self._cut.get((sender, receiver))) is not None:
            await whole.wait()

    def part(self, sender: str, receiver: str) -> None:
        self._cut.setdefault((sender, receiver), asyncio.Event())

    def heal(self) -> None:
        cut, self._cut = self._cut, {}
        for whole in cut.values():
            whole.set()


def _name_at(url: httpx.URL) -> str:
    return url.host.replace("--", "/")


async def _serve(
    app: Any, request: httpx.Request, body: bytes, answer: asyncio.Future[httpx.Response]
) -> None:
    reply, complete = await call_buffered(app, build_scope(request), body)
    if complete or reply.status >= httpx.codes.INTERNAL_SERVER_ERROR:
        _settle(answer, httpx.Response(reply.status, headers=reply.headers, content=reply.body))
    else:
        _settle(answer, httpx.RemoteProtocolError("the answer broke off"))


def _settle(answer: asyncio.Future[httpx.Response], outcome: httpx.Response | Exception) -> None:
    if answer.done():
        return
    if isinstance(outcome, Exception):
        answer.set_exception(outcome)
    else:
        answer.set_result(outcome)
