"""`Terminal`: what an agent loop holds of its sandbox.

Each request names the state that the previous one left. A replayed loop therefore requests exactly
the state that its journal ends with, whether it was restored, recovered or forked.
"""

from __future__ import annotations

import asyncio
import base64
import contextlib
import json
from collections.abc import AsyncIterator, Callable, Iterator, Mapping, Sequence
from typing import Any

import httpx
import msgspec
from attrs import frozen
from msgspec import Struct

from quiesce.participants.gym.protocol import work
from quiesce.participants.gym.protocol.ends import CRASH, SANDBOX, Outage, RunFailed
from quiesce.participants.gym.protocol.wire import TERMINAL
from quiesce.replay import executing
from quiesce.replay.context import current_run, submit_to_loop
from quiesce.replay.run_clock import due_time_s
from quiesce.sandboxes.backends.port import ExecRequest, ExecResult
from quiesce.sandboxes.terminal import commands
from quiesce.sandboxes.terminal.harbor_verifier import failure
from quiesce.sandboxes.terminal.session import TerminalCall
from quiesce.util.shielding import shield

# Times are sent in headers, because a replay compares bodies.
IDLE_MS, LIMIT_MS = "x-quiesce-idle-ms", "x-quiesce-limit-ms"
ERROR_KIND = "x-quiesce-error-kind"  # in a response that ends the rollout
MAX_INPUT_BYTES = 32 << 20

# Returns the output of a shell that has timed out. Journals hold this text, so it must not change.
_REMOVE_SHELL = "d=/tmp/.quiesce-shell; kill -9 -- -$(cat $d/pid); cat $d/output; rm -rf $d"


class TerminalRequest(Struct, omit_defaults=True):
    """A call to run after `position` commands, of which the last has the id `after`.

    Only the first request has the task. With `binary`, the response's stdout is in base64.
    """

    call: TerminalCall
    position: int
    after: str
    task: dict[str, Any] | None = None
    binary: bool = False


@frozen
class CommandResult:
    """How a command in a `Terminal` ended.

    Attributes:
        code: The exit code. It is negative if a signal ended the command.
        stdout: The last MiB of its output, with invalid UTF-8 replaced.
        stderr: The same for its error output.
        timed_out: Whether it was killed at its time limit.
        truncated: Whether the beginning of an output was dropped.
    """

    code: int
    stdout: str = ""
    stderr: str = ""
    timed_out: bool = False
    truncated: bool = False

    @property
    def output(self) -> str:
        """Its output, followed by its error output."""
        return self.stdout + self.stderr


class TerminalResponse(Struct):
    """The result of a call, with the fields of its `LoggedCommand` that the caller needs."""

    result: CommandResult
    id: str
    took_s: float
    restored_by: str


class TerminalConnection:
    """Sends a rollout's calls to the terminal server, one at a time.

    Attributes:
        restores: How the sandbox was restored, for each time that it was.
        has_agent_ended: Whether the agent's `Terminal` may send no more commands.
    """

    def __init__(self, http: httpx.AsyncClient, task: dict[str, Any]) -> None:
        self._http, self._task, self._lock = http, task, asyncio.Lock()
        self._position, self._after = 0, ""
        # Unlike `loop.time()`, the clock of a run's timers always leaves out pauses.
        run = current_run()
        self._now_s = run.clock.read_s if run else asyncio.get_running_loop().time
        self._idle_since_s = self._now_s()
        self._limit: asyncio.Timeout | None = None
        self._left_s: float | None = None
        self._failure: RunFailed | None = None
        self.restores: list[str] = []
        self.has_agent_ended = False

    @contextlib.asynccontextmanager
    async def time_limit(self, limit_s: float | None) -> AsyncIterator[asyncio.Timeout]:
        """End the block after this time, not counting that of starts, saves and restores.

        Raises:
            RunFailed: The sandbox is unusable, which ends the block whatever the agent catches.
        """
        limit = self._limit = asyncio.timeout(limit_s)
        try:
            async with limit:
                yield limit
        except Exception as error:
            if not (self._failure or (isinstance(error, TimeoutError) and limit.expired())):
                raise
        finally:
            self._limit = None
        if self._failure:
            raise self._failure

    @contextlib.contextmanager
    def _limit_stopped(self) -> Iterator[None]:
        """Stop the time limit's timer during the block, which deducts its time from `_left_s`."""
        limit, self._left_s = self._limit, None
        if limit and not limit.expired() and limit.when() is not None:
            end_s = due_time_s(limit)
            self._left_s = 0.0 if end_s is None else end_s - self._now_s()
            limit.reschedule(None)
        try:
            yield
        finally:
            if self._limit and self._left_s is not None:
                self._limit.reschedule(asyncio.get_running_loop().time() + self._left_s)

    async def send(self, call: TerminalCall, *, binary: bool = False) -> CommandResult:
        """Run a call. If the caller is cancelled, it still runs to its end. Raises Outage."""
        await self._lock.acquire()
        sending = asyncio.ensure_future(self._send(call, binary=binary))
        sending.add_done_callback(self._on_sent)
        return await shield(sending)

    def _on_sent(self, sending: asyncio.Future[CommandResult]) -> None:
        self._lock.release()
        if not sending.cancelled():
            sending.exception()  # Its caller may be gone, and asyncio would log it.

    async def _send(self, call: TerminalCall, *, binary: bool) -> CommandResult:
        if self._failure:
            raise self._failure
        task = None if self._position else self._task
        body = msgspec.json.encode(TerminalRequest(call, self._position, self._after, task, binary))
        headers = {IDLE_MS: _milliseconds(self._now_s() - self._idle_since_s), work.HEADER: "yes"}
        with self._limit_stopped():
            if self._left_s is not None:
                headers[LIMIT_MS] = _milliseconds(self._left_s)
            reply = await self._http.post(
                f"http://{TERMINAL}/exec", content=body, headers=headers, timeout=None
            )
            if kind := reply.headers.get(ERROR_KIND):
                self._failure = RunFailed(kind, reply.text)
                if self._limit and not self._limit.expired():
                    self._left_s = 0.0  # This cancels the agent.
                raise self._failure
            if reply.status_code == httpx.codes.UNPROCESSABLE_ENTITY:
                raise ValueError(reply.text)
            if reply.is_error:
                raise Outage(SANDBOX, reply.text)
            response = msgspec.json.decode(reply.content, type=TerminalResponse)
            if self._left_s is not None:
                self._left_s -= response.took_s
        self._position, self._after = self._position + 1, response.id
        self._idle_since_s = self._now_s()
        self.restores += filter(None, [response.restored_by])
        return response.result


def _milliseconds(time_s: float) -> str:
    return str(max(0, int(time_s * 1000)) + 1)


class Terminal:
    """A rollout's sandbox, as the function of a `TerminalAgent` gets it.

    Its commands run one at a time. In a function that is not async, call the methods without
    `await`. Each raises `quiesce.gym.Outage` if the sandbox fails and cannot be restored.
    """

    def __init__(self, connection: TerminalConnection, user: str | None = None) -> None:
        self._connection = connection
        self._user = user
        self._shell_lock = asyncio.Lock()

    async def exec(
        self,
        command: str,
        *,
        cwd: str | None = None,
        env: Mapping[str, str] | None = None,
        user: str | None = None,
        stdin: bytes | str = b"",
        timeout_s: float | None = None,
        clean_copy: str | Sequence[str] = (),
    ) -> CommandResult:
        """Run a command line in a new shell. Processes that it leaves behind keep running.

        Args:
            command: A command line for bash, or for sh if the image has no bash.
            cwd: The working directory. The default is the workspace.
            env: Variables to add. They are saved with the rollout.
            user: A user's name or id. The default is the task's, or else the image's.
            stdin: The command's input, at most 32 MiB.
            timeout_s: When to kill the command.
            clean_copy: Folders. If there are any, the command runs in a temporary sandbox of the
                image that has only these folders of the agent's. Use it for a reward.
        """
        request = ExecRequest(
            commands.bash(_command_text(command)), cwd=cwd, env=dict(env or {}),
            user=user or self._user, stdin=_input(stdin), timeout_s=timeout_s,
        )  # fmt: skip
        return await self._send(TerminalCall(request, commands.clean_copy_folders(clean_copy)))

    async def shell(self, command: str, *, timeout_s: float | None = None) -> CommandResult:
        """Run a command line in a bash that keeps its directory, variables, functions and jobs.

        The command has no input, and its error output is part of `stdout`. After `exit` or a
        timeout, the next command gets a new shell.

        Args:
            command: The command line.
            timeout_s: When to kill the shell, with all that this command has started. The jobs
                of earlier commands keep running.
        """
        words = [*commands.IN_SHELL, _command_text(command)]
        async with self._shell_lock:
            request = ExecRequest(words, user=self._user, timeout_s=timeout_s)
            result = await self._send(TerminalCall(request))
            if not result.timed_out:
                return result
            removed = await self.exec(_REMOVE_SHELL)
            return CommandResult(result.code, removed.stdout, timed_out=True)

    async def read_file(self, path: str) -> bytes:
        """Return a file's bytes. A relative path is in the workspace.

        Raises:
            OSError: The file cannot be read, or is larger than 64 MiB.
        """
        return await commands.copy(self._run, commands.READ_FILE, str(path), user=self._user)

    async def write_file(self, path: str, data: bytes | str) -> None:
        """Create or overwrite a file of at most 32 MiB, and create any missing parent folders.

        Raises:
            OSError: The file cannot be written.
        """
        how = commands.WRITE_FILE
        await commands.copy(self._run, how, str(path), _input(data), user=self._user)

    async def _run(self, request: ExecRequest) -> ExecResult:
        """Run a command whose output may be binary."""
        ended = await self._send(TerminalCall(request), binary=True)
        stdout, stderr = base64.b64decode(ended.stdout), ended.stderr.encode()
        return ExecResult(ended.code, stdout, stderr, ended.timed_out, ended.truncated)

    async def _send(self, call: TerminalCall, *, binary: bool = False) -> CommandResult:
        # A thread or task that the agent left must not disturb the verifier.
        if self._connection.has_agent_ended:
            raise asyncio.CancelledError
        return await self._connection.send(call, binary=binary)


class BlockingTerminal:
    """Offers the methods of a `Terminal` to a thread of its rollout."""

    def __init__(self, terminal: Terminal) -> None:
        self._terminal, self._loop = terminal, asyncio.get_running_loop()

    def __getattr__(self, name: str) -> Callable[..., Any]:
        method = getattr(self._terminal, name)

        def call(*arguments: Any, **options: Any) -> Any:
            calling = method(*arguments, **options)
            with contextlib.suppress(RuntimeError):
                if asyncio.get_running_loop() is self._loop:
                    return calling  # a lambda has passed this object on to an async function
            with executing.code_of(None):
                return submit_to_loop(calling, self._loop).result()

        return call


def _command_text(command: str) -> str:
    """Replace lone surrogates and drop null characters, which a model may write."""
    if not isinstance(command, str):
        raise ValueError(f"command must be a line such as 'ls -l', not {command!r:.80}.")
    return command.encode(errors="replace").decode().replace("\0", "")


def _input(data: bytes | str) -> bytes:
    data = data.encode(errors="replace") if isinstance(data, str) else data
    if len(data) > MAX_INPUT_BYTES:
        raise ValueError(
            "A terminal takes at most 32 MiB of input at once. Put large files in the image."
        )
    return data


async def run_verifier(
    connection: TerminalConnection, task: Mapping[str, Any], clean_copy: tuple[str, ...]
) -> Mapping[str, Any]:
    """Run a Harbor task's verifier. If it destroys the sandbox, it has failed like any other."""
    try:
        return dict(json.loads((await connection.send(TerminalCall(None, clean_copy))).stdout))
    except RunFailed as failed:
        if failed.error.kind != CRASH:
            raise
        return failure(task, str(failed))
