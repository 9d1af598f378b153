"""The snapshot root of a running job fills up or rejects new folders, and later recovers.

Saves report failure instead of raising, rollouts continue meanwhile, and later saves succeed.
"""

from __future__ import annotations

import signal
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

pytest.importorskip("gymnasium", reason="the job uses parts of the demo (extra demo)")

from tests.faults.as_root import administer
from tests.kills.job import SubprocessJob
from tests.kills.processes import SERVERS

pytestmark = [pytest.mark.slow, pytest.mark.timeout(300)]


@pytest.fixture
def job(tmp_path: Path) -> Iterator[SubprocessJob]:
    """Yield a job whose root is on a 4 MB file system. It has one snapshot already, and the trainer
    is stopped at the start of the next save."""
    job = SubprocessJob(
        tmp_path, hold_after_seal_s=1.0
    )  # This limits how long servers are held for an unresponsive disk.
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
    """Wait until the trainer has trained on rollouts that finish after this call."""

    def steps() -> int:
        return len(list(job.folder.anchors.glob("step_*")))

    wanted = steps() + 4
    job.until(lambda: steps() >= wanted, "more rollouts")


def test_a_full_disk_fails_saves_but_the_job_continues(job: SubprocessJob) -> None:
    snapshots, ballast = sorted(job.folder.root.glob("snapshot_*")), job.folder.root / "ballast"
    fill(ballast)
    job.processes.send("trainer", signal.SIGCONT)
    goes_on(job)
    job.until(lambda: job.log("trainer").count("cannot write attempts.jsonl") > 1, "failures")
    assert sorted(job.folder.root.glob("snapshot_*"))[-1] >= snapshots[-1]
    ballast.unlink()
    job.saves()
    job.finish()


def test_a_root_that_rejects_new_folders_fails_saves_but_the_job_continues(
    job: SubprocessJob,
) -> None:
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
