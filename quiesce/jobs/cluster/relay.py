"""The relay: a Ray actor that runs a job's servers on one node, and connects them to the job."""

from __future__ import annotations

import asyncio
import contextlib
import os
import socket
import sys
from collections.abc import Mapping, Sequence
from functools import partial
from pathlib import Path
from typing import Any

import ray
from attrs import field, frozen

from quiesce.jobs.cluster import rows
from quiesce.jobs.cluster.network import NodeNetwork, ServerAddress
from quiesce.jobs.errors import JobError
from quiesce.jobs.launching import loaded_code
from quiesce.jobs.launching.interpreter import InterpreterSettings
from quiesce.jobs.launching.loaded_code import LoadedFile
from quiesce.jobs.launching.local_launcher import SupervisorProcess
from quiesce.jobs.launching.servers import (
    ServerContext,
    ServerSpec,
    SinkFactory,
    placeholder_url,
)
from quiesce.jobs.workers import worker_monitor
from quiesce.participants.gym.client import fan_out, tls
from quiesce.participants.gym.client.connections import MinimalClient
from quiesce.participants.gym.client.ray_handle import RemoteActor
from quiesce.sandboxes.backends.port import SandboxError
from quiesce.sandboxes.backends.scratch import LockedFolder, Scratch
from quiesce.util import open_files
from quiesce.util.daemons import to_daemon
from quiesce.util.secrets import bearer

POLL_S = 0.05
CODE_POLL_S = 0.2


@frozen
class RelaySettings:
    """What all relays of a job are told. It has secrets, so it is only sent as a call's argument.

    Attributes:
        shared_root: The trainer's root if the nodes have it too, and otherwise None.
        argv: The trainer's command line, which its script may parse when a worker imports it.
        appender: The handle of the `Appender`, or its address if it is in the trainer's process.
        queue: How policy servers open the job's TransferQueue, if it has one.
    """

    token: str = field(repr=False)
    scratch: str | None
    shared_root: Path | None
    environment: Mapping[str, str] = field(repr=False)
    argv: Sequence[str] = field(repr=False)
    interpreter: InterpreterSettings = field(factory=InterpreterSettings)
    appender: Any = None
    queue: SinkFactory | None = field(default=None, repr=False)


def actor_name(relay_id: str) -> str:
    """Return the name under which Ray knows a relay."""
    return f"quiesce-relay-{relay_id}"


class RelayDirectory:
    """Calls relays by id. Sending their handles with each wave would cost more than the wave."""

    def __init__(self) -> None:
        self._actors: dict[str, Any] = {}

    async def forward(self, relay_id: str, wave: fan_out.Wave) -> fan_out.Responses:
        """Have this relay deliver a wave."""
        if relay_id not in self._actors:
            self._actors[relay_id] = await to_daemon(ray.get_actor, actor_name(relay_id))
        responses: fan_out.Responses = await self._actors[relay_id].deliver.remote(wave)
        return responses


class Relay:
    """Runs servers under a supervisor process, and forwards their lines to the log.

    The trainer calls `open`, `set_addresses` and `start`, in that order.
    """

    def __init__(self) -> None:
        self._stack = contextlib.AsyncExitStack()
        self._table_version = -1
        self._sent_code_bytes = 0
        self._failures = asyncio.Queue[OSError]()
        self._directory = RelayDirectory()

    async def open(
        self, relay_id: str, specs: Sequence[ServerSpec], settings: RelaySettings
    ) -> tuple[str, dict[str, ServerAddress]]:
        """Reserve a folder and ports. Return the id of this node, and the servers' addresses."""
        open_files.raise_limit()
        os.environ.update(settings.environment)
        sys.argv[:] = settings.argv
        folder = await to_daemon(_claim_folder, settings.scratch, relay_id)
        self._stack.push_async_callback(to_daemon, folder.remove)
        self._root = folder.path / "root"
        self._root.mkdir(0o700)
        self._code_list = folder.path / loaded_code.FILE
        self._code_list.touch(0o600)
        self._network = NodeNetwork(folder.path, relay_id, settings.token)
        self._clients = {
            spec.name: MinimalClient(self._network.transport_to(spec.name), bearer(settings.token))
            for spec in specs
        }
        unused = NodeNetwork(folder.path, relay_id, settings.token)  # A used one cannot be pickled.
        appender = rows.AppenderClient(relay_id, partial(_address_of, settings.appender))
        self._stack.callback(appender.close)
        forwarder = rows.RowForwarder(appender.append)
        await self._stack.enter_async_context(forwarder.listening(folder.path))
        context = ServerContext(
            settings.shared_root or self._root,
            unused,
            settings.token,
            has_private_root=settings.shared_root is None,
            is_on_cluster=True,
            sink_factory=partial(rows.open_log, folder.path),
            queue_factory=settings.queue,
            locate=None if settings.queue is None else unused.relay_of,
            loaded_code=self._code_list,
        )
        self._supervisor = SupervisorProcess(specs, context, settings.interpreter)
        self._stack.push_async_callback(self._supervisor.stop)
        self._host = ray.util.get_node_ip_address()
        self._ports = {spec.name: self._reserve_port() for spec in specs}
        origin = f"{'http' if tls.server_context() is None else 'https'}://{self._host}"
        return ray.get_runtime_context().get_node_id(), {
            name: ServerAddress(relay_id, f"{origin}:{port}") for name, port in self._ports.items()
        }

    def _reserve_port(self) -> int:
        """Bind a free port without listening, so that it stays free while its server restarts."""
        reservation = self._stack.enter_context(socket.socket())
        reservation.bind((self._host, 0))
        reservation.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        return int(reservation.getsockname()[1])

    async def set_addresses(self, version: int, addresses: Mapping[str, ServerAddress]) -> None:
        """Give the servers this table of addresses, unless they have a newer one."""
        if version > self._table_version:
            self._table_version = version
            try:
                self._network.write_addresses(addresses)
            except OSError as error:
                self._failures.put_nowait(error)

    async def start(self) -> None:
        """Start the servers, and return when all listen. Raises JobError if one cannot start."""
        await self._supervisor.start(self._until_listening)

    async def _until_listening(self) -> None:
        """Wait until each server that should run here accepts connections."""
        for name, port in self._ports.items():
            while self._table_version < 0 or self._network.runs_here(name):
                with socket.socket() as probe:
                    if probe.connect_ex((self._host, port)) == 0:
                        break
                await asyncio.sleep(POLL_S)

    async def is_busy(self, server: str) -> bool:
        """Return whether this server is alive, but blocked by an agent's code."""
        return worker_monitor.is_busy(self._network.folder, server)

    async def watch(self) -> dict[str, LoadedFile]:
        """Return the workers' list of loaded code once it has grown.

        Raises when this relay must be replaced. If it dies, Ray fails this call.
        """
        while (size_bytes := self._code_list.stat().st_size) == self._sent_code_bytes:
            if not self._failures.empty():
                raise self._failures.get_nowait()
            await asyncio.sleep(CODE_POLL_S)
        self._sent_code_bytes = size_bytes
        return loaded_code.read_list(self._code_list)

    async def stop(self) -> dict[str, LoadedFile]:
        """Stop the servers, delete their files, and return their list of loaded code."""
        loaded = loaded_code.read_list(self._code_list)
        await self._stack.aclose()
        return loaded

    # -- control messages ----------------------------------------------------------------------

    async def deliver(self, wave: fan_out.Wave) -> fan_out.Responses:
        """Send a wave's requests to this node's servers and to further relays."""
        return await fan_out.deliver(wave, self._post, self._directory.forward)

    async def _post(self, server: str, wave: fan_out.Wave, body: bytes) -> tuple[int, bytes]:
        url = placeholder_url(server) + wave.route
        response = await self._clients[server].request("POST", url, body, **wave.headers)
        return response.status_code, response.content


async def _address_of(appender: Any) -> rows.AppenderAddress:
    """Return where the appender listens now, or raise `Unavailable` while Ray restarts it."""
    if isinstance(appender, rows.AppenderAddress):
        return appender
    address: rows.AppenderAddress = await RemoteActor(appender, "the appender").address()
    return address


def _claim_folder(parent: str | None, name: str) -> LockedFolder:
    """Create a private folder on this node, after deleting those that killed relays have left."""
    scratch = Scratch(parent, "relays")
    try:
        for abandoned in scratch.abandoned():
            with contextlib.suppress(SandboxError):
                abandoned.remove()
        return scratch.claim(name)
    except (OSError, SandboxError) as error:
        raise JobError(
            f"Cannot use {scratch.path} on {socket.gethostname()} ({error}). Choose another "
            "folder with RayCluster(scratch=...)."
        ) from None
