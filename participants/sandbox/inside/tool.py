"""Serves the host's requests inside a sandbox.

A request or a response is a line of JSON followed by bytes. Without arguments, the script handles
one request from stdin. Given a descriptor and ports, it is the sandbox's first process, and forks
for each connection that the host passes to it. It exits when the host dies, and the kernel then
kills all other processes.
"""

from __future__ import annotations

import array
import contextlib
import json
import os
import select
import signal
import socket
import subprocess
import sys

TYPE_CHECKING = False  # importing typing would slow down every start
if TYPE_CHECKING:
    from typing import Any, BinaryIO

    from quiesce.participants.sandbox.inside import files, image, processes

    Message = dict[str, Any]
else:
    sys.path.insert(0, os.path.dirname(os.path.abspath(__file__)))
    import files
    import image
    import processes

OUTPUT_BYTES = 1 << 20  # how much of the end of a command's output is returned
PR_SET_NAME, PR_SET_CHILD_SUBREAPER = 15, 36
PR_CAP_AMBIENT, PR_CAP_AMBIENT_CLEAR_ALL = 47, 4


def run(request: Message, _: bytes) -> tuple[Message, bytes]:
    """Run a command until it exits, without waiting for processes that it leaves running."""
    env = {**os.environ, "PWD": request["cwd"], **request["env"]}  # some programs trust PWD
    os.makedirs(env["TMPDIR"], exist_ok=True)
    for name, content in request["files"].items():
        path = os.path.join(env["HOME"], name)
        os.makedirs(os.path.dirname(path), exist_ok=True)
        with open(path, "w", encoding="utf-8") as file:
            file.write(content)
    for number in (signal.SIGHUP, signal.SIGINT, signal.SIGQUIT):  # `&` and nohup ignore these
        signal.signal(number, signal.SIG_DFL)
    if request["runner"]:
        _adopt_orphans(request["runner"])
    (reading, writing), (woken, waking) = os.pipe(), os.pipe2(os.O_NONBLOCK | os.O_CLOEXEC)
    signal.set_wakeup_fd(waking)
    signal.signal(signal.SIGCHLD, lambda *_: None)
    signal.pthread_sigmask(signal.SIG_UNBLOCK, [signal.SIGCHLD])
    process = subprocess.Popen(
        request["command"], cwd=request["cwd"], env=env, start_new_session=True,
        stdin=subprocess.DEVNULL, stdout=writing, stderr=writing,
    )  # fmt: skip
    os.close(writing)
    output, sources = bytearray(), [reading, woken]
    while process.returncode is None:
        for source in select.select(sources, [], [])[0]:
            piece = os.read(source, OUTPUT_BYTES)
            if source == woken:
                _reap(process)
            elif piece:
                output += piece
                del output[:-OUTPUT_BYTES]
            else:
                sources.remove(source)
    if select.select([reading], [], [], 0)[0]:
        output += os.read(reading, OUTPUT_BYTES)
    return {"code": process.returncode}, bytes(output[-OUTPUT_BYTES:])


def _adopt_orphans(name: str) -> None:
    """Become a subreaper, so that the program's processes stay our descendants (P21).

    This process is then renamed to `name`. The host saves the sandbox's files only if it finds a
    process with that name.
    """
    with contextlib.suppress(ImportError):  # a Python without ctypes
        if _prctl(PR_SET_CHILD_SUBREAPER, 1) == 0:
            _prctl(PR_SET_NAME, name.encode())


def _reap(program: subprocess.Popen[bytes]) -> None:
    """Reap the children that have exited, setting `program.returncode` if it is one of them."""
    while program.returncode is None:
        child = os.waitid(os.P_ALL, 0, os.WEXITED | os.WNOHANG | os.WNOWAIT)
        if child is None:
            return
        if child.si_pid == program.pid:
            program.wait()
        else:
            os.waitpid(child.si_pid, 0)


def _prctl(option: int, argument: int | bytes) -> int:
    """Call Linux's prctl(2) with one argument, and return its result."""
    import ctypes

    return int(ctypes.CDLL(None).prctl(option, argument, 0, 0, 0))


OPERATIONS = {
    work.__name__: work
    for work in (image.begin, files.scan, files.read, files.write, processes.processes, run)
}


def answer(source: BinaryIO, sink: BinaryIO) -> None:
    """Read one request from `source`, run its operation, and write the response to `sink`."""
    request, data = json.loads(source.readline()), source.read()
    try:
        response, data = OPERATIONS[request["operation"]](request, data)
    except OSError as error:
        where = f"{os.fsdecode(error.filename)[:300]!r}: " if error.filename else ""
        response, data = {"error": f"{where}{error.strerror}"}, b""
    except ValueError as error:  # such as a null byte in an argument
        response, data = {"error": str(error)}, b""
    sink.write(json.dumps(response).encode() + b"\n")
    sink.write(data)
    sink.flush()


def serve(host: socket.socket, ports: list[int]) -> None:
    """Pass the host a listener for each port, then serve requests until the host disconnects.

    The listeners are the only way out of the sandbox's network, and only the host accepts on them.
    """
    # This process may read every file of the sandbox; the programs that it starts may not.
    _prctl(PR_CAP_AMBIENT, PR_CAP_AMBIENT_CLEAR_ALL)
    with contextlib.ExitStack() as stack:
        listeners = [stack.enter_context(socket.create_server(("127.0.0.1", at))) for at in ports]
        passed = array.array("i", [listener.fileno() for listener in listeners])
        host.sendmsg([b"."], [(socket.SOL_SOCKET, socket.SCM_RIGHTS, passed)])
    signal.signal(signal.SIGINT, signal.SIG_DFL)  # PID 1 gets no signal that it does not handle
    signal.signal(signal.SIGCHLD, signal.SIG_IGN)  # the kernel reaps orphans
    while received := socket.recv_fds(host, 1, 1)[1]:
        with socket.socket(fileno=received[0]) as connection:
            if os.fork() == 0:
                try:
                    host.close()
                    connection.setblocking(True)
                    signal.signal(signal.SIGCHLD, signal.SIG_DFL)
                    answer(connection.makefile("rb"), connection.makefile("wb"))
                finally:
                    os._exit(0)


if __name__ == "__main__":
    if sys.argv[1:]:
        serve(socket.socket(fileno=int(sys.argv[1])), [int(port) for port in sys.argv[2:]])
    else:
        answer(sys.stdin.buffer, sys.stdout.buffer)
