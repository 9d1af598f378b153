"""Which checkpoint a `LocalJob` resumes from, and with which rollouts."""

import asyncio
import random

import pytest

from quiesce import SnapshotRejected
from quiesce.local import LocalJob, play, recorded


async def draw(job, group):
    return await play(job, group, 0, lambda: recorded(0, lambda: asyncio.sleep(0, random.random())))


@pytest.fixture
async def drawn(tmp_path):
    """Train for five steps, and return each step's rollout result. Checkpoints 2 and 4 each have
    a snapshot that contains the next step's rollout."""
    checkpoints, drawn = [], {}
    job = LocalJob(tmp_path, lambda: checkpoints)
    async with job.running() as resumed:
        assert resumed == 0
        for step in range(1, 6):
            drawn[step] = await draw(job, str(step))
            job.consumed(step, map(str, range(1, step + 1)))
            if step in (3, 5):
                checkpoints.append(step - 1)
                await job.after_checkpoint(step - 1)
    return drawn


@pytest.mark.parametrize(
    ("checkpoints", "chosen", "resumed", "warning"),
    [
        ([2, 4], None, 4, ""),
        ([2, 4, 6], None, 4, "step 6 has no snapshot, so the job resumes from step 4"),
        ([2], None, 2, ""),
        ([2, 4], 2, 2, ""),
    ],
)
async def test_a_job_resumes_with_the_rollouts_of_its_checkpoint(
    tmp_path, drawn, caplog, *, checkpoints, chosen, resumed, warning
):
    job = LocalJob(tmp_path, lambda: checkpoints)
    async with job.running(chosen) as step:
        assert step == job.anchor().step == resumed
        assert await draw(job, str(step + 1)) == drawn[step + 1]
    assert warning in caplog.text


async def test_a_trainer_may_be_ahead_of_every_snapshot(tmp_path, drawn):
    job = LocalJob(str(tmp_path), lambda: [6])
    async with job.running(6) as step:
        assert step == 6
        assert await draw(job, "5") != drawn[5]


@pytest.mark.usefixtures("drawn")
async def test_a_trainer_behind_every_snapshot_is_refused_and_frees_the_root(tmp_path):
    with pytest.raises(SnapshotRejected):
        async with LocalJob(tmp_path, list).running(0):
            pass
    async with LocalJob(tmp_path, lambda: [4]).running() as step:
        assert step == 4
