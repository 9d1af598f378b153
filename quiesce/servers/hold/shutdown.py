"""Delays a server's exit after SIGTERM while a trainer needs it for a save (S21).

The trainer shows that by keeping a request open, so one that has died delays nothing.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable
from typing import Any

from attrs import evolve
from starlette.requests import Request

from quiesce.fsm.ports.outcome import Refused
from quiesce.participants.gym.protocol import wire
from quiesce.participants.gym.protocol.shutdown import DelayShutdown, GraceLeft
from quiesce.servers.http.asgi import App
from quiesce.util.logs import logger

log = logger("quiesce.gym")

_SCOPE_KEY = "quiesce.shutdown_delay"


class ShutdownDelay:
    """ASGI middleware that decides when a server exits after SIGTERM.

    The control routes find it in the request's scope, so other middleware may lie in between.
    """

    def __init__(self, app: App, grace_s: float) -> None:
        self._app, self._grace_s = app, grace_s
        self._end_s: float | None = None  # the end of the grace period, once it has begun
        self._exit: Callable[[], None] = lambda: None
        # The open requests. A result says whether to report the SIGTERM.
        self._requests = set[asyncio.Future[bool]]()
        self._expects_stay = self._is_closed = False

    async def __call__(self, scope: Any, receive: Any, send: Any) -> None:
        scope[_SCOPE_KEY] = self
        await self._app(scope, receive, send)

    @property
    def is_needed(self) -> bool:
        """Whether a trainer wants to save before the server exits."""
        return bool(self._requests) or self._expects_stay

    def begin(self, signalled_s: float, exit_server: Callable[[], None]) -> None:
        """Report a SIGTERM to the trainer, and call `exit_server` when the wait is over."""
        if self._end_s is not None:
            return  # Nested launchers, such as torchrun under Slurm, each send the signal.
        self._end_s, self._exit = signalled_s + self._grace_s, exit_server
        if self.is_needed:
            log.warning("Got SIGTERM. Waiting up to %g s for the job to save.", self._grace_s)
        asyncio.get_running_loop().call_later(self._end_s - time.monotonic(), self.close)
        self._end_requests(report=True)
        self._close_unless_needed()

    def close(self) -> None:
        """Stop waiting, and end the open requests, which would delay the exit."""
        if not self._is_closed:
            self._is_closed = True
            self._end_requests(report=False)
            self._exit()

    async def respond(self, message: DelayShutdown, request: Request) -> GraceLeft:
        """Carry out the message's action."""
        try:
            if message.action == "release" or self._is_closed:
                self._expects_stay = False
                self._end_requests(report=False)
            elif message.action == "watch":
                if self._end_s is not None or await self._keep_open(request):
                    assert self._end_s is not None
                    self._expects_stay = True
                    return GraceLeft(max(0.0, self._end_s - time.monotonic()))
            elif self._end_s is not None:  # otherwise "stay" was meant for an earlier process
                self._expects_stay = False
                await self._keep_open(request)
            return GraceLeft()
        finally:
            self._close_unless_needed()

    async def _keep_open(self, request: Request) -> bool:
        """Wait until the request is ended or disconnects. Return whether to report a SIGTERM."""
        ended = asyncio.Future[bool]()
        disconnected = asyncio.ensure_future(request.receive())  # the body has been read
        either: list[asyncio.Future[Any]] = [ended, disconnected]
        self._requests.add(ended)
        try:
            await asyncio.wait(either, return_when=asyncio.FIRST_COMPLETED)
            return not disconnected.done() and ended.result()
        finally:
            self._requests.remove(ended)
            disconnected.cancel()

    def _end_requests(self, *, report: bool) -> None:
        for ended in self._requests:
            if not ended.done():
                ended.set_result(report)

    def _close_unless_needed(self) -> None:
        if self._end_s is not None and not self.is_needed:
            self.close()


async def delay_shutdown(message: DelayShutdown, request: Request) -> GraceLeft:
    """Handle the shutdown route, which works only behind a `ShutdownDelay`."""
    delay: ShutdownDelay | None = request.scope.get(_SCOPE_KEY)
    if delay is None:
        why = "This server does not delay its shutdown. Run it with quiesce.gym.serve."
        raise Refused(wire.NO_ROUTE, why)
    return await delay.respond(message, request)


def with_shutdown_support(report: wire.Report, request: Request) -> wire.Report:
    """Return the report, marked if this server can delay its shutdown."""
    if _SCOPE_KEY not in request.scope:
        return report
    return evolve(report, delays_shutdown=True)
