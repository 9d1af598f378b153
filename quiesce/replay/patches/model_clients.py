"""Tells a tool call or a step when it calls the model, and lets it delay that call (U6).

This covers httpx and the SDKs on top of it, aiohttp, and `http.client` with requests and urllib.
The delay precedes the request, so that the client's own timeouts do not run during it.
"""

from __future__ import annotations

import contextlib
import functools
import http.client
import sys
from collections.abc import Callable
from typing import Any

from quiesce.replay.context import TOOL_WORK
from quiesce.replay.patches.httpx_clients import LIBRARIES
from quiesce.replay.patches.replacing import replace


def install() -> None:
    """Patch the clients that have been imported. Safe and cheap to repeat."""
    _install(tuple(name for name in (*LIBRARIES, "aiohttp") if name in sys.modules))


@functools.cache
def _install(names: tuple[str, ...]) -> None:
    connection = http.client.HTTPConnection
    replace((connection, "putrequest", _putrequest), (connection, "getresponse", _getresponse))
    for name in names:
        library = __import__(name)
        if name == "aiohttp":
            replace((library.ClientSession, "_request", _aiohttp_request))
        else:
            replace((library.AsyncClient, "send", _async_send), (library.Client, "send", _send))


def _tool_calling(url: Any) -> Any:
    """Return the current `ToolWork` if this is an address of the model, or else None."""
    tool = TOOL_WORK.get()
    return tool if tool is not None and tool.is_model(url.scheme, url.host, url.port) else None


def _end_with(response: Any, method: str, end: Callable[[], None]) -> None:
    """Call `end` when the response's closing method is called."""
    close = getattr(response, method)

    def closing() -> Any:
        end()
        return close()

    setattr(response, method, closing)


def _async_send(real: Any) -> Any:
    async def send(self: Any, request: Any, **options: Any) -> Any:
        if (tool := _tool_calling(request.url)) is None:
            return await real(self, request, **options)
        with contextlib.ExitStack() as call:
            call.callback(await tool.admit())
            response = await real(self, request, **options)
            if not response.is_closed:
                _end_with(response, "aclose", call.pop_all().close)
            return response

    return send


def _send(real: Any) -> Any:
    def send(self: Any, request: Any, **options: Any) -> Any:
        if (tool := _tool_calling(request.url)) is None:
            return real(self, request, **options)
        with contextlib.ExitStack() as call:
            call.callback(tool.admit_blocking())
            response = real(self, request, **options)
            if not response.is_closed:
                _end_with(response, "close", call.pop_all().close)
            return response

    return send


def _aiohttp_request(real: Any) -> Any:
    async def request(self: Any, method: str, url: Any, **options: Any) -> Any:
        if TOOL_WORK.get() is None or (tool := _tool_calling(self._build_url(url))) is None:
            return await real(self, method, url, **options)
        with contextlib.ExitStack() as call:
            call.callback(await tool.admit())
            response = await real(self, method, url, **options)
            if response.connection is not None:
                response.connection.add_callback(call.pop_all().close)
            return response

    return request


def _putrequest(real: Any) -> Any:
    def putrequest(self: Any, *args: Any, **options: Any) -> None:
        tool = TOOL_WORK.get()
        if tool is not None and tool.is_model("", self.host, self.port):
            self._quiesce_end = tool.admit_blocking()
        real(self, *args, **options)

    return putrequest


def _getresponse(real: Any) -> Any:
    def getresponse(self: Any) -> Any:
        if (end := vars(self).pop("_quiesce_end", None)) is None:
            return real(self)
        with contextlib.ExitStack() as call:
            call.callback(end)
            response = real(self)
            if response.length is None:
                _end_with(response, "_close_conn", call.pop_all().close)
            return response

    return getresponse
