"""Makes the httpx responses of a run cheap, and frees them without the garbage collector (H20).

An httpx client gives each response a stream that refers back to it, to set `elapsed` when it is
closed. That cycle also keeps the request alive, whose body is the whole conversation so far.
"""

from __future__ import annotations

import time
from http.cookiejar import CookieJar
from types import SimpleNamespace
from typing import Any

import httpx

from quiesce.participants.replay.context import calling_run
from quiesce.participants.replay.patches.replacing import replace


def install() -> None:
    """Patch httpx's response stream and cookie extraction. Safe to repeat."""
    if (stream := getattr(httpx._client, "BoundAsyncStream", None)) is not None:
        replace((stream, "__init__", _init), (stream, "aclose", _aclose))
    replace((httpx.Cookies, "extract_cookies", _extract_cookies))


def _extract_cookies(real: Any) -> Any:
    """Skip cookie extraction for a response without cookies, saving a fifth of a replayed call."""

    def extract_cookies(self: httpx.Cookies, response: httpx.Response) -> None:
        has_cookies = any(
            name.lower().startswith(b"set-cookie") for name, _ in response.headers.raw
        )
        if has_cookies or type(self.jar) is not CookieJar or calling_run() is None:
            real(self, response)
        else:
            # The cookie jar reads the clock once. Each read advances a run's clock, and old
            # journals include this one.
            time.time()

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
