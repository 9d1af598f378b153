"""Opens listening sockets, restricts who can reach them, and serves apps in the background."""

from __future__ import annotations

import asyncio
import contextlib
import errno
import os
import socket
import stat
import sys
import threading
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

from quiesce.servers.http.admission import SameOrigin
from quiesce.servers.http.asgi import LOOPBACK, is_loopback
from quiesce.util import open_files
from quiesce.util.logs import plain

UNIX = "unix:"
BACKLOG = 2048
SHUTDOWN_S = 2  # Runs can last for hours, so a shutdown does not wait for them.


def serve_in_thread(app: Any, name: str) -> int:
    """Serve an ASGI app on loopback for as long as this process lives, and return its port."""
    import uvicorn

    from quiesce.servers.http.header_limits import configuration

    listener = listening(LOOPBACK, 0)
    server = uvicorn.Server(configuration(app, lifespan="off"))
    threading.Thread(
        target=lambda: asyncio.run(server.serve([listener])), name=name, daemon=True
    ).start()
    port: int = listener.getsockname()[1]
    return port


@contextlib.asynccontextmanager
async def serving(app: Any, port: int, host: str = LOOPBACK) -> AsyncIterator[str]:
    """Serve an ASGI app in the background of this event loop, and yield its URL.

    Any Host header is accepted, so the app must require a token. Raises OSError if the port is in
    use.
    """
    import uvicorn

    from quiesce.servers.http.header_limits import configuration

    app = SameOrigin(app)
    with listening(host, port) as listener:
        server = uvicorn.Server(
            configuration(app, lifespan="off", timeout_graceful_shutdown=2 * SHUTDOWN_S)
        )
        # Leave signals to the process. A trainer that is told to stop still takes a snapshot, and
        # rows keep arriving until that is done.
        server.capture_signals = contextlib.nullcontext  # type: ignore[assignment]
        task = asyncio.create_task(server.serve(sockets=[listener]))
        try:
            yield f"http://{host}:{listener.getsockname()[1]}"
        finally:
            server.should_exit = True
            # A peer that has lost power neither finishes its request nor closes its connection.
            if not (await asyncio.wait([task], timeout=SHUTDOWN_S))[0]:
                disconnect_all(server)
            await task


def disconnect_all(server: Any) -> None:
    """Close all connections of the uvicorn server, as its death would.

    It would otherwise answer unfinished requests with 500, which an agent takes for a real reply.
    """
    for connection in list(server.server_state.connections):
        connection.transport.abort()


def configure_tokenless_access(app: Any, host: str) -> None:
    """If the app has no token, enable its control routes only on a private `host` (W26).

    It prints to stderr whether they are enabled.
    """
    if getattr(app, "has_token", True):
        return
    app.private = _is_private(host)
    who = "are open to this host" if app.private else "do not exist"
    print_notice(f"listening on {host} without a token: the control routes {who}")


def _is_private(host: str) -> bool:
    """Return whether the host is a Unix socket or loopback, which no other machine reaches."""
    return host.startswith(UNIX) or is_loopback(host)


def allowed_host(app: Any, host: str) -> str:
    """Return `host`, or the loopback address if the app must not be exposed there (W13)."""
    why = getattr(app, "loopback_only", "")
    if not why or _is_private(host):
        return host
    print_notice(f"listening on {LOOPBACK} and not on {host}: {why}")
    return LOOPBACK


def print_notice(line: str) -> None:
    """Print a line to stderr, so that the user sees it even if logging is not configured."""
    sys.stderr.write(f"{plain(line)}\n")


def listening(host: str, port: int) -> socket.socket:
    """Return a listening socket with TCP_NODELAY, which accepted connections inherit.

    asyncio sets that option only on sockets that name their protocol, which these do not. Without
    it, a response would wait 40 ms for the client's ACK.

    It also raises the process's limit on open files, because every rollout takes a connection.
    """
    open_files.raise_limit()
    if host.startswith(UNIX):
        return _listening_at(Path(host.removeprefix(UNIX)).expanduser())
    listener = socket.create_server((host, int(port)), backlog=BACKLOG)
    listener.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    return open_files.QuietListener(listener)


def _listening_at(path: Path) -> socket.socket:
    """Listen on a Unix socket. Its folder must be private, because that is what controls access."""
    folder = path.parent.stat()
    if folder.st_uid != os.geteuid() or folder.st_mode & 0o077:
        raise PermissionError(
            errno.EPERM,
            f"{path.parent} must belong to you and be closed to other users: chmod 700 it",
        )
    with contextlib.suppress(FileNotFoundError):
        if stat.S_ISSOCK(path.lstat().st_mode):  # left behind by an earlier process
            path.unlink()
    with contextlib.ExitStack() as opened:
        listener = opened.enter_context(socket.socket(socket.AF_UNIX))
        listener.bind(str(path))
        listener.listen(BACKLOG)
        opened.pop_all()
    return open_files.QuietListener(listener)
