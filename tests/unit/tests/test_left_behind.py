"""A test run that is killed leaves neither processes nor mounts."""

from __future__ import annotations

import os
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

REPO = Path(__file__).parents[3]
SLEEPER = """
import signal

def main(arguments):
    alive = open("alive", "w")
    signal.pause()
"""
FORKS = """
import signal, sys
from pathlib import Path
from quiesce.demo.processes import ProcessGroup

group = ProcessGroup(Path("logs"))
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
    """Killed in the end."""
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


def test_what_a_forkserver_forked_ends_with_whoever_started_it(tmp_path: Path) -> None:
    (tmp_path / "sleeper.py").write_text(SLEEPER)
    os.mkfifo(tmp_path / "alive")
    with running(FORKS, tmp_path):
        alive = (tmp_path / "alive").open()  # waits until the other one has it open
    with alive:
        assert alive.read() == ""  # ... and this, until it has not


def test_what_is_mounted_is_seen_by_nobody_else(tmp_path: Path) -> None:
    """So it is gone with the last process that sees it."""
    with running(MOUNTS, tmp_path) as process:
        assert process.stdout is not None
        if process.stdout.readline() != "mounted\n":
            pytest.skip("needs root, to mount a file system")
        seen = tmp_path.is_mount()
        if seen:
            subprocess.run(["umount", str(tmp_path)], check=True)
    assert not seen
