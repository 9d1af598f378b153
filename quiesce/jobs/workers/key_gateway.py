"""Lets the processes that an agent starts call the model without having its key."""

from __future__ import annotations

import hmac
import secrets
from collections.abc import MutableMapping, Sequence
from typing import Any, cast

import httpx
from starlette.datastructures import MutableHeaders
from starlette.responses import Response

from quiesce.jobs.workers.hosted_api import HostedApi
from quiesce.jobs.workers.proxies import OutboundTransport, Proxy
from quiesce.jobs.workers.request_hooks import Hook, is_below
from quiesce.replay.callers import unrecorded_step
from quiesce.servers.http.asgi import LOOPBACK, segments
from quiesce.servers.http.listening import serve_in_thread


class KeyGateway:
    """Forwards calls to the model from a port on loopback, for as long as this process lives.

    Its URLs have a random part, which stands in for the key and is worth nothing elsewhere. It has
    a thread of its own, because an agent may block its event loop while it waits for a process.

    Args:
        bases: The URLs below which it forwards.
        add_key: Puts the model's key into a request.
    """

    def __init__(self, bases: Sequence[httpx.URL], add_key: Hook) -> None:
        self._bases = bases
        self._add_key = add_key
        self._secrets = [secrets.token_hex(16) for _ in bases]
        self._transport = HostedApi(OutboundTransport(), None)  # It masks the key in errors.
        self._port = serve_in_thread(self, "key gateway")

    def url_for(self, url: str) -> str:
        """Return what a process calls in place of a URL that is below one of the bases."""
        index = next(n for n, base in enumerate(self._bases) if is_below(f"{url}/", [base]))
        path = httpx.URL(url).raw_path.decode().rstrip("/")
        return f"http://{LOOPBACK}:{self._port}/{self._secrets[index]}{path}"

    async def __call__(self, scope: Any, receive: Any, send: Any) -> None:
        given, slash, rest = scope["raw_path"][1:].partition(b"/")
        route = slash + rest
        for secret, base in zip(self._secrets, self._bases, strict=True):
            is_inside = route.startswith(base.raw_path + b"/") and ".." not in segments(route)
            if hmac.compare_digest(given, secret.encode()) and is_inside:
                scope = {**scope, "raw_path": route}
                headers = cast("MutableMapping[str, str]", MutableHeaders(scope=scope))
                self._add_key(f"{base}/", headers, None)
                with unrecorded_step():  # It would pass for a thread that samples for rollouts.
                    await Proxy(base, self._transport)(scope, receive, send)
                return
        await Response(status_code=404)(scope, receive, send)
