"""The connection from a job's policy servers to the model: API keys and rate limits."""

from __future__ import annotations

import asyncio
import random
import time
from datetime import UTC, datetime
from email.utils import parsedate_to_datetime

import httpx

from quiesce.fsm.ports.logs import logger
from quiesce.participants.gym.protocol.reply import headers_of
from quiesce.participants.gym.servers.http.asgi import encoded

log = logger("quiesce.job")

NO_KEY = "unused"  # what programs in sandboxes send, because clients refuse to start without a key
MAX_WAIT_S = 300.0  # per call; after that the agent gets the error, and ends as an outage
MAX_BACKOFF_S = 30.0
MIN_KEY_CHARS = 8  # shorter keys are placeholders, and may be words of the error itself
_OVERLOADED = (503, 529)


class HostedApi(httpx.AsyncBaseTransport):
    """Adds the API key to calls that have none, and repeats calls that hit a rate limit.

    A rate limit applies to the account, so one `Retry-After` holds back all calls.
    """

    def __init__(self, inner: httpx.AsyncBaseTransport, api_key: str | None) -> None:
        self._inner, self._api_key = inner, api_key
        self._not_before_s = 0.0
        self._warned = False

    async def handle_async_request(self, request: httpx.Request) -> httpx.Response:
        """Send a request with the API key, and retry rate-limited ones for up to MAX_WAIT_S."""
        self._add_key(request)
        deadline_s, backoff_s = time.monotonic() + MAX_WAIT_S, 1.0
        while True:
            while (left_s := self._not_before_s - time.monotonic()) > 0:  # noqa: ASYNC110
                await asyncio.sleep(left_s + random.uniform(0, min(left_s, 1.0)))
            response = await self._inner.handle_async_request(request)
            if response.status_code < 400:
                return response
            response = await _without_key(response, request)
            asked_s = retry_after_s(response.headers)
            if response.status_code != 429 and not (
                response.status_code in _OVERLOADED and asked_s is not None
            ):
                return response
            wait_s = backoff_s if asked_s is None else asked_s
            self._not_before_s = max(self._not_before_s, time.monotonic() + wait_s)
            self._warn(response.status_code, wait_s)
            if self._not_before_s > deadline_s:
                return response
            backoff_s = min(2 * backoff_s, MAX_BACKOFF_S)

    async def aclose(self) -> None:
        await self._inner.aclose()

    def _add_key(self, request: httpx.Request) -> None:
        """Add the API key in OpenAI's or Anthropic's header, unless the request has its own."""
        if self._api_key is None or _key_of(request) not in ("", NO_KEY):
            return
        if "x-api-key" in request.headers or "anthropic-version" in request.headers:
            request.headers["x-api-key"] = self._api_key
            request.headers.pop("authorization", None)
        else:
            request.headers["authorization"] = f"Bearer {self._api_key}"

    def _warn(self, status: int, wait_s: float) -> None:
        """Log a rate limit, if it is the first one or the wait is long."""
        if not self._warned or wait_s > MAX_BACKOFF_S:
            self._warned = True
            log.warning(
                "The model server answered %d, so calls wait for %.0f s and are sent again. If it "
                "keeps doing so, lower the concurrency.", status, wait_s,
            )  # fmt: skip


def retry_after_s(headers: httpx.Headers) -> float | None:
    """Return the seconds that a response asks its client to wait, if it says so."""
    for name, unit_s in (("retry-after-ms", 0.001), ("retry-after", 1.0)):
        try:
            return _bounded(float(headers.get(name, "")) * unit_s)
        except ValueError:
            continue
    try:
        when = parsedate_to_datetime(headers.get("retry-after", ""))
    except ValueError:
        return None
    return _bounded((when.replace(tzinfo=when.tzinfo or UTC) - datetime.now(UTC)).total_seconds())


def _bounded(wait_s: float) -> float:
    """Clamp a wait to between 50 ms and one day."""
    return max(0.05, min(wait_s, 86_400.0))


def _key_of(request: httpx.Request) -> str:
    """Return the API key in a request's headers, or "" if it has none."""
    given: str = request.headers.get("x-api-key") or request.headers.get("authorization", "")
    return given.removeprefix("Bearer").strip()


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
    headers = encoded(headers_of(response.headers.raw))
    return httpx.Response(response.status_code, headers=headers, content=content)
