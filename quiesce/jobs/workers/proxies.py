"""Sends calls to the model and to running tools through a proxy, if the agent's client would.

The agent's process notes its client's choice in a header, and the server that makes the real call
follows it. The header never names the proxy, or a program in a sandbox could have the model's key
sent to any host.
"""

from __future__ import annotations

import urllib.request
from collections.abc import MutableMapping, Sequence
from typing import Any

import httpx
from starlette.datastructures import Headers
from starlette.requests import Request
from starlette.responses import Response, StreamingResponse

from quiesce.jobs.workers.request_hooks import add_hook, is_below
from quiesce.participants.gym.client import tls
from quiesce.participants.gym.client.connections import KEEP_ALIVE, ConnectionPool
from quiesce.participants.gym.protocol import wire
from quiesce.replay.context import SESSION, calling_run
from quiesce.servers.http.asgi import NoReply, encoded, is_loopback, serve_non_http
from quiesce.storage.journal.unrecorded import CONNECTION
from quiesce.util.logs import logger
from quiesce.util.reply import UNCOMPRESSED, reply_headers

log = logger("quiesce.job")

USES_PROXY = "X-quiesce-uses-proxy"
DIRECT_CONNECT_S = 2.0  # A firewall may drop a direct connection without an answer.
_HOP_HEADERS = {"host", "content-length", "connection", "transfer-encoding", *UNCOMPRESSED}
_PROXY_REFUSALS = (403, 407, 502, 503, 504)


def note_choices(urls: Sequence[str], *, is_on_cluster: bool) -> None:
    """Make the clients of rollouts say whether they would reach these servers through a proxy."""
    servers = [httpx.URL(url) for url in urls]
    if is_on_cluster:  # A cluster's proxy cannot reach the loopback address of each node.
        servers = [url for url in servers if not is_loopback(url.host)]

    def note(url: str, headers: MutableMapping[str, str], has_proxy: bool | None) -> None:
        if has_proxy is not None and calling_run() is not None and is_below(url, servers):
            headers[USES_PROXY] = "yes" if has_proxy else "no"

    if urllib.request.getproxies().keys() & {"http", "https", "all"}:
        add_hook(note)


class OutboundTransport(httpx.AsyncBaseTransport):
    """Reaches a server outside the job, directly or through the proxy that the variables name."""

    def __init__(self) -> None:
        self._proxies = urllib.request.getproxies()
        self._pools = {"": ConnectionPool(retries=2)}  # by proxy
        # The job's own calls to a server, such as a cache reset, go the way of the agent's last.
        self._uses_proxy: dict[bytes, bool] = {}
        # For each server that has answered, whether that was through the proxy.
        self._proxy_works: dict[bytes, bool] = {}
        self._has_warned = False

    async def handle_async_request(self, request: httpx.Request) -> httpx.Response:
        url = request.url
        if choice := request.headers.pop(USES_PROXY, None):
            self._uses_proxy[url.netloc] = choice == "yes"
        elif url.netloc not in self._uses_proxy:
            self._uses_proxy[url.netloc] = bool(self._proxy_for(url)) and _is_hosted(url)
        proxy = self._proxy_for(url) if self._uses_proxy[url.netloc] else ""
        if choice == "yes" and not proxy and not self._has_warned:
            self._has_warned = True
            log.warning(
                "The agent's client has a proxy for %s, but the job calls that server directly. "
                "Set %s_PROXY before you start the job.",
                url.host,
                url.scheme.upper(),
            )
        if proxy and url.netloc not in self._proxy_works:
            return await self._find_way(request, proxy)
        return await self._send(request, proxy if self._proxy_works.get(url.netloc) else "")

    async def _find_way(self, request: httpx.Request, proxy: str) -> httpx.Response:
        """Try the proxy, and then a direct call, since NO_PROXY often lacks a local server."""
        await request.aread()
        try:
            response = await self._send(request, proxy)
        # httpx raises the last two for a kind of proxy that it cannot use, such as SOCKS.
        except (
            httpx.ConnectError,
            httpx.ConnectTimeout,
            httpx.ProxyError,
            ImportError,
            ValueError,
        ):
            if direct := await self._try_directly(request):
                return direct
            raise
        if request.url.scheme == "https" or await self._is_from_server(response, request, proxy):
            self._proxy_works[request.url.netloc] = True
        elif direct := await self._try_directly(request):
            await response.aclose()
            return direct
        return response

    async def _is_from_server(
        self, response: httpx.Response, request: httpx.Request, proxy: str
    ) -> bool:
        """Tell a server's own error from the proxy's, as the server must not get a call twice."""
        if response.status_code not in _PROXY_REFUSALS:
            return True
        probe = httpx.Request("OPTIONS", request.url, extensions=request.extensions)
        try:
            answer = await self._send(probe, proxy)
        except httpx.TransportError:
            return False
        await answer.aclose()
        return answer.status_code not in _PROXY_REFUSALS

    async def _try_directly(self, request: httpx.Request) -> httpx.Response | None:
        timeout = request.extensions.get("timeout", {}) | {"connect": DIRECT_CONNECT_S}
        direct = httpx.Request(
            request.method,
            request.url,
            headers=request.headers,
            stream=request.stream,
            extensions={**request.extensions, "timeout": timeout},
        )
        try:
            response = await self._send(direct, "")
        except (httpx.ConnectError, httpx.ConnectTimeout):
            return None
        if response.status_code in _PROXY_REFUSALS:
            await response.aclose()
            return None
        if request.url.netloc not in self._proxy_works:
            self._proxy_works[request.url.netloc] = False
            log.warning(
                "The proxy does not reach %s, so the job calls it directly. Add it to NO_PROXY.",
                request.url.host,
            )
        return response

    async def _send(self, request: httpx.Request, proxy: str) -> httpx.Response:
        if proxy not in self._pools:
            self._pools[proxy] = _ProxyPool(proxy)
        return await self._pools[proxy].handle_async_request(request)

    async def aclose(self) -> None:
        for pool in list(self._pools.values()):
            await pool.aclose()

    def _proxy_for(self, url: httpx.URL) -> str:
        return self._proxies.get(url.scheme) or self._proxies.get("all", "")


def _is_hosted(url: httpx.URL) -> bool:
    """Return whether a server is taken to be behind the proxy, while no client has said so."""
    is_exempt = is_loopback(url.host) or urllib.request.proxy_bypass(url.netloc.decode())
    return url.scheme == "https" and not is_exempt


class _ProxyPool(ConnectionPool):
    """Pools httpx's transports, each with one connection, since httpx's own pool does not scale."""

    def __init__(self, proxy: str) -> None:
        super().__init__()
        self._proxy = proxy if "://" in proxy else f"http://{proxy}"

    def _new_connection(self, _origin: object) -> httpx.AsyncBaseTransport:
        return httpx.AsyncHTTPTransport(
            proxy=self._proxy, verify=tls.client_context(), socket_options=KEEP_ALIVE
        )


class Proxy:
    """An ASGI app that forwards every request to a server that is already running."""

    takes_probes = True  # A resource server answers them itself for any other app.
    is_proxy = True  # It reports its effects itself.

    def __init__(self, origin: httpx.URL, transport: httpx.AsyncBaseTransport) -> None:
        self._origin = origin
        self._transport = transport

    async def __call__(self, scope: Any, receive: Any, send: Any) -> None:
        """Forward a request and stream back the response, or 502 if the server is unreachable."""
        if scope["type"] == "lifespan":
            await serve_non_http(scope, receive, send, self._transport.aclose)
            return
        query = b"?" + scope["query_string"] if scope["query_string"] else b""
        headers = [pair for pair in Headers(scope=scope).items() if pair[0] not in _HOP_HEADERS]
        url = self._origin.copy_with(raw_path=scope["raw_path"] + query)
        if scope["type"] == "websocket":
            from quiesce.jobs.workers.websocket_proxy import forward

            await forward(url, headers, scope, receive, send)
            return
        # The server outlives a crash, and only a WebSocket's state ends with its connection.
        if (watch := getattr(SESSION.get(), "active_watch", None)) is not None:
            watch.note_unrecorded(CONNECTION, "keeps its sessions in a server of its own")
        request = Request(scope, receive)
        outgoing = httpx.Request(
            request.method,
            url,
            headers=[*encoded(headers), *encoded(UNCOMPRESSED.items())],
            content=await request.body(),
        )
        try:
            reply = await self._transport.handle_async_request(outgoing)
        except httpx.TransportError as error:
            text = f"{self._origin} did not answer: {error!r}"
            failure = Response(text, 502, {wire.NO_REPLY: "yes"})
            await failure(scope, receive, send)
            return
        response = StreamingResponse(reply.aiter_bytes(), reply.status_code)
        response.raw_headers = encoded(reply_headers(reply.headers.raw))
        try:
            await response(scope, receive, send)
        except httpx.TransportError as error:
            raise NoReply(f"{self._origin} has broken off its response: {error!r}") from None
        finally:
            await reply.aclose()
