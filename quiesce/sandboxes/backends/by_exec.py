"""Sandboxes in any container or service that can run a command."""

from __future__ import annotations

import contextlib
import json
import os
import re
import tempfile
from collections.abc import Iterable, Mapping, Sequence
from functools import partial
from pathlib import Path
from typing import Any, Protocol

from msgspec import Struct

from quiesce.sandboxes.backends.base import (
    INSTALL_DIR,
    INTERPRETER,
    SCRIPTS,
    SandboxConnection,
    ToolSandbox,
    as_list,
    inside_path,
    shell_wrapper,
)
from quiesce.sandboxes.backends.inside import install
from quiesce.sandboxes.backends.inside.files import TEMPORARY
from quiesce.sandboxes.backends.port import (
    PING,
    Launch,
    SandboxDied,
    SandboxError,
    parse_response,
)
from quiesce.sandboxes.backends.scratch import Scratch
from quiesce.sandboxes.backends.workspace import MAX_BYTES, Layout, TrackedFolder
from quiesce.util.daemons import to_daemon

ID_FILE = "container"  # the host file that records the container's id, for cleanup


class Provider(Protocol):
    """Creates containers for `ExecSandbox`, and runs commands in them."""

    async def create(self, name: str, task: Mapping[str, Any]) -> str:
        """Create a container from the task's image.

        Args:
            name: A name that is unique to this start.
            task: The rollout's task.

        Returns:
            The container's id, which may be `name`.
        """

    async def exec(self, container: str, command: Sequence[str], stdin: bytes) -> bytes:
        """Run a command without a time limit, and raise an exception if it exits non-zero.

        Calls overlap, because one of them lasts as long as the program.

        Args:
            container: The id that `create` returned.
            command: The executable and its arguments.
            stdin: The command's input.

        Returns:
            The command's stdout.
        """

    async def remove(self, container: str) -> None:
        """Remove a container, which may be gone already or belong to a server that died.

        Args:
            container: The id that `create` returned, or the name it was given if it never returned.
        """


class _Installed(Struct):
    """What install.py prints: the home folder, and the mount points by kind."""

    home: str
    own: list[str]
    read_only: list[str]
    other: list[str]


class ExecSandbox(ToolSandbox):
    """Runs each program in a container that a `Provider` creates.

    It saves changes to the workspace, the home folder, /tmp and the container's own file system.
    Each save checks every file, and reads those that changed.

    Args:
        provider: Creates the containers.
        workspace: The folder in which the program starts.
        folders: Volumes to save as well. A change in any other volume makes the state incomplete.
        python: The container's Python, version 3.8 or newer.
        record_commands: Replace the container's sh and bash to record shell commands, which needs
            root there. Without it, a restored program cannot be replayed.
        scratch: The host folder that lists the containers, so that the next server can remove those
            of a server that died.
        max_bytes: The most bytes of changes to save.
        ignore_paths: Paths that are neither saved nor watched, such as a shared cache.
        stateless_processes: As for `OverlaySandbox`.
    """

    def __init__(
        self,
        provider: Provider,
        *,
        workspace: str = "/workspace",
        folders: Iterable[str] = (),
        python: str = "python3",
        record_commands: bool = True,
        scratch: Path | str | None = None,
        max_bytes: int = MAX_BYTES,
        ignore_paths: str | Iterable[str] = (),
        stateless_processes: str | Iterable[str] = (),
    ) -> None:
        kind = re.sub(r"\W", "_", str(getattr(provider, "name", type(provider).__name__)))
        super().__init__(Scratch(scratch, f"exec-{kind}"), max_bytes, stateless_processes)
        more = [inside_path("folders", folder) for folder in as_list(folders)]
        self._ignored = [inside_path("ignore_paths", path) for path in as_list(ignore_paths)]
        self._folders = [inside_path("workspace", workspace), *more]
        self._provider, self._python, self._records = provider, python, record_commands

    async def _open(
        self, launch: Launch, folder: Path, _stack: contextlib.AsyncExitStack
    ) -> SandboxConnection:
        """Create a container, and install quiesce's scripts in it."""
        await to_daemon(_write_container_id, folder, launch.name)
        try:
            container = await self._provider.create(launch.name, launch.task)
        except Exception as error:
            raise SandboxError(
                f"the sandbox provider cannot create a container: {error}"
            ) from error
        await to_daemon(_write_container_id, folder, container)
        install_dir = INSTALL_DIR if self._records else TEMPORARY
        script, request = await to_daemon(self._installation, install_dir)
        output = await self._exec(container, [self._python, "-IS", "-c", script], request)
        layout = self._layout(parse_response(output, _Installed)[0], install_dir)
        tool = [f"{install_dir}/{INTERPRETER}", "-IS", f"{install_dir}/tool.py"]
        send = partial(self._send, container, tool)
        return SandboxConnection(send, layout, records_commands=self._records)

    def _layout(self, found: _Installed, install_dir: str) -> Layout:
        """Decide which folders to save, watch or ignore. `install_dir` has quiesce's scripts."""
        ignored = [install_dir, *self._ignored]

        def considered(mounts: list[str]) -> list[str]:
            """Return the mount points that are not below an ignored path."""
            return [at for at in mounts if not any(map(Path(at).is_relative_to, ignored))]

        tops = {self._folders[0]: TrackedFolder(self._folders[0])}
        for top in (
            TrackedFolder(found.home, "program"),
            *map(TrackedFolder, [*self._folders, "/tmp"]),
            *(TrackedFolder(path, "program") for path in considered(found.own)),
            *(TrackedFolder(path, "watched") for path in considered(found.other)),
        ):
            tops.setdefault(top.path, top)
        read_only = considered(found.read_only)
        return Layout([*tops.values()], found.home, f"{install_dir}/baseline", read_only, ignored)

    def _installation(self, install_dir: str) -> tuple[str, bytes]:
        """Return the source of install.py and the JSON request for its stdin."""
        own = ["/", "/bin", "/tmp", tempfile.gettempdir(), os.path.expanduser("~")]
        request = {
            "folder": install_dir,
            "interpreter": INTERPRETER,
            "saved": self._folders,
            "server": install.identities([*own, *os.get_exec_path(), *self._folders]),
            "scripts": {name: path.read_text(encoding="utf-8") for name, path in SCRIPTS.items()},
            "stand_ins": {shell: shell_wrapper(shell) for shell in ("sh", "bash") if self._records},
        }
        return Path(install.__file__).read_text(encoding="utf-8"), json.dumps(request).encode()

    async def _send(self, container: str, tool: Sequence[str], request: bytes) -> bytes:
        """Send a request to the tool. Raise SandboxDied if the container runs nothing any more."""
        try:
            return await self._exec(container, tool, request)
        except SandboxError as error:
            try:
                await self._exec(container, tool, PING)
            except SandboxError:
                raise SandboxDied(str(error)) from error
            raise

    async def _exec(self, container: str, command: Sequence[str], stdin: bytes) -> bytes:
        """Run a command in the container and return its stdout, or raise SandboxError."""
        try:
            return await self._provider.exec(container, command, stdin)
        except Exception as error:
            raise SandboxError(f"{command[0]} failed in the container: {error}") from error

    async def _close(self, folder: Path) -> None:
        """Remove the container whose id is recorded in this host folder, if any."""
        if container := await to_daemon(_read_container_id, folder):
            await self._provider.remove(container)


def _write_container_id(folder: Path, container: str) -> None:
    """Record the container's id atomically in the sandbox's host folder."""
    (folder / f"{ID_FILE}.new").write_text(container, encoding="utf-8")
    (folder / f"{ID_FILE}.new").replace(folder / ID_FILE)


def _read_container_id(folder: Path) -> str:
    """Return the container id recorded in the sandbox's host folder, or ""."""
    return (folder / ID_FILE).read_text(encoding="utf-8") if (folder / ID_FILE).exists() else ""
