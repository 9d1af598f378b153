"""Installs the patches for the HTTP clients that a loop may create itself.

`sockets` and `asyncio_streams` cover most other libraries. For one that they do not, add a module
that sends requests to `callers.run_for(url).transport` and checks all other requests with `GUARD`,
and call its `install` here.
"""

from __future__ import annotations

import functools
import importlib.util
import sys

from quiesce.replay.patches import asyncio_streams, httpx_clients, httpx_responses
from quiesce.replay.patches.late_imports import PatchingFinder


def install() -> None:
    """Patch httpx, websockets and aiohttp. Safe and cheap to repeat."""
    httpx_clients.install()
    httpx_clients.install_responses()
    httpx_responses.install()
    asyncio_streams.install()
    _install_websockets()
    _AIOHTTP_FINDER.install()
    if hasattr(sys.modules.get("aiohttp"), "ClientSession"):  # A thread may still be importing it.
        _install_aiohttp()


def _install_aiohttp(_: object = None) -> None:
    from quiesce.replay.patches import aiohttp_sessions

    aiohttp_sessions.install()


# aiohttp is slow to import, so it is patched only once the agent imports it.
_AIOHTTP_FINDER = PatchingFinder({"aiohttp": _install_aiohttp})


@functools.cache
def _install_websockets() -> None:
    # Releases before 13 have only a legacy client, whose connections get a warning.
    if importlib.util.find_spec("websockets") and importlib.util.find_spec("websockets.asyncio"):
        from quiesce.replay.patches import websocket_clients

        websocket_clients.install()
