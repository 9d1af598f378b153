"""The large states of environments are blobs in a job's log, and stay out of memory (F14.15)."""

import asyncio
import contextlib
import json
import os
import random
import signal
import zlib
from functools import partial
from pathlib import Path

import pytest

import quiesce
from quiesce.participants.gym.client.job_coordinator import JobCoordinator
from tests.jobs import large_states as agents
from tests.jobs.model import reply_to, until, wait_until
from tests.jobs.run_folder import Folder
from tests.jobs.support import descendants, finish, python, wait_until_gone

pytestmark = pytest.mark.sampled(4)

AGENT = f"{agents.__name__}:agent"


def expected(task, actions=()):
    """Return an undisturbed rollout's result. `actions` has the replies of a fork, by turn."""
    said = [task["name"]]
    picture = bytes(task["size_bytes"])
    for turn in range(task["turns"]):
        said.append(dict(actions).get(turn) or reply_to(said))
        picture = random.Random(picture[:64] + said[-1].encode()).randbytes(len(picture))
        said.append(str(zlib.crc32(picture)))
    return {"reward": zlib.crc32(picture), "said": said}


@pytest.fixture
def calls(tmp_path, monkeypatch):
    """Return a function that counts the environment's calls in all workers."""
    monkeypatch.setenv("TALLY", str(tmp_path / "tally"))
    return lambda: len((tmp_path / "tally").read_text().split())


@pytest.fixture
def task(model):
    return agents.task_for(model.url)


@pytest.fixture
def new_job(model, tmp_path):
    return partial(quiesce.Job, tmp_path / "job", agent=agents.agent, model=model.url, group_size=1)


def start(model, folder, task, **env):
    line = "-c", f"import {agents.__name__} as it; it.main()", model.url, json.dumps(task)
    return python(*line, cwd=folder, env=env)


def interrupt(model, folder, task, turn, number=signal.SIGKILL, **env):
    """Play a rollout until it waits for the model in this turn, and then signal its trainer."""
    model.holds = lambda _, at: at == turn
    with start(model, folder, task, **env) as process:
        wait_until(lambda: model.held)
        servers = descendants(process.pid)
        process.send_signal(number)
        finish(process)
        wait_until_gone(servers)
    wait_until(lambda: not model.held)
    model.release()


def complete(model, folder, task, **env):
    with start(model, folder, task, **env) as process:
        code, out, err = finish(process)
    assert code == 0, err
    return json.loads(out)


def replayed(model, folder, source):
    _, out, _ = Folder(folder, model).quiesce("replay", source, "--loop", AGENT, "--json")
    return {outcome: count for outcome, count in json.loads(out)["counts"].items() if count}


@contextlib.asynccontextmanager
async def held(job, model, task, turn):
    """Yield the task that plays a rollout, while that waits for the model in this turn."""
    model.holds = lambda _, at: at == turn
    playing = asyncio.create_task(job.play(1, [task]))
    await until(lambda: model.held)
    yield playing
    model.release()


def workers():
    return [pid for pid, name in descendants(os.getpid()).items() if "agent" in name]


def test_memory_does_not_grow_with_the_turns(model, tmp_path, calls):
    # With its default, glibc retains freed buffers in each of its arenas.
    env = {"MALLOC_MMAP_THRESHOLD_": "131072"}
    (tmp_path / "short").mkdir()
    short = complete(model, tmp_path / "short", agents.task_for(model.url, 2, 1 << 20), **env)
    model.calls.clear()
    task = agents.task_for(model.url, 100, 1 << 20)
    interrupt(model, tmp_path, task, 70, **env)
    long = complete(model, tmp_path, task, **env)
    assert (long["result"], calls(), model.repeated) == (expected(task), 102, set())
    assert long["peaks"]["worker"] < short["peaks"]["worker"] + 30
    assert long["peaks"]["trainer"] < short["peaks"]["trainer"] + 120  # It copies whole segments.


@pytest.mark.parametrize("number", [signal.SIGKILL, signal.SIGTERM], ids=["kill", "stop"])
def test_two_restores_repeat_no_call_and_leave_a_complete_archive(
    model, tmp_path, task, calls, number
):
    for turn in (2, 3):
        interrupt(model, tmp_path, task, turn, number)
    assert replayed(model, tmp_path, "job") == {"goes_on": 1}
    played = complete(model, tmp_path, task)
    assert (played["result"], played["ran_again"]) == (expected(task), False)
    assert replayed(model, tmp_path, "job/rollouts") == {"same_result": 1}
    assert (calls(), model.repeated) == (4, set())


def test_a_damaged_blob_repeats_the_calls_and_keeps_the_replies(model, tmp_path, task, calls):
    interrupt(model, tmp_path, task, 3, signal.SIGTERM)
    for segment in (tmp_path / "job").rglob("rows-*.log"):
        if (at := segment.read_bytes().find(b'"text":"')) >= 0:
            with segment.open("r+b") as file:
                file.seek(at + 100)
                file.write(b"!")
    played = complete(model, tmp_path, task)
    assert (played["result"], played["ran_again"]) == (expected(task), True)
    assert (calls(), model.repeated) == (7, set())


@pytest.mark.parametrize("loses_blobs", [False, True])
async def test_a_rollout_survives_its_worker(
    model, new_job, task, calls, monkeypatch, *, loses_blobs
):
    send = JobCoordinator.send_logged

    async def lose_once(*_):
        monkeypatch.setattr(JobCoordinator, "send_logged", send)

    if loses_blobs:
        monkeypatch.setattr(JobCoordinator, "send_logged", lose_once)
    async with new_job(workers=2) as job:
        async with held(job, model, task, 3) as playing:
            for pid in workers():
                os.kill(pid, signal.SIGKILL)
        [[rollout]] = await playing
    assert (rollout.result, rollout.ran_again, calls()) == (expected(task), False, 4)
    assert JobCoordinator.send_logged is send


async def test_live_and_finished_rollouts_are_forked_at_any_turn(model, new_job, task, calls):
    async with new_job() as job:
        async with held(job, model, task, 3) as playing:
            model.holds = lambda _, turn: turn == 3 and calls() == 3
            [live] = await job.fork("p0_g0", 2, actions=["x"])
        [[parent]] = await playing
        assert (live.result, calls()) == (expected(task, {2: "x"}), 4 + 2)
        for turn in range(4):
            [fork] = await job.fork(parent, turn, actions=["y"])
            assert fork.result == expected(task, {turn: "y"})
        [fork] = await job.fork(live, 3, actions=["z"])
        assert fork.result == expected(task, {2: "x", 3: "z"})
        assert calls() == 6 + (4 + 3 + 2 + 1) + 1


async def test_a_replay_that_differs_goes_back_to_an_earlier_state(
    model, tmp_path, new_job, task, calls
):
    await asyncio.to_thread(interrupt, model, tmp_path, task, 3)
    changed = partial(agents.agent, changes_at=2)
    async with new_job(agent=changed, if_diverged="go_back") as job:
        [[rollout]] = await job.play(1, [task])
    assert (rollout.result, calls(), model.repeated) == (expected(task), 5, {("screen", 2)})


async def test_a_worker_frees_the_blobs_of_a_finished_rollout(model, new_job, task):
    def unnamed_files():
        [worker] = workers()
        links = []
        for fd in Path(f"/proc/{worker}/fd").iterdir():
            with contextlib.suppress(FileNotFoundError):
                links.append(os.readlink(fd))
        return sum(link.endswith("(deleted)") for link in links)

    async with new_job() as job:
        before = unnamed_files()
        async with held(job, model, task, 3) as playing:
            assert unnamed_files() == before + 1
        await playing
        await until(lambda: unnamed_files() == before)


async def test_a_signed_job_rescores_from_its_archive(new_job, task, model, monkeypatch):
    monkeypatch.setenv("QUIESCE_KEY", "a key that is long enough to sign snapshots")
    async with new_job() as job:
        await job.play(1, [task])
    async with new_job(agent=agents.doubles_reward, rescore=True) as job:
        [[rollout]] = await job.play(1, [task])
    assert (rollout.reward, model.repeated) == (2 * expected(task)["reward"], set())


def test_the_drill_continues_every_rollout(model, tmp_path, task):
    folder = Folder(tmp_path, model)
    folder.write([task])
    code, out, err = folder.run("--drill", agent=("--agent", AGENT))
    assert (code, err) == (0, "")
    assert "1 exactly the same, 0 changed, 0 unknown" in out
