"""The snapshot root of a running job fills up, or takes no more folders, and recovers.

Attempts fail as data, rollouts go on meanwhile, later attempts succeed.
"""

from __future__ import annotations

import os
import shutil
import signal
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

pytest.importorskip("gymnasium", reason="the job uses parts of the demo (extra demo)")

from tests.kills.job import SubprocessJob
from tests.kills.processes import SERVERS

pytestmark = [pytest.mark.slow, pytest.mark.timeout(300)]
NEEDS_ROOT = "needs root, to mount a file system and to forbid new folders"


def administer(*command: str) -> None:
    """Skips the test where this is not allowed."""
    if os.geteuid() != 0 or shutil.which(command[0]) is None:
        pytest.skip(NEEDS_ROOT)
    ran = subprocess.run(command, capture_output=True, text=True, check=False)
    if ran.returncode != 0:
        pytest.skip(f"{NEEDS_ROOT}: {ran.stderr.strip()}")


@pytest.fixture
def job(tmp_path: Path) -> Iterator[SubprocessJob]:
    """Its snapshots are on a file system of 4 MB. There is one already, and the trainer stands
    still at the beginning of the next."""
    job = SubprocessJob(
        tmp_path, hold_after_seal_s=1.0
    )  # nobody waits longer for a disk that says nothing
    root = job.folder.root
    root.mkdir()
    try:
        administer("mount", "-t", "tmpfs", "-o", "size=4m", "quiesce", str(root))
        job.start("model", *SERVERS, "trainer")
        job.saves()
        job.stops("trainer", "save.prepare.early")
        yield job
    finally:
        job.stop()
        if root.is_mount():
            subprocess.run(["umount", str(root)], check=True)


def fill(path: Path) -> None:
    with path.open("wb", buffering=0) as file, pytest.raises(OSError, match="No space"):
        while True:
            file.write(b"\0" * 4096)


def goes_on(job: SubprocessJob) -> None:
    """The trainer trains on rollouts that end from now on."""

    def steps() -> int:
        return len(list(job.folder.anchors.glob("step_*")))

    wanted = steps() + 4
    job.until(lambda: steps() >= wanted, "more rollouts")


def test_a_full_disk_costs_attempts_and_nothing_else(job: SubprocessJob) -> None:
    snapshots, ballast = sorted(job.folder.root.glob("snapshot_*")), job.folder.root / "ballast"
    fill(ballast)
    job.processes.send("trainer", signal.SIGCONT)
    goes_on(job)
    job.until(lambda: job.log("trainer").count("cannot write attempts.jsonl") > 1, "failures")
    assert sorted(job.folder.root.glob("snapshot_*"))[-1] >= snapshots[-1]
    ballast.unlink()
    job.saves()
    job.finish()


def test_a_root_that_takes_no_more_folders(job: SubprocessJob) -> None:
    administer("chattr", "+i", str(job.folder.root))
    try:
        known = len(job.outcomes())
        job.processes.send("trainer", signal.SIGCONT)
        job.until(lambda: len(job.outcomes()) > known + 2, "more attempts")
        assert "saved" not in job.outcomes()[known:]
        goes_on(job)
    finally:
        administer("chattr", "-i", str(job.folder.root))
    job.saves()
    job.finish()
