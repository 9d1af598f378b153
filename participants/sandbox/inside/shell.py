"""Stands in for sh and bash: `shell.py REAL_SHELL ARGV0 ARGUMENTS...` (P5).

It asks the door before each command. A recorded one is not run: its output is printed again. Any
other runs in the real shell, while its output goes to the door too, as frames of
`<kind> <length>\\n<bytes>`. A kind is a descriptor, or `x` for the exit code. The open connection
tells the door that the command still runs.

It starts with every command, so it imports as little as it can.
"""

from __future__ import annotations

import _signal  # type: ignore[import-not-found]
import _socket
import os
import select
import sys

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Iterator
    from typing import NoReturn

RECORDED_BYTES = 1 << 20  # of one command's output
MARK = b"QUIESCE_COMMAND"  # in the environment of a recorded command: its shells are the real ones
FRAME_BYTES = 16  # at most, beside its data
FORWARDED = [getattr(_signal, f"SIG{n}") for n in ("HUP", "INT", "QUIT", "TERM", "USR1", "USR2")]
PR_SET_PDEATHSIG = 1


class Door:
    """One HTTP request."""

    def __init__(self, route: bytes, headers: bytes) -> None:
        authority, _, key = os.environb[b"QUIESCE_DOOR"].partition(b"://")[2].partition(b"/")
        host, _, port = authority.rpartition(b":")
        self._socket = _socket.socket()
        self._socket.connect((host, int(port)))
        self._socket.setsockopt(_socket.IPPROTO_TCP, _socket.TCP_NODELAY, 1)
        head = b"POST /%s%s HTTP/1.1\r\nhost: %s\r\nconnection: close\r\n%s\r\n"
        self.send(head % (key, route, authority, headers))
        self._answer = open(self._socket.fileno(), "rb", closefd=False)  # noqa: SIM115

    def send(self, data: bytes) -> None:
        self._socket.sendall(data)

    def frame(self, kind: bytes, data: bytes) -> None:
        whole = b"%s %d\n%s" % (kind, len(data), data)
        self.send(b"%x\r\n%s\r\n" % (len(whole), whole))

    def status(self) -> int:
        line = self._answer.readline()
        while self._answer.readline().strip():
            pass
        return int(line[9:12] or 0)

    def body(self) -> bytes:
        return self._answer.read()


def main(real: str, argv: list[str]) -> NoReturn:
    if _signal.getsignal(_signal.SIGINT) is _signal.default_int_handler:
        _signal.signal(_signal.SIGINT, _signal.SIG_DFL)
    while os.open(os.devnull, os.O_RDWR) < 2:  # else the door takes the place of a closed stdout
        pass
    with open("/proc/self/environ", "rb") as file:  # Python adds to os.environ
        env = dict(pair.split(b"=", 1) for pair in file.read().split(b"\0") if pair.find(b"=") > 0)
    asked = b"\0".join(map(os.fsencode, argv[1:]))
    door = Door(b"/commands", b"content-length: %d\r\n" % len(asked))
    door.send(asked)
    status, body = door.status(), door.body()
    if status == 200:
        say_again(body)
    if status == 204:  # nothing of it can be recorded
        become(real, argv, {**env, MARK: b"session"})
    if status in (201, 202):
        door = Door(body, b"transfer-encoding: chunked\r\nexpect: 100-continue\r\n")
        if door.status() == 100:
            # 202: it may be a wrapper of the program itself, whose commands must come here too.
            run(door, real, argv, {**env, MARK: b"recorded"} if status == 201 else env)
    sys.exit("quiesce: this run is over")


def become(real: str, argv: list[str], env: dict[bytes, bytes]) -> NoReturn:
    for ignored in (_signal.SIGPIPE, _signal.SIGXFSZ):  # by Python, and the shell would inherit it
        _signal.signal(ignored, _signal.SIG_DFL)
    os.execve(real, argv, env)


def say_again(frames: bytes) -> NoReturn:
    at, code = 0, -_signal.SIGKILL  # without an exit code, somebody killed it
    while (end := frames.find(b"\n", at)) > 0:
        kind, length = frames[at:end].split()
        at = end + 1 + int(length)
        if kind == b"x":
            code = int(frames[end + 1 : at])
        elif kind.isdigit():
            write(int(kind), frames[end + 1 : at])
    end_with(code)


def run(door: Door, real: str, argv: list[str], env: dict[bytes, bytes]) -> NoReturn:
    import ctypes

    merged = os.fstat(1)[1:3] == os.fstat(2)[1:3]  # one pipe keeps the order of the two
    pipes = {fd: os.pipe() for fd in ((1,) if merged else (1, 2))}
    parent, child = os.getpid(), os.fork()
    if child == 0:
        ctypes.CDLL(None).prctl(PR_SET_PDEATHSIG, _signal.SIGKILL)  # who kills us means the shell
        if os.getppid() != parent:
            os._exit(1)
        os.dup2(pipes[1][1], 1)
        os.dup2(pipes[1 if merged else 2][1], 2)
        become(real, argv, env)
    for _, writing in pipes.values():
        os.close(writing)
    for number in FORWARDED:
        _signal.signal(number, lambda received, _: os.kill(child, received))
    sources = {reading: fd for fd, (reading, _) in pipes.items()}
    code = pump(door, child, sources)
    for number in FORWARDED:
        _signal.signal(number, _signal.SIG_DFL)
    door.frame(b"x", b"%d" % code)
    door.send(b"0\r\n\r\n")
    door.status()
    list(copy(sources, 0))  # most pipes are at their end
    for source, fd in sources.items():
        if os.fork() == 0:
            pass_on(source, fd)
    end_with(code)


def pass_on(source: int, fd: int) -> NoReturn:
    """What the command left running may go on printing. This holds no other descriptor: the program
    may wait for the end of one."""
    for other in {*map(int, os.listdir("/proc/self/fd"))} - {source, fd}:
        os.closerange(other, other + 1)
    while (data := os.read(source, RECORDED_BYTES)) and write(fd, data):
        pass
    os._exit(0)


def pump(door: Door, child: int, sources: dict[int, int]) -> int:
    """Until the shell has ended. Returns its exit code."""
    room_bytes, ended, status = RECORDED_BYTES, 0, 0
    while not ended:
        ended, status = os.waitpid(child, os.WNOHANG if sources else 0)
        for fd, data in copy(sources, 0 if ended else 0.02):
            if room_bytes > 0:
                door.frame(b"%d" % fd, data[:room_bytes])
            room_bytes -= len(data) + FRAME_BYTES
    return -os.WTERMSIG(status) if os.WIFSIGNALED(status) else os.WEXITSTATUS(status)


def copy(sources: dict[int, int], timeout_s: float) -> Iterator[tuple[int, bytes]]:
    """What the pipes have now, to our own descriptors. Each piece is yielded first: the program may
    kill us as soon as it has read it. A pipe leaves `sources` at its end, or when the program stops
    reading: the command then finds it broken."""
    for source in select.select(list(sources), [], [], timeout_s)[0]:
        if data := os.read(source, RECORDED_BYTES):
            yield sources[source], data
        if not data or not write(sources[source], data):
            del sources[source]
            os.close(source)


def write(fd: int, data: bytes) -> bool:
    try:
        while data:
            select.select([], [fd], [])  # the program may have made it non-blocking
            data = data[os.write(fd, data) :]
    except OSError:
        return False
    return True


def end_with(code: int) -> NoReturn:
    if code < 0:
        if -code != _signal.SIGKILL:
            _signal.signal(-code, _signal.SIG_DFL)
        os.kill(os.getpid(), -code)
    os._exit(code % 256)


if __name__ == "__main__":
    try:
        main(sys.argv[1], sys.argv[2:])
    except OSError as error:
        sys.exit(f"quiesce: the door does not answer: {error}")
