"""Lets a worker change the headers of the requests that the user's HTTP clients send."""

from __future__ import annotations

import functools
import importlib
import importlib.util
import urllib.request
from collections.abc import Callable, Iterable, MutableMapping
from typing import Any

import httpx

# It takes a request's URL, its headers, and whether its client has chosen a proxy, if known.
# The headers of urllib are case-sensitive, with only the first letter in upper case.
Hook = Callable[[str, MutableMapping[str, str], bool | None], None]


def add_hook(hook: Hook) -> None:
    """Call `hook` before each request of httpx, httpx2, aiohttp, requests, urllib or a rollout."""
    # The trainer imports this module too, and has no use for the agent server.
    from quiesce.replay.patches.httpx_clients import LIBRARIES
    from quiesce.servers.agent.transport import JournalTransport

    def of_httpx(client: Any, request: Any) -> None:
        mounts = (to for pattern, to in client._mounts.items() if pattern.matches(request.url))
        pool = getattr(next(mounts, None) or client._transport, "_pool", None)
        hook(str(request.url), request.headers, pool and hasattr(pool, "_proxy_url"))

    def of_aiohttp(request: Any, proxy: Any, *_: Any, **__: Any) -> None:
        hook(str(request.url), request.headers, proxy is not None)

    def of_requests(session: Any, request: Any, **options: Any) -> None:
        utils = importlib.import_module("requests.utils")
        if (proxies := options.get("proxies")) is None:
            proxies = utils.resolve_proxies(request, session.proxies, session.trust_env)
        hook(request.url, request.headers, bool(utils.select_proxy(request.url, proxies)))

    def of_urllib(_handler: Any, _connection_class: Any, request: Any, **_: Any) -> None:
        hook(request.full_url, request.headers, bool(request.has_proxy() or request._tunnel_host))

    def of_any_client(_transport: Any, request: httpx.Request) -> None:
        hook(str(request.url), request.headers, None)

    call_before(JournalTransport, "handle_async_request", of_any_client)
    call_before(urllib.request.AbstractHTTPHandler, "do_open", of_urllib)
    for library in _installed(*LIBRARIES):
        call_before(library.Client, "_send_single_request", of_httpx)
        call_before(library.AsyncClient, "_send_single_request", of_httpx)
    for library in _installed("aiohttp"):
        call_before(library.ClientRequest, "update_proxy", of_aiohttp)
    for library in _installed("requests"):
        call_before(library.Session, "send", of_requests)


def is_below(url: str, bases: Iterable[httpx.URL]) -> bool:
    """Return whether the URL has the server of one of `bases`, and lies below its path."""
    try:
        parsed = httpx.URL(url)
    except httpx.InvalidURL:
        return False
    return any(
        _server_of(parsed) == _server_of(base)
        and parsed.path.startswith(base.path.rstrip("/") + "/")
        for base in bases
    )


def _server_of(url: httpx.URL) -> tuple[str, str, int | None]:
    return url.scheme, "127.0.0.1" if url.host == "localhost" else url.host, url.port


def _installed(*names: str) -> list[Any]:
    return [importlib.import_module(name) for name in names if importlib.util.find_spec(name)]


def call_before(owner: object, method: str, before: Callable[..., None]) -> None:
    real = getattr(owner, method)

    @functools.wraps(real)
    def hooked(*arguments: Any, **options: Any) -> Any:
        before(*arguments, **options)
        return real(*arguments, **options)

    setattr(owner, method, hooked)
