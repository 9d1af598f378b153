"""The base class of the built-in sandboxes, which work through inside/tool.py ("the tool").

It starts programs, saves and restores them, and removes the sandboxes of servers that died.
"""

from __future__ import annotations

import asyncio
import posixpath
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterable, Mapping, Sequence
from pathlib import Path

from attrs import define, evolve, frozen
from msgspec import Struct

from quiesce.fsm.ports.daemons import to_daemon
from quiesce.fsm.ports.logs import logger
from quiesce.participants.sandbox.contents import Contents
from quiesce.participants.sandbox.port import (
    Exit,
    IncompleteState,
    Launch,
    Program,
    SandboxError,
    Send,
    State,
    call_tool,
)
from quiesce.participants.sandbox.processes import ProcessWatch, runner_name
from quiesce.participants.sandbox.scratch import LockedFolder, Scratch
from quiesce.participants.sandbox.workspace import Layout, Workspace

log = logger("quiesce.sandbox")

# Inside a sandbox, this folder holds our scripts, the real shells and a link to Python.
INSTALL_DIR = "/.quiesce"
# Python runs under another name, so that an agent's `pkill python` does not kill our scripts.
INTERPRETER = "quiesce"
SCRIPTS = {
    name: Path(__file__).with_name("inside") / name
    for name in ("files.py", "image.py", "processes.py", "shell.py", "tool.py")
}


def shell_wrapper(shell: str) -> str:
    """Return the wrapper script that replaces a shell, so that its commands are recorded.

    Shells that a recorded command starts go straight to the real shell, without starting Python.
    """
    real, keeps_name = f"{INSTALL_DIR}/real/{shell}", shell == "bash"
    return (
        # With -p, only the real shell reads BASH_ENV, and this wrapper does not.
        f"#!{real}{' -p' if keeps_name else ''}\n"
        '[ -z "${QUIESCE_DOOR-}" ] || [ -n "${QUIESCE_COMMAND-}" ] ||\n'
        f'  exec {INSTALL_DIR}/{INTERPRETER} -ISB {INSTALL_DIR}/shell.py {real} "$0" "$@"\n'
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
        raise ValueError(f"{argument}: {str(path)!r} must be an absolute path below /")
    return normal


@frozen
class SandboxConnection:
    """A connection to quiesce's helper script inside a sandbox, which is ready for requests.

    Attributes:
        relayed: Returns how many connections were relayed from the sandbox's network to the host.
    """

    send: Send
    layout: Layout
    relayed: Callable[[], int] = lambda: 0
    records_commands: bool = True


class _RunResponse(Struct):
    code: int


class _Program:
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
        self._opened, self.records_commands = opened, opened.records_commands
        self._workspace, home = workspace, opened.layout.home
        # With TMPDIR here, the program's temporary files count as its private files.
        self._env = {"HOME": home, "TMPDIR": f"{home}/.tmp", **launch.env}
        env = {"PWD": opened.layout.tops[0].path, **self._env, "QUIESCE_DOOR": launch.door}
        self.main = asyncio.create_task(
            self._run(launch.command, env, launch.files, runner_name(launch))
        )
        self.main.add_done_callback(lambda task: task.cancelled() or task.exception())
        self._processes = ProcessWatch(
            opened.send, launch, env=env, stateless=stateless, relayed=opened.relayed,
            has_ended=self.main.done,
        )  # fmt: skip
        self._in_setup, self._setup_is_unknown, self._changes_are_setup = True, False, new
        # A saved state that is written only after the setup has run again.
        self.pending_state: tuple[State, Contents] | None = None

    async def wait(self) -> Exit:
        """Wait until the program exits. Raise SandboxError if the sandbox is stopped first."""
        await asyncio.wait([self.main])
        if self.main.cancelled():
            raise SandboxError("the sandbox was stopped")
        return self.main.result()

    async def run(self, command: Sequence[str]) -> Exit:
        """Run another command in the workspace, first writing any pending restored files."""
        # A restore does not repeat this command, so its changes must not count as setup.
        self._changes_are_setup = False
        if self.pending_state:
            await self.put(*self.pending_state)
        return await self._run(command, self._env, {}, "")

    async def save(self, contents: Contents) -> State:
        """Return the state of the files and processes, or raise IncompleteState."""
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
                "the sandbox's first save failed, so the changes made by its setup are unknown"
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

    async def _run(
        self, command: Sequence[str], env: Mapping[str, str], files: Mapping[str, str], runner: str
    ) -> Exit:
        """Write `files` to the home folder, then run a command in the sandbox until it exits.

        `runner` is a name for the command's parent process, by which to find it later, or "".
        """
        ended, output = await call_tool(
            self._opened.send, _RunResponse, operation="run", command=list(command), runner=runner,
            cwd=self._opened.layout.tops[0].path, env=dict(env), files=dict(files),
        )  # fmt: skip
        return Exit(ended.code, output.decode(errors="replace"))


@define
class _Started:
    claim: LockedFolder
    opening: asyncio.Task[SandboxConnection]
    program: _Program | None = None


class ToolSandbox(ABC):
    """A `Sandbox` whose states are stored in snapshots. Subclasses open and close sandboxes."""

    def __init__(self, scratch: Scratch, max_bytes: int, stateless: str | Iterable[str]) -> None:
        if max_bytes <= 0:
            raise ValueError(f"max_bytes must be positive, not {max_bytes}")
        self._scratch, self._max_bytes = scratch, max_bytes
        self._stateless = as_list(stateless)
        self._started: dict[str, _Started] = {}
        self._swept = False

    @abstractmethod
    async def _open(self, launch: Launch, folder: Path) -> SandboxConnection:
        """Create a sandbox, using `folder` as its own host folder. This is never cancelled."""

    @abstractmethod
    async def _close(self, folder: Path) -> None:
        """Destroy the sandbox, even if its `_open` failed or ran in a process that has died."""

    async def start(self, launch: Launch, state: State | None, contents: Contents) -> Program:
        """Create a sandbox with the files of `state`, and start the program in it.

        `contents` has those files' bytes. If `state` is None, the image's initial files are used.
        """
        if not self._swept:
            self._swept = True
            await self._remove_abandoned()
        claim = self._scratch.claim(launch.name)
        opening = asyncio.create_task(self._open(launch, claim.path))
        self._started[launch.name] = started = _Started(claim, opening)
        # If this were cancelled, a thread or service would still create the sandbox, and nothing
        # could remove it (P12).
        opened = await asyncio.shield(opening)
        workspace = Workspace(opened.send, opened.layout, self._max_bytes, launch.door)
        await workspace.begin(state, contents)
        started.program = _Program(opened, launch, workspace, self._stateless, new=state is None)
        if state is not None and workspace.writes_late:
            started.program.pending_state = state, contents
        return started.program

    async def save(self, name: str, contents: Contents) -> State:
        """Return the named sandbox's state, and add its changed files' bytes to `contents`."""
        return await self._program(name).save(contents)

    async def split(self, name: str, contents: Contents) -> tuple[State, State] | None:
        """Split the last saved state into the program's folders and the task's folders (P20).

        Examples are the home folder and the workspace, respectively.

        Returns:
            The program's state and the task's state. None if processes of the setup are running, or
            if a hard link joins the two.
        """
        return await self._program(name).split(contents)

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
            await self._remove(started.claim)
            # Wait last, because a provider's `exec` may not return until its container is gone.
            await asyncio.gather(*running, return_exceptions=True)

    async def forget(self, states: Sequence[State]) -> None:  # noqa: B027
        """Do nothing, because these states are deleted with their snapshots."""

    def _program(self, name: str) -> _Program:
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
        """Remove the sandboxes that dead servers left behind (P12)."""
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
