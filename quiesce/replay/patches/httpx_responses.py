"""Gives a run's httpx responses the `elapsed` and `iter_raw` of those that come from a socket.

They arrive already read, so httpx would refuse both.
"""

from __future__ import annotations

import datetime
import functools
import importlib
import importlib.util
import time
from typing import Any

from quiesce.replay.context import current_run
from quiesce.replay.patches.httpx_clients import LIBRARIES
from quiesce.replay.patches.replacing import replace


@functools.cache
def install() -> None:
    """Patch the responses of httpx and httpx2, where installed."""
    for name in filter(importlib.util.find_spec, LIBRARIES):
        library = importlib.import_module(name)
        replace((library.Cookies, "extract_cookies", _on_response), mark="completes_responses")
        replace(
            (library.Response, "iter_raw", functools.partial(_raw, "iter_bytes")),
            (library.Response, "aiter_raw", functools.partial(_raw, "aiter_bytes")),
        )


def _on_response(real: Any) -> Any:
    """Wrap the one method that both kinds of client call with each new response."""

    def extract_cookies(self: Any, response: Any) -> None:
        real(self, response)
        _complete(response)

    return extract_cookies


def _complete(response: Any) -> None:
    if current_run() is None or not response.is_closed:
        return
    response._quiesce_is_unread = True
    if getattr(response.stream, "elapsed", None) is None:  # httpx2 sets it there.
        now_s = time.perf_counter()
        elapsed_s = now_s - getattr(response.stream, "_start", now_s)
        response.elapsed = datetime.timedelta(seconds=max(elapsed_s, 1e-6))


def _raw(decoded: str, real: Any) -> Any:
    def iter_raw(self: Any, chunk_size: int | None = None) -> Any:
        if vars(self).pop("_quiesce_is_unread", False):
            return getattr(self, decoded)(chunk_size)
        return real(self, chunk_size)

    return iter_raw
