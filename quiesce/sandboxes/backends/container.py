"""Sandboxes that run a container image on this host's Podman or Docker."""

from __future__ import annotations

import asyncio
import contextlib
import math
import os
import socket
from collections.abc import Iterable, Sequence
from functools import partial
from pathlib import Path

from quiesce.sandboxes.backends import engines, hints, local, runtime, services
from quiesce.sandboxes.backends.base import (
    INSTALL_DIR,
    SandboxConnection,
    ToolSandbox,
    shell_wrapper,
)
from quiesce.sandboxes.backends.engines import PerTask, container_name
from quiesce.sandboxes.backends.local import Folder
from quiesce.sandboxes.backends.port import Launch, SandboxError
from quiesce.sandboxes.backends.private import read_only_mounts
from quiesce.sandboxes.backends.proxies import Proxies
from quiesce.sandboxes.backends.restore_plan import CONTAINER_TMPDIR
from quiesce.sandboxes.backends.running import exec_in_tool
from quiesce.sandboxes.backends.scratch import Scratch
from quiesce.sandboxes.backends.surveys import Surveys
from quiesce.sandboxes.backends.workspace import MAX_BYTES, Layout, TrackedFolder
from quiesce.storage.disk import durable
from quiesce.util.daemons import to_daemon

POLL_S = 5.0  # between checks that a container that has not connected yet is still running
_HAS_PARTS = "has-parts"  # This file marks the host folder of a sandbox with sidecars or volumes.


class ContainerSandbox(ToolSandbox):
    """Runs each program in a container, and saves all changes to the container's files.

    The image needs no Python, and its entry point does not run. `image`, `workspace`, `network` and
    the three limits may each be a function of the task.

    Args:
        image: The image's name. A missing image is pulled.
        engine: The name or path of `podman` or `docker`. The default is whichever is installed.
        workspace: The folder in which commands start. The default is the image's.
        cpus: The most CPU time to use, in cores.
        memory_bytes: The most memory to use.
        max_processes: The most processes and threads.
        network: Connect the container to the engine's default network.
        read_only: Host paths that appear at the same place, such as the program's installation.
        ports: Ports on the host's loopback that the container may reach, besides the gateway.
        scratch: A host folder for quiesce's own files.
        max_bytes: The most bytes of changes to save.
        stateless_processes: As for `OverlaySandbox`.

    Raises:
        SandboxError: The engine is not installed.
        ValueError: An argument is invalid.
    """

    _public_folders: tuple[str, ...] = ()  # created before the program starts, for all users

    def __init__(
        self,
        image: PerTask[str],
        *,
        engine: Path | str | None = None,
        workspace: PerTask[str | None] = None,
        cpus: PerTask[float | None] = None,
        memory_bytes: PerTask[int | None] = None,
        max_processes: PerTask[int | None] = engines.MAX_PROCESSES,
        network: PerTask[bool] = False,
        read_only: Folder | Iterable[Folder] = (),
        ports: Iterable[int] = (),
        scratch: Folder | None = None,
        max_bytes: int = MAX_BYTES,
        stateless_processes: str | Iterable[str] = (),
    ) -> None:
        self._settings = engines.settings_by_task(
            image=image, workspace=workspace, cpus=cpus, memory_bytes=memory_bytes,
            max_processes=max_processes, network=network,
        )  # fmt: skip
        self._read_only, self._ports = local.read_only_paths(read_only), list(map(int, ports))
        self._engine, self._runtimes = engines.ContainerEngine(engine), Scratch(scratch, "runtime")
        self._surveys = Surveys(self._engine, scratch)
        kind = "podman" if self._engine.is_podman else "docker"
        super().__init__(Scratch(scratch, kind), max_bytes, stateless_processes)
        local.check_hidden(self._scratch.path, self._read_only)

    async def _open(
        self, launch: Launch, folder: Path, stack: contextlib.AsyncExitStack
    ) -> SandboxConnection:
        """Start a container whose first process is the tool, and connect to that."""
        settings = self._settings(launch.task)
        proxies = Proxies(has_network=settings.network, own_names=settings.own_names)
        stack.push_async_callback(proxies.aclose)
        ports = local.relayed_ports(launch, [*self._ports, *proxies.relayed])
        if settings.shares_state:
            (folder / _HAS_PARTS).touch()
            mounts = [mount for service in settings.services for mount in service.mounts]
            for volume in {mount.source for mount in mounts if mount.kind == "volume"}:
                await self._engine.create_volume(folder, volume)
        image, tool = await self._run_tool(settings, folder, stack, proxies, ports)
        shells = ("sh", "bash") if launch.command else ()
        wrappers = {shell: shell_wrapper(shell, " ".join(runtime.PYTHON)) for shell in shells}
        paths = await engines.prepare(
            tool.send, image, settings, wrappers,
            public_folders=self._public_folders, tmpdir=CONTAINER_TMPDIR,
        )  # fmt: skip
        containers = [engines.container_of(tool.send, image, settings.service, paths, {})]
        containers += [
            await self._open_sidecar(each, folder, stack, proxies) for each in settings.sidecars
        ]
        for container in containers:
            await services.lay_out(container, settings.services)
        upper = await self._engine.upper_layer(container_name(folder))
        layout = Layout(
            _tracked(paths, settings.service.host_paths), paths.home, "",
            image_digest=image.digest, tmpdir=paths.tmpdir,
            survey=await self._surveys.of(image),
            copies=[mount.target for mount in settings.service.mounts if mount.kind == "copy"],
            reserve_watches=hints.WatchQuota(stack).reserve,
            upper_folders=hints.UpperLayer(upper).folders if upper else None,
        )  # fmt: skip
        # The main container must not go on without the others.
        start = partial(services.start_services, containers, stack, on_death=tool.disconnect)
        return SandboxConnection(
            tool.send,
            layout,
            lambda: tool.relayed,
            user=image.user,
            start_services=start if services.has_work(containers) else None,
            shares_state=settings.shares_state,
            sidecars={
                each.service.name: partial(exec_in_tool, each.send, each.cwd, each.env, each.user)
                for each in containers[1:]
            },
        )

    async def _open_sidecar(
        self,
        settings: engines.ContainerSettings,
        folder: Path,
        stack: contextlib.AsyncExitStack,
        proxies: Proxies,
    ) -> services.Container:
        image, tool = await self._run_tool(settings, folder, stack, proxies, [])
        paths = await engines.prepare(tool.send, image, settings, {}, public_folders=())
        return engines.container_of(tool.send, image, settings.service, paths, {})

    async def _run_tool(
        self,
        settings: engines.ContainerSettings,
        folder: Path,
        stack: contextlib.AsyncExitStack,
        proxies: Proxies,
        ports: list[int],
    ) -> tuple[engines.ContainerImage, local.ToolSocket]:
        """Start the main container or a sidecar. It exits with `stack`, or with the server."""
        image = (await self._engine.image(settings.image)).for_service(settings.service)
        part = "" if settings.service.name == services.MAIN else settings.service.name
        sockets = folder / f"host{part and '-'}{part}"
        mounts = {
            INSTALL_DIR: await to_daemon(runtime.build, self._runtimes),
            f"{INSTALL_DIR}/host": sockets,
            **await to_daemon(read_only_mounts, () if part else self._read_only, folder),
        }
        with _listen(sockets) as listener:
            await self._engine.start(
                *self._engine.identity(folder, part),
                *self._flags(settings),
                *self._network_flags(settings, container_name(folder) if part else ""),
                *self._engine.proxy_flags(image, proxies.env),
                *(f"--volume={source}:{place}:ro" for place, source in mounts.items()),
                *(self._mount_flag(mount, folder) for mount in settings.service.host_mounts()),
                f"--entrypoint={runtime.TOOL[0]}",
                image.digest,
                *runtime.TOOL[1:],
                f"{INSTALL_DIR}/host/socket",
                *ports,
            )
            connection = await self._accept(listener, container_name(folder, part))
            tool = local.ToolSocket(stack.enter_context(connection))
        if not await tool.start_relays(stack, len(ports), proxies.dial):
            raise SandboxError(f"the container of {settings.image} cannot listen on ports {ports}")
        return image, tool

    def _flags(self, settings: engines.ContainerSettings) -> list[str]:
        flags = [
            *("--user=0:0", "--workdir=/", "--no-healthcheck", "--init=false"),
            f"--tmpfs={INSTALL_DIR}/real:exec,mode=755",
            f"--pids-limit={int(settings.max_processes or -1)}",
            *settings.service.privileges,
        ]
        if settings.cpus:
            # Docker rejects a limit above the host's count, which could never be reached anyway.
            most = math.inf if self._engine.is_podman else os.cpu_count() or 1
            flags.append(f"--cpus={min(settings.cpus, most)}")
        if settings.memory_bytes:
            flags += [f"--{key}={int(settings.memory_bytes)}" for key in ("memory", "memory-swap")]
        return flags

    def _network_flags(self, settings: engines.ContainerSettings, main: str) -> list[str]:
        """Return the flags for a network of its own, or for that of the container `main`."""
        hostname = f"--hostname={settings.hostname}"
        if main:  # Docker then gives it that container's host name, and refuses another.
            return [f"--network=container:{main}", *[hostname] * self._engine.is_podman]
        flags = [hostname, f"--add-host={settings.hostname}:127.0.0.1"]
        return flags if settings.network else [*flags, "--network=none"]

    def _mount_flag(self, mount: services.Mount, folder: Path) -> str:
        if mount.kind == "tmpfs":  # Podman would copy the image's files into it.
            return (
                f"--tmpfs={mount.target}:{mount.options}{',notmpcopyup' * self._engine.is_podman}"
            )
        source = container_name(folder, mount.source) if mount.kind == "volume" else mount.source
        return f"--volume={source}:{mount.target}:{mount.options}"

    async def _accept(self, listener: socket.socket, name: str) -> socket.socket:
        """Wait for the tool's connection, or raise SandboxError if the container exits first."""
        while True:
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(POLL_S):
                    return await local.accept(listener)
            if await self._engine("inspect", "--format={{.State.Running}}", name) != "true":
                logs = await engines.run_program(self._engine.path, "logs", name, with_stderr=True)
                raise SandboxError(
                    f"the container exited before it connected to quiesce: {logs[-500:]!r}. The "
                    "container engine must run on this host, and let containers use "
                    f"{self._scratch.path}"
                )

    async def _close(self, folder: Path) -> None:
        """Remove the container that belongs to this scratch folder."""
        if (folder / _HAS_PARTS).exists():
            await self._engine.remove_with_parts(folder)
        else:
            await self._engine.remove(container_name(folder))

    async def _remove_orphans(self) -> None:
        await self._engine.remove_orphans(self._scratch.path)


def _listen(folder: Path) -> socket.socket:
    """Create the folder, and a listening socket in it. The folder's parent keeps others out."""
    folder.mkdir()
    folder.chmod(0o755)
    listener = socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET | socket.SOCK_NONBLOCK)
    with durable.closing(os.open(folder, durable.DIRECTORY)) as fd:
        listener.bind(f"/proc/self/fd/{fd}/socket")  # an address has at most 107 bytes
    (folder / "socket").chmod(0o666)
    listener.listen()
    return listener


def _tracked(paths: engines.ContainerPaths, host_paths: Sequence[str]) -> list[TrackedFolder]:
    """Return the folders to save. Devices and mounts of the host's paths are only watched."""
    mounts = [path for path in paths.mounts if not path.startswith(INSTALL_DIR)]
    tops: dict[str, TrackedFolder] = {}
    for path in (paths.workspace, paths.home, "/tmp", CONTAINER_TMPDIR, *mounts):
        if any(map(Path(path).is_relative_to, ("/dev", *host_paths))) and path != "/dev/shm":
            tops[path] = TrackedFolder(path, "watched")
        else:
            is_task = path == paths.workspace or path == "/tmp" != paths.home
            nested = path not in mounts
            tops[path] = TrackedFolder(path, "task" if is_task else "program", nested=nested)
    return list(tops.values())
