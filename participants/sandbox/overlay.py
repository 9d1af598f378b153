"""Sandboxes that run on this host, using bubblewrap."""

from __future__ import annotations

import asyncio
import contextlib
import os
import socket
from collections import Counter, defaultdict
from collections.abc import Callable, Iterable, Mapping
from functools import partial
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

from quiesce.fsm.ports.daemons import to_daemon
from quiesce.participants.sandbox import bubblewrap
from quiesce.participants.sandbox import host as this_host
from quiesce.participants.sandbox.base import INTERPRETER, OURS, Opened, ToolSandbox, inside_path
from quiesce.participants.sandbox.image_copy import ImageCopier
from quiesce.participants.sandbox.port import Launch, SandboxError
from quiesce.participants.sandbox.relay import relay
from quiesce.participants.sandbox.scratch import Scratch
from quiesce.participants.sandbox.workspace import MAX_BYTES, Layout

Folder = Path | str
ANSWER_BYTES = 1 << 29  # limit on the tool's response, enough to list about two million files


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
        this_host.check(self._bwrap, self._scratch.path.parent, overlay=not copy_image)
        self._copy = ImageCopier(self._bwrap).copy if copy_image else None
        self._digests = defaultdict[Path, dict[str, str]](dict)  # by image
        self._running: dict[Path, contextlib.AsyncExitStack] = {}

    async def _open(self, launch: Launch, folder: Path) -> Opened:
        """Start a bubblewrap sandbox in `folder`, and relay its allowed ports to the host."""
        door = urlsplit(launch.door)
        if door.hostname != "127.0.0.1" or door.port is None:
            raise SandboxError("OverlaySandbox reaches the door on 127.0.0.1: leave out door_host")
        image = self._image
        image = self._layer("image", image(launch.task)) if callable(image) else image
        layers = {self._place: image, **self._layers} | {self._place: image}
        command, tops = await to_daemon(
            bubblewrap.command, self._bwrap, folder, layers, self._read_only, self._copy
        )
        self._running[folder] = stack = contextlib.AsyncExitStack()
        ports = list({door.port, *self._ports})
        host, baseline, listeners = await self._spawn(stack, command, ports, folder)
        relayed = Counter[str]()
        for listener in listeners:
            task = asyncio.create_task(relay(listener, lambda: relayed.update(["accepted"])))
            stack.push_async_callback(asyncio.wait, [task])
            stack.callback(task.cancel)
        layout = Layout(tops, bubblewrap.HOME, baseline, cache=self._digests[image])
        return Opened(partial(_send, host), layout, relayed.total)

    async def _spawn(
        self, stack: contextlib.AsyncExitStack, command: list[str], ports: list[int], folder: Path
    ) -> tuple[socket.socket, str, list[socket.socket]]:
        """Start the sandbox's first process.

        Returns:
            The connection to that process, which exits when the connection closes; the path of the
            baseline file, whose descriptor no program can reach; and a listener for each port.
        """
        errors, kept = folder / "errors", folder / "baseline"
        host, inside = socket.socketpair(type=socket.SOCK_SEQPACKET)
        stack.enter_context(host)
        tool = f"{OURS}/{INTERPRETER}", "-ISB", f"{OURS}/tool.py", inside.fileno(), *ports
        with inside, open(errors, "wb") as stderr, open(kept, "wb") as file:  # noqa: ASYNC230  new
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
            raise this_host.failure(self._bwrap, output)
        for fd in fds:
            os.set_inheritable(fd, False)
        host.setblocking(False)
        return host, baseline, [stack.enter_context(socket.socket(fileno=fd)) for fd in fds]

    async def _close(self, folder: Path) -> None:
        """Stop the processes and port relays of the sandbox in this folder, if it runs."""
        if (stack := self._running.pop(folder, None)) is not None:
            await stack.aclose()


async def _send(host: socket.socket, request: bytes) -> bytes:
    """Send a request over a new socket pair, and return the tool's response."""
    loop, answer = asyncio.get_running_loop(), bytearray()
    ours, theirs = socket.socketpair()
    try:
        with ours:
            with theirs:
                socket.send_fds(host, [b"."], [theirs.fileno()])
            ours.setblocking(False)
            await loop.sock_sendall(ours, request)
            ours.shutdown(socket.SHUT_WR)
            while len(answer) < ANSWER_BYTES and (piece := await loop.sock_recv(ours, 1 << 20)):
                answer += piece
    except OSError as error:
        raise SandboxError(f"the sandbox has died: {error.strerror}") from None
    if not answer:
        raise SandboxError("the sandbox has died, or its processes were killed")
    return bytes(answer)


def _existing(argument: str, given: Folder) -> Path:
    """Return the absolute path, or raise a ValueError naming `argument` if it does not exist."""
    path = Path(os.path.abspath(os.path.expanduser(given)))
    if not str(given) or not path.exists():
        raise ValueError(f"{argument}: {str(given)!r} does not exist (looked for {path})")
    return path


def _layer(argument: str, given: Folder, *, copied: bool) -> Path:
    """Return an image folder's real path, or raise a ValueError naming `argument` if unusable."""
    path = _existing(argument, given).resolve()
    if not path.is_dir():
        raise ValueError(f"{argument}: {path} must be a folder; unpack it first")
    if not copied and (path.stat().st_uid, path.stat().st_gid) != (os.geteuid(), os.getegid()):
        why = f"a program could not change its files; chown -R {os.geteuid()}:{os.getegid()} a copy"
        raise ValueError(f"{argument}: {path} belongs to another user or group, so {why}")
    return path
