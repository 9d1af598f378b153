"""Sends SIGKILL to each kind of process on real Ray and TransferQueue, while the trainer is stopped
at a sample of labelled points. The points in Gym servers are covered by test_killed_processes.py,
because the data plane makes no difference to them."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest

pytest.importorskip("transfer_queue")

from tests.crashes.support import Sample, Tried
from tests.kills import matrix
from tests.kills.processes import SERVERS
from tests.kills.ray_job import VICTIMS, RayJob

ACTOR, *OTHERS = VICTIMS
TRANSFER_QUEUE, RAY = OTHERS[:2], OTHERS[2:]
AT = ("save.prepare.late", "save.commit.early", "save.cut.late", "disk.sealed", "train.begins")
pytestmark = [pytest.mark.slow, pytest.mark.timeout(600), pytest.mark.xdist_group("ray")]


@pytest.fixture
def job(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[RayJob]:
    monkeypatch.setenv("RAY_USAGE_STATS_ENABLED", "0")
    monkeypatch.setenv("TQ_NUM_THREADS", "2")
    ray_job = RayJob(tmp_path)
    try:
        ray_job.start("model", *SERVERS)
        ray_job.start_cluster()
        ray_job.start("trainer")
        ray_job.saves()
        yield ray_job
    finally:
        ray_job.stop()


@pytest.mark.tries("process killed on Ray")
def test_the_job_is_restored_after_a_process_is_killed(
    job: RayJob, sample: Sample, tried: Tried
) -> None:
    """The next trainer restores the newest snapshot into an empty TransferQueue."""
    for place in sample(matrix.OF_A_TRAINER, 1):
        job.places["trainer"].wait_for(place)
        job.dies("trainer")
        tried()
        job.restores()
    for victims in ([ACTOR], TRANSFER_QUEUE, RAY):
        for victim, place in sample([(victim, at) for victim in victims for at in AT], 1):
            job.loses(victim, place)
            tried()
            job.restores()
    for place in sample(matrix.RESTORING, 1):
        job.kill("trainer")
        job.loses(ACTOR, place)
        tried()
        job.restores()
    job.finish()
