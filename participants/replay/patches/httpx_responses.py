"""Gives a run's httpx responses the `elapsed` and `iter_raw` of those that come from a socket.

They arrive already read, so httpx would refuse both. Streaming them instead would add a read of the
run's clock to each call, which saved journals lack.
"""

from __future__ import annotations

import datetime
import functools
import importlib
import importlib.util
import time
from typing import Any

from quiesce.participants.replay.context import current_run
from quiesce.participants.replay.patches.httpx_clients import LIBRARIES
from quiesce.participants.replay.patches.replacing import replace


@functools.cache
def install() -> None:
    """Patch the clients and responses of httpx and httpx2, where installed."""
    for name in filter(importlib.util.find_spec, LIBRARIES):
        library = importlib.import_module(name)
        replace(
            (library.Client, "_send_single_request", _send),
            (library.AsyncClient, "_send_single_request", _send_async),
            (library.Response, "iter_raw", functools.partial(_raw, "iter_bytes")),
            (library.Response, "aiter_raw", functools.partial(_raw, "aiter_bytes")),
        )


def _send(real: Any) -> Any:
    return lambda self, request: _complete(real(self, request))


def _send_async(real: Any) -> Any:
    async def send(self: Any, request: Any) -> Any:
        return _complete(await real(self, request))

    return send


def _complete(response: Any) -> Any:
    run = current_run()
    if run is not None and response.is_closed:
        now_s = run.time() if run.current_clock_and_random() else time.perf_counter()
        elapsed_s = now_s - getattr(response.stream, "_start", now_s)
        response.elapsed = datetime.timedelta(seconds=max(elapsed_s, 1e-6))
        response._quiesce_is_unread = True
    return response


def _raw(decoded: str, real: Any) -> Any:
    def iter_raw(self: Any, chunk_size: int | None = None) -> Any:
        if vars(self).pop("_quiesce_is_unread", False):
            return getattr(self, decoded)(chunk_size)
        return real(self, chunk_size)

    return iter_raw
