"""The HTTP transport through which `check_sessions` plays a rollout.

It sends each request to the process that the check chooses, and compares each response with that of
an earlier run.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from typing import Any

import httpx
from attrs import frozen

from quiesce.checks.differences import difference, json_or_text
from quiesce.checks.forks import CheckFailed, ForkedChild
from quiesce.models.apis import sse
from quiesce.models.apis.sse import is_stream, subscribes
from quiesce.participants.gym.protocol import wire
from quiesce.servers.agent.calls import NO_SUBSCRIPTION, response_of
from quiesce.util.reply import Reply

Play = Callable[[httpx.AsyncClient], Awaitable[Any]]
ROLLOUT = "p0_g0"


@frozen
class Exchange:
    """A request, with the status and the parsed body of its response."""

    request: str
    status: int
    body: Any


class ComparingTransport(httpx.AsyncBaseTransport):
    """An HTTP transport that records a test rollout, and compares it with an earlier run.

    Args:
        where: Returns the process for the next request.
        before: The requests and responses of an earlier run, which this run must match.
        when: How this run differs from the earlier one, as a phrase for error messages.
        lineage: The lineage to send, which is higher for a rollout that starts over.
    """

    def __init__(
        self,
        where: Callable[[], ForkedChild],
        before: Sequence[Exchange] = (),
        when: str = "",
        lineage: int = 0,
    ) -> None:
        self.exchanges: list[Exchange] = []
        self._next_process, self._lineage = where, lineage
        self._before, self._when = before, when
        self._revision = "0"

    async def play(self, play: Play) -> None:
        """Run the user's `play`, passing on its errors. Fail at the first wrong response."""
        self._failure: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        async with httpx.AsyncClient(transport=self, base_url="http://environment") as http:
            playing = asyncio.ensure_future(play(http))
            await asyncio.wait({playing, self._failure}, return_when=asyncio.FIRST_COMPLETED)
            if self._failure.done():
                playing.cancel()
                await asyncio.wait({playing})
                self._failure.result()
            await playing

    async def handle_async_request(self, request: httpx.Request) -> httpx.Response:
        if self._failure.done():
            raise httpx.ConnectError(
                "the request was not sent, because the session check has ended", request=request
            )
        await request.aread()
        if subscribes(request):
            return response_of(NO_SUBSCRIPTION)
        try:
            return response_of(self._send_and_check(request))
        except CheckFailed as problem:
            self._failure.set_exception(problem)
            # Block instead of raising, because some clients would catch the error and continue.
            return await asyncio.Future[httpx.Response]()

    def _send_and_check(self, request: httpx.Request) -> Reply:
        """Send the request to a server process, and record and check its response."""
        number = len(self.exchanges) + 1
        line = f"{request.method} {request.url.path} {request.content.decode(errors='replace')}"
        what = f"request {number}, {line[:200].rstrip()},"
        try:
            reply: Reply = self._next_process().call("send", self.with_identity(request))
        except CheckFailed as problem:
            raise CheckFailed(f"before {what} {problem}") from None
        if reply.status >= httpx.codes.INTERNAL_SERVER_ERROR:
            raise CheckFailed(
                f"{what} is answered with {reply.status}. Fix the app or the request, because "
                "a server error shows nothing about the session"
            )
        self._revision = dict(reply.headers).get(wire.REVISION, self._revision)
        self.exchanges.append(Exchange(line, reply.status, _parse_response(reply)))
        self._compare(number, what)
        return reply

    def with_identity(self, request: httpx.Request) -> httpx.Request:
        """Add headers with the rollout's id and the request's sequence number."""
        number = len(self.exchanges) + 1
        marks = {
            "host": "127.0.0.1:8000",  # apps check it
            wire.ROLLOUT: ROLLOUT,
            wire.RUN: f"1.{self._lineage + number}",
            wire.LINEAGE: str(self._lineage),
            wire.REQUEST: str(number),
            wire.EXPECT_REVISION: self._revision,
        }
        request.headers.update(marks)
        return request

    def _compare(self, number: int, what: str) -> None:
        """Fail the check if request `number` or its response differs from the earlier run's."""
        if not self._before:
            return
        before = self._before[number - 1] if number <= len(self._before) else None
        if before is None or before.request != self.exchanges[-1].request:
            raise CheckFailed(
                f"{what} was not sent in the first run. Make `play` send the same requests each "
                "time"
            )
        now = self.exchanges[-1]
        found = difference(now.status, before.status) or difference(now.body, before.body)
        if found:
            raise CheckFailed(f"{what} gets a different response {self._when}: {found}")


def _parse_response(reply: Reply) -> Any:
    """Parse the response's body, or its stream events without pings, which depend on timing."""
    if is_stream(httpx.Headers(list(reply.headers))):
        texts = map(sse.text_of, sse.split_events(reply.body))
        return [json_or_text(text) for text in texts if text]
    return json_or_text(reply.body)
