"""The transport through which a job calls its model, with the API key."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence

import httpx

from quiesce.participants.gym.protocol.blame import TRY_LATER, blame_for
from quiesce.servers.http.asgi import encoded
from quiesce.servers.policy.model_time import TIMER
from quiesce.servers.runs import call_errors, retries
from quiesce.util.logs import logger
from quiesce.util.reply import reply_headers
from quiesce.util.secrets import MIN_KEY_CHARS

log = logger("quiesce.job")

NO_KEY = "unused"  # a placeholder, because clients refuse to start without a key
MAX_WAIT_S = 300.0  # for the rate limit of a call that belongs to no rollout


class HostedApi(httpx.AsyncBaseTransport):
    """Adds the API key to calls that have none, and masks it in errors.

    Agent servers repeat the calls of rollouts. They never see the model calls of a tool or a
    step, so those wait for a rate limit here.
    """

    def __init__(self, inner: httpx.AsyncBaseTransport, api_key: str | None) -> None:
        self._inner = inner
        self._api_key = api_key
        self._has_warned_of_key = False
        self._messages_headers = ["x-api-key", "authorization"]  # in the order to try

    async def handle_async_request(self, request: httpx.Request) -> httpx.Response:
        key_headers = self._key_headers(request)
        may_wait = request.headers.pop(retries.SEND_ONCE, None) is None and TIMER.get() is None
        left_s = MAX_WAIT_S if may_wait else 0.0
        pauses_s = retries.growing_pauses_s()
        while True:
            response = await self._send(request, key_headers)
            status = response.status_code
            if status < 400:
                return response
            if status == 401 and _key_of(request) == NO_KEY:
                self._warn_of_placeholder()
            requested_s = call_errors.retry_after_s(response.headers)
            pause_s = requested_s or next(pauses_s)
            left_s -= pause_s
            is_limited = status == 429 or requested_s is not None
            if left_s < 0 or not is_limited:
                return response
            meaning = blame_for(status, response.text, has_retry_after=requested_s is not None)
            if meaning != TRY_LATER:
                return response
            await asyncio.sleep(pause_s)

    async def aclose(self) -> None:
        await self._inner.aclose()

    def _key_headers(self, request: httpx.Request) -> list[str]:
        """Return the headers in which to try the API key, or none if the request has its own.

        For Messages, Anthropic reads `x-api-key`, and vLLM reads only `authorization`. Claude on
        AWS rejects a request that has both.
        """
        if self._api_key is None or _key_of(request) not in ("", NO_KEY):
            return []
        if "x-api-key" in request.headers or "anthropic-version" in request.headers:
            return self._messages_headers
        return ["authorization"]

    async def _send(self, request: httpx.Request, key_headers: Sequence[str]) -> httpx.Response:
        """Send a request, and try the key in the second header if the first gets a 401."""
        response = await self._send_once(request, next(iter(key_headers), None))
        if response.status_code != 401 or len(key_headers) < 2:
            return response
        retried = await self._send_once(request, key_headers[1])
        if retried.status_code < 400:
            self._messages_headers = [*reversed(key_headers)]
        return response if retried.status_code == 401 else retried

    async def _send_once(self, request: httpx.Request, key_header: str | None) -> httpx.Response:
        if key_header is not None:
            for name in self._messages_headers:
                request.headers.pop(name, None)
            scheme = "Bearer " if key_header == "authorization" else ""
            request.headers[key_header] = f"{scheme}{self._api_key}"
        response = await self._inner.handle_async_request(request)
        return response if response.status_code < 400 else await _without_key(response, request)

    def _warn_of_placeholder(self) -> None:
        if not self._has_warned_of_key:
            self._has_warned_of_key = True
            log.warning(
                "The model server rejected the placeholder that stands for a missing API key. Set "
                "OPENAI_API_KEY before you start, or give the job or the client a key."
            )


def _key_of(request: httpx.Request) -> str:
    """Return the API key in a request's headers, or "" if it has none."""
    header: str = request.headers.get("x-api-key") or request.headers.get("authorization", "")
    return header.removeprefix("Bearer").strip()


async def _without_key(response: httpx.Response, request: httpx.Request) -> httpx.Response:
    """Return the error response with the API key redacted.

    Errors are recorded and logged, and some servers quote the key in them.
    """
    try:
        content = await response.aread()
    finally:
        await response.aclose()
    if len(key := _key_of(request)) >= MIN_KEY_CHARS:
        content = content.replace(key.encode(), b"***")
    headers = encoded(reply_headers(response.headers.raw))
    return httpx.Response(response.status_code, headers=headers, content=content)
