"""Starts the Python processes of job tests as forks of one that has already imported quiesce.

Imports are three quarters of the CPU time of a short `quiesce run`. A fork is a real child of its
caller, with its own session, variables, folder and streams. It differs from a new interpreter in
three ways: quiesce is imported, the hash seed is 0, and /proc shows the server's command line and
variables. A test to which that matters needs the marker `new_interpreters`.
"""

import atexit
import contextlib
import ctypes
import fcntl
import gc
import os
import pickle
import runpy
import socket
import subprocess
import sys
import threading
from importlib import import_module
from pathlib import Path
from typing import NamedTuple

NAME = "fork server"
REPOSITORY = str(Path(__file__).parents[2])
SUPERVISOR = "quiesce.jobs.supervisor"
PRELOADED = (
    SUPERVISOR,
    "quiesce.query.search",
    "quiesce.run.run",
    "quiesce.cli.check_tasks",
    "quiesce.jobs.blocking",
    "anyio._backends._asyncio",
    "httpcore",
    "sqlite3",
    "uvicorn.lifespan.on",
)
VARIABLES = {"PYTHONHASHSEED": "0", "PYTHONPATH": REPOSITORY}
READ_AT_START = ("PYTHON", "LANG", "LC_", "LD_", "TZ")
PR_SET_CHILD_SUBREAPER = 36
MAX_REQUEST_BYTES = 1 << 20
MAX_DESCRIPTORS = 16


class Request(NamedTuple):
    arguments: list[str]
    folder: str
    variables: dict[str, str]
    descriptors: list[int]  # the numbers that the attached descriptors get in the new process


class ForkClient:
    """Provides `fork_exec`, which replaces the function with which `Popen` creates a process."""

    def __init__(self, channel):
        self._channel = channel
        self._owner_pid = os.getpid()
        self._start_variables = _start_variables(os.environ | VARIABLES)
        self._real_fork_exec = subprocess._fork_exec
        self._prctl = ctypes.CDLL(None).prctl
        self._lock = threading.Lock()

    def fork_exec(self, *given):
        command, _, _, kept, folder, pairs, stdin, _, _, stdout, _, stderr = given[:12]
        error_pipe, _, is_new_session = given[13:16]
        program, *arguments = map(os.fsdecode, command)
        variables = dict(os.fsdecode(pair).split("=", 1) for pair in pairs or ())
        streams = enumerate([stdin, stdout, stderr])
        descriptors = {number: number if fd == -1 else fd for number, fd in streams}
        descriptors |= {fd: fd for fd in kept if fd != error_pipe}
        if not (
            program == sys.executable
            and is_new_session
            and variables
            and _is_supported(arguments)
            and _start_variables(VARIABLES | variables) == self._start_variables
            and not any(map(os.isatty, descriptors.values()))
            and os.getpid() == self._owner_pid
            and self._channel.fileno() != -1
        ):
            return self._real_fork_exec(*given)
        request = Request(arguments, os.path.abspath(folder or "."), variables, list(descriptors))
        return self._fork(request, list(descriptors.values()))

    def _fork(self, request, descriptors):
        """Have the server create an orphan, adopt it, and return its pid."""
        with self._lock:
            self._prctl(PR_SET_CHILD_SUBREAPER, 1, 0, 0, 0)
            try:
                socket.send_fds(self._channel, [pickle.dumps(tuple(request))], descriptors)
                return int(self._channel.recv(32))
            except BaseException:
                self._channel.close()  # The next request would get this one's response.
                raise
            finally:
                self._prctl(PR_SET_CHILD_SUBREAPER, 0, 0, 0, 0)


def _start_variables(variables):
    return {name: value for name, value in variables.items() if name.startswith(READ_AT_START)}


def _is_supported(arguments):
    first = "".join(arguments[:1])
    return first == "-m" or first.endswith(".py") or arguments[:3] == ["-P", "-m", SUPERVISOR]


@contextlib.contextmanager
def running():
    """Start a server, and yield its client. The server exits when the client's socket closes."""
    ours, theirs = socket.socketpair(type=socket.SOCK_SEQPACKET)
    with theirs:
        server = subprocess.Popen(
            [sys.executable, "-m", __name__, str(theirs.fileno())],
            env=os.environ | VARIABLES,
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            pass_fds=[theirs.fileno()],
        )
    with server, ours:
        assert ours.recv(1), "The fork server could not start."
        yield ForkClient(ours)
        server.kill()


def _serve(channel):
    """Serve requests until the client is gone. Only the new processes return, with arguments."""
    os.setsid()
    Path("/proc/self/comm").write_text(NAME)
    channel.send(b".")
    while True:
        message, received, _, _ = socket.recv_fds(channel, MAX_REQUEST_BYTES, MAX_DESCRIPTORS)
        if not message:
            os._exit(0)
        if _fork_orphan():
            break
        for fd in received:
            os.close(fd)
    os.setsid()
    Path("/proc/self/comm").write_text(Path(sys.executable).name)
    with channel:
        channel.send(str(os.getpid()).encode())
    request = Request(*pickle.loads(message))
    _renumber(received, request.descriptors)
    os.chdir(request.folder)
    os.environ.clear()
    os.environ.update(request.variables)
    return request.arguments


def _fork_orphan():
    """Fork twice. Return True in the grandchild, once it has its new parent, and False here."""
    reader, writer = os.pipe()
    if child := os.fork():
        os.waitpid(child, 0)
    elif os.fork():
        os._exit(0)
    os.close(writer)
    if not child:
        os.read(reader, 1)
    os.close(reader)
    return not child


def _renumber(descriptors, numbers):
    copies = [fcntl.fcntl(fd, fcntl.F_DUPFD, max(numbers) + 1) for fd in descriptors]
    for fd in descriptors:
        os.close(fd)
    for fd, number in zip(copies, numbers, strict=True):
        os.dup2(fd, number)
        os.close(fd)


def _preload():
    from quiesce.fsm.running import gc_control
    from quiesce.participants.gym.protocol import wire
    from quiesce.util import strict

    gc.disable()
    for module in PRELOADED:
        import_module(module)
    supervisor = sys.modules.pop(SUPERVISOR)  # It will run as __main__.
    for module in (*supervisor.SERVER_MODULES, *supervisor.SANDBOX_MODULES):
        import_module(module)
    strict.prepare(*wire.OPERATIONS.values(), wire.WireReport, wire.Capabilities)
    gc_control.freeze()
    gc.enable()


def _run(arguments):
    """Do what Python does with these arguments."""
    if arguments[0] == "-P":
        arguments = arguments[1:]
    else:
        folder = Path.cwd() if arguments[0] == "-m" else Path(arguments[0]).resolve().parent
        sys.path.insert(0, str(folder))
    if arguments[0] == "-m":
        sys.argv[:] = arguments[1:]
        runpy.run_module(arguments[1], run_name="__main__", alter_sys=True)
    else:
        sys.argv[:] = arguments
        runpy.run_path(os.path.abspath(arguments[0]), run_name="__main__")


def main():
    del sys.path[0]
    _preload()
    arguments = _serve(socket.socket(fileno=int(sys.argv[1])))
    # A process can adopt only its descendants, so a trainer needs a server of its own.
    while SUPERVISOR not in arguments:
        ours, theirs = socket.socketpair(type=socket.SOCK_SEQPACKET)
        if os.fork():
            theirs.close()
            ours.recv(1)
            atexit.register(ours.close)
            subprocess._fork_exec = ForkClient(ours).fork_exec
            break
        ours.close()
        _renumber([os.open(os.devnull, os.O_RDWR) for _ in range(3)], range(3))
        arguments = _serve(theirs)
    _run(arguments)


if __name__ == "__main__":
    main()
