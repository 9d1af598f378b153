r"""The wrapper that replaces sh and bash: `shell.py REAL_SHELL ARGV0 ARGUMENTS...`.

It sends each command to the gateway first. If the command is already recorded, its output is
printed again and it does not run. Otherwise it runs in the real shell, and its output is also
streamed to the gateway in frames of `<kind> <length>\n<bytes>`. The kind is a file descriptor, or
`x` for the exit code. The open connection tells the gateway that the command is still running.

This script starts for every command, so it imports as little as possible.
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

RECORDED_BYTES = 1 << 20  # limit on one command's recorded output
MARK = b"QUIESCE_COMMAND"  # set for a recorded command, so that its shells are not recorded again
FRAME_BYTES = 16  # the most that a frame adds to its data
FORWARDED = [getattr(_signal, f"SIG{n}") for n in ("HUP", "INT", "QUIT", "TERM", "USR1", "USR2")]
PR_SET_PDEATHSIG = 1


class GatewayRequest:
    """One HTTP request to the gateway."""

    def __init__(self, route: bytes, headers: bytes) -> None:
        """Connect to the gateway, and send the head of a POST request."""
        authority, _, key = os.environb[b"QUIESCE_DOOR"].partition(b"://")[2].partition(b"/")
        host, _, port = authority.rpartition(b":")
        self._socket = _socket.socket()
        self._socket.connect((host, int(port)))
        self._socket.setsockopt(_socket.IPPROTO_TCP, _socket.TCP_NODELAY, 1)
        head = b"POST /%s%s HTTP/1.1\r\nhost: %s\r\nconnection: close\r\n%s\r\n"
        self.send(head % (key, route, authority, headers))
        self._response = open(self._socket.fileno(), "rb", closefd=False)  # noqa: SIM115

    def send(self, data: bytes) -> None:
        """Send raw bytes of the request to the gateway."""
        self._socket.sendall(data)

    def frame(self, kind: bytes, data: bytes) -> None:
        """Send output or an exit code to the gateway, as one HTTP chunk."""
        payload = b"%s %d\n%s" % (kind, len(data), data)
        self.send(b"%x\r\n%s\r\n" % (len(payload), payload))

    def status(self) -> int:
        """Read a response's head, and return its HTTP status, or 0 if the connection closed."""
        line = self._response.readline()
        while self._response.readline().strip():
            pass
        return int(line[9:12] or 0)

    def body(self) -> bytes:
        """Read the rest of the gateway's response."""
        return self._response.read()


def main(real: str, argv: list[str]) -> NoReturn:
    """Send the command to the gateway, then replay, record or just run it as instructed."""
    if _signal.getsignal(_signal.SIGINT) is _signal.default_int_handler:
        _signal.signal(_signal.SIGINT, _signal.SIG_DFL)
    # Fill descriptors 0 to 2, or the gateway's socket could take the place of a closed stdout.
    while os.open(os.devnull, os.O_RDWR) < 2:
        pass
    with open("/proc/self/environ", "rb") as file:  # Python adds to os.environ
        env = dict(pair.split(b"=", 1) for pair in file.read().split(b"\0") if pair.find(b"=") > 0)
    arguments = b"\0".join(map(os.fsencode, argv[1:]))
    gateway = GatewayRequest(b"/commands", b"content-length: %d\r\n" % len(arguments))
    gateway.send(arguments)
    status, body = gateway.status(), gateway.body()
    if status == 200:
        replay_output(body)
    if status == 204:  # the command is not to be recorded
        exec_shell(real, argv, {**env, MARK: b"session"})
    if status in (201, 202):
        gateway = GatewayRequest(body, b"transfer-encoding: chunked\r\nexpect: 100-continue\r\n")
        if gateway.status() == 100:
            # 202 means setup. It may wrap the program, whose commands must still be recorded.
            run(gateway, real, argv, {**env, MARK: b"recorded"} if status == 201 else env)
    sys.exit("quiesce: this run is over")


def exec_shell(real: str, argv: list[str], env: dict[bytes, bytes]) -> NoReturn:
    """Replace this process with the real shell."""
    # Python ignores these signals, and the shell would inherit that.
    for ignored in (_signal.SIGPIPE, _signal.SIGXFSZ):
        _signal.signal(ignored, _signal.SIG_DFL)
    os.execve(real, argv, env)


def replay_output(frames: bytes) -> NoReturn:
    """Print a command's recorded output, and exit as it did."""
    at, code = 0, -_signal.SIGKILL  # a record without an exit code means that it was killed
    while (end := frames.find(b"\n", at)) > 0:
        kind, length = frames[at:end].split()
        at = end + 1 + int(length)
        if kind == b"x":
            code = int(frames[end + 1 : at])
        elif kind.isdigit():
            write(int(kind), frames[end + 1 : at])
    exit_with(code)


def run(gateway: GatewayRequest, real: str, argv: list[str], env: dict[bytes, bytes]) -> NoReturn:
    """Run the real shell, stream its output to the gateway, and exit as it did."""
    import ctypes

    merged = os.fstat(1)[1:3] == os.fstat(2)[1:3]  # one pipe keeps stdout and stderr in order
    pipes = {fd: os.pipe() for fd in ((1,) if merged else (1, 2))}
    parent, child = os.getpid(), os.fork()
    if child == 0:
        # A kill of this wrapper is meant for the shell.
        ctypes.CDLL(None).prctl(PR_SET_PDEATHSIG, _signal.SIGKILL)
        if os.getppid() != parent:
            os._exit(1)
        os.dup2(pipes[1][1], 1)
        os.dup2(pipes[1 if merged else 2][1], 2)
        exec_shell(real, argv, env)
    for _, writing in pipes.values():
        os.close(writing)
    for number in FORWARDED:
        _signal.signal(number, lambda received, _: os.kill(child, received))
    sources = {reading: fd for fd, (reading, _) in pipes.items()}
    code = pump(gateway, child, sources)
    for number in FORWARDED:
        _signal.signal(number, _signal.SIG_DFL)
    gateway.frame(b"x", b"%d" % code)
    gateway.send(b"0\r\n\r\n")
    gateway.status()
    list(copy(sources, 0))  # close the pipes that are at EOF, as most are
    for source, fd in sources.items():
        if os.fork() == 0:
            forward_output(source, fd)
    exit_with(code)


def forward_output(source: int, fd: int) -> NoReturn:
    """Forward the output of processes that the command left running.

    All other descriptors are closed, because the program may be waiting for EOF on one of them.
    """
    for other in {*map(int, os.listdir("/proc/self/fd"))} - {source, fd}:
        os.closerange(other, other + 1)
    while (data := os.read(source, RECORDED_BYTES)) and write(fd, data):
        pass
    os._exit(0)


def pump(gateway: GatewayRequest, child: int, sources: dict[int, int]) -> int:
    """Forward and record the shell's output until it ends, and return its exit code."""
    room_bytes, ended, status = RECORDED_BYTES, 0, 0
    while not ended:
        ended, status = os.waitpid(child, os.WNOHANG if sources else 0)
        for fd, data in copy(sources, 0 if ended else 0.02):
            if room_bytes > 0:
                gateway.frame(b"%d" % fd, data[:room_bytes])
            room_bytes -= len(data) + FRAME_BYTES
    return -os.WTERMSIG(status) if os.WIFSIGNALED(status) else os.WEXITSTATUS(status)


def copy(sources: dict[int, int], timeout_s: float) -> Iterator[tuple[int, bytes]]:
    """Copy the available output from the pipes to our own descriptors, and yield each piece.

    A piece is yielded before it is written, because the program may kill us once it has read it. A
    pipe is closed and removed from `sources` at EOF, or when the program stops reading, so that the
    command gets a broken pipe.
    """
    for source in select.select(list(sources), [], [], timeout_s)[0]:
        if data := os.read(source, RECORDED_BYTES):
            yield sources[source], data
        if not data or not write(sources[source], data):
            del sources[source]
            os.close(source)


def write(fd: int, data: bytes) -> bool:
    """Write all of the data to the descriptor, and return whether that succeeded."""
    try:
        while data:
            select.select([], [fd], [])  # the program may have made it non-blocking
            data = data[os.write(fd, data) :]
    except OSError:
        return False
    return True


def exit_with(code: int) -> NoReturn:
    """Exit with this code, or die of the signal if the code is negative."""
    if code < 0:
        if -code != _signal.SIGKILL:
            _signal.signal(-code, _signal.SIG_DFL)
        os.kill(os.getpid(), -code)
    os._exit(code % 256)


if __name__ == "__main__":
    try:
        main(sys.argv[1], sys.argv[2:])
    except OSError as error:
        sys.exit(f"quiesce: cannot reach the program server's gateway: {error}")
