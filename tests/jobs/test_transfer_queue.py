"""Jobs whose data plane is the real TransferQueue, on a real Ray."""

import asyncio
import logging
import os
import shutil
import signal

import pytest

from quiesce import BlockingJob, Job, JobError, Saved, SnapshotRejected
from quiesce.participants.data_plane.memory import MemoryDataPlane
from quiesce.participants.data_plane.plane import CAPTURE, TRAIN
from tests.jobs.model import until
from tests.jobs.support import descendants, options, python, saved_turns, tasks_of, wait_until_gone

pytestmark = [pytest.mark.slow, pytest.mark.timeout(600), pytest.mark.xdist_group("ray")]
ray = pytest.importorskip("ray")
pytest.importorskip("torch")

from quiesce import transfer_queue  # noqa: E402

TASKS = tasks_of(1, turns=4)
HISTORY_COLUMNS = (
    "incarnation",
    "restored_at",
    "recovered_at",
    "regenerated_at",
    "ran_again_at",
    "attempts",
    "clock_lag_s",
)
TRAINER = """
import sys
from quiesce import BlockingJob, transfer_queue
from tests.jobs.support import options, tasks_of
plane = transfer_queue.connect(sys.argv[1])
with BlockingJob("run", data_plane=plane, **options(sys.argv[2])) as job:
    job.play(1, tasks_of(1, turns=4))
"""


@pytest.fixture(scope="module")
def queue():
    ray.init(
        "local",
        num_cpus=12,
        include_dashboard=False,
        logging_level=logging.ERROR,
        object_store_memory=200 * 2**20,
    )
    plane = transfer_queue.start(1)
    yield plane
    transfer_queue.stop(plane)
    ray.shutdown()


@pytest.fixture
def plane(queue):
    asyncio.run(empty(queue))
    return queue


@pytest.fixture
def undisturbed(model, tmp_path):
    """Return the samples of a job with the default data plane."""
    with BlockingJob(tmp_path / "default", **options(model.url)) as job:
        played = samples(job.play(1, TASKS))
    model.calls.clear()
    return played


async def empty(plane):
    for partition in (TRAIN, CAPTURE):
        await plane.clear(partition, await plane.keys(partition))


def samples(groups):
    return [
        {name: repr(value) for name, value in rollout.row.items() if name not in HISTORY_COLUMNS}
        for group in groups
        for rollout in group
    ]


def newest_in(root):
    """Return the newest snapshot. The root also lists rollouts that have finished after it."""
    return max(root.glob("snapshot_*"), default=root)


def kill_policy_server():
    [pid] = [pid for pid, name in descendants(os.getpid()).items() if name == "policy/0"]
    os.kill(pid, signal.SIGKILL)


@pytest.mark.parametrize("cluster", [None, "ray"])
async def test_a_killed_policy_server_changes_no_row(cluster, plane, undisturbed, model, tmp_path):
    model.holds = lambda _, turn: turn >= 2
    root = tmp_path / "run"
    async with Job(root, data_plane=plane, cluster=cluster, **options(model.url)) as job:
        playing = asyncio.create_task(job.play(1, TASKS))
        await until(lambda: saved_turns(root) == [2] * 4)
        assert len(await plane.keys(CAPTURE)) == 8
        kill_policy_server()
        model.release()
        groups = await playing
        assert not [turn for _, turn in model.repeated if turn < 2]
        assert len(await job.fork(groups[0][0], 1, n=2)) == 2
        assert len(await job.evaluate(tasks_of(2))) == 2
        assert isinstance(await job.checkpoint(), Saved)
    assert samples(groups) == undisturbed


async def test_a_killed_job_continues_with_any_data_plane(plane, undisturbed, model, tmp_path):
    model.holds = lambda prompt, turn: turn >= 2 and "t0" in prompt
    address = ray.get_runtime_context().gcs_address
    with python("-c", TRAINER, address, model.url, cwd=tmp_path) as trainer:
        await until(lambda: trainer.poll() or saved_turns(newest_in(tmp_path / "run")) == [2, 2])
        assert trainer.poll() is None, trainer.stderr.read()
        servers = descendants(trainer.pid)
    wait_until_gone(servers)
    await until(lambda: not model.held)
    model.release()
    for name, data_plane in {"surviving": plane, "empty": plane, "none": None}.items():
        shutil.copytree(tmp_path / "run", tmp_path / name)
        model.calls.clear()
        async with Job(tmp_path / name, data_plane=data_plane, **options(model.url)) as job:
            assert samples(await job.play(1, TASKS)) == undisturbed
        assert {turn for prompt, turn in model.calls if "t0" in prompt} == {2, 3}
        await empty(plane)


def test_a_folder_of_the_default_plane_opens_with_a_queue(plane, undisturbed, model, tmp_path):
    for data_plane in (plane, None):
        with BlockingJob(tmp_path / "default", data_plane=data_plane, **options(model.url)) as job:
            assert samples(job.play(1, TASKS)) == undisturbed
    assert not model.calls


async def test_the_queues_own_checkpoint_opens_only_as_such(plane, undisturbed, model, tmp_path):
    given = options(model.url, config={})
    for _ in range(2):
        part = transfer_queue.TransferQueue(plane)
        async with Job(tmp_path / "run", data_plane=part, **given) as job:
            assert samples(await job.play(1, TASKS)) == undisturbed
    assert not model.repeated
    for folder, data_plane in {"run": None, "default": part}.items():
        with pytest.raises(SnapshotRejected, match="data_plane"):
            async with Job(tmp_path / folder, data_plane=data_plane, **given):
                pass


async def test_two_jobs_cannot_share_a_queue(plane, model, tmp_path):
    async with Job(tmp_path / "first", data_plane=plane, **options(model.url)):
        with pytest.raises(JobError, match="Another job"):
            async with Job(tmp_path / "second", data_plane=plane, **options(model.url)):
                pass


async def test_a_job_gets_the_queue_of_another_process_only_once_that_is_killed(
    plane, undisturbed, model, tmp_path
):
    model.holds = lambda _, turn: turn >= 2
    address = ray.get_runtime_context().gcs_address
    with python("-c", TRAINER, address, model.url, cwd=tmp_path) as trainer:
        await until(lambda: trainer.poll() or saved_turns(tmp_path / "run") == [2] * 4)
        assert trainer.poll() is None, trainer.stderr.read()
        rows = await plane.keys(CAPTURE)
        with pytest.raises(JobError, match="Another job"):
            async with Job(tmp_path / "default", data_plane=plane, **options(model.url)):
                pass
        assert len(rows) == 8
        assert await plane.keys(CAPTURE) == rows
        servers = descendants(trainer.pid)
    model.release()
    async with Job(tmp_path / "run", data_plane=plane, **options(model.url)) as job:
        assert samples(await job.play(1, TASKS)) == undisturbed
    wait_until_gone(servers)


async def test_a_new_job_ignores_the_rows_that_another_has_left(
    plane, undisturbed, model, tmp_path
):
    async with Job(tmp_path / "first", data_plane=plane, **options(model.url)) as job:
        await job.play(1, tasks_of(7, turns=6))
    async with Job(tmp_path / "second", data_plane=plane, **options(model.url)) as job:
        assert samples(await job.play(1, TASKS)) == undisturbed


def test_an_unusable_data_plane_is_refused_at_once(plane, model, tmp_path):
    closed = transfer_queue.connect()
    closed.close()
    in_memory = MemoryDataPlane()
    unshared = transfer_queue.TransferQueue(plane)
    for wrong in ("tq", in_memory, transfer_queue.TransferQueueRows(in_memory), closed, unshared):
        with pytest.raises(ValueError, match="data_plane"):
            Job(tmp_path, data_plane=wrong, cluster="ray", **options(model.url))
