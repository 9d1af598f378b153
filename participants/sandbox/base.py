"""What our sandboxes share: the tool inside, the stand-ins for shells, and cleaning up."""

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
    State,
)
from quiesce.participants.sandbox.processes import ProcessWatch, runner_name
from quiesce.participants.sandbox.requests import Send, ask
from quiesce.participants.sandbox.scratch import Claim, Scratch
from quiesce.participants.sandbox.workspace import Layout, Workspace

log = logger("quiesce.sandbox")

OURS = "/.quiesce"  # in a sandbox: the scripts, the real shells, and a link to Python
# Under a name of its own, Python is not hit by an agent's `pkill python`.
INTERPRETER = "quiesce"
SCRIPTS = {
    name: Path(__file__).with_name("inside") / name
    for name in ("files.py", "image.py", "processes.py", "shell.py", "tool.py")
}


def stand_in(shell: str) -> str:
    """The script in place of a shell. The shells that a recorded command starts skip Python."""
    real, keeps_name = f"{OURS}/real/{shell}", shell == "bash"
    return (
        f"#!{real}{' -p' if keeps_name else ''}\n"  # -p: BASH_ENV is for the real one to read
        '[ -z "${QUIESCE_DOOR-}" ] || [ -n "${QUIESCE_COMMAND-}" ] ||\n'
        f'  exec {OURS}/{INTERPRETER} -ISB {OURS}/shell.py {real} "$0" "$@"\n'
        f"""exec {'-a "$0" ' if keeps_name else ""}{real} "$@"\n"""
    )


def as_list(given: str | Iterable[str]) -> list[str]:
    return [given] if isinstance(given, str) else list(given)


def inside_path(argument: str, path: object) -> str:
    """Raises ValueError unless it names a folder in a sandbox."""
    normal = posixpath.normpath(str(path))
    if not normal.startswith("/") or not normal.strip("/"):
        raise ValueError(f"{argument}: {str(path)!r} must be an absolute path below /")
    return normal


@frozen
class Opened:
    """A sandbox whose tool answers. relayed: counts the connections from its own network to the
    host."""

    send: Send
    layout: Layout
    relayed: Callable[[], int] = lambda: 0
    records_commands: bool = True


class _Ended(Struct):
    code: int


class _Program:
    """A started program with its files and processes. new: it was not started from a state."""

    def __init__(
        self,
        opened: Opened,
        launch: Launch,
        workspace: Workspace,
        stateless: Sequence[str],
        *,
        new: bool,
    ) -> None:
        self._opened, self.records_commands = opened, opened.records_commands
        self._workspace, home = workspace, opened.layout.home
        # A program's temporary files are its own, like the hidden files in its home folder.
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
        self.unwritten: tuple[State, Contents] | None = None  # until its setup has run again

    async def wait(self) -> Exit:
        await asyncio.wait([self.main])
        if self.main.cancelled():
            raise SandboxError("the sandbox was stopped")
        return self.main.result()

    async def run(self, command: Sequence[str]) -> Exit:
        self._changes_are_setup = False  # no restore repeats this command
        if self.unwritten:
            await self.put(*self.unwritten)
        return await self._run(command, self._env, {}, "")

    async def save(self, contents: Contents) -> State:
        if self.unwritten:
            await self.put(*self.unwritten)
        if self._in_setup:  # the first save comes with the first model call
            self._in_setup, self._setup_is_unknown = False, True
            running = await self._processes.end_setup()
            if self._changes_are_setup and not self.main.done():
                await self._workspace.end_setup(contents, running)
            self._setup_is_unknown = False
        if self._setup_is_unknown:
            raise IncompleteState("its first save failed, so what its setup did is not known")
        # Processes first: one that ends during the copy could leave half of its files out.
        expected = await self._processes.check()
        state = await self._workspace.save(contents)
        return evolve(state, value={**state.value, "processes": expected})

    async def split(self, contents: Contents) -> tuple[State, State] | None:
        if self._processes.has_services:  # they would notice their files changing
            return None
        return await to_daemon(self._workspace.split, contents)

    async def put(self, state: State, contents: Contents) -> None:
        if state.value.get("task_only"):
            await self._workspace.put_task(state, contents, await self._processes.running())
            return
        self._in_setup, self.unwritten = False, None
        running = await self._processes.restore(state.value.get("processes"))
        await self._workspace.put(state, contents, running)
        await self._processes.note_restored_files()

    async def _run(
        self, command: Sequence[str], env: Mapping[str, str], files: Mapping[str, str], runner: str
    ) -> Exit:
        ended, output = await ask(
            self._opened.send, _Ended, operation="run", command=list(command), runner=runner,
            cwd=self._opened.layout.tops[0].path, env=dict(env), files=dict(files),
        )  # fmt: skip
        return Exit(ended.code, output.decode(errors="replace"))


@define
class _Started:
    claim: Claim
    opening: asyncio.Task[Opened]
    program: _Program | None = None


class ToolSandbox(ABC):
    """A `Sandbox` whose states are files in snapshots. A subclass opens and closes sandboxes."""

    def __init__(self, scratch: Scratch, max_bytes: int, stateless: str | Iterable[str]) -> None:
        if max_bytes <= 0:
            raise ValueError(f"max_bytes must be positive, not {max_bytes}")
        self._scratch, self._max_bytes = scratch, max_bytes
        self._stateless = as_list(stateless)
        self._started: dict[str, _Started] = {}
        self._swept = False

    @abstractmethod
    async def _open(self, launch: Launch, folder: Path) -> Opened:
        """folder: on the host, for this sandbox alone. Never cancelled."""

    @abstractmethod
    async def _close(self, folder: Path) -> None:
        """Also after an `_open` that failed, or that a dead process made."""

    async def start(self, launch: Launch, state: State | None, contents: Contents) -> Program:
        if not self._swept:
            self._swept = True
            await self._sweep()
        claim = self._scratch.claim(launch.name)
        opening = asyncio.create_task(self._open(launch, claim.path))
        self._started[launch.name] = started = _Started(claim, opening)
        # P12: a thread or a service would go on making what nobody could then remove.
        opened = await asyncio.shield(opening)
        workspace = Workspace(opened.send, opened.layout, self._max_bytes, launch.door)
        await workspace.begin(state, contents)
        started.program = _Program(opened, launch, workspace, self._stateless, new=state is None)
        if state is not None and workspace.writes_late:
            started.program.unwritten = state, contents
        return started.program

    async def save(self, name: str, contents: Contents) -> State:
        return await self._program(name).save(contents)

    async def split(self, name: str, contents: Contents) -> tuple[State, State] | None:
        """Divide the last saved state into the program's folders and the task's (P20)."""
        return await self._program(name).split(contents)

    async def put(self, name: str, state: State, contents: Contents) -> None:
        await self._program(name).put(state, contents)

    async def stop(self, name: str) -> None:
        if (started := self._started.pop(name, None)) is not None:
            await asyncio.gather(started.opening, return_exceptions=True)
            running = [started.program.main] if started.program else []
            for task in running:
                task.cancel()
            await self._remove(started.claim)
            # Only now: a provider's `exec` may not give way before its container is gone.
            await asyncio.gather(*running, return_exceptions=True)

    async def forget(self, states: Sequence[State]) -> None:  # noqa: B027
        """Nothing to do: these states go with their snapshots."""

    def _program(self, name: str) -> _Program:
        started = self._started.get(name)
        if started is None or started.program is None:
            raise SandboxError(f"the sandbox {name} does not run")
        return started.program

    async def _remove(self, claim: Claim) -> None:
        try:
            await self._close(claim.path)
            await to_daemon(claim.remove)
        finally:
            claim.release()

    async def _sweep(self) -> None:
        """P12: what dead servers left."""
        for claim in self._scratch.abandoned():
            try:
                await self._remove(claim)
            except Exception as error:  # noqa: BLE001  a provider is somebody's code
                log.warning("cannot remove %s, which a dead server left: %r", claim.path, error)
            else:
                log.info("removed the sandbox %s, which a dead server left", claim.path.name)
