"""Calls ASGI apps through httpx within one process, with streamed responses."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator, Mapping
from typing import Any

import httpx
import uvicorn


class InProcess(httpx.AsyncBaseTransport):
    """An httpx transport to an ASGI app that behaves like a connection to a real server.

    Unlike `httpx.ASGITransport`, it streams the response, applies the read timeout to its start,
    and detects a truncated body. The app keeps running if the caller is cancelled.
    """

    def __init__(self, app: Any) -> None:
        self._app = app

    async def handle_async_request(self, request: httpx.Request) -> httpx.Response:
        """Pass the request to the ASGI app without a socket, and stream its response back."""
        assert isinstance(request.stream, httpx.AsyncByteStream)
        pieces, messages = aiter(request.stream), asyncio.Queue[Any]()
        sent = asyncio.Event()

        async def receive() -> Any:
            """Return the next chunk of the request as an ASGI message, then block forever."""
            if sent.is_set():
                await asyncio.Event().wait()
            # `anext` with a default can crash CPython while the event loop shuts down.
            async for piece in pieces:
                return {"type": "http.request", "body": piece, "more_body": True}
            sent.set()
            return {"type": "http.request", "body": b"", "more_body": False}

        work = asyncio.create_task(self._app(build_scope(request), receive, messages.put))
        work.add_done_callback(lambda _: messages.put_nowait(None))
        limits = request.extensions.get("timeout", {})
        try:
            async with asyncio.timeout(limits.get("read")):
                start = await messages.get()
        except TimeoutError:
            raise httpx.ReadTimeout("the app did not respond in time", request=request) from None
        if start is None:
            raise work.exception() or httpx.RemoteProtocolError("the app ended without a response")
        return httpx.Response(
            start["status"], headers=start["headers"], stream=_Body(messages, work)
        )


class ByHost(httpx.AsyncBaseTransport):
    """A transport that routes each request to an app by its host name."""

    def __init__(self, apps: Mapping[str, Any]) -> None:
        self.apps = {host: InProcess(app) for host, app in apps.items()}

    async def handle_async_request(self, request: httpx.Request) -> httpx.Response:
        """Pass the request to the in-process app that is registered for its URL's host."""
        return await self.apps[request.url.host].handle_async_request(request)


class _Body(httpx.AsyncByteStream):
    """A response body that streams the chunks that an ASGI app sends."""

    def __init__(self, messages: asyncio.Queue[Any], work: asyncio.Task[None]) -> None:
        self._messages, self._work = messages, work

    async def __aiter__(self) -> AsyncIterator[bytes]:
        while (message := await self._messages.get()) is not None:
            yield message.get("body", b"")
            if not message.get("more_body", False):
                return
        raise httpx.RemoteProtocolError(
            "the response ended before its body was complete"
        ) from self._work.exception()


@contextlib.asynccontextmanager
async def started(app: Any) -> AsyncIterator[dict[str, Any]]:
    """Run the app's lifespan as a server does, and yield the state that its requests see.

    Raises:
        RuntimeError: The app did not start. The log has the reason.
    """
    config = uvicorn.Config(app, http=asyncio.Protocol, ws="none", log_config=None)
    config.load()
    lifespan = config.lifespan_class(config)
    await lifespan.startup()
    if lifespan.should_exit:
        raise RuntimeError("The app failed to start. See the log for the reason.")
    try:
        yield lifespan.state
    finally:
        await lifespan.shutdown()


async def read_body(receive: Any) -> bytes:
    """Read the complete request body in a plain ASGI app."""
    body, more = b"", True
    while more:
        message = await receive()
        body, more = body + message.get("body", b""), message.get("more_body", False)
    return body


def build_scope(request: httpx.Request) -> dict[str, Any]:
    """Build the ASGI scope for an httpx request."""
    return {
        "type": "http",
        "asgi": {"version": "3.0"},
        "http_version": "1.1",
        "method": request.method,
        "headers": [(name.lower(), value) for name, value in request.headers.raw],
        "scheme": request.url.scheme,
        "path": request.url.path,
        "raw_path": request.url.raw_path.split(b"?")[0],
        "query_string": request.url.query,
        "server": (request.url.host, request.url.port),
        "client": ("127.0.0.1", 123),
        "root_path": "",
    }
