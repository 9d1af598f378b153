"""Decides whether a restore would bring back a sandbox's processes.

A restore starts the program again, and the program runs its setup again. That recreates the
program's own processes, and the setup's processes as they were at the first model call. Any other
process, and any change to a process of the setup, makes the state incomplete.
"""

from __future__ import annotations

import asyncio
import hashlib
import os
import posixpath
import zlib
from collections import Counter
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from fnmatch import fnmatchcase
from typing import Any
from urllib.parse import urlsplit

import msgspec
from attrs import field, frozen
from msgspec import Struct

from quiesce.sandboxes.backends.inside.processes import GATEWAY, OTHER
from quiesce.sandboxes.backends.port import IncompleteState, Launch, SandboxError, Send, call_tool

POLL_S = 0.05
GRACE_S = 1.0  # for a short-lived process to end, before a save point is refused
SETTLE_S = 5.0  # for the setup's processes to become idle at the first model call
RESTORE_S = 15.0  # for the setup's processes to match the saved ones after a restore
TOOL = "/.quiesce/quiesce "  # in the command line of our own processes
WAKEUP_BYTES = 8  # the size of a read or write on an eventfd or a timerfd
# These processes only keep a container alive and reap its orphans.
INITS = ("appinit", "bwrap", "catatonit", "docker-init", "dumb-init", "pause", "sleep", "tini")
# These derive all their state from the files, and programs restart them on demand.
LANGUAGE_SERVERS = (
    *("*language-server*", "*langserver*", "*-lsp", "*_lsp"),
    *("clangd", "gopls", "jdtls", "pylsp", "rust-analyzer", "tsserver*"),
)


class _File(Struct, frozen=True):
    path: str
    fd: int
    flags: int
    stamp: str


class Process(Struct, frozen=True):
    """A process as inside/processes.py describes it.

    Attributes:
        switches: Its number of context switches.
        marked: Whether a recorded command started it.
        env: Digests of the environment variables that it did not inherit from quiesce.
        wakes_itself: Whether it has an eventfd or a timerfd open.
        io: For each thread, the bytes read, bytes written, read calls and write calls. None if the
            process's details cannot be read.
    """

    pid: int
    parent: int
    started: int
    name: str
    command: str
    state: str
    switches: int
    marked: bool = False
    env: dict[str, str] = {}
    cwd: str = ""
    files: tuple[_File, ...] = ()
    sockets: tuple[str, ...] = ()
    streams: tuple[str, str, str] = ("", "", "")
    wakes_itself: bool = False
    io: dict[str, tuple[int, int, int, int]] | None = None

    @property
    def key(self) -> tuple[int, int]:
        """The pid and start time, which identify the process even if pids are reused."""
        return self.pid, self.started

    @property
    def is_quiesce_script(self) -> bool:
        """Whether it runs one of quiesce's own scripts. An exiting process has only its name."""
        return TOOL in self.command[:40] if self.command else self.name.startswith("quiesce")

    @property
    def calls_the_model(self) -> bool:
        """Whether it is connected to the model gateway, and is not one of quiesce's scripts."""
        return GATEWAY in self.sockets and not self.is_quiesce_script

    @property
    def addresses(self) -> list[str]:
        """The TCP ports that it listens on, and its named Unix sockets."""
        return [role for role in self.sockets if role not in (GATEWAY, OTHER)]

    @property
    def label(self) -> str:
        """Its command line, shortened and quoted for a message."""
        return repr((self.command or self.name)[:80])


class _Table(Struct):
    """A sandbox's process table.

    Attributes:
        accepted: The total number of TCP connections that its listeners have received.
        ipc: Its System V IPC objects.
    """

    processes: list[Process]
    accepted: int | None
    ipc: list[str]


class _Expected(Struct):
    """The processes that a restore must find at the save point. It is part of a state's value.

    Attributes:
        services: The identities of the setup's processes that must be running.
        helpers: The names of the setup's processes that may be running.
        env: The environment variables that the setup gave the program.
    """

    services: list[str] = []
    helpers: list[str] = []
    env: list[str] = []


@frozen
class OpenFile:
    """How a file is open.

    Attributes:
        by_program: The program itself has it open, and not only a process of its setup.
        overwrites: It is written without O_APPEND, so its offset would not fit other contents.
    """

    by_program: bool
    write_only: bool
    overwrites: bool


@frozen
class ProcessSummary:
    """The facts about a sandbox's processes that matter when its files are restored.

    Attributes:
        has_services: Processes of the setup are running.
        was_set_up: The setup has left processes running or has set environment variables.
    """

    open_files: Mapping[str, OpenFile] = field(factory=dict)
    has_services: bool = False
    was_set_up: bool = False


IDLE = ProcessSummary()


def runner_name(launch: Launch) -> str:
    """Return the name of the process that starts the program, within the 15-character limit."""
    return f"quiesce{zlib.crc32(launch.name.encode()):08x}"


async def list_processes(send: Send) -> tuple[list[Process], list[str]]:
    """Return a sandbox's processes, except ours and their parents, and its System V objects."""
    table, _ = await call_tool(send, _Table, operation="processes")
    others = {proc.pid: proc for proc in table.processes}
    for proc in table.processes:
        if proc.is_quiesce_script and "/.quiesce/tool.py" in proc.command:
            pid = proc.pid
            while pid in others:
                pid = others.pop(pid).parent
    return [proc for proc in others.values() if not proc.is_quiesce_script], table.ipc


class _ClassifiedProcesses:
    """A sandbox's processes at one instant, classified by what a restore does with each.

    Attributes:
        program: The processes that call the model, their ancestors, and the readers of their
            output.
        others: The rest, except our own processes, the provider's, and helpers that start on
            demand.
    """

    def __init__(
        self,
        table: _Table,
        runner: Process,
        earlier: _ClassifiedProcesses | None,
        stateless: Sequence[str],
        *,
        has_entrypoint: bool = False,
    ) -> None:
        self.table, self._runner, self._stateless = table, runner, stateless
        self.has_entrypoint = has_entrypoint
        self._by_pid = {proc.pid: proc for proc in table.processes}
        ours = [
            proc
            for proc in table.processes
            if proc.is_quiesce_script and not self._is_starting(proc)
        ]
        tools = [proc for proc in ours if not self.is_started_here(proc)]
        skipped = {proc.pid for proc in ours} | {
            up.pid for proc in tools for up in self._ancestors(proc)
        }
        rest = [proc for proc in table.processes if proc.pid not in skipped]
        self.program = self._program(rest, earlier)
        self.others = {
            proc.key: proc
            for proc in rest
            if proc.key not in self.program
            and (self.is_started_here(proc) or proc.name not in INITS)
            and not self._starts_on_demand(proc)
        }

    def _ancestors(self, process: Process) -> Iterator[Process]:
        """Yield the process's ancestors, nearest first."""
        for _ in self._by_pid:  # pids are reused, so the parents may form a cycle
            if process.parent not in self._by_pid:
                return
            yield (process := self._by_pid[process.parent])

    def _is_starting(self, ours: Process) -> bool:
        """Return whether `ours`, a quiesce shell wrapper, has yet to start the real shell.

        A starting wrapper has no child and an open stdin. One that only forwards leftover output
        has no child either, but has closed its stdin.
        """
        has_child = any(proc.parent == ours.pid for proc in self.table.processes)
        return self.is_started_here(ours) and not has_child and bool(ours.streams[0])

    def _program(
        self, rest: Sequence[Process], earlier: _ClassifiedProcesses | None
    ) -> dict[tuple[int, int], Process]:
        """Return the processes among `rest` that make up the agent itself, by pid and start time.

        They are the main process, those that call the model and their ancestors, those that read
        the agent's output from a pipe, and those found in the `earlier` classification.
        """
        started = [proc for proc in self.table.processes if self.is_started_here(proc)]
        main = min(started, key=lambda proc: (proc.started, proc.pid), default=None)
        mine = [proc for proc in rest if self.is_started_here(proc) and not proc.marked]
        attached = [proc for proc in mine if main in [proc, *self._ancestors(proc)]]
        callers = [proc for proc in (attached if earlier else mine) if proc.calls_the_model]
        found = [proc for proc in mine if earlier and proc.key in earlier.program]
        if not callers and not found:  # a non-dumpable caller's sockets cannot be seen
            callers = [proc for proc in attached if proc.io is None]
        found += [proc for proc in mine if proc is main]
        found += [up for proc in callers for up in (proc, *self._ancestors(proc)) if up in mine]
        for writer in found:  # such as `agent | tee log`
            pipes = [stream for stream in writer.streams[1:] if stream.startswith("pipe:")]
            found += [proc for proc in mine if proc.streams[0] in pipes and proc not in found]
        return {proc.key: proc for proc in found}

    def is_started_here(self, process: Process) -> bool:
        """Return whether the process descends from the one that started the program."""
        return any(proc is self._runner for proc in self._ancestors(process))

    def is_of_task(self, process: Process) -> bool:
        """Return whether the program or an entry point started it, and not a sandbox provider."""
        return self.has_entrypoint or self.is_started_here(process)

    def _is_helper(self, process: Process) -> bool:
        """Return whether the agent started the process directly, not by a recorded command."""
        return not process.marked and any(up.key in self.program for up in self._ancestors(process))

    def _lineage(self, process: Process) -> list[Process]:
        """Return the process and its ancestors, stopping before the agent, its launcher or init."""
        lineage = [process]
        for proc in self._ancestors(process):
            if proc.key in self.program or proc is self._runner or proc.pid == 1:
                break
            lineage.append(proc)
        return lineage

    def _starts_on_demand(self, process: Process) -> bool:
        """Return whether the process is part of a language server that the agent starts lazily."""
        words = [word for proc in self._lineage(process) for word in proc.command.split()[:2]]
        names = [posixpath.basename(word) for word in words]
        return self._is_helper(process) and _matches(names, LANGUAGE_SERVERS)

    def is_stateless(self, process: Process) -> bool:
        """Return whether the user's `stateless_processes` match the process or an ancestor."""
        texts = [text for proc in self._lineage(process) for text in (proc.name, proc.command)]
        return _matches(texts, self._stateless)

    def may_be_new(self, process: Process) -> bool:
        """Return whether a save can ignore this process if it started after the first model call.

        That holds for the agent's helper processes that are declared stateless. It also holds for
        processes that the agent did not start, because sandbox providers start some per request.
        """
        if not self.is_of_task(process):
            return True
        return self._is_helper(process) and self.is_stateless(process)

    def is_service(self, process: Process) -> bool:
        """Return whether the process is a lasting service, not a one-off like an update check."""
        if self.is_started_here(process):
            return bool(process.addresses) or not self._is_helper(process)
        return bool(process.addresses) or process.started <= self._runner.started

    @property
    def env(self) -> set[str]:
        """The variables that the program did not inherit from quiesce, as "name=digest"."""
        return {f"{k}={digest}" for proc in self.program.values() for k, digest in proc.env.items()}


class ProcessWatch:
    """Checks that a sandbox's processes have no state that restoring its files would lose.

    Args:
        env: The environment variables that quiesce gave the program.
        stateless: Patterns for processes whose memory does not matter.
        relayed: Returns how many TCP connections were relayed to the host.
        has_ended: Returns whether the program has ended.
        has_entrypoint: Whether the task's own processes were started before the program. They
            count as part of its setup.
    """

    def __init__(
        self,
        send: Send,
        launch: Launch,
        *,
        env: Mapping[str, str],
        stateless: Sequence[str],
        relayed: Callable[[], int],
        has_ended: Callable[[], bool],
        has_entrypoint: bool = False,
    ) -> None:
        self._has_entrypoint = has_entrypoint
        self._send, self._stateless = send, stateless
        self._relayed, self._has_ended = relayed, has_ended
        self._runner, self._gateway_url, self._env = runner_name(launch), launch.door, dict(env)
        self._setup: _ClassifiedProcesses | None = None
        self._refused, self._patience_s = "", RESTORE_S

    async def end_setup(self) -> ProcessSummary:
        """Record the sandbox's processes at the program's first model call, once they are idle."""
        self._setup = await self._wait_until_settled(SETTLE_S, lambda _: "")
        return _summarize(self._setup)

    async def check(self) -> Any:
        """Return, as JSON, the background processes and variables that a restore must reproduce.

        Raises:
            IncompleteState: The processes have state that restoring the files would lose.
        """
        deadline = asyncio.get_running_loop().time() + GRACE_S
        while (now := await self._fetch_processes()) is not None and (
            lost := self._describe_loss(now)
        ):
            if lost == self._refused or asyncio.get_running_loop().time() >= deadline:
                self._refused = lost
                raise IncompleteState(lost)
            await asyncio.sleep(POLL_S)
        self._refused = ""
        return msgspec.to_builtins(self._expected(now))

    async def restore(self, saved: Any) -> ProcessSummary:
        """Wait until the background processes match the saved ones, or raise SandboxError.

        Args:
            saved: What `check` returned at the save. None if the program had ended, or if the
                state is in format version 1, which has no process list.
        """
        try:
            expected = msgspec.convert(saved, _Expected | None)
        except ValueError as error:
            raise SandboxError(f"this sandbox cannot read the saved processes: {error}") from None
        self._setup = None
        if expected is None:
            return await self._restore_unknown()
        now = await self._wait_until_settled(
            RESTORE_S, lambda processes: _difference(processes, expected)
        )
        if now is not None:
            if other := set(expected.env) - now.env:
                name = min(other).partition("=")[0]
                raise SandboxError(
                    f"the setup gave the variable {name} another value this time than in the "
                    "saved run. Make the program set the same value at each start"
                )
            busy = [
                f"{proc.label} is still busy" for proc in now.others.values() if proc.state == "R"
            ]
            if problem := _difference(now, expected) or "".join(busy[:1]):
                raise SandboxError(f"the sandbox's processes differ from the saved run: {problem}")
        self._setup = now
        return _summarize(now)

    async def _restore_unknown(self) -> ProcessSummary:
        """Check the processes after restoring a snapshot that has no process list.

        Raise SandboxError if the program started a background service that is not declared
        stateless, because the saved run's service may have had state in memory.
        """
        running = await self.end_setup()
        if (now := self._setup) is not None:
            for proc in filter(now.is_of_task, now.others.values()):
                if now.is_service(proc) and not now.is_stateless(proc):
                    raise SandboxError(
                        f"the snapshot does not say what state {proc.label} had. "
                        "If that process keeps no state, list it in `stateless_processes`"
                    )
        return running

    @property
    def has_services(self) -> bool:
        """Whether the program left background processes running before its first model call."""
        return _summarize(self._setup).has_services

    async def running(self) -> ProcessSummary:
        """Return which files are open now, and whether the program has background processes."""
        return _summarize(await self._fetch_processes())

    async def note_restored_files(self) -> None:
        """Record the processes again after a restore has rewritten files that they have open.

        Otherwise the next save would mistake those writes for activity of the processes.
        """
        if self._setup is not None and any(proc.files for proc in self._setup.others.values()):
            await self.end_setup()

    async def _fetch_processes(self) -> _ClassifiedProcesses | None:
        """Fetch and classify the process table. Return None if the program has ended."""
        deadline = asyncio.get_running_loop().time() + self._patience_s
        while not self._has_ended():
            table, _ = await call_tool(
                self._send, _Table, operation="processes", runner=self._runner, env=self._env,
                door=self._gateway_url, door_port=urlsplit(self._gateway_url).port,
            )  # fmt: skip
            if table.accepted is not None:
                table.accepted -= self._relayed()
            for proc in table.processes:
                if proc.name == self._runner:
                    return _ClassifiedProcesses(
                        table,
                        proc,
                        self._setup,
                        self._stateless,
                        has_entrypoint=self._has_entrypoint,
                    )
            if asyncio.get_running_loop().time() >= deadline:
                self._patience_s = 0.0
                raise IncompleteState(
                    "the sandbox's processes cannot be seen. All commands of a container must "
                    "share one PID namespace, and its Python needs ctypes"
                )
            await asyncio.sleep(POLL_S)
        return None

    async def _wait_until_settled(
        self, limit_s: float, problem: Callable[[_ClassifiedProcesses], str]
    ) -> _ClassifiedProcesses | None:
        """Poll until `problem` returns "" and the background processes are idle, or time is up."""
        deadline, before = asyncio.get_running_loop().time() + limit_s, None
        while (now := await self._fetch_processes()) is not None:
            idle = not now.others or (before is not None and _is_idle(before, now))
            if (idle and not problem(now)) or asyncio.get_running_loop().time() >= deadline:
                break
            before = now
            await asyncio.sleep(POLL_S)
        return now

    def _describe_loss(self, now: _ClassifiedProcesses) -> str:
        """Describe what a restore would lose, or return "" if it would lose nothing."""
        setup = self._setup or now
        before = setup.others if self._setup else {}
        for key, proc in before.items():
            if key not in now.others and key not in now.program and setup.is_service(proc):
                return f"a restore would bring back {proc.label}, which has ended since the setup"
        connected = now.table.accepted is None or now.table.accepted != setup.table.accepted
        for key, proc in now.others.items():
            if key not in before and not now.may_be_new(proc):
                return f"a restore would lose the running process {proc.label}"
            used = key in before and _may_have_changed(before[key], proc, connected=connected)
            if used and not now.is_stateless(proc):
                return f"a restore would reset {proc.label}, which was used since the setup"
        if other := set(now.table.ipc) ^ set(setup.table.ipc):
            return f"a restore would lose the change to the System V object {min(other)}"
        return ""

    def _expected(self, now: _ClassifiedProcesses | None) -> _Expected | None:
        """Return the processes and variables that a restore must find, or None if unknown."""
        if now is None or (setup := self._setup) is None:
            return None
        alive = [proc for key, proc in setup.others.items() if key in now.others]
        return _Expected(
            services=sorted(_identity(proc) for proc in alive if setup.is_service(proc)),
            helpers=sorted(proc.name for proc in alive if not setup.is_service(proc)),
            env=sorted(setup.env),
        )


def _matches(texts: Collection[str], patterns: Iterable[str]) -> bool:
    """Return whether any text matches any of the glob patterns."""
    return any(fnmatchcase(text, pattern) for pattern in patterns for text in texts)


def _identity(process: Process) -> str:
    """Return a string that identifies the same service across starts."""
    same = process.command, process.cwd, process.addresses
    return f"{process.name} {hashlib.sha256(repr(same).encode()).hexdigest()[:16]}"


def _difference(now: _ClassifiedProcesses, expected: _Expected) -> str:
    """Describe a missing or unexpected process, or return "" if there is none."""
    services, helpers, extra = Counter(expected.services), Counter(expected.helpers), []
    for proc in now.others.values():
        if services[_identity(proc)]:
            services[_identity(proc)] -= 1
        elif helpers[proc.name]:
            helpers[proc.name] -= 1
        elif not now.may_be_new(proc):
            extra.append(proc)
    if missing := +services:
        name = min(missing).rpartition(" ")[0]
        return f"{name!r} does not run, or has other arguments or another address"
    return f"{extra[0].label} is running, but was not in the saved run" if extra else ""


def _is_idle(before: _ClassifiedProcesses, now: _ClassifiedProcesses) -> bool:
    """Return whether the background processes did nothing between the two process tables."""
    if before.table.accepted != now.table.accepted and _any_listens(now):
        return False
    started = [key for key, proc in now.others.items() if now.is_of_task(proc)]
    return all(key in before.others for key in started) and not any(
        proc.state == "R"
        or proc.is_quiesce_script
        or _has_done_io(before.others.get(key, proc), proc)
        for key, proc in now.others.items()
    )


def _any_listens(processes: _ClassifiedProcesses) -> bool:
    """Return whether a background process has a listening port or a named Unix socket."""
    return any(proc.addresses for proc in processes.others.values())


def _may_have_changed(before: Process, now: Process, *, connected: bool) -> bool:
    """Return whether the process's memory may have changed between the two observations.

    A process that was not scheduled is unchanged. Many idle servers wake up to poll, so one that
    ran also counts as unchanged if no input can have reached it.

    Args:
        connected: Whether any listener in the sandbox has received a TCP connection in between.
    """
    if _visible_state(before) != _visible_state(now) or now.state == "R":
        return True
    if 0 < now.switches == before.switches:
        return False
    if not now.switches or now.io is None or _has_done_io(before, now):
        return True
    # The kernel's counters leave out recv(), so any other socket may have brought input.
    return any(connected or not role.startswith("tcp ") for role in now.sockets)


def _visible_state(process: Process) -> tuple[object, ...]:
    """Return the process's command, cwd, sockets, stopped flag and open files, for comparison.

    Stdout and stderr are left out, because other processes may share them.
    """
    files = {file for file in process.files if file.fd not in (1, 2)}
    return process.command, process.cwd, process.sockets, process.state in "Tt", files


def _has_done_io(before: Process, now: Process) -> bool:
    """Return whether the process has read or written anything.

    An event loop that only wakes itself up, for example for garbage collection, does not count.
    """
    for thread, counts in (now.io or {}).items():
        earlier = (before.io or {}).get(thread, (0, 0, 0, 0))
        read, written, reads, writes = (a - b for a, b in zip(counts, earlier, strict=True))
        for size, calls in ((read, reads), (written, writes)):
            wakeups = now.wakes_itself and size % WAKEUP_BYTES == 0 and size <= WAKEUP_BYTES * calls
            if size and not wakeups:
                return True
    return False


def _summarize(processes: _ClassifiedProcesses | None) -> ProcessSummary:
    """Return the facts about the processes that decide which files a restore may overwrite.

    They are the open files, and whether the program started background processes or set environment
    variables.
    """
    if processes is None:
        return IDLE
    open_files = {}
    for proc in processes.table.processes:
        for file in proc.files:
            if file.path not in open_files or proc.key in processes.program:
                write_only = file.flags & os.O_ACCMODE == os.O_WRONLY
                overwrites = write_only and not file.flags & os.O_APPEND
                open_files[file.path] = OpenFile(
                    proc.key not in processes.others, write_only, overwrites
                )
    has_services = any(map(processes.is_of_task, processes.others.values()))
    was_set_up = has_services or processes.has_entrypoint or bool(processes.env)
    return ProcessSummary(open_files, has_services, was_set_up)
