"""The process that runs the servers of a job on one machine.

It forks each server, restarts one that dies or hangs, and ends them and all their descendants when
the trainer closes its channel or dies. It runs no code of the user, so nothing can block it. On a
cluster, each relay has a supervisor, and takes the place of the trainer here.
"""

from __future__ import annotations

import contextlib
import gc
import importlib
import os
import pickle
import platform
import resource
import select
import shutil
import signal
import socket
import sys
import time
import traceback
from pathlib import Path
from typing import NoReturn

if __name__ == "__main__":
    gc.disable()  # The imports leave hardly any garbage. `main` enables it again.
    # httpx would load its command line if it can, with rich and pygments.
    sys.modules["httpx._main"] = None  # type: ignore[assignment]

from attrs import define, evolve

from quiesce.fsm.running import gc_control
from quiesce.jobs.launching.code_recorder import record_loaded_code
from quiesce.jobs.launching.interpreter import InterpreterSettings
from quiesce.jobs.launching.servers import ServerContext, ServerSpec
from quiesce.jobs.workers.worker_monitor import WorkerMonitor, describe_exit
from quiesce.participants.gym.protocol import wire
from quiesce.replay import temporary_files
from quiesce.replay.patches.clocks import install_clocks
from quiesce.replay.scheduler import freeze_saved_runs
from quiesce.servers.serve import served
from quiesce.util import portable, strict
from quiesce.util.logs import logger
from quiesce.util.secrets import redacted_urls

log = logger("quiesce.job")

# Schedulers send these to every process of a job, and the trainer's last save needs the servers.
# `_die_with_children` has the exception.
IGNORED = (signal.SIGINT, signal.SIGTERM, signal.SIGUSR1, signal.SIGUSR2)
STOP = signal.SIGHUP
POLL_S = 0.05
IDLE_WAIT_S = 1.0
STOP_TIMEOUT_S = 5.0
MAX_BACKOFF_S = 10.0
# At Python's thresholds, the objects of every call in flight are scanned twice before it ends. With
# these, users' cycles are collected about as often as Python's older generations would be.
GC_THRESHOLDS = (7_000, 2, 2)
# A parsed reply has three lists or dicts for each token, and leaves no cycles.
POLICY_GC_THRESHOLDS = (50_000, 2, 2)
# These are imported once, before the forks. A module that an agent server imported later would also
# bind the patched clocks.
SERVER_MODULES = (
    "quiesce.servers.agent.server",
    "quiesce.servers.http.header_limits",  # with uvicorn
    "quiesce.servers.policy.server",
    "quiesce.servers.resource.server",
    "quiesce.jobs.workers.watched_tool",
)
SANDBOX_MODULES = ("quiesce.sandboxes.terminal.server", "quiesce.jobs.programs")


@define
class _Server:
    spec: ServerSpec
    pid: int | None = None
    start_at_s: float = 0.0
    backoff_s: float = 0.0


class ServerSupervisor:
    """Forks the servers of a job, and restarts them until the trainer stops or dies."""

    def __init__(
        self,
        channel: socket.socket,
        specs: list[ServerSpec],
        context: ServerContext,
        interpreter: InterpreterSettings,
    ) -> None:
        self._interpreter = interpreter
        self._channel, self._context, self._network = channel, context, context.network
        self._servers = [_Server(spec) for spec in specs]
        self._monitors = {
            spec.name: WorkerMonitor(
                spec.name, self._network.folder, is_tool=spec.kind == "resource"
            )
            for spec in specs
            if spec.kind != "policy" and not context.is_interactive
        }
        self._started_ns = time.time_ns()
        self._all_were_up = False
        self._signal_reader, self._signal_writer = socket.socketpair()

    def run(self, trainer_pid: int) -> None:
        """Keep the servers running until the trainer exits or disconnects, then stop them."""
        self._signal_writer.setblocking(False)
        signal.set_wakeup_fd(self._signal_writer.fileno(), warn_on_full_buffer=False)
        signal.signal(signal.SIGCHLD, lambda *_: None)
        # A fork of the trainer may keep the channel open after the trainer's death.
        portable.signal_parents_death(signal.SIGCHLD)
        try:
            while os.getppid() == trainer_pid and self._keep_running() and self._channel_is_open():
                pass
        finally:
            self._stop_all()
            if os.getppid() != trainer_pid:
                shutil.rmtree(self._network.folder, ignore_errors=True)
            self._stop_catching_signals()

    def _stop_catching_signals(self) -> None:
        signal.signal(signal.SIGCHLD, signal.SIG_DFL)
        signal.set_wakeup_fd(-1)
        self._signal_reader.close()
        self._signal_writer.close()

    def _channel_is_open(self) -> bool:
        """Wait for a signal, the trainer or the next check, and note if all servers are up."""
        poll = select.poll()  # The trainer may have passed a descriptor too high for `select`.
        poll.register(self._channel, select.POLLIN)
        poll.register(self._signal_reader, select.POLLIN)
        ready = dict(poll.poll(self._wait_s() * 1000))
        if self._signal_reader.fileno() in ready:
            self._signal_reader.recv(1 << 12)
        if self._channel.fileno() not in ready:
            return True
        with contextlib.suppress(ConnectionError):
            if self._channel.recv(1):
                self._all_were_up = True
                return True
        return False

    def _wait_s(self) -> float:
        """Return the seconds until something is due that no signal announces."""
        # A relay moves servers by replacing a file, and only Linux signals a parent's death.
        if self._context.is_on_cluster or sys.platform != "linux":
            return POLL_S
        due_s = [monitor.next_check_s for monitor in self._monitors.values()]
        due_s += [server.start_at_s for server in self._servers if server.pid is None]
        now_s = time.monotonic()
        return max(POLL_S, min(due_s, default=now_s + IDLE_WAIT_S) - now_s)

    def _keep_running(self) -> bool:
        """Start and stop servers as needed. Return False if one has died before the job began."""
        now_s = time.monotonic()
        for server, code in self._reap():
            monitor = self._monitors.get(server.spec.name)
            is_by_rollout = monitor is not None and monitor.note_death(code)
            if not self._network.runs_here(server.spec.name):
                continue
            ending = describe_exit(code)
            if not self._all_were_up:
                if code != os.EX_CONFIG:
                    self._report(f"The server {server.spec.name} {ending} while it started.")
                return False
            was_stable = now_s - server.start_at_s > MAX_BACKOFF_S
            server.backoff_s = 0.1 if was_stable else min(2 * server.backoff_s + 0.1, MAX_BACKOFF_S)
            if is_by_rollout:  # The server itself is sound, and its other rollouts are waiting.
                server.backoff_s = 0.0
            server.start_at_s = now_s + server.backoff_s
            log.warning("The server %s %s. Restarting it.", server.spec.name, ending)
        for server in self._servers:
            if not self._network.runs_here(server.spec.name):
                if server.pid is not None:
                    _kill(server.pid, STOP)
            elif server.pid is None and server.start_at_s <= now_s:
                server.start_at_s, supervisor_pid = now_s, os.getpid()
                server.pid = os.fork() or self._serve(server.spec, supervisor_pid)
            elif server.pid is not None and server.spec.name in self._monitors:
                monitor = self._monitors[server.spec.name]
                if monitor.is_hung(server.pid, now_s):
                    _kill(server.pid, signal.SIGKILL)
        return True

    def _reap(self) -> list[tuple[_Server, int]]:
        """Return the servers that have exited, with their exit codes. Their children are killed."""
        ended = []
        with contextlib.suppress(ChildProcessError):
            while (child := os.waitpid(-1, os.WNOHANG))[0]:
                for server in self._servers:
                    if server.pid == child[0]:
                        _kill(-server.pid, signal.SIGKILL)
                        server.pid = None
                        ended.append((server, os.waitstatus_to_exitcode(child[1])))
        return ended

    def _stop_all(self) -> None:
        """Tell the servers to stop, then SIGKILL every child that is left after a timeout."""
        for server in self._servers:
            if server.pid is not None:
                _kill(server.pid, STOP)
        deadline_s = time.monotonic() + STOP_TIMEOUT_S
        while any(server.pid for server in self._servers) and time.monotonic() < deadline_s:
            time.sleep(POLL_S / 5)
            self._reap()
        # Orphans become our children, so this also finds those that left their process group.
        while children := {
            *_list_child_pids(),
            *(server.pid for server in self._servers if server.pid),
        }:
            for pid in children:
                _kill(pid, signal.SIGKILL)
            time.sleep(POLL_S / 5)
            self._reap()

    def _report(self, problem: str) -> None:
        """Send the trainer the reason why a server could not start."""
        with contextlib.suppress(OSError):
            self._channel.sendall(f"{problem}\0".encode(errors="replace"))

    def _serve(self, spec: ServerSpec, supervisor_pid: int) -> NoReturn:
        """Set up the forked process, run the server in it, and exit."""
        code = 1
        try:
            os.setpgid(0, 0)
            self._stop_catching_signals()
            portable.reset_signals_in_forks(_restore_signals)
            portable.die_with(supervisor_pid)
            portable.set_process_name(spec.name)
            if os.getppid() == supervisor_pid:
                code = self._build_and_serve(spec)
        except Exception:  # noqa: BLE001  it must not return into the supervisor's loop
            sys.stderr.write(redacted_urls(traceback.format_exc()))
        finally:
            _exit(code)

    def _build_and_serve(self, spec: ServerSpec) -> int:
        """Build the server's app, serve it, and return the exit code."""
        context = self._context
        if spec.name in self._monitors:
            monitor = self._monitors[spec.name]
            monitor.record_faults()
            context = evolve(context, supervision=(monitor.record, monitor.findings))
        self._monitors.clear()  # This unmaps the records of the other workers.
        gc.set_threshold(*POLICY_GC_THRESHOLDS if spec.kind == "policy" else GC_THRESHOLDS)
        try:
            if spec.model_access is not None:
                spec.model_access.install()
            if spec.kind == "agent":
                install_clocks()
            runs_user_code = spec.kind != "policy"
            if runs_user_code and context.loaded_code is not None:
                record_loaded_code(context.loaded_code, self._started_ns)
            with self._interpreter.adopting() if runs_user_code else contextlib.nullcontext():
                app = spec.build(context)
        except Exception as error:
            if self._all_were_up:
                raise
            self._report(f"The server {spec.name} could not start: {type(error).__name__}: {error}")
            return os.EX_CONFIG
        self._channel.close()
        if runs_user_code:
            _die_with_children()
        address = self._network.listener_of(spec.name, app)
        with served(
            *address, stop_signal=STOP, runs_user_code=runs_user_code, is_supervised=True
        ) as runner:
            if runner.run(freeze_saved_runs()):
                _exit(0)
        return 0


def _die_with_children() -> None:
    """From now on, let the ignored signals kill this server if it has started any process.

    A scheduler's signal kills its commands too, and their failures would be logged as outcomes.
    After its death they are repeated instead. One may be reaped before the handler runs, so those
    that have ended count too.
    """
    before = resource.getrusage(resource.RUSAGE_CHILDREN)

    def on_signal(*_: object) -> None:
        if portable.may_have_children() or resource.getrusage(resource.RUSAGE_CHILDREN) != before:
            os.kill(os.getpid(), signal.SIGKILL)

    for number in IGNORED:
        signal.signal(number, on_signal)


def _exit(code: int) -> NoReturn:
    with contextlib.suppress(OSError, ValueError):
        sys.stdout.flush()
    os._exit(code)


def _restore_signals() -> None:
    """Reset the signal handlers, so that a child of an agent or tool can be terminated."""
    for number in (*IGNORED, STOP):
        signal.signal(number, signal.SIG_DFL)


def _kill(pid: int, number: int) -> None:
    """Send a signal, ignoring a process that is gone or may not be signalled."""
    with contextlib.suppress(ProcessLookupError, PermissionError):
        os.kill(pid, number)


def _list_child_pids() -> list[int]:
    found = []
    for path in Path("/proc").glob("[0-9]*/stat"):
        with contextlib.suppress(OSError, IndexError):
            if int(path.read_bytes().rpartition(b")")[2].split()[1]) == os.getpid():
                found.append(int(path.parent.name))
    return found


def main() -> None:
    """Receive the server specs on the socket in `sys.argv`, and supervise those servers."""
    trainer_pid = os.getppid()
    for number in IGNORED:
        signal.signal(number, lambda *_: None)  # programs that tools start would inherit SIG_IGN
    portable.adopt_orphans()
    with socket.socket(fileno=int(sys.argv[1])) as channel:
        channel.set_inheritable(False)
        size, message = int.from_bytes(channel.recv(8, socket.MSG_WAITALL)), b""
        while len(message) < size and (piece := channel.recv(size - len(message))):
            message += piece
        if size and len(message) == size:
            sys.path[:], sys.argv[:], specs, context, interpreter = pickle.loads(message)
            uses_sandboxes = any(spec.uses_sandboxes for spec in specs)
            for module in SERVER_MODULES + (SANDBOX_MODULES if uses_sandboxes else ()):
                importlib.import_module(module)
            # Each server would otherwise do this in its first restore and its first pause.
            strict.prepare(*wire.OPERATIONS.values(), wire.WireReport, wire.Capabilities)
            platform.processor()  # SDKs would otherwise start a process for it in each server.
            gc_control.freeze()
            gc.enable()
            if not context.has_private_root:
                temporary_files.choose_place(context.root)
            with temporary_files.cleaning_up(context.root):
                ServerSupervisor(channel, specs, context, interpreter).run(trainer_pid)


if __name__ == "__main__":
    main()
