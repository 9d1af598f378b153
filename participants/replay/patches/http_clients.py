"""Installs the patches for the HTTP clients that a loop may create itself.

`sockets` and `asyncio_streams` cover most other libraries. For one that they do not, add a module
that sends requests to `callers.run_for(url).transport` and checks all other requests with `GUARD`,
and call its `install` here.
"""

from __future__ import annotations

import functools
import importlib.util
import sys

from quiesce.participants.replay.patches import asyncio_streams, httpx_clients, httpx_responses


def install() -> None:
    """Patch httpx, websockets, and aiohttp if it has been imported. Safe and cheap to repeat.

    aiohttp is slow to import, so it is not imported here. Call this again to catch a late import.
    """
    httpx_clients.install()
    httpx_clients.install_responses()
    httpx_responses.install()
    asyncio_streams.install()
    _install_websockets()
    if "aiohttp" in sys.modules:
        from quiesce.participants.replay.patches import aiohttp_sessions

        aiohttp_sessions.install()


@functools.cache
def _install_websockets() -> None:
    # Releases before 13 have only a legacy client, whose connections get a warning.
    if importlib.util.find_spec("websockets") and importlib.util.find_spec("websockets.asyncio"):
        from quiesce.participants.replay.patches import websocket_clients

        websocket_clients.install()
