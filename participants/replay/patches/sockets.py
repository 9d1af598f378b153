"""Detects network connections that bypass the journal, and marks their run as unreplayable.

Examples are `requests` in a thread, a pooled connection that another run opened, and a database
driver. The connections still work. A recorded step runs outside its run, so it is not checked.
"""

from __future__ import annotations

import socket
import ssl
from typing import Any

from quiesce.participants.replay.context import CURRENT
from quiesce.participants.replay.patches.replacing import host_and_port, replace
from quiesce.participants.rollouts.unrecorded import CONNECTION

# not AF_UNIX, which the event loop uses to wake itself
_NETWORKS = (socket.AF_INET, socket.AF_INET6)
_ADVICE = (
    "Only calls that httpx or aiohttp make to the job's model or tools are recorded, and "
    "WebSockets that the asyncio client of `websockets` opens to its tools. Use one of "
    "these clients, or make the call a `quiesce.gym.step`."
)


def install() -> None:
    """Patch the socket methods that connect and send. Safe to repeat."""
    for kind in (socket.socket, ssl.SSLSocket):
        replace(*((kind, name, _detect_network_use) for name in ("connect", "send", "sendall")))


def _detect_network_use(real: Any) -> Any:
    """Wrap a socket method so that a run that uses it on the network is marked as unreplayable."""

    def method(self: socket.socket, *args: Any) -> Any:
        """Mark the calling run as unreplayable if this is an IP socket, then call `real`."""
        scheduler = CURRENT.get()
        if scheduler is not None and self.family in _NETWORKS:
            peer = _peer(self, args)
            scheduler.mark_unreplayable(
                f"uses a connection of its own to {peer}", _ADVICE, CONNECTION
            )
        return real(self, *args)

    return method


def _peer(connection: socket.socket, args: tuple[Any, ...]) -> str:
    """Return the address that `connect` was given, or the one that the socket is connected to."""
    try:
        host, port, *_ = (
            args[0] if args and isinstance(args[0], tuple) else connection.getpeername()
        )
    except (OSError, ValueError):  # the real method reports the error
        return "an unknown address"
    return host_and_port(str(host), port)
