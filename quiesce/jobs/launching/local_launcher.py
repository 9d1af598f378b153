"""Runs the servers of a job as processes on this machine.

They listen on Unix sockets in a private folder. So a job takes no ports, a restarted server has the
same address, and other users of the machine can reach neither the tools nor the model's API key.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import pickle
import secrets
import socket
import subprocess
import sys
from collections.abc import AsyncIterator, Callable, Coroutine, Sequence
from functools import partial
from pathlib import Path
from typing import Any, Self

from quiesce.jobs.errors import JobError
from quiesce.jobs.launching import leftovers, loaded_code
from quiesce.jobs.launching.interpreter import InterpreterSettings
from quiesce.jobs.launching.launcher import START_TIMEOUT_S, Launcher
from quiesce.jobs.launching.servers import (
    TRAINER,
    ServerContext,
    ServerSpec,
    placeholder_url,
    queue_factory_of,
    sink_factory_of,
)
from quiesce.jobs.launching.unix_sockets import UnixSockets
from quiesce.jobs.workers import worker_monitor
from quiesce.participants.data_plane.plane import CaptureSink
from quiesce.participants.gym.client.client import GymServer
from quiesce.participants.gym.client.job_coordinator import CoordinatorSettings, JobCoordinator
from quiesce.replay.temporary_files import job_name
from quiesce.servers.http.listening import UNIX, serving
from quiesce.util.daemons import to_daemon
from quiesce.util.logs import logger

log = logger("quiesce.job")

ALL_UP = b"."


class LocalLauncher(Launcher):
    """Runs each server in a process of its own, under a supervisor.

    Args:
        job_folder: The folder whose results the servers compute, if that is not `root`.
    """

    def __init__(
        self,
        specs: Sequence[ServerSpec],
        root: Path,
        *,
        is_interactive: bool = False,
        job_folder: Path | None = None,
    ) -> None:
        self._loaded_code = (job_folder or root).absolute() / loaded_code.FILE
        self._is_interactive = is_interactive
        self.root = root
        self._specs = specs
        self._interpreter = InterpreterSettings()

    @contextlib.asynccontextmanager
    async def connected(self, sink: CaptureSink) -> AsyncIterator[Self]:
        async with contextlib.AsyncExitStack() as stack:
            sockets = UnixSockets(stack.enter_context(leftovers.socket_folder()))
            token = secrets.token_hex(32)
            context = ServerContext(
                self.root,
                sockets,
                token,
                is_interactive=self._is_interactive,
                sink_factory=sink_factory_of(sink),
                queue_factory=queue_factory_of(sink),
                loaded_code=self._loaded_code,
            )
            if context.sink_factory is None:
                from quiesce.servers.policy.sink import receiver

                listener = serving(receiver(sink, token), 0, UNIX + sockets.path_of(TRAINER))
                await stack.enter_async_context(listener)
            self.supervisor = SupervisorProcess(self._specs, context, self._interpreter)
            stack.push_async_callback(self.supervisor.stop)
            servers = [
                GymServer(
                    spec.kind, spec.name, placeholder_url(spec.name), sockets.path_of(spec.name)
                )
                for spec in self._specs
            ]
            is_busy = partial(self._is_busy, sockets.folder)
            settings = CoordinatorSettings(servers=servers, token=token, is_busy=is_busy)
            self.gym = JobCoordinator(settings)
            stack.push_async_callback(self.gym.close)
            yield self

    async def _is_busy(self, folder: Path, server: str) -> bool:
        if self._is_interactive:  # A server that is silent has stopped at a breakpoint.
            return True
        return await to_daemon(worker_monitor.is_busy, folder, server)

    async def start(self) -> None:
        await self.supervisor.start(partial(self.gym.until_up, START_TIMEOUT_S))


class SupervisorProcess:
    """A handle on the supervisor process, which it restarts if that is killed."""

    def __init__(
        self, specs: Sequence[ServerSpec], context: ServerContext, interpreter: InterpreterSettings
    ) -> None:
        self._launch_message = pickle.dumps((sys.path, sys.argv, list(specs), context, interpreter))
        self._command = [sys.executable, *interpreter.flags, "-P", "-m", leftovers.SUPERVISOR]
        # A restarted supervisor gets the same, whatever the trainer has changed since.
        self._job = job_name(context.root)
        self._environment = interpreter.environment() | {leftovers.JOB_VARIABLE: self._job}
        self._folder = os.getcwd()
        self._stdin = None if context.is_interactive else subprocess.DEVNULL
        self._process: subprocess.Popen[bytes] | None = None
        self._watching: asyncio.Task[None] | None = None

    async def start(self, until_up: Callable[[], Coroutine[Any, Any, None]]) -> None:
        """Start the supervisor, and wait for `until_up`. Raises JobError if a server fails."""
        await self._spawn()
        report = asyncio.create_task(self._wait_for_exit())
        all_up = asyncio.create_task(until_up())
        try:
            await asyncio.wait([report, all_up], return_when=asyncio.FIRST_COMPLETED)
            if report.done():
                raise JobError(report.result() or "The job's servers exited during startup.")
            all_up.result()
        finally:
            report.cancel()
            all_up.cancel()
            await asyncio.wait([report, all_up])
        await self._send(ALL_UP)
        self._watching = asyncio.create_task(self._watch())

    async def stop(self) -> None:
        """Stop the supervisor and its servers, and wait for it to exit."""
        if self._watching is not None:
            self._watching.cancel()
            await asyncio.wait([self._watching])
        await self._end_process()

    async def _spawn(self) -> None:
        """Start the supervisor process, and send it the servers to run."""
        if self._process is None:  # An earlier start may have been killed with its supervisor.
            await to_daemon(leftovers.end_orphans, self._job, None)
        self._channel, theirs = socket.socketpair()
        self._channel.setblocking(False)
        with theirs:
            # In a session of its own, the terminal's Ctrl-C reaches only the trainer, which still
            # needs the servers for its last snapshot.
            self._process = subprocess.Popen(  # noqa: ASYNC220  it returns at once
                [*self._command, str(theirs.fileno())],
                env=self._environment,
                cwd=self._folder if os.access(self._folder, os.X_OK) else None,
                stdin=self._stdin,
                pass_fds=[theirs.fileno()],
                start_new_session=True,
            )
        await self._send(len(self._launch_message).to_bytes(8) + self._launch_message)

    async def _send(self, data: bytes) -> None:
        """Send bytes to the supervisor, ignoring a closed connection."""
        with contextlib.suppress(ConnectionError):  # `_wait_for_exit` notices that it has exited
            await asyncio.get_running_loop().sock_sendall(self._channel, data)

    async def _wait_for_exit(self) -> str:
        """Wait until the supervisor has exited, and return why a server could not start."""
        report = b""
        with contextlib.suppress(ConnectionError):
            while piece := await asyncio.get_running_loop().sock_recv(self._channel, 1 << 16):
                report += piece
        return report.decode(errors="replace").partition("\0")[0]

    async def _watch(self) -> None:
        """Restart the supervisor whenever it dies, until cancelled."""
        while True:
            await self._wait_for_exit()
            await self._end_process()
            log.warning(
                "The process that supervises the job's servers has died. Restarting it and "
                "the servers."
            )
            await asyncio.sleep(1)
            await self._spawn()
            await self._send(ALL_UP)

    async def _end_process(self) -> None:
        """Close the connection, which makes the supervisor exit, and wait until it has."""
        if self._process is None:
            return
        # A forked data loader may hold a copy of the socket, so closing it would not be enough.
        with contextlib.suppress(OSError):
            self._channel.shutdown(socket.SHUT_RDWR)
        self._channel.close()
        was_running = self._process.returncode is None
        await to_daemon(self._process.wait)
        if was_running and self._process.returncode:  # It could not end its descendants itself.
            await to_daemon(leftovers.end_orphans, self._job, self._process.pid)
