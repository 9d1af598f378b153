"""The resource server processes of `check_sessions`.

    python -m quiesce._testing.session_check.served ADDRESS MODULE FUNCTION

This imports the module, and forks a server for each byte on stdin. Each fork connects to the test
at ADDRESS and calls its app directly, without an HTTP port or snapshot files.
"""

from __future__ import annotations

import asyncio
import importlib
import operator
import os
import signal
import sys
import traceback
from multiprocessing.connection import Client, Connection
from pathlib import Path
from typing import Any, cast

import httpx

from quiesce._replay.patches import clocks
from quiesce._servers.hold.part import KeyedRecords
from quiesce._servers.http.asgi import call_buffered
from quiesce._servers.resource.server import ResourceServer
from quiesce._testing.in_process import build_scope, started
from quiesce._testing.session_check.processes import Make, SessionCheckFailed
from quiesce._testing.steady_requests import deterministic
from quiesce.participants.gym.protocol import wire
from quiesce.storage.journal.reply import Reply

TOKEN = "of-a-check"
POLL_S = 0.01


def main(address: str, module: str, function: str) -> None:
    """Import the server factory, and fork a server process for each byte read from stdin."""
    signal.signal(signal.SIGCHLD, signal.SIG_IGN)  # the kernel then reaps the forks
    make: Make | SessionCheckFailed
    try:
        make = operator.attrgetter(function)(importlib.import_module(module))
    except (Exception, SystemExit):  # noqa: BLE001  # any error is sent to the test
        make = SessionCheckFailed(f"{module} cannot be imported:\n{traceback.format_exc()}")
    clocks.install()
    while os.read(sys.stdin.fileno(), 1):
        if os.fork() == 0:
            signal.signal(signal.SIGCHLD, signal.SIG_DFL)  # the server may wait for its children
            with Client(address) as pipe:
                asyncio.run(_serve(make, Path(address).parent, pipe))
            return


async def _serve(make: Make | SessionCheckFailed, root: Path, pipe: Connection) -> None:
    """Create the server in this fork, and serve the test's commands until it disconnects."""
    pipe.send(os.getpid())
    try:
        if isinstance(make, SessionCheckFailed):
            raise make
        server = deterministic(make)(root, TOKEN)
        async with started(server.app) as state:
            pipe.send(server.mode)
            await _handle_commands(_Operations(server, state), pipe)
    except (EOFError, ConnectionError):
        return  # the test has ended
    except Exception as error:  # noqa: BLE001  # any error is sent to the test
        pipe.send(
            error
            if isinstance(error, SessionCheckFailed)
            else SessionCheckFailed(traceback.format_exc())
        )


async def _handle_commands(served: _Operations, pipe: Connection) -> None:
    """Receive operations from the pipe forever, and send back each result or error."""
    while True:
        operation, *arguments = await asyncio.to_thread(pipe.recv)
        try:
            response = await getattr(served, operation)(*arguments)
        except Exception as error:  # noqa: BLE001  # any error is sent to the test
            response = SessionCheckFailed(str(error))
        pipe.send(response)


class _Operations:
    """The operations that `ServerProcess` calls in this process."""

    def __init__(self, server: ResourceServer, state: dict[str, Any]) -> None:
        self._server = server
        self._state = state
        self._revision = 0

    async def send(self, request: httpx.Request) -> Reply:
        """Pass an HTTP request directly to the server's app, and return the whole response."""
        scope = build_scope(request) | {"state": dict(self._state)}
        reply, _ = await call_buffered(self._server.app, scope, request.content)
        self._revision = int(dict(reply.headers).get(wire.REVISION, self._revision))
        return reply

    async def export(self) -> list[Any]:
        """Return the sessions' snapshot records, or fail the check if one cannot be saved."""
        # An async codec exports in the background.
        while (records := self._records()) and records[-1]["revision"] < self._revision:  # noqa: ASYNC110
            await asyncio.sleep(POLL_S)
        return records

    def _records(self) -> list[Any]:
        done = self._server.export(None)  # type: ignore[arg-type]  # the argument is unused
        if done.report.restarts:
            raise SessionCheckFailed(f"the session is not saved: {done.report.restarts[0].reason}")
        written: list[Any] = cast("KeyedRecords", done.records["sessions"]).read()
        return written

    async def restore(self, records: list[Any]) -> None:
        """Load session records from `export` into the server, as a restore would."""
        self._server.stage(self._server.check(lambda _: iter(records)))
        self._server.activate(1)


if __name__ == "__main__":
    main(*sys.argv[1:])
