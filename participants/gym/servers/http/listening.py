"""Where a server listens: who may come there, and servers beside the other work of a process."""

from __future__ import annotations

import asyncio
import contextlib
import errno
import os
import socket
import stat
import sys
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

from quiesce.fsm.ports.plain import plain
from quiesce.participants.gym.servers.http.asgi import LOOPBACK, is_loopback
from quiesce.participants.gym.servers.http.pages import SameOrigin

UNIX = "unix:"
BACKLOG = 2048


@contextlib.asynccontextmanager
async def serving(app: Any, port: int, host: str = LOOPBACK) -> AsyncIterator[str]:
    """Serve an ASGI app in this event loop, beside its other work; yields the URL.
    Raises OSError for a port that is taken. app: asks for a token, so a proxy in front of it may
    have any name."""
    import uvicorn

    from quiesce.participants.gym.servers.http.heads import configuration

    app = SameOrigin(app)
    with listening(host, port) as listener:
        server = uvicorn.Server(configuration(app, lifespan="off"))
        # Signals are the process's own: a trainer that is told to end still takes a snapshot, and
        # rows arrive until that is done.
        server.capture_signals = contextlib.nullcontext  # type: ignore[assignment]
        task = asyncio.create_task(server.serve(sockets=[listener]))
        try:
            yield f"http://{host}:{listener.getsockname()[1]}"
        finally:
            server.should_exit = True
            await task


def tell_without_token(app: Any, host: str) -> None:
    """W26: without a token there are control routes only where nobody else than this host comes."""
    if getattr(app, "has_token", True):
        return
    app.private = is_private(host)
    who = "are open to this host" if app.private else "do not exist"
    tell(f"listening on {host} without a token: the control routes {who}")


def is_private(host: str) -> bool:
    return host.startswith(UNIX) or is_loopback(host)


def allowed_host(app: Any, host: str) -> str:
    """Where the app may listen (W13)."""
    why = getattr(app, "loopback_only", "")
    if not why or is_private(host):
        return host
    tell(f"listening on {LOOPBACK} and not on {host}: {why}")
    return LOOPBACK


def tell(line: str) -> None:
    """Whoever starts the server, also where nothing is logged."""
    sys.stderr.write(f"{plain(line)}\n")


def listening(host: str, port: int) -> socket.socket:
    """Accepted connections inherit TCP_NODELAY. asyncio sets it only on sockets that name their
    protocol, which these do not, and an answer would wait 40 ms for the client's ACK."""
    if host.startswith(UNIX):
        return _listening_at(Path(host.removeprefix(UNIX)).expanduser())
    listener = socket.create_server((host, int(port)), backlog=BACKLOG)
    listener.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    return listener


def _listening_at(path: Path) -> socket.socket:
    """A Unix socket lets in whoever may enter its folder."""
    folder = path.parent.stat()
    if folder.st_uid != os.geteuid() or folder.st_mode & 0o077:
        raise PermissionError(errno.EPERM, f"{path.parent} must be yours alone: chmod 700 it")
    with contextlib.suppress(FileNotFoundError):
        if stat.S_ISSOCK(path.lstat().st_mode):  # of a process that is gone
            path.unlink()
    with contextlib.ExitStack() as opened:
        listener = opened.enter_context(socket.socket(socket.AF_UNIX))
        listener.bind(str(path))
        listener.listen(BACKLOG)
        opened.pop_all()
    return listener
