"""What killed servers have left is removed, and what running ones use is not."""

import contextlib
import os
import signal
import subprocess
import sys
import tempfile
import uuid

import pytest

from quiesce.jobs.launching import leftovers


@pytest.fixture
def start():
    """Return a function that starts a process in a session of its own, as part of a job."""
    with contextlib.ExitStack() as stack:

        def started(job, name="command"):
            process = subprocess.Popen(
                ["sh", "-c", "echo; read line", name],
                env={"PATH": os.defpath, leftovers.JOB_VARIABLE: job},
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                start_new_session=True,
            )
            stack.enter_context(process).stdout.readline()
            return process

        yield started


@pytest.mark.skipif(sys.platform != "linux", reason="Only Linux shows other processes' variables.")
def test_only_the_commands_of_a_dead_supervisor_of_this_job_are_killed(start):
    job = uuid.uuid4().hex
    supervisor, command, other = start(job, leftovers.SUPERVISOR), start(job), start(f"{job}2")
    without_variable = start("")
    leftovers.end_orphans(job, without_variable.pid)
    assert (without_variable.wait(), command.poll()) == (-signal.SIGKILL, None)
    supervisor.kill()
    supervisor.wait()
    leftovers.end_orphans(job, None)
    assert (command.wait(), other.poll()) == (-signal.SIGKILL, None)


def test_only_the_socket_folder_of_a_killed_job_is_deleted(monkeypatch):
    with tempfile.TemporaryDirectory(dir="/tmp") as parent:
        monkeypatch.setattr(tempfile, "tempdir", parent)
        other = tempfile.mkdtemp(prefix="quiesce-")
        with leftovers.socket_folder() as running:
            subprocess.run(["cp", "-r", running, killed := f"{running}-killed"], check=True)
            with leftovers.socket_folder():
                assert list(map(os.path.exists, (running, other, killed))) == [True, True, False]
        assert os.listdir(parent) == [os.path.basename(other)]
