"""Finished rollouts reach a job's bucket, and can be read and forked from there."""

import json
import shutil

from quiesce import Archive, Job
from quiesce.object_store import BucketStore
from quiesce.rollouts import read
from tests.jobs.run_folder import Folder
from tests.jobs.support import expected, options, tasks_of


async def test_a_job_on_an_empty_disk_forks_from_the_bucket(model, tmp_path):
    (tmp_path / "bucket").mkdir()
    url = f"file://{tmp_path}/bucket"
    given = options(model.url, keep_rollouts=Archive(bucket=True))
    async with Job(BucketStore(url, tmp_path / "one"), **given) as job:
        [[parent, other]] = await job.play(1, tasks_of(1, 1))
        await job.checkpoint()
    assert not list(tmp_path.glob("one/rollouts/*.jsonl"))
    async with Job(BucketStore(url, tmp_path / "two"), **given) as job:
        [fork] = await job.fork(parent.id, turn=1, n=1)
    assert fork.trajectories == parent.trajectories
    assert {it.rollout_id: it.turns for it in read(url)} == {parent.id: 3, other.id: 3, fork.id: 3}


def test_a_run_moves_its_histories_to_a_bucket(model, tmp_path):
    (tmp_path / "bucket").mkdir()
    url = f"file://{tmp_path}/bucket"
    folder = Folder(tmp_path, model)
    folder.write(tasks := tasks_of(""))
    assert folder.run("--archive-url", url, "--archive-size", "1GB", "--archive-age", "7d")[0] == 0
    folder.assert_complete(tasks)
    assert url in folder.quiesce("rollouts", "out")[2]
    assert [it.rollout_id for it in read(url)] == ["p0_g0", "p1_g0"]
    _, out, _ = folder.quiesce("fork", "out", "p1_g0", "--turn", 1, "--archive-url", url, "--json")
    assert [fork["result"] for fork in json.loads(out)] == [expected(tasks[1], 0)]


async def test_each_snapshot_in_a_bucket_comes_with_its_conversations(model, tmp_path):
    (tmp_path / "bucket").mkdir()
    url = f"file://{tmp_path}/bucket"
    async with Job(BucketStore(url, tmp_path / "one"), **options(model.url)) as job:
        [[parent, other]] = await job.play(1, tasks_of(1, 1))
        await job.checkpoint()
        await job.save()
        shutil.copytree(tmp_path / "bucket", tmp_path / "after_kill")
    assert {it.rollout_id for it in read(tmp_path / "one/rollouts")} == {parent.id, other.id}
    url = f"file://{tmp_path}/after_kill"
    assert {it.rollout_id: it.turns for it in read(url)} == {parent.id: 3, other.id: 3}
    async with Job(BucketStore(url, tmp_path / "two"), **options(model.url)) as job:
        [fork] = await job.fork(parent.id, turn=1, n=1)
    assert fork.trajectories == parent.trajectories


def test_a_run_that_loses_its_disk_ends_with_all_its_conversations(model, tmp_path):
    (tmp_path / "bucket").mkdir()
    url = f"file://{tmp_path}/bucket"
    folder = Folder(tmp_path, model)
    folder.write(tasks := tasks_of(""))
    assert folder.run("--bucket", url, "--limit", "1")[0] == 0
    shutil.rmtree(folder.out)
    assert folder.run("--bucket", url)[0] == 0
    for place in (folder.out, url):
        assert {it.rollout_id: it.turns for it in read(place)} == {"p0_g0": 3, "p1_g0": 3}
    shutil.rmtree(folder.out / "rollouts")
    assert folder.run("--bucket", url, "--rescore")[0] == 0
    folder.assert_complete(tasks)
