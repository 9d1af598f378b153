"""Sends a call to a model on another host through an httpx client's own transport."""

from __future__ import annotations

import asyncio
import contextlib
import sys
from contextvars import Context, copy_context
from typing import Any

from attrs import define, field

from quiesce.replay.other_hosts import ArrivingBody, OnPiece, on_loop
from quiesce.storage.journal.journal import Failure
from quiesce.storage.upgrade.moved import present_name
from quiesce.util.daemons import to_daemon
from quiesce.util.reply import Reply


def _users_context() -> Context:
    """Copy the context variables that a transport may read, without those that name the run."""
    context = Context()
    for variable, value in copy_context().items():
        if not variable.name.startswith("quiesce_"):
            context.run(variable.set, value)
    return context


@define
class HttpxSender:
    """The `Sender` of a request of httpx or httpx2.

    Attributes:
        transport: The client's transport. A blocking request without one gets the TLS and proxy
            settings of the environment.
        loop: The event loop of an async client, or None for a blocking one.
    """

    library: Any
    request: Any
    transport: Any
    loop: asyncio.AbstractEventLoop | None
    _context: Context = field(factory=_users_context)
    _error: Exception | None = None  # one that is not the library's, with its attributes

    async def send(self, on_piece: OnPiece | None = None) -> Reply | Failure:
        self._error = None
        try:
            if self.loop is None:
                return await to_daemon(lambda: self._context.run(self._send_blocking, on_piece))
            return await on_loop(self.loop, lambda: self._send(on_piece))
        except Exception as error:  # noqa: BLE001  The transport may be user code.
            kind = type(error)
            if kind is getattr(self.library, kind.__name__, None) and isinstance(
                error, self.library.RequestError
            ):
                return Failure(kind.__name__, str(error))
            self._error = error
            return Failure(f"{kind.__module__}:{kind.__qualname__}", str(error))

    def with_body(self, body: bytes) -> HttpxSender:
        own = self.request
        framing = (b"content-length", b"transfer-encoding")
        headers = [pair for pair in own.headers.raw if pair[0].lower() not in framing]
        request = self.library.Request(
            own.method, own.url, headers=headers, content=body, extensions=own.extensions
        )
        return HttpxSender(self.library, request, self.transport, self.loop, self._context.copy())

    def is_lasting(self) -> bool:
        pools = self.library.HTTPTransport | self.library.AsyncHTTPTransport | None
        return isinstance(self.transport, pools) and self.loop in (None, asyncio.get_running_loop())

    def error_of(self, failure: Failure) -> Exception:
        if self._error is not None:
            return self._error
        module, _, name = failure.kind.rpartition(":")
        kind: Any = sys.modules.get(present_name(module), self.library)
        for part in name.split("."):
            kind = getattr(kind, part, None)
        if not (isinstance(kind, type) and issubclass(kind, Exception)):
            kind = self.library.TransportError
        try:
            error: Exception = kind(failure.message)
        except Exception:  # noqa: BLE001  It needs more than a message.
            error = kind.__new__(kind, failure.message)
        return error

    async def _send(self, on_piece: OnPiece | None) -> Reply:
        return await asyncio.create_task(self._send_async(on_piece), context=self._context)

    async def _send_async(self, on_piece: OnPiece | None) -> Reply:
        response = await self.transport.handle_async_request(self.request)
        body = ArrivingBody(response.status_code, response.headers.raw, on_piece)
        async with contextlib.aclosing(response):
            async for piece in response.aiter_bytes():
                body.add(piece)  # To stop it, its task is cancelled.
        return body.reply()

    def _send_blocking(self, on_piece: OnPiece | None) -> Reply:
        with contextlib.ExitStack() as stack:
            if self.transport is None:
                response = stack.enter_context(self.library.Client()).send(
                    self.request, stream=True
                )
            else:
                response = self.transport.handle_request(self.request)
            stack.callback(response.close)
            body = ArrivingBody(response.status_code, response.headers.raw, on_piece)
            all(map(body.add, response.iter_bytes()))
        return body.reply()
