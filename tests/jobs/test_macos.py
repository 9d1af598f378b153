"""Function agents and the reading commands work without Linux's own calls. This is no real Mac."""

import os
import signal

import pytest

from quiesce.jobs.sandboxes import sandbox_for
from tests.fresh import REPOSITORY
from tests.jobs.model import wait_until
from tests.jobs.run_folder import Folder
from tests.jobs.support import descendants, finish, python, saved_turns, tasks_of, wait_until_gone

pytestmark = pytest.mark.new_interpreters

IMITATION = """
import ctypes, errno, fcntl, os, socket, sys

socket.TCP_KEEPALIVE = socket.TCP_KEEPIDLE
for module, names in {
    socket: "TCP_KEEPIDLE TCP_USER_TIMEOUT TCP_QUICKACK TCP_CORK SO_PEERCRED SOCK_NONBLOCK",
    os: "O_TMPFILE O_PATH posix_fadvise POSIX_FADV_DONTNEED posix_fallocate fdatasync waitid pipe2 "
    "pidfd_open memfd_create eventfd sched_getaffinity getxattr setxattr listxattr getresuid",
    errno: "EREMOTEIO",
    fcntl: "F_OFD_SETLK",
}.items():
    for name in set(names.split()) & vars(module).keys():
        delattr(module, name)
        if name in getattr(module, "__all__", ()):
            module.__all__.remove(name)

def symbol(library, name, real=ctypes.CDLL.__getattr__):
    if name in ("prctl", "renameat2", "malloc_trim"):
        raise AttributeError(name)
    return real(library, name)

ctypes.CDLL.__getattr__ = symbol
fcntl.F_GETPATH, fcntl.F_FULLFSYNC = -50, -51

def control(fd, command, *more, real=fcntl.fcntl, readlink=os.readlink):
    if command == fcntl.F_GETPATH:
        return readlink(b"/proc/self/fd/%d" % fd) + b"\\0"
    if command == fcntl.F_FULLFSYNC:
        return os.close(os.open(os.environ["FLUSHED"], os.O_CREAT))
    return real(fd, command, *more)

fcntl.fcntl = control

def hide_proc(path):
    if str(path).startswith("/proc"):
        raise FileNotFoundError(errno.ENOENT, "hidden", path)

for name in ("stat", "lstat", "readlink"):
    def hiding(path, *more, real=getattr(os, name), **options):
        hide_proc(path)
        return real(path, *more, **options)
    setattr(os, name, hiding)

EVENTS = ("open", "os.link", "os.listdir", "os.scandir")
sys.addaudithook(lambda event, arguments: event in EVENTS and hide_proc(arguments[0]))
"""


def test_a_killed_run_continues_and_can_be_read(tmp_path, model):
    (tmp_path / "sitecustomize.py").write_text(IMITATION)
    env = {"PYTHONPATH": f"{tmp_path}:{REPOSITORY}", "FLUSHED": str(tmp_path / "flushed")}
    folder = Folder(tmp_path, model)
    folder.write(tasks := tasks_of(1))
    model.holds = lambda prompt, turn: turn == 2
    with folder.start(env=env) as process:
        wait_until(lambda: saved_turns(folder.out) == [2, 2] or process.poll() is not None)
        assert process.poll() is None, finish(process)
        servers = descendants(process.pid)
        supervisor = next(iter(servers))
        process.kill()
        os.kill(supervisor, signal.SIGKILL)
        wait_until_gone(servers)
    model.release()
    code, _, err = folder.run(env=env)
    assert code == 0, err
    folder.assert_complete(tasks)
    assert not {call for call in model.repeated if call[1] < 2}
    assert (tmp_path / "flushed").exists()

    commands = [["status", "out"], ["verify", "out"], ["rollouts", "out"], ["report", "out"]]
    reading = f"from quiesce.cli import main; print([main(line) for line in {commands}])"
    with python("-c", reading, cwd=tmp_path, env=env) as process:
        _, out, err = finish(process)
    assert out.splitlines()[-1] == "[0, 0, 0, 0]", err


def test_a_sandbox_says_that_it_needs_linux(tmp_path, monkeypatch):
    monkeypatch.setattr("platform.system", lambda: "Darwin")
    with pytest.raises(ValueError, match="Linux"):
        sandbox_for(tmp_path, None)
