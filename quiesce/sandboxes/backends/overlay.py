"""Sandboxes that run on this host with bubblewrap, and their host checks and images."""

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
from collections import defaultdict
from collections.abc import Callable, Iterable, Mapping
from functools import partial
from pathlib import Path
from typing import Any

from quiesce.sandboxes.backends import bubblewrap, hints, local
from quiesce.sandboxes.backends.base import (
    INSTALL_DIR,
    INTERPRETER,
    SandboxConnection,
    ToolSandbox,
    inside_path,
)
from quiesce.sandboxes.backends.local import Folder
from quiesce.sandboxes.backends.port import Launch, SandboxError
from quiesce.sandboxes.backends.scratch import Scratch
from quiesce.sandboxes.backends.workspace import MAX_BYTES, Layout
from quiesce.util.daemons import to_daemon

PROC = Path("/proc")


# -- checking the host ----------------------------------------------------------------------------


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
                    f"the file system of {folder} does not support extended user attributes "
                    f"({error.strerror}), which programs and overlays need. Put `scratch` on "
                    "ext4, XFS or Btrfs, or on a tmpfs of Linux 6.6 or newer"
                ) from None
            if os.fstatvfs(file.fileno()).f_flag & os.ST_NOEXEC:
                raise SandboxError(
                    f"{folder} is mounted with noexec, so programs could not execute the files in "
                    "their sandboxes. Give another `scratch`"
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
# image's folders, and breaks its hard links on write.


class ImageCopier:
    """A thread-safe copier of images. Where reflinks are supported, the copies share their data."""

    _lock = threading.Lock()  # It is not in the instance, because a job pickles its sandbox.

    def __init__(self, bwrap: str) -> None:
        # An image may have files that their owner cannot read without this capability.
        self._bwrap = [bwrap, "--unshare-user", "--cap-add", "CAP_DAC_OVERRIDE", "--bind", "/", "/"]
        self._promised_bytes = 0

    def copy(self, image: Path, target: Path, covers: Mapping[str, Path]) -> None:
        """Copy the image into `target`. Raise SandboxError if space is short or the copy fails.

        `covers` has what to copy in place of some of the image's paths.
        """
        prefix: list[str | Path] = [] if os.geteuid() == 0 and not covers else [*self._bwrap]
        for place, cover in covers.items():
            prefix += ["--ro-bind", cover, image / place]
        size_bytes = int(self._run(image, *prefix, "du", "-sB1", image).split()[0])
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
            command = "cp", "-aT", "--reflink=auto", "--no-preserve=ownership", image, target
            self._run(image, *prefix, *command)
        finally:
            with self._lock:
                self._promised_bytes -= size_bytes
        target.chmod(target.stat().st_mode | stat.S_IRWXU)

    def _run(self, image: Path, *command: str | Path) -> bytes:
        """Run a command on the image. Return stdout or raise SandboxError."""
        done = subprocess.run(command, capture_output=True, check=False)
        if done.returncode:
            why = done.stderr.decode(errors="replace").strip()[-300:]
            raise SandboxError(f"cannot copy the image {image}: {why}")
        return done.stdout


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
        self._read_only = local.read_only_paths(read_only)
        self._bwrap = bubblewrap.find()
        check(self._bwrap, self._scratch.path.parent, overlay=not copy_image)
        self._copy = ImageCopier(self._bwrap).copy if copy_image else None
        self._digests = defaultdict[Path, dict[str, str]](dict)  # by image

    async def _open(
        self, launch: Launch, folder: Path, stack: contextlib.AsyncExitStack
    ) -> SandboxConnection:
        """Start a bubblewrap sandbox in `folder`, and relay its allowed ports to the host."""
        ports = local.relayed_ports(launch, self._ports)
        image = self._image
        image = self._layer("image", image(launch.task)) if callable(image) else image
        layers = {self._place: image, **self._layers} | {self._place: image}
        command, tops = await to_daemon(
            bubblewrap.prepare, self._bwrap, folder, layers, self._read_only, self._copy
        )
        tool = await self._spawn(stack, command, ports, folder / "errors")
        cache, quota = self._digests[image], hints.WatchQuota(stack)
        layout = Layout(tops, bubblewrap.HOME, "", cache=cache, reserve_watches=quota.reserve)
        return SandboxConnection(tool.send, layout, lambda: tool.relayed)

    async def _spawn(
        self, stack: contextlib.AsyncExitStack, command: list[str], ports: list[int], errors: Path
    ) -> local.ToolSocket:
        """Start the sandbox's first process, which runs until `stack` closes."""
        host, inside = socket.socketpair(type=socket.SOCK_SEQPACKET)
        stack.enter_context(host)
        tool = (
            f"{INSTALL_DIR}/{INTERPRETER}",
            "-ISB",
            f"{INSTALL_DIR}/tool.py",
            inside.fileno(),
            *ports,
        )
        with inside, open(errors, "wb") as stderr:  # noqa: ASYNC230  new
            process = await asyncio.create_subprocess_exec(
                *command, *map(str, tool), env=bubblewrap.ENV,
                stdin=asyncio.subprocess.DEVNULL, stdout=stderr, stderr=stderr,
                pass_fds=[inside.fileno()], start_new_session=True,
            )  # fmt: skip
        # Once this returns, every process in the sandbox has ended.
        stack.push_async_callback(process.wait)
        stack.callback(host.shutdown, socket.SHUT_RDWR)
        connection = local.ToolSocket(host)
        if not await connection.start_relays(stack, len(ports)):
            await process.wait()
            output = await to_daemon(errors.read_text, "utf-8", "replace")
            raise failure(self._bwrap, output)
        return connection


def _layer(argument: str, value: Folder, *, copied: bool) -> Path:
    """Validate the image folder `value`, and return its real path.

    A ValueError names the user's option `argument`. The current user must own the folder, unless
    the sandbox runs on a copy of it (`copied`).
    """
    path = local.existing(argument, value).resolve()
    if not path.is_dir():
        raise ValueError(f"{argument}: {path} must be a folder; unpack it first")
    if not copied and (path.stat().st_uid, path.stat().st_gid) != (os.geteuid(), os.getegid()):
        why = f"a program could not change its files; chown -R {os.geteuid()}:{os.getegid()} a copy"
        raise ValueError(f"{argument}: {path} belongs to another user or group, so {why}")
    return path
