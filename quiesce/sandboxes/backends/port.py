"""The interfaces of a sandbox and of the tool inside it."""

from __future__ import annotations

import json
from abc import ABC, abstractmethod
from collections.abc import Awaitable, Callable, Mapping, Sequence
from typing import Any, Protocol, cast, runtime_checkable

import msgspec
from attrs import evolve, field, frozen

from quiesce.storage.disk.contents import Contents
from quiesce.util.daemons import to_daemon

Send = Callable[[bytes], Awaitable[bytes]]  # sends a request to the tool and returns its response
PING = b'{"operation": "ping", "data_bytes": 0}'  # a request that only a dead sandbox fails
SHORT_BYTES = 1 << 16  # parsing less takes less time than handing it to a thread
# How many sandboxes are saved at once before a deadline. One writer must store them all in time.
DEADLINE_SAVES = 4
START_RETRY_PAUSES_S = (1.0, 5.0, 15.0)  # between attempts to start from a save point


class SandboxError(Exception):
    """A sandbox operation failed. The message says why."""


class SandboxDied(SandboxError):
    """The sandbox is gone, with all its processes. Stop it, and start another from a state."""


class StateRejected(SandboxError):
    """A saved state is unreadable or does not fit the sandbox, so another start would fail too."""


class IncompleteState(SandboxError):
    """`Sandbox.save` raises this while the sandbox has state that a restore would lose.

    The message names that state, such as a running process. The rollout continues and keeps its
    previous save point, and the next model call tries to save again.
    """


@frozen(kw_only=True)
class Launch:
    """What a sandbox needs to start a program.

    Attributes:
        name: A name that is unique to this start. The other `Sandbox` methods get it too.
        task: The rollout's task.
        command: The program and its arguments. It may be empty for a `CommandSandbox`.
        env: The environment variables of the program and of other commands. The built-in
            sandboxes give those that lead to the policy only to the program.
        files: Text to write before the start, by path relative to the home folder.
        door: The URL of the server's gateway, which the program must be able to reach, or "".
    """

    name: str
    task: Mapping[str, Any]
    command: Sequence[str] = ()
    env: Mapping[str, str] = field(factory=dict, repr=False)
    files: Mapping[str, str] = field(factory=dict, repr=False)
    door: str = field(default="", repr=False)
    # These replace `env` for commands other than the program, such as a verifier.
    _command_env: Mapping[str, str] | None = field(default=None, repr=False, alias="_command_env")


def command_env(launch: Launch) -> Mapping[str, str]:
    """Return the variables of the commands other than the program."""
    return launch.env if launch._command_env is None else launch._command_env


def with_variables(launch: Launch, env: Mapping[str, str]) -> Launch:
    """Return a launch whose program and commands also get these variables, unless it sets them."""
    return evolve(launch, env={**env, **launch.env}, _command_env={**env, **command_env(launch)})


@frozen
class State:
    """A sandbox's files at one instant, and its processes if the sandbox saves those too.

    Attributes:
        value: Any JSON, such as the id of a snapshot in a sandbox service.
        contents: The digests in `Contents` that the state needs. Snapshots store those bytes.
        external: Whether it occupies storage elsewhere, so that `Sandbox.forget` is called for it.
    """

    value: Any
    contents: frozenset[str] = frozenset()
    external: bool = True


@frozen
class Exit:
    """How a command ended.

    Attributes:
        code: The exit code. It is negative if a signal ended the command.
        output: The end of its stdout and stderr.
    """

    code: int
    output: str


class Program(Protocol):
    """A program that a sandbox has started."""

    @property
    def records_commands(self) -> bool:
        """Whether its shell commands are recorded at the gateway, so that they can be replayed."""

    async def wait(self) -> Exit:
        """Wait until the program exits.

        Returns:
            Its exit code and the end of its output.

        Raises:
            SandboxDied: The sandbox died first.
        """

    async def run(self, command: Sequence[str]) -> Exit:
        """Run another command in the program's workspace, to compute the reward.

        Args:
            command: The executable and its arguments.

        Returns:
            Its exit code and the end of its output.
        """


class Sandbox(Protocol):
    """Runs each program in its own sandbox, and saves and restores its files.

    `save` and `put` are called only while the program waits for the model, and never at the same
    time. The `contents` argument holds the bytes of the state that was last passed in or returned.

    A sandbox with memory snapshots has the attribute `saves_processes = True`. Its `start` from a
    state continues the saved program instead of running the command, and sends the requests that
    were unanswered at the save to the new `Launch.door`.
    """

    async def start(self, launch: Launch, state: State | None, contents: Contents) -> Program:
        """Create a sandbox and start the program in it.

        Args:
            launch: The program, its task and the sandbox's name.
            state: The saved files to start on, or None to start on the task's image.
            contents: The bytes that `state` refers to.

        Raises:
            StateRejected: `state` does not fit, so the rollout starts over.
            SandboxError: The start failed otherwise. With a `state`, it is retried three times.
        """

    async def save(self, name: str, contents: Contents) -> State:
        """Return the current state of the sandbox's files.

        Args:
            name: The sandbox's `Launch.name`.
            contents: Where to add the bytes that snapshots should store.

        Raises:
            IncompleteState: A restore would need more than the files.
        """

    async def put(self, name: str, state: State, contents: Contents) -> None:
        """Reset a running sandbox's files to `state`, undoing the program's changes.

        If the sandbox does not record shell commands for replay, this method may do nothing.

        Args:
            name: The sandbox's `Launch.name`.
            state: The state to return to.
            contents: The bytes that `state` refers to.

        Raises:
            SandboxError: The files could not be reset.
        """

    async def stop(self, name: str) -> None:
        """End every process and remove the sandbox. It is also called after a failed `start`."""

    async def forget(self, states: Sequence[State]) -> None:
        """Delete saved states kept outside the snapshots, such as in a sandbox service.

        No snapshot needs these states any more. A state may be passed more than once.
        """


def saves_processes(sandbox: Sandbox) -> bool:
    """Return whether the sandbox's states include its processes, with their memory."""
    return bool(getattr(sandbox, "saves_processes", False))


class TaskSandbox(ABC):
    """A sandbox whose containers each task defines.

    Unlike a protocol, it does not match a wrapper that forwards attributes, so none is bypassed.
    """

    @abstractmethod
    def for_task(self, task: Mapping[str, Any]) -> CommandSandbox:
        """Return this sandbox, or another if this one cannot run the task."""

    @abstractmethod
    def sidecars(self, name: str) -> Mapping[str, Callable[[ExecRequest], Awaitable[ExecResult]]]:
        """Return a function that runs commands in each sidecar of the named sandbox, by service."""


def sandbox_of[S: "Sandbox"](sandbox: S, task: Mapping[str, Any]) -> S:
    """Return the sandbox that runs a task. One that cannot run all tasks may name another."""
    return cast("S", sandbox.for_task(task)) if isinstance(sandbox, TaskSandbox) else sandbox


@frozen
class ExecRequest:
    """A command for `CommandSandbox.exec`.

    Attributes:
        command: The executable and its arguments.
        cwd: The working directory. The default is the workspace.
        env: Variables to add to those of the image and the `Launch`.
        user: A name or id, optionally with `:group`. The default is the image's user.
        stdin: The command's input.
        timeout_s: When to kill the command, with its session and its descendants.
        id: If a command with this id was running in the state that the sandbox started from, wait
            for its result instead of starting another.
    """

    command: Sequence[str]
    cwd: str | None = field(default=None, kw_only=True)
    env: Mapping[str, str] = field(factory=dict, kw_only=True, repr=False)
    user: str | None = field(default=None, kw_only=True)
    stdin: bytes = field(default=b"", kw_only=True, repr=False)
    timeout_s: float | None = field(default=None, kw_only=True)
    id: str = field(default="", kw_only=True)

    def __attrs_post_init__(self) -> None:
        if isinstance(self.command, str) or not self.command:
            raise ValueError(f"command must be a list such as ['ls', '-l'], not {self.command!r}")
        if self.timeout_s is not None and not self.timeout_s > 0:
            raise ValueError(f"timeout_s must be positive or None, not {self.timeout_s}")


@frozen
class ExecResult:
    """How a command of `CommandSandbox.exec` ended.

    Attributes:
        code: The exit code. It is negative if a signal ended the command, and 126 or 127 if the
            command could not start.
        stdout: Its output.
        stderr: Its error output.
        timed_out: Whether it was killed at its time limit.
        truncated: Whether the beginning of a very long output was dropped.
    """

    code: int
    stdout: bytes = b""
    stderr: bytes = b""
    timed_out: bool = False
    truncated: bool = False


@runtime_checkable
class CommandSandbox(Sandbox, Protocol):
    """A `Sandbox` that an agent outside it can use as a tool.

    Start it with an empty `Launch.command`. Unless it saves processes, `save` then raises
    `IncompleteState` while any process is alive. Each method takes the sandbox's `Launch.name`, and
    raises `SandboxDied` if the sandbox is gone.
    """

    async def exec(self, name: str, request: ExecRequest) -> ExecResult:
        """Run a command until it exits. Processes that it leaves behind keep running."""

    async def read_file(self, name: str, path: str) -> bytes:
        """Return a file's bytes, or raise SandboxError. A relative path is in the workspace."""

    async def write_file(self, name: str, path: str, data: bytes) -> None:
        """Create or overwrite a file and any missing parents, or raise SandboxError."""

    async def processes(self, name: str) -> list[str]:
        """Return the sorted command lines of the live processes, except the sandbox's own."""

    async def save_files(self, name: str, contents: Contents) -> State:
        """Return a state that starts with the current files and no process, whatever is running."""


# -- requests to the tool inside a sandbox --------------------------------------------------------


class _ErrorResponse(msgspec.Struct):
    error: str


async def call_tool[T](
    send: Send, kind: type[T], data: bytes = b"", **request: Any
) -> tuple[T, bytes]:
    """Send a request, such as a file scan, to quiesce's helper script inside the sandbox.

    Returns:
        The response's JSON line decoded as `kind`, and the bytes after it.

    Raises:
        SandboxError: The operation failed, or the response is malformed.
    """
    response = await send(json.dumps({**request, "data_bytes": len(data)}).encode() + b"\n" + data)
    if len(response) < SHORT_BYTES:
        return parse_response(response, kind)
    return await to_daemon(parse_response, response, kind)


def parse_response[T](response: bytes, kind: type[T]) -> tuple[T, bytes]:
    """Split a response into its JSON line, decoded as `kind`, and the bytes after it."""
    line, _, data = response.partition(b"\n")
    try:
        if line.startswith(b'{"error"'):
            raise SandboxError(msgspec.json.decode(line, type=_ErrorResponse).error[:1000])
        return msgspec.json.decode(line, type=kind), data
    except (ValueError, RecursionError):
        raise SandboxError(
            f"the sandbox sent an incomplete or malformed response: {response[:200]!r}"
        ) from None
