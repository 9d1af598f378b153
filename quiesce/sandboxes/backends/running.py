"""A running sandbox as the host sees it: its program, and the commands of an agent outside it."""

from __future__ import annotations

import asyncio
import posixpath
from abc import ABC, abstractmethod
from collections.abc import Mapping, Sequence

from msgspec import Struct

from quiesce.sandboxes.backends.port import (
    ExecRequest,
    ExecResult,
    Exit,
    Launch,
    SandboxError,
    Send,
    State,
    call_tool,
    command_env,
)
from quiesce.sandboxes.backends.processes import list_processes, runner_name
from quiesce.storage.disk.contents import Contents

PROGRAM_ID = "\0program"  # identifies the program among the ids of commands


class _CommandResponse(Struct):
    code: int
    stdout_bytes: int = 0
    timed_out: bool = False
    truncated: bool = False


async def exec_in_tool(
    send: Send, cwd: str, env: Mapping[str, str], user: str, request: ExecRequest
) -> ExecResult:
    """Run a command until it exits. `cwd`, `env` and `user` are its defaults."""
    ended, output = await call_tool(
        send,
        _CommandResponse,
        request.stdin,
        operation="execute",
        command=list(request.command),
        cwd=posixpath.join(cwd, request.cwd or cwd),
        env={**env, **request.env},
        user=str(request.user or user),
        timeout_s=request.timeout_s,
    )
    stdout, stderr = output[: ended.stdout_bytes], output[ended.stdout_bytes :]
    return ExecResult(ended.code, stdout, stderr, ended.timed_out, ended.truncated)


class RunningSandbox(ABC):
    """Starts the launch's program, if it has one. Subclasses save and restore.

    Args:
        user: Who runs commands by default, or "" for the user of the tool.
        tmpdir: The program's TMPDIR, or "" to set none, or None for a folder in `home`.

    Attributes:
        main: Waits for the program's exit.
    """

    records_commands = False

    def __init__(
        self,
        send: Send,
        launch: Launch,
        workspace: str,
        home: str,
        user: str,
        *,
        tmpdir: str | None,
    ) -> None:
        self._send, self._launch = send, launch
        self._cwd, self._home, self._user = workspace, home, user
        # A restore resets /tmp, so the program needs another place for its own temporary files.
        tmpdir = f"{home}/.tmp" if tmpdir is None else tmpdir
        folders = {"HOME": home, **({"TMPDIR": tmpdir} if tmpdir else {})}
        self._env = {**folders, **command_env(launch)}
        self._program_env = {"PWD": workspace, **folders, **launch.env, "QUIESCE_DOOR": launch.door}
        self._inits = set[tuple[int, int]]()  # the provider's own processes
        self.main = asyncio.create_task(self._run_program())
        self.main.add_done_callback(lambda task: task.cancelled() or task.exception())

    @abstractmethod
    async def save(self, contents: Contents) -> State:
        """Return the sandbox's state, or raise IncompleteState."""

    @abstractmethod
    async def save_files(self, contents: Contents) -> State:
        """Return a state that starts with the current files and no process."""

    @abstractmethod
    async def put(self, state: State, contents: Contents) -> None:
        """Undo what a restarted program has changed since it started from `state`."""

    async def wait(self) -> Exit:
        """Wait until the program exits. Raise SandboxError if the sandbox is stopped first."""
        await asyncio.wait([self.main])
        if self.main.cancelled():
            raise SandboxError("the sandbox was stopped")
        return self.main.result()

    async def run(self, command: Sequence[str]) -> Exit:
        """Run another command in the workspace, with the user's variables."""
        return await self._run(await self._sender(), command, self._env, {}, "")

    async def exec(self, request: ExecRequest) -> ExecResult:
        """Run a command until it exits."""
        home = {} if request.user else {"HOME": self._home}
        env = {**home, **command_env(self._launch)}
        return await exec_in_tool(
            await self._sender(request.id), self._cwd, env, self._user, request
        )

    async def read_file(self, path: str) -> bytes:
        """Return a file's bytes."""
        send = await self._sender()
        return (await call_tool(send, dict, operation="read_file", path=self._path(path)))[1]

    async def write_file(self, path: str, data: bytes) -> None:
        """Create or overwrite a file."""
        send = await self._sender()
        await call_tool(send, dict, data, operation="write_file", path=self._path(path))

    async def processes(self) -> list[str]:
        """Return the sorted command lines of the processes that are not the sandbox's own."""
        found, _ = await list_processes(self._send)
        return sorted(proc.command or proc.name for proc in found if proc.key not in self._inits)

    async def _sender(self, _command_id: str = "", /) -> Send:
        """Get the sandbox ready for a command, and return the function that sends it."""
        return self._send

    def _path(self, path: str) -> str:
        return posixpath.join(self._cwd, path)

    async def _run_program(self) -> Exit:
        if not (launch := self._launch).command:
            return Exit(0, "")
        send, runner = await self._sender(PROGRAM_ID), runner_name(launch)
        return await self._run(send, launch.command, self._program_env, launch.files, runner)

    async def _run(
        self,
        send: Send,
        command: Sequence[str],
        env: Mapping[str, str],
        files: Mapping[str, str],
        runner: str,
    ) -> Exit:
        """Write `files` to the home folder, then run a command in the sandbox until it exits.

        `runner` is a name for the command's parent process, by which to find it later, or "".
        """
        ended, output = await call_tool(
            send, _CommandResponse, operation="run", command=list(command), runner=runner,
            cwd=self._cwd, env=dict(env), files=dict(files), user=self._user,
        )  # fmt: skip
        return Exit(ended.code, output.decode(errors="replace"))
