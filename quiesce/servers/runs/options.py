"""The types of an agent server's options, which a trainer imports without the server."""

from collections.abc import Awaitable, Callable
from typing import Any, Literal, NamedTuple

import httpx

Mode = Literal["export", "restart_only"]
Loop = Callable[[dict[str, Any], httpx.AsyncClient], Awaitable[Any]]
SessionHook = Callable[[httpx.Request], object]


class SessionHooks(NamedTuple):
    """The functions of a tool with `mode="attach"`. Each gets a request of the session."""

    attach: SessionHook | None
    close: SessionHook | None
