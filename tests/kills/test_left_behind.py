"""A test run that is killed leaves neither processes nor mounts."""

from __future__ import annotations

import os
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

REPO = Path(__file__).parents[2]
SLEEPER = """
import signal

def main(arguments):
    alive = open("alive", "w")
    signal.pause()
"""
FORKS = """
import signal, sys
from pathlib import Path
from tests.kills.forkserver import ForkingGroup

group = ForkingGroup(Path("logs"))
forkserver = group.start_forkserver("sleeper", (), env={}, python=sys.executable)
group.fork("one", forkserver, env={})
signal.pause()
"""
MOUNTS = """
import signal, subprocess
from tests import own_mounts

own_mounts.have()
done = subprocess.run(["mount", "-t", "tmpfs", "quiesce", "."])
print("mounted" if done.returncode == 0 else "not allowed", flush=True)
signal.pause()
"""


@contextmanager
def running(script: str, folder: Path) -> Iterator[subprocess.Popen[str]]:
    """Run a script in a subprocess, and kill it when the block exits."""
    with subprocess.Popen(
        [sys.executable, "-c", script],
        cwd=folder,
        env=os.environ | {"PYTHONPATH": f"{REPO}{os.pathsep}{folder}"},
        stdout=subprocess.PIPE,
        text=True,
    ) as process:
        try:
            yield process
        finally:
            process.kill()


def test_a_forkservers_child_exits_when_the_forkservers_owner_is_killed(tmp_path: Path) -> None:
    (tmp_path / "sleeper.py").write_text(SLEEPER)
    os.mkfifo(tmp_path / "alive")
    with running(FORKS, tmp_path):
        alive = (tmp_path / "alive").open()  # This blocks until the child opens the FIFO.
    with alive:
        assert alive.read() == ""  # This blocks until the child's end of the FIFO is closed.


def test_a_test_runs_mounts_are_invisible_to_other_processes(tmp_path: Path) -> None:
    """A mount therefore disappears with the last process that can see it."""
    with running(MOUNTS, tmp_path) as process:
        assert process.stdout is not None
        if process.stdout.readline() != "mounted\n":
            pytest.skip("needs root, to mount a file system")
        seen = tmp_path.is_mount()
        if seen:
            subprocess.run(["umount", str(tmp_path)], check=True)
    assert not seen
