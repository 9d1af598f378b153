"""Routes a loop's httpx clients through the run's transport, and makes their responses cheap.

The patch is on the method in which a client chooses its transport. Every request passes through it,
even if the transport is from another library (litellm uses aiohttp's). httpx2, which the openai SDK
from 3.0 and pydantic-ai use, has the interface of httpx but different classes, so its requests and
responses are translated.
"""

from __future__ import annotations

import asyncio
import functools
import importlib
import importlib.util
import sys
from http.cookiejar import CookieJar
from types import ModuleType, SimpleNamespace
from typing import Any

import httpx
from attrs import frozen

from quiesce.replay import callers, other_hosts
from quiesce.replay.blocking import call_blocking
from quiesce.replay.context import GUARD, calling_run
from quiesce.replay.event_stream import as_response, converted_error, stream_of
from quiesce.replay.patches.httpx_sender import HttpxSender
from quiesce.replay.patches.late_imports import PatchingFinder
from quiesce.replay.patches.replacing import replace, report_unknown_address
from quiesce.replay.scheduler import Scheduler

LIBRARIES = ("httpx", "httpx2")
_LITELLM_TRANSPORT = "litellm.rust_bridge.host.http_transport"


def install() -> None:
    """Patch the clients of httpx and httpx2, where installed. Safe to repeat."""
    for name in LIBRARIES:
        if importlib.util.find_spec(name) is not None:
            library = importlib.import_module(name)
            for client in (library.AsyncClient, library.Client):
                replace(
                    (
                        client,
                        "_transport_for_url",
                        functools.partial(_patch_transport_choice, library),
                    )
                )
    _LITELLM_FINDER.install()
    if _LITELLM_TRANSPORT in sys.modules:
        _patch_litellm(sys.modules[_LITELLM_TRANSPORT])


def _patch_litellm(transport: ModuleType) -> None:
    """Make LiteLLM send through httpx. It sends Messages calls from Rust, where none is seen.

    This also holds outside a run, because the calls of tools must wait for a weight update too.
    """
    if hasattr(transport, "sends_through_python"):
        replace((transport, "sends_through_python", lambda _: lambda *_, **__: True))


_LITELLM_FINDER = PatchingFinder({_LITELLM_TRANSPORT: _patch_litellm})


def _patch_transport_choice(library: Any, real: Any) -> Any:
    """Make a client choose the run's transport for the URLs of configured servers."""

    def transport_for_url(self: Any, url: Any) -> Any:
        """Return the run's transport for a server of the job, or else the client's own."""
        transport, scheduler, guard = real(self, url), calling_run(), GUARD.get()
        if scheduler is not None and transport is scheduler.transport:
            return transport
        address = _to_httpx_url(url)
        if (run := callers.run_for(address)) is not None:
            if not run.transport.is_other_host(address):
                return transport_of(run, library)
            local = library.MockTransport | library.ASGITransport | library.WSGITransport
            if not isinstance(transport, local):
                return transport_of(run, library, transport)
        if not isinstance(transport, library.HTTPTransport | library.AsyncHTTPTransport):
            return transport  # any other transport is caught by another patch, or does no I/O
        if scheduler is not None:
            report_unknown_address(scheduler, url.scheme, url.host, url.port)
        if guard is not None and guard.may_be_control(_to_httpx_url(url)):
            return _GuardedTransport(transport, guard, library)
        return transport

    return transport_for_url


def transport_of(run: Scheduler, library: Any, own: Any = None) -> Any:
    """Return the transport through which the calling thread makes a call of this run."""
    transport = _RunTransport(run, library, own)
    return transport if callers.current_helper() is None else _HelperTransport(transport)


@frozen
class _HelperTransport:
    """Makes a plain thread's request as a part of the run that started the thread."""

    transport: _RunTransport

    async def handle_async_request(self, request: Any) -> Any:
        with callers.acting_for(self.transport.scheduler):
            return await self.transport.handle_async_request(request)

    def handle_request(self, request: Any) -> Any:
        with callers.acting_for(self.transport.scheduler):
            return self.transport.handle_request(request)


@frozen
class _GuardedTransport:
    """Wraps a client's own transport, and rejects control messages."""

    transport: Any
    guard: Any
    library: Any

    async def handle_async_request(self, request: Any) -> Any:
        """Forward a request, but reject the trainer-only snapshot and run requests."""
        await request.aread()
        self._check(request)
        return await self.transport.handle_async_request(request)

    def handle_request(self, request: Any) -> Any:
        """Forward a blocking request, but reject the trainer-only snapshot and run requests."""
        request.read()
        self._check(request)
        return self.transport.handle_request(request)

    def _check(self, request: Any) -> None:
        """Raise the library's transport error if the request is a forbidden control message."""
        try:
            self.guard.check(_to_httpx_request(request))
        except httpx.TransportError as error:
            raise converted_error(self.library, error, request) from error


@frozen
class _RunTransport:
    """Adapts the run's transport to the request, response and error classes of `library`."""

    scheduler: Scheduler
    library: Any
    own: Any = None  # the client's transport, which sends calls to models on other hosts

    async def handle_async_request(self, request: Any) -> Any:
        """Send a request through the run's transport, which records or replays it."""
        await request.aread()
        return await self._send(request, is_async=True)

    def handle_request(self, request: Any) -> Any:
        """Send a blocking request through the run's transport, from any thread."""
        request.read()
        return call_blocking(self._send(request, is_async=False), self.scheduler)

    async def _send(self, request: Any, *, is_async: bool) -> Any:
        converted = _to_httpx_request(request)
        if self.scheduler.transport.is_other_host(converted.url):
            loop = asyncio.get_running_loop() if is_async else None
            sender = HttpxSender(self.library, request, self.own, loop)
            converted.extensions = {other_hosts.SENDER: sender}
        try:
            response = await self.scheduler.transport.handle_async_request(converted)
        except httpx.TransportError as error:
            raise converted_error(self.library, error, request) from error
        headers = response.headers.raw
        if (stream := stream_of(response)) is not None:
            return as_response(self.library, stream, headers, request)
        content = await response.aread()
        return self.library.Response(response.status_code, headers=headers, content=content)


def _to_httpx_url(url: Any) -> httpx.URL:
    return url if isinstance(url, httpx.URL) else httpx.URL(str(url))


def _to_httpx_request(request: Any) -> httpx.Request:
    """Convert a request of httpx or httpx2 to an `httpx.Request`."""
    return httpx.Request(
        request.method,
        _to_httpx_url(request.url),
        headers=request.headers.raw,
        content=request.content,
        extensions=request.extensions,
    )


# -- cheaper responses, freed without the garbage collector ---------------------------------------
# An httpx client gives each response a stream that refers back to it, to set `elapsed` when it is
# closed. That cycle also keeps the request alive, whose body is the whole conversation so far.


def install_responses() -> None:
    """Patch httpx's response stream, cookie extraction and URL parser. Safe to repeat."""
    if (stream := getattr(httpx._client, "BoundAsyncStream", None)) is not None:
        replace((stream, "__init__", _init), (stream, "aclose", _aclose))
    replace((httpx.Cookies, "extract_cookies", _extract_cookies))
    if hasattr(httpx._urls, "urlparse"):  # Loops call a few URLs very often.
        replace((httpx._urls, "urlparse", functools.lru_cache(256, typed=True)))


def _extract_cookies(real: Any) -> Any:
    """Skip cookie extraction if a response has none, so that replayed calls take 20% less time."""

    def extract_cookies(self: httpx.Cookies, response: httpx.Response) -> None:
        has_cookies = any(
            name.lower().startswith(b"set-cookie") for name, _ in response.headers.raw
        )
        if has_cookies or type(self.jar) is not CookieJar or calling_run() is None:
            real(self, response)

    return extract_cookies


def _init(real: Any) -> Any:
    """Wrap the stream's `__init__` to break its reference cycle with a closed response."""

    def init(self: Any, *args: Any, **kwargs: Any) -> None:
        """Initialize the stream, then drop its reference to the response if that is closed."""
        real(self, *args, **kwargs)
        _unbind_if_closed(self)  # a reply that is not streamed is closed from the start

    return init


def _aclose(real: Any) -> Any:
    """Wrap the stream's `aclose` to break its reference cycle with the response."""

    async def aclose(self: Any) -> None:
        """Close the stream, then drop its reference to the response."""
        await real(self)
        _unbind_if_closed(self)

    return aclose


def _unbind_if_closed(stream: Any) -> None:
    """Within a run, drop the stream's reference to its closed response, to break the cycle."""
    response = getattr(stream, "_response", None)
    if isinstance(response, httpx.Response) and response.is_closed and calling_run() is not None:
        stream._response = SimpleNamespace()
