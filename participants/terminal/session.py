"""One rollout's sandbox: runs its commands, saves it, and restores it when it is gone."""

from __future__ import annotations

import asyncio
import contextlib
import secrets
from collections.abc import Sequence
from time import monotonic

import msgspec
from attrs import evolve, frozen

from quiesce.fsm.ports.daemons import to_daemon
from quiesce.fsm.ports.logs import logger
from quiesce.participants.sandbox.port import (
    START_RETRY_PAUSES_S,
    CommandSandbox,
    ExecRequest,
    ExecResult,
    IncompleteState,
    Launch,
    SandboxError,
    State,
    StateRejected,
    saves_processes,
)
from quiesce.participants.terminal.commands import (
    NOT_STARTED,
    CopyFailed,
    comparable_processes,
    execute,
    grading,
)
from quiesce.participants.terminal.harbor_tasks import verify
from quiesce.participants.terminal.saved import (
    CommandLog,
    LoggedCommand,
    SavedTerminal,
    TerminalSavePoint,
)

log = logger("quiesce.sandbox")

MAX_IDLE_S = 60.0  # the longest wait between two commands that a restore repeats
SETTLE_PAUSES_S = (0.0, 0.1, 0.4, 1.5, 3.0)  # for re-executed processes to start and end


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
        self._sandbox, self._label, self.saved = sandbox, label, saved
        self._reexecute, self._gateway_url = reexecute, gateway_url
        self._name = ""  # of the running sandbox
        self._in_flight = self._restored_by = ""
        self._idle_since_s = 0.0
        self._began_s = 0.0  # of the command in flight
        self.warns = True  # of the next save that fails
        self._saving = asyncio.Lock()
        self.has_changed = False  # since the last attempt to save

    @property
    def log(self) -> CommandLog:
        return self.saved.log

    @log.setter
    def log(self, log: CommandLog) -> None:
        self.saved = evolve(self.saved, log=log)

    def lacks_save_point(self, position: int, key: str) -> bool:
        """Return whether `run` would have to restore a state other than the save point's."""
        later = self.log.commands[position:]
        must_restore = later[0].key != key if later else not self._name
        return must_restore and self.log.saved_commands != position

    def running_s(self, key_prefix: str) -> float:
        """Return for how long the command with such a key has been running, or 0 if it is not."""
        return monotonic() - self._began_s if self._in_flight.startswith(key_prefix) else 0.0

    async def run(
        self, position: int, key: str, call: TerminalCall, idle_s: float = 0.0
    ) -> tuple[LoggedCommand, ExecResult]:
        """Run a call in the state after the first `position` commands, unless it has run there.

        Args:
            idle_s: How long the caller has waited since the previous command.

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
        try:
            await self.start()
            if self._restored_by:
                await self._wait_as_before(idle_s)
            async with self._saving:
                self._began_s = monotonic()
                self._in_flight = key
                self.has_changed = False
            result = await self._perform(call, f"{position} {key}")
            self._idle_since_s, self._in_flight = monotonic(), ""
            async with self._saving:
                stored = self.saved.store(call) if self._reexecute else ()
                command = LoggedCommand(
                    secrets.token_hex(12), key, stored, self.saved.store(result),
                    idle_s, self._idle_since_s - self._began_s, self._restored_by,
                )  # fmt: skip
        except Exception:
            await self.stop()  # the command may have had effects that the log lacks
            raise
        finally:
            self._in_flight = ""
        self.log = evolve(self.log, commands=(*self.log.commands, command))
        self.has_changed, self._restored_by = True, ""
        return command, result

    async def save(self) -> None:
        """Take a new save point if that is possible. Otherwise the previous one remains."""
        async with self._saving:
            if not (saves_processes(self._sandbox) if self._in_flight else self.has_changed):
                return
            self.has_changed = False
            try:
                await self._save()
            except Exception as error:  # noqa: BLE001  the sandbox may be user code
                self._warn(str(error))

    async def _save(self) -> None:
        count, contents, in_flight = len(self.log.commands), self.saved.contents, self._in_flight
        idle_since_s = self._idle_since_s
        idle_s = monotonic() - idle_since_s
        try:
            state = await self._sandbox.save(self._name, contents)
        except IncompleteState:
            if not self._reexecute:
                raise
            running = tuple(await self._sandbox.processes(self._name))
            self.log = evolve(self.log, processes=(count, running))
            return
        if self._idle_since_s != idle_since_s:
            return  # the command in flight has ended, perhaps before the state was taken
        point = TerminalSavePoint(count, state, idle_s, in_flight)
        saved = evolve(self.log, point=point, processes=None)
        self.saved = SavedTerminal(saved, await to_daemon(contents.compacted, saved.needed()))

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
        if self._name:
            return
        point, unsaved = self.log.point, self.log.commands[self.log.saved_commands :]
        if not all(self._reexecute and command.call for command in unsaved):
            await self._go_back(self.log.saved_commands, "later commands have no save point")
        try:
            await self._launch(point.state if point else None)
        except StateRejected as error:
            await self._go_back(0, f"its save point could not be restored ({error})")
        self._idle_since_s = monotonic() - (point.idle_s if point else 0.0)
        if unsaved:
            await self._run_again()
            self._restored_by = "reexecution"
        elif point:
            self._restored_by = "memory" if saves_processes(self._sandbox) else "files"

    async def _launch(self, state: State | None) -> None:
        """Start a sandbox. With saved work at stake, a failure of the engine is retried."""
        for pause_s in (*(START_RETRY_PAUSES_S if state else ()), None):
            self._name = f"terminal-{secrets.token_hex(8)}"
            launch = Launch(name=self._name, task=self.log.task, door=self._gateway_url)
            try:
                await self._sandbox.start(launch, state, self.saved.contents)
            except SandboxError as error:
                await self.stop()
                if pause_s is None or isinstance(error, StateRejected):
                    raise
                log.warning("%s: the sandbox did not start (%s). Retrying.", self._label, error)
                await asyncio.sleep(pause_s)
            else:
                return

    async def _run_again(self) -> None:
        """Run the commands after the save point, and compare their results and processes.

        Nothing is masked, because the model may use any process id or date that it has seen.
        """
        first = self.log.saved_commands
        for position, command in enumerate(self.log.commands[first:], first):
            await self._wait_as_before(command.idle_s)
            result = await self._perform(self.saved.load(command.call, TerminalCall))
            self._idle_since_s = monotonic()
            # A command that was killed at its time limit got an unknown part of its work done.
            if result.timed_out or result != self.saved.load(command.result, ExecResult):
                await self._go_back(first, f"command {position + 1} ended differently this time")
            count, expected = self.log.processes or (0, ())
            if count == position + 1 and not await self._processes_become(expected):
                await self._go_back(first, f"command {count} left other processes this time")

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
            if time_s > 0 and await self._sandbox.processes(self._name):
                await asyncio.sleep(min(time_s, MAX_IDLE_S))

    async def _perform(self, call: TerminalCall, name: str = "") -> ExecResult:
        place = grading(self._sandbox, self._name, self.log.task, call.clean_copy)
        if call.request is None:
            return ExecResult(0, msgspec.json.encode(await verify(place, self.log.task)))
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
            name, self._name, self._restored_by, self.has_changed = self._name, "", "", False
        try:
            if name:
                await asyncio.shield(self._sandbox.stop(name))
        except Exception as error:  # noqa: BLE001  this must not lose the result
            log.warning("%s: the sandbox %s may be left behind: %r", self._label, name, error)
