"""Sandboxes on gVisor, whose checkpoints hold processes and their memory as well as files."""

from __future__ import annotations

import asyncio
import contextlib
import json
import os
import re
import shutil
import tempfile
import zlib
from collections.abc import Iterable, Iterator, Mapping
from functools import partial
from pathlib import Path
from typing import Annotated, Any

import msgspec
from attrs import evolve, frozen
from msgspec import Meta, Struct

from quiesce.sandboxes.backends import engines, local, runtime, services
from quiesce.sandboxes.backends.base import INSTALL_DIR, BaseSandbox
from quiesce.sandboxes.backends.bubblewrap import GENERATED_FILES
from quiesce.sandboxes.backends.builds import Build, Survey, retiming
from quiesce.sandboxes.backends.channel import Channel, ChannelState
from quiesce.sandboxes.backends.engines import PerTask, container_name, run_program
from quiesce.sandboxes.backends.failures import HostUnusable
from quiesce.sandboxes.backends.inside.image import retime
from quiesce.sandboxes.backends.local import Folder
from quiesce.sandboxes.backends.network import RESOLV_CONF, connected_namespace, runsc_prefix
from quiesce.sandboxes.backends.port import (
    PING,
    Launch,
    SandboxDied,
    SandboxError,
    Send,
    State,
    StateRejected,
    call_tool,
    with_variables,
)
from quiesce.sandboxes.backends.private import read_only_mounts
from quiesce.sandboxes.backends.proxies import Proxies
from quiesce.sandboxes.backends.running import RunningSandbox
from quiesce.sandboxes.backends.scratch import Scratch, is_in_memory
from quiesce.sandboxes.backends.surveys import Surveys
from quiesce.sandboxes.backends.workspace import MAX_BYTES
from quiesce.storage.disk.contents import Contents
from quiesce.util.daemons import to_daemon

PAGE_BYTES, MEAN_CHUNK_PAGES, MAX_CHUNK_BYTES = 4096, 32, 1 << 20
CPU_PERIOD_US = 100_000
EXIT_TIMEOUT_S = 10.0
OLDEST_RELEASE = "20240729"
CHANNEL_FILE = "channel"
# How runsc refuses a checkpoint from another CPU. Any other failure may be temporary.
OTHER_CPU = re.compile("incompatible FeatureSet|incompatible with host")
PATH = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin"
# These are Docker's defaults, and ptrace for freezer.py. They apply only to gVisor's own kernel.
CAPABILITIES = (
    *("AUDIT_WRITE", "CHOWN", "DAC_OVERRIDE", "FOWNER", "FSETID", "KILL", "MKNOD"),
    *("NET_BIND_SERVICE", "SETFCAP", "SETGID", "SETPCAP", "SETUID", "SYS_CHROOT", "SYS_PTRACE"),
)
_Index = dict[Annotated[str, Meta(pattern=r"^\w[\w.-]*$")], list[str]]  # chunks by file name


class _CheckpointValue(Struct):
    """The JSON value of a saved `State`.

    Attributes:
        index: The digest of an `_Index` in `Contents`.
        requires: What must be the same at a restore, such as the image.
        end_processes: Whether a restore keeps only the files.
        build: The image on which the rollout began, if it was built locally.
    """

    index: str
    requires: dict[str, str]
    paths: engines.ContainerPaths
    end_processes: bool = False
    build: Build | None = None


@frozen
class _Bundle:
    """A folder from which runsc can start a sandbox, with the command `prefix` + `runsc`.

    Attributes:
        root: Where the host sees the image's files.
    """

    folder: Path
    prefix: list[str]
    runsc: list[str]
    image: engines.ContainerImage
    settings: engines.ContainerSettings
    requires: dict[str, str]
    stack: contextlib.AsyncExitStack
    root: str
    survey: Survey | None


class _RunningGvisor(RunningSandbox):
    def __init__(
        self,
        bundle: _Bundle,
        channel: Channel,
        launch: Launch,
        paths: engines.ContainerPaths,
        max_bytes: int,
        *,
        build: Build | None,
    ) -> None:
        super().__init__(
            channel.send, launch, paths.workspace, paths.home, bundle.image.user,
            tmpdir=paths.tmpdir,
        )  # fmt: skip
        self._bundle, self._channel = bundle, channel
        self._paths, self._max_bytes = paths, max_bytes
        self._build = build
        self._idle: tuple[ChannelState, State] | None = None  # the last save without a process

    async def save(self, contents: Contents) -> State:
        """Take a checkpoint, unless nothing has run since the last one."""
        folder = Path(tempfile.mkdtemp(dir=self._bundle.folder))
        try:
            async with self._channel.frozen() as channel:
                if self._idle and self._idle[0] == channel:
                    state = self._idle[1]
                    if all(digest in contents for digest in state.contents):
                        return state
                await run_program(
                    *self._bundle.runsc, "checkpoint", "--leave-running", "--compression=none",
                    f"--image-path={folder}", container_name(self._bundle.folder),
                )  # fmt: skip
            state = await to_daemon(self._store, folder, channel, contents)
        except SandboxError:
            await self._send(PING)  # raises if the sandbox has died
            raise
        finally:
            await to_daemon(partial(shutil.rmtree, folder, ignore_errors=True))
        self._idle = None if channel.processes else (channel, state)
        return state

    async def save_files(self, contents: Contents) -> State:
        """Take a checkpoint whose processes are killed when it is restored."""
        state = await self.save(contents)
        return evolve(state, value={**state.value, "end_processes": True})

    async def put(self, state: State, contents: Contents) -> None:
        """Do nothing, because a restored program repeats no work."""

    async def _sender(self, command_id: str = "", /) -> Send:
        return partial(self._channel.send, command_id=command_id)

    def _store(self, folder: Path, channel: ChannelState, contents: Contents) -> State:
        (folder / CHANNEL_FILE).write_bytes(msgspec.msgpack.encode(channel))
        size_bytes = sum(file.stat().st_size for file in folder.iterdir())
        if size_bytes > self._max_bytes:
            raise SandboxError(
                f"the memory and the changed files have {size_bytes} bytes, which exceeds the "
                f"sandbox's max_bytes of {self._max_bytes}"
            )
        files = {file.name: list(map(contents.add, _chunks(file))) for file in folder.iterdir()}
        index = contents.add(msgspec.json.encode(files))
        value = _CheckpointValue(index, self._bundle.requires, self._paths, build=self._build)
        needed = frozenset({index}).union(*files.values())
        return State(msgspec.to_builtins(value), needed, external=False)


class GvisorSandbox(BaseSandbox[_Bundle, _RunningGvisor]):
    """Runs each program on gVisor, and saves its processes and their memory with its files.

    Shells, tmux sessions and servers continue after a restore. It needs root, runsc of July 2024 or
    later, and Podman for the images.

    Args:
        image: The image's name, or a function that returns it for a task.
        runsc: The name or path of gVisor's `runsc`.
        engine: The name or path of `podman`.
        workspace: As for `ContainerSandbox`.
        cpus: As for `ContainerSandbox`.
        memory_bytes: The most memory to use, including gVisor's own.
        max_processes: The most processes of each user other than root.
        network: Allow connections to other hosts. This needs slirp4netns.
        read_only: Host paths that appear at the same place. They must not change until a restore.
        ports: Ports on the host's loopback that the sandbox may reach, besides the gateway.
        scratch: Where the sandbox's files are kept while it runs. With `memory_bytes` it must be
            on a disk, and is /var/tmp by default if the temporary folder is not.
        max_bytes: The most bytes of memory and changed files to save.

    Raises:
        SandboxError: This host cannot run the sandbox.
        ValueError: An argument is invalid.
    """

    saves_processes = True
    _public_folders: tuple[str, ...] = ()  # created before the program starts, for all users

    def __init__(
        self,
        image: PerTask[str],
        *,
        runsc: Path | str = "runsc",
        engine: Path | str = "podman",
        workspace: PerTask[str | None] = None,
        cpus: PerTask[float | None] = None,
        memory_bytes: PerTask[int | None] = None,
        max_processes: PerTask[int | None] = engines.MAX_PROCESSES,
        network: PerTask[bool] = False,
        read_only: Folder | Iterable[Folder] = (),
        ports: Iterable[int] = (),
        scratch: Folder | None = None,
        max_bytes: int = MAX_BYTES,
    ) -> None:
        if memory_bytes is not None:
            scratch = _folder_on_disk(scratch)
        super().__init__(Scratch(scratch, "gvisor"), max_bytes)
        self._settings = engines.settings_by_task(
            image=image, workspace=workspace, cpus=cpus, memory_bytes=memory_bytes,
            max_processes=max_processes, network=network,
        )  # fmt: skip
        self._read_only, self._ports = local.read_only_paths(read_only), list(map(int, ports))
        local.check_hidden(self._scratch.path, self._read_only)
        self._runsc, self._version = engines.find_program("runsc", runsc), ""
        self._engine, self._runtimes = engines.ContainerEngine(engine), Scratch(scratch, "runtime")
        self._surveys = Surveys(self._engine, scratch)
        if os.geteuid() != 0 or not self._engine.is_podman:
            raise SandboxError("GvisorSandbox needs root and Podman. Use ContainerSandbox instead")
        # Booting many kernels at once would starve the server, which then misses health checks.
        self._boots = asyncio.Semaphore(2 * len(os.sched_getaffinity(0)))

    async def _open(
        self, launch: Launch, folder: Path, stack: contextlib.AsyncExitStack
    ) -> _Bundle:
        """Mount the image through a container that never runs, and write runsc's configuration."""
        settings = self._settings(launch.task)
        if settings.gvisor_gap:
            raise ValueError(f"gVisor cannot run this task. {settings.gvisor_gap}")
        local.relayed_ports(launch, ())  # checks the gateway's address
        self._version = self._version or await _version(self._runsc)
        image = (await self._engine.image(settings.image)).for_service(settings.service)
        flags = "--network=none", "--image-volume=ignore", "--entrypoint=none"
        await self._engine("create", *self._engine.identity(folder), *flags, image.digest)
        root = await self._engine("mount", container_name(folder))
        python = await to_daemon(runtime.build, self._runtimes)
        mounts = {INSTALL_DIR: python, **await to_daemon(read_only_mounts, self._read_only, folder)}
        network = await connected_namespace(stack, folder / "network") if settings.network else ""
        config = _oci_config(root, image, settings, mounts, network)
        await to_daemon((folder / "config.json").write_text, json.dumps(config))
        (folder / "files").mkdir()
        runsc = [*self._command(folder), f"--overlay2=root:dir={folder / 'files'}"]
        runsc += [] if config["linux"]["resources"] else ["--ignore-cgroups"]
        # Without the second flag, even a connection that is closing would fail a checkpoint.
        runsc += ["--network=sandbox", "--net-disconnect-ok"] if network else ["--network=none"]
        requires = {
            "image": image.digest,
            "version of runsc": self._version,
            "network": str(settings.network),
            "read_only": str(sorted(map(str, self._read_only))),
            **{f"build of {name}": digest for name, digest in runtime.binary_digests().items()},
        }
        prefix = runsc_prefix(network) if network else []
        survey = await self._surveys.of(image)
        return _Bundle(folder, prefix, runsc, image, settings, requires, stack, root, survey)

    async def _begin(
        self, opened: _Bundle, launch: Launch, state: State | None, contents: Contents
    ) -> _RunningGvisor:
        async with self._boots:
            return await self._boot(opened, launch, state, contents)

    async def _boot(
        self, opened: _Bundle, launch: Launch, state: State | None, contents: Contents
    ) -> _RunningGvisor:
        checkpoint, value, saved, action = opened.folder / "saved", None, ChannelState(), ["run"]
        if state is not None:
            value, saved = await to_daemon(_unpack, state, contents, opened, checkpoint)
            action = ["restore", f"--image-path={checkpoint}"]
        with (errors := opened.folder / "errors").open("wb") as stderr:
            process = await asyncio.create_subprocess_exec(
                *opened.prefix, *opened.runsc, *action, f"--bundle={opened.folder}",
                container_name(opened.folder),
                stdin=asyncio.subprocess.PIPE, stdout=asyncio.subprocess.PIPE, stderr=stderr,
                start_new_session=True,
            )  # fmt: skip
        assert process.stdout is not None
        assert process.stdin is not None
        proxies = Proxies(has_network=opened.settings.network, own_names=opened.settings.own_names)
        launch = with_variables(launch, proxies.env)
        ports = [*self._ports, *proxies.relayed]
        channel = Channel(process.stdout, process.stdin, launch.door, ports, proxies.dial)
        opened.stack.push_async_callback(proxies.aclose)
        opened.stack.push_async_callback(_wait_for_exit, process)
        opened.stack.push_async_callback(channel.aclose)
        try:
            async with asyncio.timeout(engines.COMMAND_TIMEOUT_S):
                await channel.start(saved, end_processes=bool(value and value.end_processes))
        except (SandboxDied, TimeoutError):
            why = (await to_daemon(errors.read_text, "utf-8", "replace")).strip()
            is_rebuilt = value and value.requires["image"] != opened.image.digest
            kind = (
                StateRejected if is_rebuilt or (value and OTHER_CPU.search(why)) else SandboxError
            )
            raise kind(f"`runsc {action[0]}` failed: {why[:800] or 'no response'}") from None
        if value is None:
            paths = await engines.prepare(
                channel.send, opened.image, opened.settings, {}, public_folders=self._public_folders
            )
            files = {"/etc/hosts": GENERATED_FILES["/etc/hosts"]}
            files |= {"/etc/resolv.conf": RESOLV_CONF} if opened.settings.network else {}
            for path, text in files.items():
                await call_tool(
                    channel.send, dict, text.encode(), operation="write_file", path=path
                )
            # A checkpoint has the entry point's processes, so a restore never gets here.
            service = opened.settings.service
            main = engines.container_of(channel.send, opened.image, service, paths, proxies.env)
            await services.lay_out(main, [service])
            await services.start_services([main], opened.stack)
        else:
            paths = value.paths
            await to_daemon(shutil.rmtree, checkpoint)
        own_build = opened.survey.build if opened.survey else None
        build = value.build if value else own_build
        return _RunningGvisor(opened, channel, launch, paths, self._max_bytes, build=build)

    def _command(self, folder: Path) -> list[str]:
        return [self._runsc, f"--root={folder / 'state'}", "--platform=systrap"]

    async def _close(self, folder: Path) -> None:
        await run_program(*self._command(folder), "delete", "--force", container_name(folder))
        await self._engine.remove(container_name(folder))

    async def _remove_orphans(self) -> None:
        await self._engine.remove_orphans(self._scratch.path)


def _folder_on_disk(scratch: Folder | None) -> Folder:
    """Return a scratch folder whose files do not count toward a sandbox's memory limit."""
    for folder in [scratch] if scratch else [tempfile.gettempdir(), "/var/tmp"]:
        if not is_in_memory(folder):
            return folder
    raise SandboxError(
        f"{folder} is in memory, so a checkpoint there would count toward memory_bytes and could "
        "kill the sandbox. Set `scratch` to a folder on a disk"
    )


async def _version(runsc: str) -> str:
    """Return runsc's version, or raise SandboxError if it is known to be too old."""
    version = (await run_program(runsc, "--version")).partition("\n")[0]
    if (date := re.search(r"20\d{6}", version)) and date[0] < OLDEST_RELEASE:
        raise HostUnusable(f"{runsc} is {version}. Install release {OLDEST_RELEASE} or later")
    return version


async def _wait_for_exit(process: asyncio.subprocess.Process) -> None:
    """Give runsc time to clean up after its sandbox, and then kill it."""
    assert process.stdout is not None
    try:
        async with asyncio.timeout(EXIT_TIMEOUT_S):
            while await process.stdout.read(MAX_CHUNK_BYTES):
                pass
            await process.wait()
    except TimeoutError:
        with contextlib.suppress(ProcessLookupError):
            process.kill()


def _oci_config(
    root: str,
    image: engines.ContainerImage,
    settings: engines.ContainerSettings,
    mounts: Mapping[str, Path],
    network_namespace: str,
) -> dict[str, Any]:
    # With libevent's poll backend, an idle tmux server spins on gVisor.
    env = {"PATH": PATH, "EVENT_NOPOLL": "1", "HOSTNAME": settings.hostname, **image.env}
    capabilities = [f"CAP_{name}" for name in CAPABILITIES]
    limits = {"RLIMIT_NOFILE": 65536, "RLIMIT_NPROC": int(settings.max_processes or 0)}
    resources = {}
    if settings.cpus:
        resources["cpu"] = {"period": CPU_PERIOD_US, "quota": int(settings.cpus * CPU_PERIOD_US)}
    if settings.memory_bytes:
        resources["memory"] = {"limit": int(settings.memory_bytes)}
    namespaces = [{"type": kind} for kind in ("pid", "ipc", "uts", "mount")]
    namespaces.append({"type": "network", "path": network_namespace})
    return {
        "ociVersion": "1.0.0",
        "hostname": settings.hostname,
        "root": {"path": root, "readonly": False},
        "process": {
            "user": {"uid": 0, "gid": 0},
            "args": [*runtime.TOOL, "stdio"],
            "cwd": "/",
            "env": [f"{name}={value}" for name, value in env.items()],
            "capabilities": dict.fromkeys(("bounding", "effective", "permitted"), capabilities),
            "rlimits": [{"type": kind, "soft": n, "hard": n} for kind, n in limits.items() if n],
        },
        "mounts": [
            {"destination": "/proc", "type": "proc", "source": "proc"},
            {"destination": "/dev/shm", "type": "tmpfs", "source": "shm", "options": ["mode=1777"]},
            *(
                {"destination": at, "type": "bind", "source": str(path), "options": ["rbind", "ro"]}
                for at, path in mounts.items()
            ),
            *map(_oci_mount, settings.service.host_mounts()),
        ],
        "linux": {"namespaces": namespaces, "resources": resources},
    }


def _oci_mount(mount: services.Mount) -> dict[str, Any]:
    options = mount.options.split(",") + ["rbind"] * (mount.kind == "bind")
    source = mount.source or mount.kind
    return {"destination": mount.target, "type": mount.kind, "source": source, "options": options}


def _chunks(path: Path) -> Iterator[bytes]:
    """Split a file at pages chosen by their content, so that moved memory gives equal chunks."""
    chunk = bytearray()
    with path.open("rb", buffering=MAX_CHUNK_BYTES) as file:
        while page := file.read(PAGE_BYTES):
            chunk += page
            is_boundary = len(chunk) > 4 * PAGE_BYTES and zlib.crc32(page) % MEAN_CHUNK_PAGES == 0
            if is_boundary or len(chunk) >= MAX_CHUNK_BYTES:
                yield bytes(chunk)
                chunk.clear()
    if chunk:
        yield bytes(chunk)


def _unpack(
    state: State, contents: Contents, bundle: _Bundle, folder: Path
) -> tuple[_CheckpointValue, ChannelState]:
    """Write a saved checkpoint into a new folder. Raise StateRejected if it does not fit."""
    try:
        value = msgspec.convert(state.value, _CheckpointValue)
        for what, then in value.requires.items():
            if (now := bundle.requires.get(what)) != then and not (what == "image" and value.build):
                raise StateRejected(f"the sandbox was saved with another {what}: {then}, not {now}")
        if value.build and value.build.digest != bundle.image.digest:
            retime({"root": bundle.root, **retiming(value.build, bundle.survey)}, b"")
        folder.mkdir()
        for name, digests in msgspec.json.decode(contents.get(value.index), type=_Index).items():
            with (folder / name).open("wb") as file:
                file.writelines(map(contents.get, digests))
        channel = (folder / CHANNEL_FILE).read_bytes()
        return value, msgspec.msgpack.decode(channel, type=ChannelState)
    except (ValueError, KeyError) as error:
        raise StateRejected(f"this sandbox cannot read the saved state: {error}") from None
