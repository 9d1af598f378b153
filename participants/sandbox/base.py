"""What our sandboxes share: the tool inside, the stand-ins for shells, and cleaning up."""

from __future__ import annotations

import asyncio
import posixpath
from abc import ABC, abstractmethod
from collections.abc import Mapping, Sequence
from pathlib import Path

from attrs import define, frozen
from msgspec import Struct

from quiesce.fsm.ports.daemons import to_daemon
from quiesce.fsm.ports.logs import logger
from quiesce.participants.sandbox.contents import Contents
from quiesce.participants.sandbox.port import Exit, Launch, Program, SandboxError, State
from quiesce.participants.sandbox.scratch import Claim, Scratch
from quiesce.participants.sandbox.workspace import Send, Top, Workspace, ask

log = logger("quiesce.sandbox")

OURS = "/.quiesce"  # in a sandbox: the scripts, the real shells, and a link to Python
# Under a name of its own, Python is not hit by an agent's `pkill python`.
INTERPRETER = "quiesce"
SCRIPTS = {
    name: Path(__file__).with_name("inside") / name for name in ("files.py", "shell.py", "tool.py")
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


def inside_path(argument: str, path: object) -> str:
    """Raises ValueError unless it names a folder in a sandbox."""
    normal = posixpath.normpath(str(path))
    if not normal.startswith("/") or not normal.strip("/"):
        raise ValueError(f"{argument}: {str(path)!r} must be an absolute path below /")
    return normal


@frozen
class Opened:
    """A sandbox whose tool answers. tops, home, baseline: as in `Workspace`."""

    send: Send
    tops: Sequence[Top]
    home: str
    baseline: str = ""
    records_commands: bool = True


class _Ended(Struct):
    code: int


class _Program:
    def __init__(self, opened: Opened, launch: Launch) -> None:
        self._opened, self.records_commands = opened, opened.records_commands
        # A program's temporary files are its own, as its home is: `put` leaves both alone.
        self._env = {"HOME": opened.home, "TMPDIR": f"{opened.home}/.tmp", **launch.env}
        door = {"QUIESCE_DOOR": launch.door}
        self.main = asyncio.create_task(self._run(launch.command, door, launch.files))
        self.main.add_done_callback(lambda task: task.cancelled() or task.exception())

    async def wait(self) -> Exit:
        await asyncio.wait([self.main])
        if self.main.cancelled():
            raise SandboxError("the sandbox was stopped")
        return self.main.result()

    async def run(self, command: Sequence[str]) -> Exit:
        return await self._run(command, {}, {})

    async def _run(
        self, command: Sequence[str], env: Mapping[str, str], files: Mapping[str, str]
    ) -> Exit:
        ended, output = await ask(
            self._opened.send, _Ended, operation="run", command=list(command),
            cwd=self._opened.tops[0].path, env={**self._env, **env}, files=dict(files),
        )  # fmt: skip
        return Exit(ended.code, output.decode(errors="replace"))


@define
class _Started:
    claim: Claim
    opening: asyncio.Task[Opened]
    workspace: Workspace | None = None
    program: _Program | None = None


class ToolSandbox(ABC):
    """A `Sandbox` whose states are files in snapshots. A subclass opens and closes sandboxes."""

    def __init__(self, scratch: Scratch, max_bytes: int) -> None:
        if max_bytes <= 0:
            raise ValueError(f"max_bytes must be positive, not {max_bytes}")
        self._scratch, self._max_bytes = scratch, max_bytes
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
        started.workspace = Workspace(
            opened.send, opened.tops, opened.home, opened.baseline, self._max_bytes
        )
        await started.workspace.begin(state, contents)
        started.program = _Program(opened, launch)
        return started.program

    async def save(self, name: str, contents: Contents) -> State:
        return await self._workspace(name).save(contents)

    async def put(self, name: str, state: State, contents: Contents) -> None:
        await self._workspace(name).put(state, contents)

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

    def _workspace(self, name: str) -> Workspace:
        started = self._started.get(name)
        if started is None or started.workspace is None:
            raise SandboxError(f"the sandbox {name} does not run")
        return started.workspace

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
