"""The server that runs the sandboxes of agent loops, and saves them.

Only a job has one. It appends a save point to the job's row log after each command (F14.11).
"""

from __future__ import annotations

import asyncio
import base64
import json
import os
from collections.abc import Coroutine, Iterable, Iterator, Mapping
from pathlib import Path
from typing import Any

import msgspec
from attrs import define, evolve, field, frozen
from starlette.requests import Request
from starlette.responses import Response

from quiesce.fsm.ports.outcome import Refused
from quiesce.fsm.ports.store import Fence
from quiesce.participants.data_plane.log_lines import JOURNAL, json_line
from quiesce.participants.data_plane.log_sink import LogSink
from quiesce.participants.gym.protocol import branching, ends, forecast, recovery, wire, work
from quiesce.participants.gym.protocol.log_keys import session_key
from quiesce.participants.gym.protocol.wire import TERMINAL
from quiesce.participants.gym.saved.chunked_records import Read
from quiesce.sandboxes.backends.archive import StateArchive
from quiesce.sandboxes.backends.failures import HostUnusable, SandboxCrashed, UnusableImage
from quiesce.sandboxes.backends.port import (
    CommandSandbox,
    ExecResult,
    State,
    saves_processes,
)
from quiesce.sandboxes.backends.save_point_log import PackReader, SavePointLog, tag_for
from quiesce.sandboxes.backends.state_gc import StateCollector
from quiesce.sandboxes.terminal.client import (
    ERROR_KIND,
    IDLE_MS,
    LIMIT_MS,
    CommandResult,
    TerminalRequest,
    TerminalResponse,
)
from quiesce.sandboxes.terminal.saved import (
    CommandLog,
    LoggedCommand,
    SavedTerminal,
)
from quiesce.sandboxes.terminal.session import CommandsLost, TerminalSession, log
from quiesce.servers.hold.gate import ServerGate
from quiesce.servers.hold.part import Part, PartExport
from quiesce.servers.hold.recovery_cache import RecoveryCache
from quiesce.servers.hold.routes import ControlPlane, Route, inventory_route
from quiesce.servers.hold.settings import ServerSettings
from quiesce.servers.http import asgi, limits
from quiesce.servers.http.asgi import CallingRun
from quiesce.util.daemons import to_daemon
from quiesce.util.reply import body_digest
from quiesce.util.shielding import shield

FORK_ADVICE = "Forks need forkable=True, and with live processes also gVisor or reexecute=True"
TEXT_BYTES = 1 << 20
SAVE_DELAY_S = 0.02  # A command that follows within this time does not wait for a save point.
RETRY_SAVE_S = 0.5


@frozen
class _LoggedLine:
    """A save point. Its packs say which files it needs, so `contents` is only their number."""

    rollout_id: str
    log: CommandLog
    contents: int


@define(eq=False)
class _OpenTerminal:
    """A rollout's session, with the newest run that has used it.

    Attributes:
        lock: Held during a call, and during a save.
        calls: The tasks of the calls in flight.
        is_due: A snapshot found it busy, so it is saved as soon as its command ends.
        is_verified: Its last call was the verifier's, after which the rollout needs no sandbox.
        points: Writes its save points to the job's row log.
        logged: What it has last given to `points`.
        timer: Starts the next save for the row log.
    """

    session: TerminalSession
    caller: CallingRun
    lock: asyncio.Lock = field(factory=asyncio.Lock)
    calls: set[asyncio.Task[Response]] = field(factory=set)
    saving: asyncio.Task[None] | None = None
    is_due: bool = False
    is_verified: bool = False
    was_recovered: bool = False
    points: SavePointLog | None = None
    logged: CommandLog | None = None
    timer: asyncio.TimerHandle | None = None


@frozen(kw_only=True, repr=False)
class TerminalSettings(ServerSettings):
    """The settings of a terminal server.

    Attributes:
        reexecute: As for `TerminalAgent`.
        archive: A folder in which to retain the state after every command, for forks.
        log: The job's row log.
    """

    sandbox: CommandSandbox
    reexecute: bool = False
    archive: Path | None = None
    log: LogSink | None = None


class TerminalServer(Part[SavedTerminal]):
    """Gives each rollout a sandbox. Its attribute `app` is the ASGI app.

    It declares itself stateless, because each request names the state that it needs. So a save
    never waits for a command, and the logged commands may be ahead of the loop's journal.
    """

    kind: wire.Kind = "resource"

    def __init__(self, settings: TerminalSettings) -> None:
        self.name = settings.name
        self._sandbox = settings.sandbox
        self._reexecute = settings.reexecute
        self._archive = None if settings.archive is None else StateArchive(settings.archive)
        self._log = settings.log
        self._packs = PackReader()
        self._open: dict[str, _OpenTerminal] = {}
        self._staged, self._incarnation = {}, 0
        self._tasks = set[asyncio.Task[Any]]()
        self._save_slots = asyncio.Semaphore(os.cpu_count() or 1)
        self._saved_for: Fence | None = None  # the last snapshot that got new save points
        self.gate = ServerGate(self, settings)
        self._recalled = RecoveryCache[SavedTerminal](self.gate, self._on_recall)
        self._collector = StateCollector(
            self._sandbox, Path(settings.root), TERMINAL, None, self._states, row_log=settings.log
        )
        routes = {
            wire.RETIRE: Route(wire.Retire, self._retire, limits.LISTS_BYTES),
            recovery.RECALL: self._recalled.route,
            recovery.LOGGED: Route(recovery.Logged, self._load_logged, limits.STATE_BYTES),
            recovery.INVENTORY: inventory_route(self._inventory),
        }
        self.app = ControlPlane(self._serve, self.gate, self._capabilities, settings.token, routes)

    def _capabilities(self) -> wire.Capabilities:
        return self.gate.capabilities("stateless", "per_session")

    def _spawn[T](self, work: Coroutine[Any, Any, T]) -> asyncio.Task[T]:
        """Start a task that `aclose` waits for."""
        self._tasks.add(task := asyncio.create_task(work))
        task.add_done_callback(self._tasks.discard)
        return task

    async def aclose(self) -> None:
        """Remove every sandbox."""
        for name in list(self._open):
            self._close(name)
        while self._tasks:
            await asyncio.wait(self._tasks)
        await self._collector.aclose()

    # -- calls ---------------------------------------------------------------------------------

    async def _serve(self, scope: Any, receive: Any, send: Any) -> None:
        if scope["type"] != "http":
            await asgi.serve_non_http(scope, receive, send, self.aclose)
            return
        if scope["path"] == work.ROUTE:
            await self._report_work(Request(scope).headers)(scope, receive, send)
            return
        response = await asgi.handle_errors(self._accept(Request(scope, receive)))
        if response.status_code not in (200, 422):
            response.headers[ends.HEADER] = ends.SANDBOX  # even if the agent catches the error
        await response(scope, receive, send)

    def _report_work(self, headers: Mapping[str, str]) -> Response:
        """Report a command's time so far, without starting, saving or restoring a sandbox."""
        terminal = self._open.get(headers.get(wire.ROLLOUT, ""))
        took_s = terminal.session.running_s(f"{headers.get(work.HEADER)} ") if terminal else 0.0
        return Response(status_code=204, headers={work.HEADER: work.encode(took_s, took_s)})

    async def _accept(self, request: Request) -> Response:
        """Run a call in a task of its own, so that a lost connection does not interrupt it."""
        caller = asgi.parse_caller(request.headers)
        body = await asgi.read_body(request, limits.CALL_BYTES)
        terminal = self._terminal_of(caller)
        terminal.calls.add(call := self._spawn(self._respond(terminal, request.headers, body)))
        call.add_done_callback(terminal.calls.discard)
        await asyncio.wait([call])
        if call.cancelled():
            raise Refused(wire.STALE_ATTEMPT, f"The sandbox of {caller.rollout_id} was removed.")
        return call.result()

    def _terminal_of(self, caller: CallingRun) -> _OpenTerminal:
        """Return the caller's terminal, or a new one. Raises Refused if its run is superseded."""
        name = caller.rollout_id
        last = self._open[name].caller if name in self._open else caller
        if caller.run.incarnation < self._incarnation or caller.is_stale(last.run, last.lineage):
            raise Refused(wire.STALE_ATTEMPT, f"A newer run has replaced this run of {name}.")
        if caller.has_newer_history(last.run, last.lineage):
            self._close(name)
        if name not in self._open:
            self._add(caller, SavedTerminal())
        self._open[name].caller = caller
        return self._open[name]

    def _add(self, caller: CallingRun, saved: SavedTerminal) -> None:
        name = caller.rollout_id
        session = TerminalSession(self._sandbox, name, saved, reexecute=self._reexecute)
        self._open[name] = _OpenTerminal(session, caller)

    async def _respond(
        self, terminal: _OpenTerminal, headers: Mapping[str, str], body: bytes
    ) -> Response:
        name, key = terminal.caller.rollout_id, f"{headers.get(wire.REQUEST)} {body_digest(body)}"
        async with terminal.lock:
            try:
                request = msgspec.json.decode(body, type=TerminalRequest)
                await self._find_state(terminal, request, key)
                command, result = await _run(terminal, request, key, headers)
            except CommandsLost as lost:
                if self._may_be_recalled(terminal) and branching.FORK not in headers:
                    return _go_back(name, _request_id(key)[1], "its server has restarted")
                retained = terminal.session.log
                log.warning(
                    "%s goes back to its terminal command %d, because %s.",
                    name,
                    len(retained.commands) + 1,
                    lost,
                )
                why = f"{lost}. {FORK_ADVICE}" if branching.FORK in headers else str(lost)
                return _go_back(name, _last_request_id(retained)[1], why)
            except (SandboxCrashed, UnusableImage) as error:
                kind = ends.CRASH if isinstance(error, SandboxCrashed) else ends.TASK_ERROR
                return Response(str(error), 422, {ERROR_KIND: kind})
            except HostUnusable as error:
                return asgi.error_response(Refused(wire.NEEDS_REPAIR, str(error)))
            except ValueError as error:
                return Response(str(error), 422)
            except Exception as error:  # noqa: BLE001  the sandbox may be user code
                return Response(f"{type(error).__name__}: {error}", 503)
            terminal.is_verified = request.call.request is None
            if request.call.request and (terminal.is_due or self._archive):
                terminal.saving = self._spawn(self._save(terminal))
            elif request.call.request and self._log and not saves_processes(self._sandbox):
                # Memory is too large to save after each command, so that waits for a snapshot.
                self._save_after(terminal, SAVE_DELAY_S)
        return _response(command, result, binary=request.binary)

    def _may_be_recalled(self, terminal: _OpenTerminal) -> bool:
        """Return True once for an unknown rollout, which is recovered before it goes back.

        A recovery makes the trainer send a restarted server its logged terminals (L3).
        """
        is_first, terminal.was_recovered = not terminal.was_recovered, True
        return is_first and not terminal.session.log.task

    async def _find_state(
        self, terminal: _OpenTerminal, request: TerminalRequest, key: str
    ) -> None:
        """Give the session a log that has the request's previous command, or raise CommandsLost."""
        session = terminal.session
        # An unused copy is dropped too, or it would bring back commands that are lost later.
        recalled = self._recalled.by_rollout.pop(terminal.caller.rollout_id, session.saved)
        if not session.log.commands:
            session.saved = recalled
        if request.task is not None:
            session.log = evolve(session.log, task=request.task)
        is_known = request.after in (done.id for done in session.log.commands)
        if not request.position or (
            is_known and not session.lacks_save_point(request.position, key)
        ):
            return
        await session.stop()
        if self._archive and request.after.isalnum():
            for other in set(self._open.values()) - {terminal}:  # a fork's parent may be saving
                if other.saving and _last_id(other.session.log) == request.after:
                    await shield(other.saving)
            if saved := await to_daemon(SavedTerminal.read, self._archive, request.after):
                session.saved = saved
                return
        if is_known:
            return
        if request.position <= len(session.log.commands):  # the log is of another history
            session.saved = SavedTerminal()
        raise CommandsLost("the state of its sandbox at the requested command was not retained")

    # -- saves ---------------------------------------------------------------------------------

    async def sync_log(self, message: recovery.SyncLog) -> wire.Report:
        """Save the sandboxes that have changed, while their rollouts wait for the model."""
        if not self.gate.has_private_root:  # It would not see which states snapshots still name.
            self._collector.sweep_soon(message.states)
        terminals = list(self._open.values())
        if terminals and self._saved_for != message.fence:
            self._saved_for = message.fence
            saves = [self._spawn(self._save_if_idle(terminal)) for terminal in terminals]
            await asyncio.wait(saves, timeout=message.timeout_s / 2)
        for terminal in terminals:
            if terminal.points is not None:
                await terminal.points.until_written()
        return self._forecast(it.session.saved for it in terminals if not it.is_verified)

    async def _save_if_idle(self, terminal: _OpenTerminal) -> None:
        async with self._save_slots:
            if terminal.calls:
                terminal.is_due = True
            else:
                await self._save(terminal)

    def _save_after(self, terminal: _OpenTerminal, delay_s: float) -> None:
        """Take a save point for the log after this time, unless another command has begun."""

        async def save() -> None:
            async with self._save_slots:
                if terminal.calls:
                    return
                await self._save(terminal, is_last_try=False)
            if terminal.session.has_changed and terminal.timer is timer:
                self._save_after(terminal, max(RETRY_SAVE_S, 2 * delay_s))  # A process may end.

        if terminal.timer is not None:
            terminal.timer.cancel()
        timer = asyncio.get_running_loop().call_later(delay_s, lambda: self._spawn(save()))
        terminal.timer = timer

    async def _save(self, terminal: _OpenTerminal, *, is_last_try: bool = True) -> None:
        session = terminal.session
        async with terminal.lock:
            terminal.is_due = False
            if not session.has_changed:
                return
            await session.save(is_last_try=is_last_try)
            self._write_to_log(terminal)
            try:
                if self._archive:
                    await to_daemon(session.saved.write, self._archive, _last_id(session.log))
                elif session.log.point:
                    self._collector.note(session.log.point.state)
            except OSError as error:
                log.warning(
                    "Could not retain a save point of the sandbox of %s: %s",
                    terminal.caller.rollout_id,
                    error,
                )

    def _write_to_log(self, terminal: _OpenTerminal) -> None:
        saved = terminal.session.saved
        if self._log is None or saved.log == terminal.logged:
            return
        terminal.logged = saved.log
        name = terminal.caller.rollout_id
        key = session_key(name, terminal.caller.lineage, TERMINAL)
        needed = saved.log.needed()

        def encode(packs: list[str]) -> list[bytes]:
            line = _LoggedLine(name, saved.log.with_files(frozenset()), len(needed))
            tag = tag_for([saved.log.point.state] if saved.log.point else [])
            return [json_line(JOURNAL, key, msgspec.json.encode(line), packs, tag)]

        terminal.points = terminal.points or SavePointLog(self._log, name, key)
        terminal.points.write_soon(saved.contents, needed, encode)

    def _states(self) -> Iterator[State]:
        """Yield the sandbox states that may still go into the log."""
        live = {name: terminal.session.saved for name, terminal in self._open.items()}
        for group in (live, self._staged, self._recalled.by_rollout):
            yield from (saved.log.point.state for saved in group.values() if saved.log.point)

    def begin(self) -> None:
        """Do nothing, because a hold changes nothing here."""

    def freeze(self) -> None:
        """Do nothing, because commands continue during a pause."""

    def give_up(self) -> None:
        """Do nothing, because a save waits for nothing here."""

    def blockers(self) -> list[str]:
        return []

    def before_ahead(self, _: wire.Control) -> Iterator[None]:
        return iter(())

    def ahead(self, _: wire.Control) -> PartExport:
        """Return no records, because the log has them."""
        return PartExport({}, wire.Report(""))

    def _forecast(self, terminals: Iterable[SavedTerminal]) -> wire.Report:
        """Count those with commands after their save point (W80)."""
        count = sum(len(saved.log.commands) > saved.log.saved_commands for saved in terminals)
        outcome = forecast.RUN_AGAIN if self._reexecute else forecast.GO_BACK
        why = "has run terminal commands after its sandbox's last save point"
        counts = {f"{outcome}/{forecast.TERMINAL}/{why}": count} if count else {}
        return wire.Report("", counts=counts)

    def export(self, commit: wire.Commit) -> PartExport:
        return self.ahead(commit)

    # -- restores and clean-up -----------------------------------------------------------------

    def check(self, _: Read) -> tuple[dict[str, SavedTerminal], wire.Report]:
        return {}, wire.Report("")

    def activate(self, incarnation: int) -> None:
        for name in list(self._open):
            self._close(name)
        self._incarnation = incarnation
        for name, saved in self._staged.items():
            lineage = _last_request_id(saved.log)[0]
            self._add(CallingRun(name, wire.RunId(incarnation, 0), lineage), saved)
        self._staged = {}
        self._recalled.clear()

    async def _load_logged(self, message: recovery.Logged) -> wire.Report:
        """Stage the terminals from a job's log, or cache them for the recall that follows."""
        try:
            logged = await self._read_logged(message.lines)
        except (TypeError, ValueError) as problem:
            raise Refused(wire.BAD_REQUEST, f"A logged terminal is invalid: {problem}") from None
        if message.ends_restore:
            self._staged |= logged
        else:
            self._recalled.add(logged)
        return self.gate.status()

    async def _read_logged(self, lines: str) -> dict[str, SavedTerminal]:
        """Return the terminals that these lines of the row log complete, by rollout."""
        terminals = {}
        for record in map(json.loads, lines.split("\n")):
            if "pack" in record:
                await self._packs.add(record)
                continue
            line = msgspec.convert(record, _LoggedLine)
            if (files := self._packs.take(line.rollout_id, line.contents)) is not None:
                digests, contents = files
                terminals[line.rollout_id] = SavedTerminal(line.log.with_files(digests), contents)
        return terminals

    def _on_recall(self, message: recovery.Recall) -> None:
        for name in list(self._open) if message.forget else ():
            self._close(name)

    def live_runs(self) -> int:
        return len(self._open)

    async def _inventory(self, incarnation: int) -> list[str]:
        callers = (terminal.caller for terminal in self._open.values())
        return [caller.rollout_id for caller in callers if caller.run.incarnation <= incarnation]

    async def _retire(self, message: wire.Retire) -> wire.Report:
        await self.gate.until_open()
        for name in set(message.rollouts).intersection(await self._inventory(message.incarnation)):
            self._close(name)
        return self.gate.status()

    def _close(self, name: str) -> None:
        """Forget a rollout, and remove its sandbox in the background."""

        async def stop() -> None:
            async with terminal.lock:
                await terminal.session.stop()

        terminal = self._open.pop(name)
        if terminal.timer is not None:
            terminal.timer.cancel()
        for call in terminal.calls:
            call.cancel()
        self._spawn(stop())


async def _run(
    terminal: _OpenTerminal, request: TerminalRequest, key: str, headers: Mapping[str, str]
) -> tuple[LoggedCommand, ExecResult]:
    """Run a call within the rollout's time limit, and once more if its sandbox dies."""
    call, idle_s = request.call, (asgi.number_in(headers, IDLE_MS) or 0) / 1000
    if call.request and (limit_ms := asgi.number_in(headers, LIMIT_MS)):
        timeout_s = min(limit_ms / 1000, call.request.timeout_s or float("inf"))
        call = evolve(call, request=evolve(call.request, timeout_s=timeout_s))
    return await terminal.session.run_or_restore(request.position, key, call, idle_s)


def _last_id(commands: CommandLog) -> str:
    return commands.commands[-1].id if commands.commands else ""


def _request_id(key: str) -> tuple[int, int]:
    """Return the lineage and the journal entry's number that a command's key begins with."""
    lineage, number = key.split(maxsplit=1)[0].split(".")
    return int(lineage), int(number)


def _last_request_id(commands: CommandLog) -> tuple[int, int]:
    return _request_id(commands.commands[-1].key) if commands.commands else (0, 0)


def _go_back(name: str, last_call: int, why: str) -> Response:
    """Return the response that makes a loop repeat its commands after this journal entry."""
    response = asgi.error_response(
        Refused(wire.SERVER_LOST, f"Cannot restore the sandbox of {name}: {why}.")
    )
    response.headers[recovery.LAST_CALL] = str(last_call)
    return response


def _response(command: LoggedCommand, result: ExecResult, *, binary: bool) -> Response:
    stdout, stderr = (
        data[-TEXT_BYTES:].decode(errors="replace") for data in (result.stdout, result.stderr)
    )
    is_cut = not binary and max(len(result.stdout), len(result.stderr)) > TEXT_BYTES
    shown = CommandResult(
        result.code, base64.b64encode(result.stdout).decode() if binary else stdout, stderr,
        result.timed_out, result.truncated or is_cut,
    )  # fmt: skip
    response = TerminalResponse(shown, command.id, command.took_s, command.restored_by)
    headers = {work.HEADER: work.encode(command.took_s, command.took_s)}
    return Response(msgspec.json.encode(response), headers=headers, media_type="application/json")
