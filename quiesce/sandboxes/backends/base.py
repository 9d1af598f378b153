"""The base classes of the built-in sandboxes, which work through inside/tool.py ("the tool").

They start programs, save and restore them, and remove the sandboxes of servers that died.
"""

from __future__ import annotations

import asyncio
import contextlib
import posixpath
from abc import ABC, abstractmethod
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from pathlib import Path

from attrs import define, evolve, frozen

from quiesce.sandboxes.backends.port import (
    ExecRequest,
    ExecResult,
    IncompleteState,
    Launch,
    Program,
    SandboxError,
    Send,
    State,
    StateRejected,
)
from quiesce.sandboxes.backends.processes import INITS, ProcessWatch, list_processes
from quiesce.sandboxes.backends.running import PROGRAM_ID, RunningSandbox
from quiesce.sandboxes.backends.scratch import LockedFolder, Scratch
from quiesce.sandboxes.backends.workspace import Layout, Workspace
from quiesce.storage.disk.contents import Contents
from quiesce.util.daemons import to_daemon
from quiesce.util.logs import logger
from quiesce.util.shielding import shield

log = logger("quiesce.sandbox")

# Inside a sandbox, this folder holds our scripts, the real shells and a link to Python.
INSTALL_DIR = "/.quiesce"
# Python runs under another name, so that an agent's `pkill python` does not kill our scripts.
INTERPRETER = "quiesce"
SCRIPTS = {path.name: path for path in Path(__file__).with_name("inside").glob("[a-z]*.py")}


def shell_wrapper(shell: str, python: str = f"{INSTALL_DIR}/{INTERPRETER}") -> str:
    """Return the wrapper script that replaces a shell, so that its commands are recorded.

    Shells that a recorded command starts go straight to the real shell, without starting Python.
    """
    real, keeps_name = f"{INSTALL_DIR}/real/{shell}", shell == "bash"
    return (
        # With -p, only the real shell reads BASH_ENV, and this wrapper does not.
        f"#!{real}{' -p' if keeps_name else ''}\n"
        '[ -z "${QUIESCE_DOOR-}" ] || [ -n "${QUIESCE_COMMAND-}" ] ||\n'
        f'  exec {python} -ISB {INSTALL_DIR}/shell.py {real} "$0" "$@"\n'
        f"""exec {'-a "$0" ' if keeps_name else ""}{real} "$@"\n"""
    )


def as_list(value: str | Iterable[str]) -> list[str]:
    return [value] if isinstance(value, str) else list(value)


def inside_path(argument: str, path: object) -> str:
    """Normalize a path in a sandbox. Raise ValueError if it is relative, or is / itself.

    `argument` names the setting that the path came from, for the error message.
    """
    normal = posixpath.normpath(str(path))
    if not normal.startswith("/") or not normal.strip("/"):
        raise ValueError(f"{argument}: {str(path)!r} must be an absolute path, and not / itself")
    return normal


@frozen
class SandboxConnection:
    """A connection to quiesce's helper script inside a sandbox, which is ready for requests.

    Attributes:
        relayed: Returns how many connections were relayed from the sandbox's network to the host.
        user: Who runs commands by default, or "" for the user of the helper script.
        start_services: Starts the task's own processes, such as its entry point. It returns those
            that only keep the container alive.
        shares_state: Whether it has other containers or volumes, without which it is incomplete.
        sidecars: A function that runs a command in each of those containers, by its service's name.
    """

    send: Send
    layout: Layout
    relayed: Callable[[], int] = lambda: 0
    records_commands: bool = True
    user: str = ""
    start_services: Callable[[], Awaitable[set[tuple[int, int]]]] | None = None
    shares_state: bool = False
    sidecars: Mapping[str, Callable[[ExecRequest], Awaitable[ExecResult]]] = {}


class _Program(RunningSandbox):
    """A running program, with the trackers of its files and processes.

    Args:
        new: True if it starts from the image, and False if it starts from a saved state.
    """

    def __init__(
        self,
        opened: SandboxConnection,
        launch: Launch,
        workspace: Workspace,
        stateless: Sequence[str],
        *,
        new: bool,
    ) -> None:
        layout = opened.layout
        super().__init__(
            opened.send, launch, layout.tops[0].path, layout.home, opened.user,
            tmpdir=workspace.tmpdir,
        )  # fmt: skip
        self._workspace, self.records_commands = workspace, opened.records_commands
        self._processes = ProcessWatch(
            opened.send, launch, env=self._program_env, stateless=stateless,
            relayed=opened.relayed, has_ended=self.main.done,
            has_entrypoint=opened.start_services is not None,
        )  # fmt: skip
        self._shares_state = opened.shares_state
        self._commands_begun = self._commands_ended = 0
        self._in_setup, self._setup_is_unknown, self._changes_are_setup = True, False, new
        # A saved state that is written only after the setup has run again.
        self.pending_state: tuple[State, Contents] | None = None

    async def note_inits(self, known: set[tuple[int, int]] | None) -> None:
        """Record the processes that only keep a new container alive, or else find them by name."""
        if known is None:
            found, _ = await list_processes(self._send)
            known = {proc.key for proc in found if proc.name in INITS}
        self._inits = known

    async def _sender(self, command_id: str = "", /) -> Send:
        """Write any pending restored files before a command other than the program runs."""
        if command_id == PROGRAM_ID:
            return self._send
        # A restore does not repeat this command, so its changes must not count as setup.
        self._changes_are_setup = False
        if self.pending_state:
            await self.put(*self.pending_state)
        return self._send_counted

    async def _send_counted(self, request: bytes) -> bytes:
        self._commands_begun += 1
        try:
            return await self._send(request)
        finally:
            self._commands_ended += 1

    def _check_is_alone(self) -> None:
        if self._shares_state:
            raise IncompleteState("a restore would lose the task's other services or its volumes")

    async def save_files(self, contents: Contents) -> State:
        """Return the state of the files, whatever is running."""
        self._check_is_alone()
        if self.pending_state:
            await self.put(*self.pending_state)
        return await self._workspace.save(contents)

    async def _save_if_idle(self, contents: Contents) -> State:
        """Save a sandbox that has no program, unless it holds more than files."""
        ended = self._commands_ended
        found, ipc = await list_processes(self._send)
        if alive := [proc for proc in found if proc.key not in self._inits]:
            raise IncompleteState(f"a restore would lose the running process {alive[0].label}")
        if ipc:
            raise IncompleteState(f"a restore would lose the System V object {ipc[0]}")
        state = await self._workspace.save(contents)
        if ended != self._commands_begun:
            raise IncompleteState("a command was running while the files were being saved")
        return state

    async def save(self, contents: Contents) -> State:
        """Return the state of the files and processes, or raise IncompleteState."""
        self._check_is_alone()
        if not self._launch.command:
            return await self._save_if_idle(contents)
        if self.pending_state:
            await self.put(*self.pending_state)
        if self._in_setup:  # the first save comes with the first model call
            self._in_setup, self._setup_is_unknown = False, True
            running = await self._processes.end_setup()
            if self._changes_are_setup and not self.main.done():
                await self._workspace.end_setup(contents, running)
            self._setup_is_unknown = False
        if self._setup_is_unknown:
            raise IncompleteState(
                "the sandbox's first save failed, so later saves cannot tell which changes its "
                "setup made"
            )
        # Check processes first, or one that ends during the copy could have half its files saved.
        expected = await self._processes.check()
        state = await self._workspace.save(contents)
        return evolve(state, value={**state.value, "processes": expected})

    async def split(self, contents: Contents) -> tuple[State, State] | None:
        """Split the last saved state into (the program's folders, the task's folders).

        Examples are the home folder and the workspace, respectively. Returns None if background
        processes are running, or if a file is hard-linked into both sets of folders.
        """
        if self._processes.has_services:  # they would notice their files changing
            return None
        return await to_daemon(self._workspace.split, contents)

    async def put(self, state: State, contents: Contents) -> None:
        """Reset the sandbox's files to a saved state, reading their bytes from `contents`.

        First check that the running processes match the saved ones. That check is skipped for a
        state that has only the task's folders, such as the workspace.
        """
        if state.value.get("task_only"):
            await self._workspace.put_task(state, contents, await self._processes.running())
            return
        self._in_setup, self.pending_state = False, None
        running = await self._processes.restore(state.value.get("processes"))
        await self._workspace.put(state, contents, running)
        await self._processes.note_restored_files()


@define
class _Started[Opened, Running: RunningSandbox]:
    claim: LockedFolder
    stack: contextlib.AsyncExitStack
    opening: asyncio.Task[Opened]
    program: Running | None = None


class BaseSandbox[Opened, Running: RunningSandbox](ABC):
    """A `CommandSandbox` whose states are stored in snapshots. Subclasses create the sandboxes."""

    def __init__(self, scratch: Scratch, max_bytes: int) -> None:
        if max_bytes <= 0:
            raise ValueError(f"max_bytes must be positive, not {max_bytes}")
        self._scratch, self._max_bytes = scratch, max_bytes
        self._started: dict[str, _Started[Opened, Running]] = {}
        self._swept = False

    @abstractmethod
    async def _open(
        self, launch: Launch, folder: Path, stack: contextlib.AsyncExitStack, /
    ) -> Opened:
        """Create a sandbox, using `folder` as its own host folder. This is never cancelled.

        `stack` is closed when the sandbox is stopped.
        """

    @abstractmethod
    async def _begin(
        self, opened: Opened, launch: Launch, state: State | None, contents: Contents
    ) -> Running:
        """Bring a new sandbox to `state`, and start its program."""

    async def _close(self, folder: Path) -> None:  # noqa: B027
        """Remove what outlives this process, even if `_open` failed or its process has died."""

    async def _remove_orphans(self) -> None:  # noqa: B027
        """Remove the sandboxes whose host folder is gone."""

    async def start(self, launch: Launch, state: State | None, contents: Contents) -> Program:
        """Create a sandbox with the files of `state`, and start the program in it.

        `contents` has those files' bytes. If `state` is None, the image's initial files are used.
        """
        try:
            return await self._start(launch, state, contents)
        except OSError as error:  # such as a full scratch folder, so another start may succeed
            raise SandboxError(f"cannot start the sandbox: {error}") from error

    async def _start(self, launch: Launch, state: State | None, contents: Contents) -> Program:
        if not self._swept:
            self._swept = True
            await self._remove_abandoned()
        claim, stack = self._scratch.claim(launch.name), contextlib.AsyncExitStack()
        opening = asyncio.create_task(self._open(launch, claim.path, stack))
        self._started[launch.name] = started = _Started[Opened, Running](claim, stack, opening)
        # If this were cancelled, a thread or service would still create the sandbox, and nothing
        # could remove it.
        opened = await shield(opening)
        started.program = await self._begin(opened, launch, state, contents)
        return started.program

    async def save(self, name: str, contents: Contents) -> State:
        """Return the named sandbox's state, and add its changed files' bytes to `contents`."""
        return await self._program(name).save(contents)

    async def save_files(self, name: str, contents: Contents) -> State:
        """Return a state that starts with the named sandbox's current files and no process."""
        return await self._program(name).save_files(contents)

    async def exec(self, name: str, request: ExecRequest) -> ExecResult:
        """Run a command in the named sandbox until it exits."""
        return await self._program(name).exec(request)

    async def read_file(self, name: str, path: str) -> bytes:
        """Return the bytes of a file in the named sandbox."""
        return await self._program(name).read_file(path)

    async def write_file(self, name: str, path: str, data: bytes) -> None:
        """Create or overwrite a file in the named sandbox."""
        await self._program(name).write_file(path, data)

    async def processes(self, name: str) -> list[str]:
        """Return the sorted command lines of the named sandbox's processes."""
        return await self._program(name).processes()

    async def put(self, name: str, state: State, contents: Contents) -> None:
        """Reset the named sandbox's files to a saved state."""
        await self._program(name).put(state, contents)

    async def stop(self, name: str) -> None:
        """End the named sandbox's processes and delete it."""
        if (started := self._started.pop(name, None)) is not None:
            await asyncio.gather(started.opening, return_exceptions=True)
            running = [started.program.main] if started.program else []
            for task in running:
                task.cancel()
            try:
                await started.stack.aclose()
            finally:
                await self._remove(started.claim)
            # Wait last, because a provider's `exec` may not return until its container is gone.
            await asyncio.gather(*running, return_exceptions=True)

    async def forget(self, states: Sequence[State]) -> None:  # noqa: B027
        """Do nothing, because these states are deleted with their snapshots."""

    def _program(self, name: str) -> Running:
        """Return the program in the named sandbox, or raise SandboxError if none runs."""
        started = self._started.get(name)
        if started is None or started.program is None:
            raise SandboxError(f"the sandbox {name} is not running")
        return started.program

    async def _remove(self, claim: LockedFolder) -> None:
        """Destroy a sandbox, then delete and unlock its host folder."""
        try:
            await self._close(claim.path)
            await to_daemon(claim.remove)
        finally:
            claim.release()

    async def _remove_abandoned(self) -> None:
        """Remove the sandboxes that dead servers left behind."""
        for claim in self._scratch.abandoned():
            try:
                await self._remove(claim)
            except Exception as error:  # noqa: BLE001  a provider may raise anything
                log.warning(
                    "Could not remove the sandbox %s, left by a server that died: %r. "
                    "The job continues, but the sandbox may use resources until it is removed.",
                    claim.path,
                    error,
                )
            else:
                log.info("Removed the sandbox %s, left by a server that died.", claim.path.name)
        try:
            await self._remove_orphans()
        except SandboxError as error:
            log.warning("Could not remove the containers of servers that died: %s", error)


class ToolSandbox(BaseSandbox[SandboxConnection, _Program]):
    """A sandbox that saves only files, which the tool reads and writes."""

    def __init__(self, scratch: Scratch, max_bytes: int, stateless: str | Iterable[str]) -> None:
        super().__init__(scratch, max_bytes)
        self._stateless = as_list(stateless)

    async def _begin(
        self, opened: SandboxConnection, launch: Launch, state: State | None, contents: Contents
    ) -> _Program:
        if state is not None and opened.shares_state:
            raise StateRejected("the saved state lacks the task's other services or its volumes")
        workspace = Workspace(opened.send, opened.layout, self._max_bytes, launch.door)
        await workspace.begin(state, contents, has_program=bool(launch.command))
        keepalives = None
        # An entry point runs only on the image's files, because saved ones have its effects.
        if opened.start_services and (state is None or workspace.writes_late):
            keepalives = await opened.start_services()
        program = _Program(opened, launch, workspace, self._stateless, new=state is None)
        if state is not None and workspace.writes_late:
            program.pending_state = state, contents
        if not launch.command:
            await program.note_inits(keepalives)
        return program

    async def split(self, name: str, contents: Contents) -> tuple[State, State] | None:
        """Split the last saved state into the program's folders and the task's folders.

        Examples are the home folder and the workspace, respectively.

        Returns:
            The program's state and the task's state. None if processes of the setup are running, or
            if a hard link joins the two.
        """
        return await self._program(name).split(contents)
