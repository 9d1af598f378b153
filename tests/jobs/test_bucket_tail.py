"""A job whose disk is lost continues from the tail of its log in the bucket (F9.12)."""

import asyncio
import json
import shutil

import pytest

import quiesce
from quiesce.object_store import BucketStore
from quiesce.rollouts import read
from tests import s3
from tests.jobs import attached_agents
from tests.jobs.model import served, until, wait_until
from tests.jobs.run_folder import Folder
from tests.jobs.support import (
    descendants,
    expected,
    finish,
    options,
    python,
    saved_turns,
    tasks_of,
    wait_until_gone,
)

TASKS = tasks_of(1)
RESULTS = [[expected(task, 0), expected(task, 1)] for task in TASKS]


@pytest.fixture
def url(tmp_path):
    (tmp_path / "bucket").mkdir()
    return (tmp_path / "bucket").as_uri()


def job_in(bucket, staging, model_url, **more):
    return quiesce.Job(BucketStore(bucket, staging), **options(model_url, config={}, **more))


async def play(*arguments):
    async with job_in(*arguments) as job:
        return [[rollout.result for rollout in group] for group in await job.play(1, TASKS)]


def kill(process, model):
    servers = descendants(process.pid)
    process.kill()
    finish(process)
    wait_until_gone(servers)
    wait_until(lambda: not model.held)
    model.release()


def tail_objects(tmp_path):
    return list(tmp_path.glob("bucket/data/*/*.log"))


@pytest.mark.parametrize("key", [None, "k" * 32], ids=["unsigned", "signed"])
def test_a_job_repeats_no_reply_and_keeps_its_conversations(model, tmp_path, url, key, monkeypatch):
    if key:
        monkeypatch.setenv("QUIESCE_KEY", key)
    model.holds = lambda prompt, turn: prompt.startswith("s1t1") and turn == 2
    program = f"import asyncio, sys, {__name__} as it; asyncio.run(it.play(*sys.argv[1:]))"
    with python("-c", program, url, "lost", model.url, cwd=tmp_path) as process:
        wait_until(lambda: len(model.held) == 2 and saved_turns(url) == [2, 2])
        kill(process, model)
    shutil.rmtree(tmp_path / "lost")
    assert len(list(tmp_path.glob("bucket/snapshots/*"))) == 1
    assert asyncio.run(play(url, tmp_path / "empty", model.url)) == RESULTS
    assert model.repeated == set()
    assert [history.turns for history in read(url) if history.finished] == [3] * 4
    assert tail_objects(tmp_path) == []


@pytest.mark.parametrize("has_earlier_start", [False, True])
def test_a_run_keeps_the_results_of_its_tail(model, tmp_path, url, has_earlier_start):
    folder = Folder(tmp_path, model)
    folder.write(tasks := tasks_of("", 5))
    flags = "--bucket", url, "--concurrency", 1
    if has_earlier_start:
        assert folder.run(*flags, "--limit", 1)[0] == 0
    model.holds = lambda prompt, turn: (prompt, turn) == ("st3/0", 2)
    with folder.start(*flags) as process:
        wait_until(lambda: model.held and len(folder.results()) == 3 and saved_turns(url))
        wait_until(lambda: any((it.rollout_id, it.turns) == ("p3_g0", 2) for it in read(url)))
        kill(process, model)
    shutil.rmtree(folder.out)
    assert len(list(tmp_path.glob(f"bucket/snapshots/*00000{1 + has_earlier_start}-*"))) == 1
    folder.write([*tasks[:3], {"name": "changed"}])
    code, _, err = folder.run(*flags)
    assert (code, "task 3 has changed" in err) == (1, True), err
    shutil.rmtree(folder.out)
    folder.write(tasks)
    code, _, err = folder.run(*flags)
    assert code == 0, err
    folder.assert_complete(tasks)
    assert model.repeated == set()
    assert [history.turns for history in read(folder.out)] == [3] * 5


def test_a_run_notices_a_change_of_code_that_it_has_loaded_since_its_snapshot(model, tmp_path, url):
    (tmp_path / "agent.py").write_text(
        "import importlib\n"
        "from tests.jobs.agents import client\n"
        "async def run(task):\n"
        "    grader = importlib.import_module('grad' + 'er')\n"
        "    for name in (task['name'], task['name'] + ' again'):\n"
        "        body = {'messages': [{'role': 'user', 'content': name}]}\n"
        f"        await client.post('{model.url}/v1/chat/completions', json=body)\n"
        "    return grader.REWARD\n"
    )
    (tmp_path / "grader.py").write_text("REWARD = 1\n")
    folder = Folder(tmp_path, model)
    folder.write([{"name": "early"}, {"name": "late"}])
    flags = "--bucket", url, "--concurrency", 1
    model.holds = lambda prompt, _: prompt == "late again"
    with folder.start(*flags, agent=("--agent", "agent:run")) as process:
        wait_until(lambda: model.held and folder.results() and saved_turns(url) == [1])
        kill(process, model)
    shutil.rmtree(folder.out)
    (tmp_path / "grader.py").write_text("REWARD = 10\n")
    code, _, err = folder.run(*flags, agent=("--agent", "agent:run"))
    assert (code, [one["reward"] for one in folder.results()]) == (1, [1])
    assert "--rescore" in err


async def play_attached(bucket, staging, *urls):
    store = BucketStore(bucket, staging)
    async with attached_agents.new_job(store, *urls) as job:
        [[one]] = await job.play(1, attached_agents.tasks(*urls, ["id"]))
    print(json.dumps([one.reward, one.ran_again]))


def test_an_attached_session_that_is_ahead_of_the_tail_is_not_continued(model, tmp_path, url):
    service = attached_agents.Service()
    program = f"import asyncio, sys, {__name__} as it; asyncio.run(it.play_attached(*sys.argv[1:]))"
    with served(service.app) as strict, served(service.app) as lenient:
        urls = model.url, strict, lenient
        model.holds = lambda _, turn: turn == 1
        with python("-c", program, url, "lost", *urls, cwd=tmp_path) as process:
            wait_until(lambda: model.held and saved_turns(url) == [1])
            lagging = shutil.copytree(tmp_path / "bucket", tmp_path / "lagging")
            model.holds = lambda _, turn: turn == 2
            wait_until(lambda: model.held == {("id", 2)})
            kill(process, model)
        with python("-c", program, lagging.as_uri(), "empty", *urls, cwd=tmp_path) as process:
            code, out, err = finish(process)
    assert code == 0, err
    assert json.loads(out) == [1.0, True]


async def test_rollouts_do_not_wait_for_a_bucket_that_is_down(model, tmp_path):
    def refuse(*_):
        return s3.Refused(503, "SlowDown")

    model.holds = lambda _, turn: turn == 2
    with s3.served() as bucket, s3.served() as after_crash:
        async with job_in(bucket.store(), tmp_path / "lost", model.url) as job:
            bucket.fault = refuse
            playing = asyncio.create_task(job.play(1, TASKS))
            await until(lambda: len(model.held) == 4 and bucket.requests[-1].endswith(".log"))
            bucket.fault = lambda *_: None
            bucket_url = {"AWS_ENDPOINT_URL": bucket.endpoint, "AWS_ACCESS_KEY_ID": "id"}
            with s3.own_environment(tmp_path, AWS_SECRET_ACCESS_KEY="secret", **bucket_url):
                await until(lambda: saved_turns("s3://b/run7") == [2] * 4)
            after_crash.objects.update(bucket.objects)
            playing.cancel()
            await asyncio.wait([playing])
        await until(lambda: not model.held)
        model.release()
        assert await play(after_crash.store(), tmp_path / "empty", model.url) == RESULTS
    assert model.repeated == set()


async def test_a_stop_whose_save_fails_completes_the_tail(model, tmp_path, monkeypatch):
    def refuse_snapshots(method, key):
        return s3.Refused(403, "AccessDenied") if key.endswith(".layout") else None

    monkeypatch.setattr("quiesce.jobs.lifecycle.tail_upload.UPLOAD_EVERY_S", 3600)
    model.holds = lambda _, turn: turn == 2
    with s3.served() as bucket:
        async with job_in(bucket.store(), tmp_path / "lost", model.url) as job:
            playing = asyncio.create_task(job.play(1, TASKS))
            await until(lambda: len(model.held) == 4)
            bucket.fault = refuse_snapshots
            playing.cancel()
            await asyncio.wait([playing])
        bucket.fault = lambda *_: None
        await until(lambda: not model.held)
        model.release()
        assert await play(bucket.store(), tmp_path / "empty", model.url) == RESULTS
    assert model.repeated == set()


async def test_a_stop_whose_save_is_cancelled_keeps_the_tail(model, tmp_path, url, monkeypatch):
    async def interrupt(*_):
        training.cancel()
        await asyncio.sleep(600)

    model.holds = lambda _, turn: turn == 2
    training = asyncio.create_task(play(url, tmp_path / "lost", model.url))
    await until(lambda: len(model.held) == 4)
    with monkeypatch.context() as patch:
        patch.setattr(BucketStore, "seal", interrupt)
        training.cancel()
        await asyncio.wait([training])
    await until(lambda: not model.held)
    model.release()
    assert await play(url, tmp_path / "empty", model.url) == RESULTS
    assert model.repeated == set()


async def test_a_checkpoint_may_be_ahead_of_the_tail(model, tmp_path, url):
    model.holds = lambda _, turn: turn == 2
    async with job_in(url, tmp_path / "lost", model.url) as job:
        playing = asyncio.create_task(job.play(1, TASKS))
        await until(lambda: saved_turns(url) == [2] * 4)
        lagging = shutil.copytree(tmp_path / "bucket", tmp_path / "lagging")
        model.release()
        await playing
    async with job_in(lagging.as_uri(), tmp_path / "empty", model.url, step=1) as job:
        groups = await job.play(2, tasks := tasks_of(2))
    results = [[rollout.result for rollout in group] for group in groups]
    assert results == [[expected(task, 0), expected(task, 1)] for task in tasks]
    assert model.repeated == set()


async def test_a_tail_of_many_objects_gets_a_snapshot(model, tmp_path, url, monkeypatch):
    monkeypatch.setattr("quiesce.jobs.lifecycle.tail_upload.OBJECTS_PER_SNAPSHOT", 1)
    model.holds = lambda _, turn: turn == 2
    async with job_in(url, tmp_path / "run", model.url) as job:
        playing = asyncio.create_task(job.play(1, TASKS))
        await until(lambda: len(list(tmp_path.glob("bucket/snapshots/*"))) > 1)
        model.release()
        await playing
