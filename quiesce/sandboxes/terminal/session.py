"""One rollout's sandbox: runs its commands, saves it, and restores it when it is gone."""

from __future__ import annotations

import asyncio
import contextlib
import secrets
from collections.abc import Sequence
from functools import partial
from time import monotonic

import msgspec
from attrs import evolve, frozen

from quiesce.fsm.running.machine import Machine
from quiesce.fsm.tables import sandbox as table
from quiesce.sandboxes.backends.failures import (
    DEATHS,
    MAX_IDLE_S,
    RegistryUnavailable,
    SandboxCrashed,
    UnusableImage,
    saved_state,
    start_sandbox,
    stop_sandbox,
)
from quiesce.sandboxes.backends.port import (
    START_RETRY_PAUSES_S,
    CommandSandbox,
    ExecRequest,
    ExecResult,
    IncompleteState,
    Launch,
    SandboxError,
    State,
    StateRejected,
    sandbox_of,
    saves_processes,
)
from quiesce.sandboxes.terminal.commands import (
    NOT_STARTED,
    CopyFailed,
    comparable_processes,
    execute,
    grading,
    is_for_shell,
    without_shell,
)
from quiesce.sandboxes.terminal.harbor_verifier import verify
from quiesce.sandboxes.terminal.saved import (
    Chunks,
    CommandLog,
    LoggedCommand,
    SavedShell,
    SavedTerminal,
    TerminalSavePoint,
)
from quiesce.sandboxes.terminal.shell_state import ShellStuck, restore_shell, save_shell
from quiesce.util.daemons import to_daemon
from quiesce.util.logs import logger
from quiesce.util.shielding import shield

log = logger("quiesce.sandbox")

SETTLE_PAUSES_S = (0.0, 0.1, 0.4, 1.5, 3.0)  # for re-executed processes to start and end
_FINAL_START_ERRORS = (StateRejected, UnusableImage, RegistryUnavailable)


@frozen
class TerminalCall:
    """A command, or the verifier of a Harbor task if `request` is None."""

    request: ExecRequest | None
    clean_copy: tuple[str, ...] = ()


class CommandsLost(Exception):
    """The last commands' effects cannot be restored. The session's log now ends before them."""


class TerminalSession:
    """A sandbox that starts on demand, in the state that its log describes.

    Calls to `run` must not overlap. `save` may be called at any time.

    Args:
        label: Names the rollout in log messages.
        reexecute: Whether a restore runs the commands after the save point again.
        gateway_url: The URL of a gateway that the sandbox may reach.
    """

    def __init__(
        self,
        sandbox: CommandSandbox,
        label: str,
        saved: SavedTerminal,
        *,
        reexecute: bool = False,
        gateway_url: str = "",
    ) -> None:
        self._sandboxes = sandbox
        self._sandbox = sandbox  # Each start chooses the one for the log's task.
        self._label = label
        self.saved = saved
        self._reexecute, self._gateway_url = reexecute, gateway_url
        self._lifecycle = Machine(table.SANDBOX)
        self._name = ""  # of the newest sandbox
        self._key = ""  # of the newest call
        self._restored_by = ""  # for the log entry of the first command after a restore
        self._shell_user: str | None = None
        self._death = SandboxError()  # what the state `crashed` reports
        # By command id. Snapshots have these calls only with `reexecute`.
        self._unsaved_calls: dict[str, Chunks] = {}
        self._idle_since_s = 0.0
        self._began_s = 0.0  # of the command in flight
        self.warns = True  # of the next save that fails
        self._saving = asyncio.Lock()

    @property
    def has_changed(self) -> bool:
        """Whether a command has ended since the last attempt to save."""
        return self._lifecycle.state == table.CHANGED

    @property
    def log(self) -> CommandLog:
        return self.saved.log

    @log.setter
    def log(self, log: CommandLog) -> None:
        self.saved = evolve(self.saved, log=log)

    def lacks_save_point(self, position: int, key: str) -> bool:
        """Return whether `run` would have to restore a state other than the save point's."""
        later = self.log.commands[position:]
        must_restore = later[0].key != key if later else self._lifecycle.state not in table.LIVE
        return must_restore and self.log.saved_commands != position

    def running_s(self, key_prefix: str) -> float:
        """Return for how long the command with such a key has been running, or 0 if it is not."""
        is_running = self._lifecycle.state == table.RUNNING and self._key.startswith(key_prefix)
        return monotonic() - self._began_s if is_running else 0.0

    async def run_or_restore(
        self, position: int, key: str, call: TerminalCall, idle_s: float = 0.0
    ) -> tuple[LoggedCommand, ExecResult]:
        """Like `run`, but if the sandbox dies, repeat its unsaved commands in a new one.

        Raises:
            SandboxCrashed: They destroyed the new sandbox too.
        """
        if self._lifecycle.state == table.CRASHED and self._key == key:
            raise SandboxCrashed(self._death)
        try:
            return await self.run(position, key, call, idle_s)
        except DEATHS as death:
            log.warning("The sandbox of %s died, and is restored: %s", self._label, death)
        try:
            return await self.run(position, key, call, idle_s, has_died=True)
        except DEATHS as death:
            self._death = death
            self._lifecycle.fire(table.CRASH)
            raise SandboxCrashed(death) from None

    async def run(
        self,
        position: int,
        key: str,
        call: TerminalCall,
        idle_s: float = 0.0,
        *,
        has_died: bool = False,
    ) -> tuple[LoggedCommand, ExecResult]:
        """Run a call in the state after the first `position` commands, unless it has run there.

        Args:
            idle_s: How long the caller has waited since the previous command.
            has_died: Whether to run all commands even if their results cannot be kept, to see
                whether they destroy the sandbox again.

        Raises:
            CommandsLost: That state cannot be restored.
            SandboxError: The sandbox failed. The next call starts another.
        """
        commands, point = self.log.commands, self.log.point
        if position < len(commands):
            if commands[position].key == key:
                return commands[position], self.saved.load(commands[position].result, ExecResult)
            await self.stop()
            self.log = self.log.truncated(position)
        if point and point.commands == position and point.in_flight not in ("", key):
            await self._go_back(0, "another command was running at its save point")
        self._key = key
        try:
            why_lost = await self._start(has_died=has_died)
            if self._restored_by:
                await self._wait_as_before(idle_s)
            async with self._saving:
                self._began_s = monotonic()
                self._lifecycle.fire(table.BEGIN)
            try:
                result = await self._perform(call, f"{position} {key}")
            finally:
                self._lifecycle.fire(table.END)
            self._idle_since_s = monotonic()
            if why_lost:
                await self._go_back(self.log.saved_commands, why_lost)
            async with self._saving:
                chunks = self.saved.store(call)
                stored = chunks if self._reexecute else ()
                command = LoggedCommand(
                    secrets.token_hex(12), key, stored, self.saved.store(result),
                    idle_s, self._idle_since_s - self._began_s, self._restored_by,
                )  # fmt: skip
        except Exception:
            await self.stop()  # the command may have had effects that the log lacks
            raise
        self.log = evolve(self.log, commands=(*self.log.commands, command))
        self._unsaved_calls[command.id] = chunks
        self._restored_by = ""
        self._lifecycle.fire(table.RECORD)
        return command, result

    async def save(self, *, is_last_try: bool = True) -> None:
        """Take a new save point if that is possible. Otherwise the previous one remains.

        Args:
            is_last_try: Whether a failure is reported, and ends the tries until the next command.
        """
        async with self._saving:
            is_running = self._lifecycle.state == table.RUNNING
            if not (saves_processes(self._sandbox) if is_running else self.has_changed):
                return
            self._lifecycle.fire(table.SAVE)
            is_stuck = False
            try:
                await self._save()
            except Exception as error:  # noqa: BLE001  the sandbox may be user code
                is_stuck = isinstance(error, ShellStuck)
                if is_last_try or is_stuck:
                    self._warn(str(error))
            if not is_last_try and self.log.saved_commands < len(self.log.commands):
                self._lifecycle.fire(table.DEFER)
        if is_stuck:
            await self.stop()  # The shell's late response would pass for that of the next command.

    async def _save(self) -> None:
        count = len(self.log.commands)
        contents = self.saved.contents
        in_flight = self._key if self._lifecycle.state == table.RUNNING else ""
        idle_since_s = self._idle_since_s
        idle_s = monotonic() - idle_since_s
        try:
            state, shell = await self._take_state()
        except IncompleteState:
            if not self._reexecute:
                raise
            running = tuple(await self._sandbox.processes(self._name))
            self.log = evolve(self.log, processes=(count, running))
            return
        if self._idle_since_s != idle_since_s:
            return  # the command in flight has ended, perhaps before the state was taken
        point = TerminalSavePoint(count, state, idle_s, in_flight, shell)
        saved = evolve(self.log, point=point, processes=None)
        self.saved = SavedTerminal(saved, await to_daemon(contents.compacted, saved.needed()))
        self._unsaved_calls.clear()

    async def _take_state(self) -> tuple[State, SavedShell | None]:
        """Return the sandbox's state, and the shell if that lacks it. Raises IncompleteState."""
        try:
            return await saved_state(self._sandbox.save(self._name, self.saved.contents)), None
        except IncompleteState:
            running = await self._sandbox.processes(self._name)
            others = without_shell(running)
            if saves_processes(self._sandbox) or len(others) == len(running):
                raise
        if others:
            raise IncompleteState(f"a restore would lose the running process {others[0][:80]!r}")
        run = partial(self._sandbox.exec, self._name)
        shell = await save_shell(run, self._shell_user, self.saved)
        return await saved_state(self._sandbox.save_files(self._name, self.saved.contents)), shell

    def _warn(self, why: str) -> None:
        if self.warns:
            self.warns = False
            log.warning(
                "%s: the sandbox cannot be saved now, so a restore would begin after its first %d "
                "commands: %s", self._label, self.log.saved_commands, why,
            )  # fmt: skip

    async def start(self) -> None:
        """Start the sandbox in the state after the logged commands, unless it is running.

        Raises CommandsLost or SandboxError.
        """
        await self._start(has_died=False)

    async def _start(self, *, has_died: bool) -> str | None:
        """Start the sandbox. After a death, return why commands are lost, instead of raising."""
        if self._lifecycle.state in table.LIVE:
            return None
        await self.stop()  # A start may have been cancelled.
        point, unsaved = self.log.point, self.log.commands[self.log.saved_commands :]
        why_lost = None
        if not self._can_reexecute(unsaved):
            why_lost = "later commands have no save point"
            if not has_died:
                await self._go_back(self.log.saved_commands, why_lost)
        try:
            await self._launch(point.state if point else None)
            if point and point.shell:
                self._shell_user = point.shell.user
                run = partial(self._sandbox.exec, self._name)
                await restore_shell(run, point.shell, self.saved, with_next_pid=bool(unsaved))
        except StateRejected as error:
            if point and point.shell and self._can_reexecute(self.log.commands):
                await self.stop()
                self.log = evolve(self.log, point=None)
                return await self._start(has_died=has_died)
            await self._go_back(0, f"its save point could not be restored ({error})")
        self._idle_since_s = monotonic() - (point.idle_s if point else 0.0)
        for position in range(self.log.saved_commands, len(self.log.commands)):
            difference = await self._run_again(position)
            if difference and not has_died:
                await self._go_back(self.log.saved_commands, difference)
            why_lost = why_lost or difference
        if unsaved:
            self._restored_by = "reexecution"
        elif point:
            self._restored_by = "memory" if saves_processes(self._sandbox) else "files"
        self._lifecycle.fire(table.READY)
        return why_lost

    def _can_reexecute(self, commands: Sequence[LoggedCommand]) -> bool:
        return all(self._reexecute and command.call for command in commands)

    async def _launch(self, state: State | None) -> None:
        """Start a sandbox. With saved work at stake, a failure of the engine is retried."""
        self._sandbox = sandbox_of(self._sandboxes, self.log.task)
        for pause_s in (*(START_RETRY_PAUSES_S if state else ()), None):
            self._name = f"terminal-{secrets.token_hex(8)}"
            self._lifecycle.fire(table.START)
            launch = Launch(name=self._name, task=self.log.task, door=self._gateway_url)
            try:
                await start_sandbox(self._sandbox, launch, state, self.saved.contents)
            except SandboxError as error:
                await self.stop()
                if pause_s is None and isinstance(error, DEATHS):  # No command has run yet.
                    raise SandboxError(str(error)) from error
                if pause_s is None or isinstance(error, _FINAL_START_ERRORS):
                    raise
                log.warning("%s: the sandbox did not start (%s). Retrying.", self._label, error)
                await asyncio.sleep(pause_s)
            else:
                return

    async def _run_again(self, position: int) -> str | None:
        """Run a logged command, and say how its result or its processes differ, if they do.

        Nothing is masked, because the model may use any process id or date that it has seen.
        """
        command = self.log.commands[position]
        call = self.saved.load(command.call or self._unsaved_calls[command.id], TerminalCall)
        await self._wait_as_before(command.idle_s)
        result = await self._perform(call)
        self._idle_since_s = monotonic()
        # A command that was killed at its time limit got an unknown part of its work done.
        if result.timed_out or result != self.saved.load(command.result, ExecResult):
            return f"command {position + 1} ended differently this time"
        count, expected = self.log.processes or (0, ())
        if count == position + 1 and not await self._processes_become(expected):
            return f"command {count} left other processes this time"
        return None

    async def _processes_become(self, expected: Sequence[str]) -> bool:
        """Return whether the sandbox has exactly these processes within a few seconds."""
        for pause_s in SETTLE_PAUSES_S:
            await asyncio.sleep(pause_s)
            running = await self._sandbox.processes(self._name)
            if comparable_processes(running) == comparable_processes(expected):
                return True
        return False

    async def _wait_as_before(self, idle_s: float) -> None:
        """Give background processes the time that they had, which the agent's replay skips."""
        await self.let_processes_run(self._idle_since_s + idle_s - monotonic())

    async def let_processes_run(self, time_s: float) -> None:
        """Wait for this time, or at most MAX_IDLE_S, if the sandbox has a live process."""
        with contextlib.suppress(SandboxError):  # the next command reports it
            if time_s > 0 and without_shell(await self._sandbox.processes(self._name)):
                await asyncio.sleep(min(time_s, MAX_IDLE_S))

    async def _perform(self, call: TerminalCall, name: str = "") -> ExecResult:
        if call.request is None:
            verified = await verify(self._sandbox, self._name, self.log.task, call.clean_copy)
            return ExecResult(0, msgspec.json.encode(verified))
        if is_for_shell(call.request):
            self._shell_user = call.request.user
        place = grading(self._sandbox, self._name, self.log.task, call.clean_copy)
        try:
            async with place as run:
                return await execute(run, evolve(call.request, id=name))
        except CopyFailed as error:  # the agent may have caused it, so it is no outage
            return ExecResult(NOT_STARTED, stderr=str(error).encode())

    async def _go_back(self, count: int, why: str) -> None:
        """Drop all but the first `count` commands, and raise CommandsLost."""
        await self.stop()
        self.log = self.log.truncated(count) if count else CommandLog(self.log.task)
        raise CommandsLost(why)

    async def stop(self) -> None:
        """Remove the sandbox. The log remains."""
        async with self._saving:
            if self._lifecycle.state in (table.STOPPED, table.CRASHED):
                return
            self._lifecycle.fire(table.STOP)
            self._restored_by = ""
            name = self._name
        await shield(stop_sandbox(self._sandbox, name))
