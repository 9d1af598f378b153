"""Runs one Gym server as the main work of a process."""

from __future__ import annotations

import asyncio
import contextlib
import contextvars
import logging
import os
import signal
import time
from collections.abc import Iterable, Iterator
from typing import Any

from quiesce.fsm.ports.config import Duration, seconds
from quiesce.participants.gym.client import tls
from quiesce.replay import executing, stalls
from quiesce.replay.event_loop import RunAwareLoop
from quiesce.servers.hold.shutdown import ShutdownDelay
from quiesce.servers.http.admission import SameOrigin
from quiesce.servers.http.asgi import is_loopback, log_raised
from quiesce.servers.http.listening import (
    SHUTDOWN_S,
    UNIX,
    allowed_host,
    configure_tokenless_access,
    disconnect_all,
    listening,
    print_notice,
)
from quiesce.util.logs import logger
from quiesce.util.secrets import hidden_from_children

log = logger("quiesce.gym")

PORT_IN_USE = 2  # exit code
REUSED_BLOCK_BYTES = 16 << 20


def serve(
    app: Any,
    host: str,
    port: int = 0,
    *,
    names: Iterable[str] = (),
    stop_signal: int | None = None,
    grace_s: Duration = 30.0,
) -> None:
    """Serve an ASGI app with one worker, until the process is told to stop.

    While it serves, QUIESCE_TOKEN, QUIESCE_RUN_TOKEN and QUIESCE_KEY are removed from `os.environ`,
    so that child processes do not inherit them.

    Args:
        app: The app, such as `AgentServer.app`.
        host: One interface on the cluster's private network, never all interfaces. It may also be
            `unix:PATH`, a socket in a folder that only its owner can enter. An app that is
            `loopback_only` listens on 127.0.0.1 instead, and says why on stderr.
        port: The port to listen on. 0 picks a free one.
        names: The host names of a proxy in front of it or of your own web pages, such as
            `tools.example` or `localhost:3000`. Pages from there may use the server, and on a
            loopback address it accepts requests for these names (W27).
        stop_signal: Stop at this signal only, quietly and without waiting for requests. SIGINT and
            SIGTERM then keep the handlers that they have.
        grace_s: How long to keep serving after SIGTERM, at most, while a trainer that is inside
            `until_preempted` saves. Without such a trainer, or with 0, it stops at once (S21).

    Raises:
        SystemExit: It cannot listen on that address. The exit code is 2.
        ValueError: `grace_s` is not a duration.
    """
    with served(app, host, port, names=names, stop_signal=stop_signal, grace_s=grace_s):
        pass


@contextlib.contextmanager
def served(
    app: Any,
    host: str,
    port: int = 0,
    *,
    names: Iterable[str] = (),
    stop_signal: int | None = None,
    grace_s: Duration = 30.0,
    runs_user_code: bool = True,
    is_supervised: bool = False,
) -> Iterator[asyncio.Runner]:
    """Do what `serve` does, and run the block before the remaining tasks are cancelled.

    A server without user code gets asyncio's own event loop, whose callbacks cost less. One that
    `is_supervised` ignores SIGINT, so any `KeyboardInterrupt` in it comes from the user's code.
    """
    import uvicorn

    from quiesce.servers.http.header_limits import configuration

    grace_s = 0 if grace_s == 0 else seconds("grace_s", grace_s)
    try:
        context = None if host.startswith(UNIX) else tls.server_context()
    except ValueError as error:
        raise SystemExit(str(error)) from None
    host = allowed_host(app, host)
    try:
        listener = listening(host, port)
    except OSError as error:
        print_notice(f"cannot listen on {host}:{port}: {error.strerror}. Choose another address.")
        raise SystemExit(PORT_IN_USE) from None
    configure_tokenless_access(app, host)
    # On many machines the host's own name resolves to 127.0.1.1, so allow that name too.
    named = [f"{host}:{port}", *([names] if isinstance(names, str) else names)]
    delay = ShutdownDelay(app, grace_s) if grace_s and stop_signal is None else None
    app = SameOrigin(delay or app, named, loopback=is_loopback(listener.getsockname()[0]))
    config = configuration(app, timeout_graceful_shutdown=SHUTDOWN_S)
    config.load()
    config.ssl = context
    for name in ("uvicorn.error", "asyncio"):
        logger(name)  # they log an app's exceptions, so escape control characters there too
    _reuse_large_blocks()
    runs = asyncio.Runner(loop_factory=RunAwareLoop if runs_user_code else None)
    with listener, hidden_from_children(), runs as runner, stalls.watching(runner.get_loop()):
        server = uvicorn.Server(config)
        if stop_signal is not None:
            _stop_at(stop_signal, server, runner.get_loop())
        if delay is not None:
            _delay_sigterm(delay, server, runner.get_loop())
        serving = server.serve(sockets=[listener])
        if is_supervised and runs_user_code:
            _outlast_exits(_ServerTask(serving, loop=runner.get_loop()))
        else:
            runner.run(serving)
        yield runner


class _ServerTask(asyncio.Task[None]):
    def cancel(self, msg: Any = None) -> bool:
        """Exit at once if a rollout cancels all tasks, so that the supervisor sees which."""
        if executing.current_watch() is not None:
            os._exit(1)
        return super().cancel(msg)


def _outlast_exits(task: asyncio.Task[None]) -> None:
    """Run the server's task to its end, even if code of no known rollout calls `sys.exit`."""
    while not task.done():
        try:
            task.get_loop().run_until_complete(task)
        except (SystemExit, KeyboardInterrupt) as error:
            if not task.done():
                log_raised(log, "a task or callback", error)
    task.result()


def _reuse_large_blocks() -> None:
    """Make glibc serve long requests from its heap, by freeing one block that is longer still.

    It maps fresh pages for any block that is larger than all that it has freed. A conversation
    grows with every turn, so each copy of each request would cost a page fault for every 4 kB.
    """
    bytes(REUSED_BLOCK_BYTES)  # Its pages are never touched.


def _delay_sigterm(delay: ShutdownDelay, server: Any, loop: asyncio.AbstractEventLoop) -> None:
    """Pass SIGTERM to the uvicorn server only when `delay` allows it, and SIGINT at once."""

    def handle_exit(number: int) -> None:
        def stop() -> None:
            type(server).handle_exit(server, number, None)
            loop.call_soon_threadsafe(loop.call_later, SHUTDOWN_S, disconnect_all, server)

        if number == signal.SIGTERM:
            loop.call_soon_threadsafe(delay.begin, time.monotonic(), stop)
        else:
            stop()
            loop.call_soon_threadsafe(delay.close)

    # The signal may interrupt an agent loop, whose context has its own clock and scheduler.
    server.handle_exit = lambda number, _frame: contextvars.Context().run(handle_exit, number)


def _stop_at(number: int, server: Any, loop: asyncio.AbstractEventLoop) -> None:
    """Make the signal `number` the only one that stops the uvicorn server."""
    stopped = loop.create_future()

    def stop(*_: object) -> None:
        """Silence logging, and make the server exit without waiting for requests."""
        logging.disable()  # every request in flight would log its cancellation
        server.config.timeout_graceful_shutdown, server.should_exit = 0, True
        if not loop.is_closed():
            contextvars.Context().run(lambda: loop.call_soon_threadsafe(stopped.cancel))

    async def main_loop() -> None:
        """Update the Date header every second. uvicorn's own loop would wake ten times as often."""
        while not await server.on_tick(0):
            await asyncio.wait([stopped], timeout=1)

    async def shutdown(sockets: Any = None) -> None:
        disconnect_all(server)
        await type(server).shutdown(server, sockets)

    server.capture_signals, server.shutdown = contextlib.nullcontext, shutdown
    server.main_loop = main_loop
    signal.signal(number, stop)
