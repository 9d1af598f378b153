"""Runs commands inside a sandbox. Each request has a process of its own, which it may alter."""

from __future__ import annotations

import contextlib
import os
import select
import signal
import stat
import subprocess
import time

TYPE_CHECKING = False  # importing typing would slow down every start
if TYPE_CHECKING:
    from collections.abc import Iterator
    from typing import Any

    Message = dict[str, Any]

OUTPUT_BYTES = 1 << 20  # how much of the end of a program's output is returned
STREAM_BYTES = 1 << 26  # the same for each stream of `execute`
FILE_BYTES = 1 << 28
PIPE_BYTES = 1 << 20  # the most that a pipe can hold
TICK_S = 1.0
PR_SET_NAME, PR_SET_CHILD_SUBREAPER = 15, 36

open_pipes: list[int] = []  # a finished command's outputs, which its children may still write to


def run(request: Message, _: bytes) -> tuple[Message, bytes]:
    """Run a program until it exits, without waiting for processes that it leaves running."""
    _become(request["user"])
    env = {**os.environ, "PWD": request["cwd"], **request["env"]}  # some programs trust PWD
    if "TMPDIR" in request["env"]:
        os.makedirs(env["TMPDIR"], exist_ok=True)
    for name, content in request["files"].items():
        write_file({"path": os.path.join(env["HOME"], name)}, content.encode())
    if request["runner"]:
        _adopt_orphans(request["runner"])
    child = _Child(request, env, b"", streams=1, limit_bytes=OUTPUT_BYTES)
    return {"code": child.wait(None)}, b"".join(child.outputs.values())


def execute(request: Message, stdin: bytes) -> tuple[Message, bytes]:
    """Run a command for an agent outside the sandbox, and return its stdout and then its stderr."""
    try:
        env = {**os.environ, **_become(request["user"]), "PWD": request["cwd"], **request["env"]}
        child = _Child(request, env, stdin, streams=2, limit_bytes=STREAM_BYTES)
    except (OSError, ValueError) as error:
        code = 127 if isinstance(error, FileNotFoundError) else 126
        return {"code": code}, f"cannot start the command: {error}\n".encode(errors="replace")
    code = child.wait(request["timeout_s"])
    stdout, stderr = child.outputs.values()
    flags = {"timed_out": child.timed_out, "truncated": child.truncated}
    return {"code": code, "stdout_bytes": len(stdout), **flags}, bytes(stdout + stderr)


def read_file(request: Message, _: bytes) -> tuple[Message, bytes]:
    """Return the bytes of a regular file."""
    with open(request["path"], "rb", opener=_open_regular) as file:
        data = file.read(FILE_BYTES + 1)
    if len(data) > FILE_BYTES:
        raise ValueError(f"{request['path']!r} exceeds {FILE_BYTES} bytes. Read it in parts")
    return {}, data


def write_file(request: Message, data: bytes) -> tuple[Message, bytes]:
    """Create or overwrite a regular file, with any missing parents."""
    os.makedirs(os.path.dirname(request["path"]), exist_ok=True)
    with open(request["path"], "wb", opener=_open_regular) as file:
        file.write(data)
    return {}, b""


def _open_regular(path: str, flags: int) -> int:
    fd = os.open(path, flags | os.O_NONBLOCK, 0o666)  # a FIFO would block
    if not stat.S_ISREG(os.fstat(fd).st_mode):
        raise ValueError(f"{path!r} is not a regular file")
    return fd


def discard_output() -> None:
    """Read `open_pipes` to their end, because closing them would kill background processes."""
    while open_pipes:
        for pipe in select.select(open_pipes, [], [])[0]:
            if not os.read(pipe, PIPE_BYTES):
                open_pipes.remove(pipe)


class _Child:
    """A running command.

    Args:
        streams: 1 merges stderr into stdout, and 2 keeps them apart.
        limit_bytes: How much of the end of each stream to keep.
    """

    def __init__(
        self, request: Message, env: dict[str, str], stdin: bytes, streams: int, limit_bytes: int
    ) -> None:
        for number in (signal.SIGHUP, signal.SIGINT, signal.SIGQUIT):  # `&` and nohup ignore these
            signal.signal(number, signal.SIG_DFL)
        self._woken, pipes = child_exit_pipe(), [os.pipe() for _ in range(streams)]
        self._process = subprocess.Popen(
            request["command"], cwd=request["cwd"], env=env, start_new_session=True,
            stdin=subprocess.PIPE if stdin else subprocess.DEVNULL,
            stdout=pipes[0][1], stderr=pipes[-1][1],
        )  # fmt: skip
        for _, writing in pipes:
            os.close(writing)
        self._stdin, self._limit_bytes = memoryview(stdin), limit_bytes
        self.outputs = {reading: bytearray() for reading, _ in pipes}
        self.timed_out = self.truncated = False
        open_pipes.extend(self.outputs)

    def wait(self, timeout_s: float | None) -> int:
        """Collect the output until the command exits, and return its exit code."""
        left_s = timeout_s
        while self._process.returncode is None:
            began_s = time.monotonic()
            self._transfer(None if left_s is None else min(left_s, TICK_S))
            if left_s is not None and self._process.returncode is None:
                # The clock jumps when a memory snapshot is restored, and that time must not count.
                left_s -= min(time.monotonic() - began_s, 2 * TICK_S)
                if left_s <= 0:
                    self.timed_out, left_s = True, None
                    os.seteuid(os.getresuid()[2])  # the command may have become root with sudo
                    _kill_session(self._process.pid)
        self._transfer(0)
        return self._process.returncode

    def _transfer(self, timeout_s: float | None) -> None:
        sinks = [self._process.stdin] if self._stdin and self._process.stdin else []
        readable, writable, _ = select.select([*open_pipes, self._woken], sinks, [], timeout_s)
        for sink in writable:
            os.set_blocking(sink.fileno(), False)
            try:
                self._stdin = self._stdin[os.write(sink.fileno(), self._stdin) :]
            except BlockingIOError:
                continue
            except BrokenPipeError:
                self._stdin = self._stdin[:0]
            if not self._stdin:
                sink.close()
        for source in readable:
            piece = os.read(source, PIPE_BYTES)
            if source == self._woken:
                self._reap()
            elif piece:
                self.outputs[source] += piece
                self.truncated |= len(self.outputs[source]) > self._limit_bytes
                del self.outputs[source][: -self._limit_bytes]
            else:
                open_pipes.remove(source)

    def _reap(self) -> None:
        """Reap the children that have exited, which include adopted orphans."""
        while self._process.returncode is None:
            child = os.waitid(os.P_ALL, 0, os.WEXITED | os.WNOHANG | os.WNOWAIT)
            if child is None:
                return
            if child.si_pid == self._process.pid:
                self._process.wait()
            else:
                os.waitpid(child.si_pid, 0)


def _kill_session(leader: int) -> None:
    """Kill the processes of a session and their descendants, whatever their groups and sessions.

    They are stopped first, so that none starts another process or loses its parent meanwhile.
    """
    stopped = {leader}
    os.killpg(leader, signal.SIGSTOP)
    while (
        found := {
            pid for pid, parent, session in _relatives() if session == leader or parent in stopped
        }
        - stopped
    ):
        _signal_all(found, signal.SIGSTOP)
        stopped |= found
    _signal_all(stopped, signal.SIGKILL)


def _relatives() -> Iterator[tuple[int, int, int]]:
    """Yield each process's id, parent and session."""
    for pid in filter(str.isdigit, os.listdir("/proc")):
        with contextlib.suppress(OSError, IndexError), open(f"/proc/{pid}/stat", "rb") as file:
            fields = file.read().rpartition(b") ")[2].split()
            yield int(pid), int(fields[1]), int(fields[3])


def _signal_all(pids: set[int], number: int) -> None:
    for pid in pids:
        with contextlib.suppress(ProcessLookupError, PermissionError):
            os.kill(pid, number)


def child_exit_pipe() -> int:
    """Return a pipe that becomes readable whenever a child of this process exits."""
    woken, waking = os.pipe2(os.O_NONBLOCK | os.O_CLOEXEC)
    signal.set_wakeup_fd(waking, warn_on_full_buffer=False)
    signal.signal(signal.SIGCHLD, lambda *_: None)
    signal.pthread_sigmask(signal.SIG_UNBLOCK, [signal.SIGCHLD])
    return woken


def _adopt_orphans(name: str) -> None:
    """Become a subreaper, so that the program's processes stay our descendants.

    This process is then renamed to `name`. The host saves the sandbox's files only if it finds a
    process with that name.
    """
    with contextlib.suppress(ImportError):  # a Python without ctypes
        if prctl(PR_SET_CHILD_SUBREAPER, 1) == 0:
            prctl(PR_SET_NAME, name.encode())


def prctl(option: int, argument: int | bytes) -> int:
    """Make this Linux system call with one argument, and return its result."""
    import ctypes

    return int(ctypes.CDLL(None).prctl(option, argument, 0, 0, 0))


# -- users -----------------------------------------------------------------------------------------


def account(user: str) -> tuple[int, list[int], str]:
    """Return the id, the groups and the home folder of `name[:group]`, which may be numbers.

    The `pwd` module would load the image's NSS libraries, which need not fit our libc.
    """
    name, _, group = user.partition(":")
    users = [*_table("/etc/passwd", 7), ["root", "", "0", "0", "", "/root"]]
    unlisted = [name, "", name, "0", "", "/"]
    name, _, uid, gid, _, home = next((r for r in users if name in (r[0], r[2])), unlisted)[:6]
    groups = _table("/etc/group", 4)
    if group:
        gids = [next((row[2] for row in groups if row[0] == group), group)]
    else:
        gids = [gid, *(row[2] for row in groups if name in row[3].split(","))]
    if not all(number.isdigit() for number in (uid, *gids)):
        raise ValueError(f"the sandbox has no user {user!r}")
    return int(uid), list(map(int, gids)), home


def _table(path: str, columns: int) -> list[list[str]]:
    with contextlib.suppress(OSError), open(path, encoding="utf-8", errors="replace") as file:
        return [line.strip().split(":") for line in file if line.count(":") == columns - 1]
    return []


def _become(user: str) -> dict[str, str]:
    """Switch this process to the user, if one is given, and return that user's variables."""
    if not user:
        return {}
    uid, gids, home = account(user)
    if (uid, gids[0]) != (os.getuid(), os.getgid()):
        try:
            os.setgroups(gids)
            os.setgid(gids[0])
            os.setresuid(uid, uid, -1)  # `exec` drops the saved id, so no command inherits it
        except OSError:
            raise ValueError(f"this sandbox cannot switch to the user {user!r}") from None
    return {"HOME": home}
