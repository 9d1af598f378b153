"""The types of an agent server's options, which a trainer imports without the server."""

from collections.abc import Awaitable, Callable
from typing import Any, Literal

import httpx

Mode = Literal["export", "restart_only"]
Loop = Callable[[dict[str, Any], httpx.AsyncClient], Awaitable[Any]]
Attach = Callable[[httpx.Request], object]  # It raises if the session of that request is gone.
