"""Sandboxes that run on this host with bubblewrap, and their host checks, images and relays."""

from __future__ import annotations

import asyncio
import contextlib
import functools
import os
import re
import shutil
import socket
import stat
import subprocess
import tempfile
import threading
from collections import Counter, defaultdict
from collections.abc import Callable, Iterable, Mapping
from functools import partial
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

from quiesce.fsm.ports.daemons import to_daemon
from quiesce.participants.sandbox import bubblewrap
from quiesce.participants.sandbox.base import (
    INSTALL_DIR,
    INTERPRETER,
    SandboxConnection,
    ToolSandbox,
    inside_path,
)
from quiesce.participants.sandbox.port import Launch, SandboxError
from quiesce.participants.sandbox.scratch import Scratch
from quiesce.participants.sandbox.workspace import MAX_BYTES, Layout

PROC = Path("/proc")
# Per port and sandbox. Further connections wait, and use no descriptor on the host.
MAX_CONNECTIONS = 256
PIECE_BYTES = 1 << 16
Folder = Path | str
RESPONSE_BYTES = 1 << 29  # limit on the tool's response, enough to list about two million files


# -- checking the host (P25) -----------------------------------------------------------------------


def check(bwrap: str, scratch: Path, *, overlay: bool) -> None:
    """Raise SandboxError if this host cannot run an `OverlaySandbox`.

    Args:
        scratch: The scratch folder, which need not exist yet.
        overlay: Whether the scratch folder must support overlays.
    """
    existing = next(folder for folder in (scratch, *scratch.parents) if os.path.exists(folder))
    _check_scratch(existing)
    _check_namespaces(bwrap)
    if overlay:
        _check_overlay(bwrap, existing)


def _check_scratch(folder: Path) -> None:
    """Raise SandboxError unless the folder allows writing, user xattrs and executing files."""
    try:
        with tempfile.TemporaryFile(dir=folder) as file:
            try:
                os.setxattr(file.fileno(), "user.quiesce", b"")
            except OSError as error:
                raise SandboxError(
                    f"the file system of {folder} has no user attributes ({error.strerror}), which "
                    "programs and overlays need. Put `scratch` on ext4, XFS or Btrfs, or on a "
                    "tmpfs of Linux 6.6 or newer"
                ) from None
            if os.fstatvfs(file.fileno()).f_flag & os.ST_NOEXEC:
                raise SandboxError(
                    f"{folder} is mounted with noexec, so programs could run no file of theirs. "
                    "Give another `scratch`"
                )
    except OSError as error:
        raise SandboxError(
            f"cannot write to {folder}: {error.strerror}. Give another `scratch`"
        ) from None


@functools.cache  # only a success is cached
def _check_namespaces(bwrap: str) -> None:
    """Raise SandboxError if bubblewrap cannot start a sandbox on this host."""
    _run_trial(bwrap)


def _check_overlay(bwrap: str, folder: Path) -> None:
    """Raise SandboxError if bubblewrap cannot mount an overlay from this folder."""
    with tempfile.TemporaryDirectory(dir=folder) as trial:
        lower, upper, work = (tempfile.mkdtemp(dir=trial) for _ in range(3))
        _run_trial(bwrap, ("/trial", "--overlay-src", lower, "--overlay", upper, work))


def _run_trial(bwrap: str, *mounts: bubblewrap.Mount) -> None:
    """Run `true` in a sandbox with these extra mounts, and raise SandboxError if it fails."""
    command = [*bubblewrap.command_line(bwrap, [*bubblewrap.system_mounts(), *mounts]), "true"]
    done = subprocess.run(command, env=bubblewrap.ENV, capture_output=True, check=False)
    if done.returncode:
        raise failure(bwrap, done.stderr.decode(errors="replace"))


def failure(bwrap: str, output: str) -> SandboxError:
    """Return an error with bubblewrap's output and its likely cause."""
    cause = _cause(bwrap, output)
    return SandboxError(f"bubblewrap cannot start: {output.strip()[-500:]}{cause and '. '}{cause}")


def _cause(bwrap: str, output: str) -> str:
    """Return the likely cause of bubblewrap's error output and how to fix it, or ""."""
    if "mount proc" in output:
        return (
            f"Parts of /proc are masked here ({', '.join(_masked()[:3])}), so the kernel refuses "
            "a new one. Run the container with `--security-opt systempaths=unconfined` in Docker, "
            "or with `procMount: Unmasked` in Kubernetes"
        )
    if "overlay mount" in output:
        return "With copy_image=False, `scratch` must be neither on NFS nor on an overlay"
    if not re.search(r"namespace|unshare|[ug]id.map|RTM_NEW|make / slave", output):
        return ""
    for setting in ("user/max_user_namespaces", "kernel/unprivileged_userns_clone"):
        if _read(f"sys/{setting}") == "0":
            return f"User namespaces are turned off: raise the sysctl {setting.replace('/', '.')}"
    profile = _read("self/attr/apparmor/current")
    if profile.endswith("(enforce)"):
        return (
            f"The AppArmor profile {profile} confines this process. Allow it user namespaces and "
            "mounts, or run the container with `--security-opt apparmor=unconfined`"
        )
    if _read("sys/kernel/apparmor_restrict_unprivileged_userns") == "1":
        return (
            f"AppArmor restricts user namespaces. Give {bwrap} a profile with the rule `userns,`, "
            "or set the sysctl kernel.apparmor_restrict_unprivileged_userns to 0"
        )
    if "Seccomp:\t2" in _read("self/status"):
        return "A seccomp filter, such as a container's default, may forbid user namespaces"
    return "It needs user namespaces"


def _masked() -> list[str]:
    """Return the mount points that hide parts of /proc."""
    points = [line.split()[4] for line in _read("self/mountinfo").splitlines()]
    return [point for point in points if point.startswith("/proc/") and "binfmt_misc" not in point]


def _read(name: str) -> str:
    """Return the text of a file below /proc, or "" if it cannot be read."""
    with contextlib.suppress(OSError):
        return (PROC / name).read_text(errors="replace").strip()
    return ""


# -- copying an image ------------------------------------------------------------------------------
# Only a copy behaves like an ordinary file system. An unprivileged overlay cannot rename the
# image's folders, and breaks its hard links on write (P25).


class ImageCopier:
    """A thread-safe copier of images. Where reflinks are supported, the copies share their data."""

    def __init__(self, bwrap: str) -> None:
        # An image may have files that their owner cannot read without this capability.
        capable = [bwrap, "--unshare-user", "--cap-add", "CAP_DAC_OVERRIDE", "--bind", "/", "/"]
        self._prefix = [] if os.geteuid() == 0 else capable
        self._lock, self._promised_bytes = threading.Lock(), 0

    def copy(self, image: Path, target: Path) -> None:
        """Copy the image into `target`. Raise SandboxError if space is short or the copy fails."""
        size_bytes = int(self._run(image, "du", "-sB1", image).split()[0])
        with self._lock:
            # A full disk would fail the commands of running programs, and lower their rewards.
            free_bytes = shutil.disk_usage(target).free - self._promised_bytes
            if free_bytes < 2 * size_bytes:
                raise SandboxError(
                    f"no room for a copy of {image}: it has {size_bytes} bytes, and {target} has "
                    f"{max(free_bytes, 0)} left. Give a larger `scratch`, or copy_image=False"
                )
            self._promised_bytes += size_bytes
        try:
            self._run(
                image, "cp", "-aT", "--reflink=auto", "--no-preserve=ownership", image, target
            )
        finally:
            with self._lock:
                self._promised_bytes -= size_bytes
        target.chmod(target.stat().st_mode | stat.S_IRWXU)

    def _run(self, image: Path, *command: str | Path) -> bytes:
        """Run a command that can read the whole image. Return stdout or raise SandboxError."""
        done = subprocess.run([*self._prefix, *command], capture_output=True, check=False)
        if done.returncode:
            why = done.stderr.decode(errors="replace").strip()[-300:]
            raise SandboxError(f"cannot copy the image {image}: {why}")
        return done.stdout


# -- relaying connections to the host's loopback ---------------------------------------------------


async def relay(listener: socket.socket, accepted: Callable[[], None] = lambda: None) -> None:
    """Relay the listener's connections until cancelled, calling `accepted` for each."""
    room = asyncio.Semaphore(MAX_CONNECTIONS)
    listener.setblocking(False)
    async with asyncio.TaskGroup() as connections:
        while await room.acquire():
            try:
                inner = await _accepted(listener)
            except OSError:  # out of descriptors for now
                room.release()
                await asyncio.sleep(0.1)
                continue
            accepted()
            task = connections.create_task(_relay_connection(inner, listener.getsockname()))
            task.add_done_callback(lambda _, inner=inner: inner.close())  # type: ignore[misc]
            task.add_done_callback(lambda _: room.release())


async def _accepted(listener: socket.socket) -> socket.socket:
    """Accept a connection. `loop.sock_accept` would leak one that arrives as it is cancelled."""
    loop, ready = asyncio.get_running_loop(), asyncio.Event()
    loop.add_reader(listener, ready.set)
    try:
        await ready.wait()
    finally:
        loop.remove_reader(listener)
    inner, _ = listener.accept()
    inner.setblocking(False)
    return inner


async def _relay_connection(inner: socket.socket, address: tuple[str, int]) -> None:
    """Connect to `address`, and copy bytes both ways between it and `inner` until both end."""
    with contextlib.suppress(OSError), socket.socket() as outer:
        outer.setblocking(False)
        await asyncio.get_running_loop().sock_connect(outer, address)
        async with asyncio.TaskGroup() as both:
            both.create_task(_pump(inner, outer))
            both.create_task(_pump(outer, inner))


async def _pump(source: socket.socket, sink: socket.socket) -> None:
    """Copy bytes from `source` to `sink` until EOF or an error, then send EOF to `sink`."""
    loop = asyncio.get_running_loop()
    with contextlib.suppress(OSError):
        sink.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        while piece := await loop.sock_recv(source, PIECE_BYTES):
            await loop.sock_sendall(sink, piece)
    with contextlib.suppress(OSError):
        sink.shutdown(socket.SHUT_WR)


# -- the sandbox -----------------------------------------------------------------------------------


class OverlaySandbox(ToolSandbox):
    """Runs each program in its own Linux namespaces, as the server's user, who need not be root.

    The program sees the host's /usr read-only, and has no network except the server's gateway.
    Changes to the workspace, the layers, the home folder and /tmp are saved.

    Args:
        image: The folder that the program starts with, or a function that returns it for a task.
            The folder itself is never modified.
        workspace: The path at which the image appears.
        layers: More such folders by their path, such as `{"/home/agent": "dotfiles/"}`.
        read_only: Host paths that appear at the same place, such as the program's installation.
        ports: Ports on the host's loopback that the program may also reach, such as a package
            proxy.
        scratch: Where the program's files are kept while it runs.
        max_bytes: The most bytes of changes to save.
        copy_image: Give each program a copy of the image. False mounts an overlay, which starts
            faster and takes no space, but cannot rename the image's folders.
        stateless_processes: Patterns for the names or command lines of background processes, such
            as MCP servers, whose memory a restore does not need.

    Raises:
        SandboxError: This host cannot run the sandbox.
        ValueError: A folder does not exist.
    """

    def __init__(
        self,
        image: Folder | Callable[[Mapping[str, Any]], Folder],
        *,
        workspace: str = "/workspace",
        layers: Mapping[str, Folder] | None = None,
        read_only: Folder | Iterable[Folder] = (),
        ports: Iterable[int] = (),
        scratch: Folder | None = None,
        max_bytes: int = MAX_BYTES,
        copy_image: bool = True,
        stateless_processes: str | Iterable[str] = (),
    ) -> None:
        super().__init__(Scratch(scratch, "overlay"), max_bytes, stateless_processes)
        self._layer = partial(_layer, copied=copy_image)
        self._image = image if callable(image) else self._layer("image", image)
        self._place, self._ports = inside_path("workspace", workspace), [int(p) for p in ports]
        self._layers: dict[str, Path | None] = {bubblewrap.HOME: None, "/tmp": None}
        for place, folder in (layers or {}).items():
            self._layers[inside_path("layers", place)] = self._layer("layers", folder)
        paths = [read_only] if isinstance(read_only, str | os.PathLike) else read_only
        self._read_only = [_existing("read_only", path) for path in paths]
        self._bwrap = bubblewrap.find()
        check(self._bwrap, self._scratch.path.parent, overlay=not copy_image)
        self._copy = ImageCopier(self._bwrap).copy if copy_image else None
        self._digests = defaultdict[Path, dict[str, str]](dict)  # by image
        self._running: dict[Path, contextlib.AsyncExitStack] = {}

    async def _open(self, launch: Launch, folder: Path) -> SandboxConnection:
        """Start a bubblewrap sandbox in `folder`, and relay its allowed ports to the host."""
        gateway = urlsplit(launch.door)
        if gateway.hostname != "127.0.0.1" or gateway.port is None:
            raise SandboxError(
                "OverlaySandbox can reach the server's gateway only on 127.0.0.1. Do not pass "
                "door_host to ProgramServer"
            )
        image = self._image
        image = self._layer("image", image(launch.task)) if callable(image) else image
        layers = {self._place: image, **self._layers} | {self._place: image}
        command, tops = await to_daemon(
            bubblewrap.prepare, self._bwrap, folder, layers, self._read_only, self._copy
        )
        self._running[folder] = stack = contextlib.AsyncExitStack()
        ports = list({gateway.port, *self._ports})
        host, baseline, listeners = await self._spawn(stack, command, ports, folder)
        relayed = Counter[str]()
        for listener in listeners:
            task = asyncio.create_task(relay(listener, lambda: relayed.update(["accepted"])))
            stack.push_async_callback(asyncio.wait, [task])
            stack.callback(task.cancel)
        layout = Layout(tops, bubblewrap.HOME, baseline, cache=self._digests[image])
        return SandboxConnection(partial(_send, host), layout, relayed.total)

    async def _spawn(
        self, stack: contextlib.AsyncExitStack, command: list[str], ports: list[int], folder: Path
    ) -> tuple[socket.socket, str, list[socket.socket]]:
        """Start the sandbox's first process.

        Returns:
            A socket to that process, the path at which it keeps its initial file listing, and a
            listener for each port. Closing the socket ends the process. Programs in the sandbox
            cannot reach the listing.
        """
        errors, baseline_path = folder / "errors", folder / "baseline"
        host, inside = socket.socketpair(type=socket.SOCK_SEQPACKET)
        stack.enter_context(host)
        tool = (
            f"{INSTALL_DIR}/{INTERPRETER}",
            "-ISB",
            f"{INSTALL_DIR}/tool.py",
            inside.fileno(),
            *ports,
        )
        with inside, open(errors, "wb") as stderr, open(baseline_path, "wb") as file:  # noqa: ASYNC230  new
            baseline = f"/proc/self/fd/{file.fileno()}"
            process = await asyncio.create_subprocess_exec(
                *command, *map(str, tool), env=bubblewrap.ENV,
                stdin=asyncio.subprocess.DEVNULL, stdout=stderr, stderr=stderr,
                pass_fds=[inside.fileno(), file.fileno()], start_new_session=True,
            )  # fmt: skip
        # Once this returns, every process in the sandbox has ended.
        stack.push_async_callback(process.wait)
        stack.callback(host.shutdown, socket.SHUT_RDWR)
        _, fds, _, _ = await to_daemon(socket.recv_fds, host, 1, len(ports))
        if not fds:
            await process.wait()
            output = await to_daemon(errors.read_text, "utf-8", "replace")
            raise failure(self._bwrap, output)
        for fd in fds:
            os.set_inheritable(fd, False)
        host.setblocking(False)
        return host, baseline, [stack.enter_context(socket.socket(fileno=fd)) for fd in fds]

    async def _close(self, folder: Path) -> None:
        """Stop the processes and port relays of the sandbox in this folder, if it runs."""
        if (stack := self._running.pop(folder, None)) is not None:
            await stack.aclose()


async def _send(host: socket.socket, request: bytes) -> bytes:
    """Send a request to quiesce's helper process in the sandbox, and return its response.

    Each request gets a new socket pair, one end of which is passed over `host`.
    """
    loop, response = asyncio.get_running_loop(), bytearray()
    ours, theirs = socket.socketpair()
    try:
        with ours:
            with theirs:
                socket.send_fds(host, [b"."], [theirs.fileno()])
            ours.setblocking(False)
            await loop.sock_sendall(ours, request)
            ours.shutdown(socket.SHUT_WR)
            while len(response) < RESPONSE_BYTES and (piece := await loop.sock_recv(ours, 1 << 20)):
                response += piece
    except OSError as error:
        raise SandboxError(f"the sandbox has died: {error.strerror}") from None
    if not response:
        raise SandboxError("the sandbox has died, or its processes were killed")
    return bytes(response)


def _existing(argument: str, value: Folder) -> Path:
    """Return the absolute path, or raise a ValueError naming `argument` if it does not exist."""
    path = Path(os.path.abspath(os.path.expanduser(value)))
    if not str(value) or not path.exists():
        raise ValueError(f"{argument}: {str(value)!r} does not exist (looked for {path})")
    return path


def _layer(argument: str, value: Folder, *, copied: bool) -> Path:
    """Validate the image folder `value`, and return its real path.

    A ValueError names the user's option `argument`. The current user must own the folder, unless
    the sandbox runs on a copy of it (`copied`).
    """
    path = _existing(argument, value).resolve()
    if not path.is_dir():
        raise ValueError(f"{argument}: {path} must be a folder; unpack it first")
    if not copied and (path.stat().st_uid, path.stat().st_gid) != (os.geteuid(), os.getegid()):
        why = f"a program could not change its files; chown -R {os.geteuid()}:{os.getegid()} a copy"
        raise ValueError(f"{argument}: {path} belongs to another user or group, so {why}")
    return path
