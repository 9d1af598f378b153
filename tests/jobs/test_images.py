"""A job stores each image once, and every reader gets it back."""

import asyncio
import json
import os
import signal
from functools import partial

import pytest

from quiesce import Job
from quiesce.rollouts import read
from tests.jobs.looking_agent import SCREEN_CHARS, TURNS, look, screen
from tests.jobs.model import until
from tests.jobs.support import descendants, options

SCREENS = list(map(screen, range(TURNS)))


def job_of(model, folder, **more):
    agent = partial(look, model=model.url)
    config = {"snapshot_attempt_interval_s": 600}
    settings = options(model.url, agent=agent, tools={}, group_size=1, config=config)
    return Job(folder, **settings, **more)


def images_of(rollout):
    assert list(rollout.row["image_indices"]) == [0, 0, 1, 0, 1, 2]
    return json.loads(rollout.row["images"])


def stored_images(place):
    [history] = read(place, forkable=True)
    columns = (json.loads(row["new_images"]) for row in history.rows.values())
    return [image for column in columns for image in column.values()]


async def play_until_last_turn(job, model, task):
    model.holds = lambda prompt, turn: turn == TURNS - 1
    playing = asyncio.create_task(job.play(1, [task]))
    await until(lambda: model.held)
    return playing


async def test_snapshots_and_the_archive_have_each_image_once(model, tmp_path):
    async with job_of(model, tmp_path) as job:
        playing = await play_until_last_turn(job, model, {})
        # A call that is slow enough is logged twice: in flight, and with its reply.
        assert (await job.save()).size_bytes < 2 * TURNS * SCREEN_CHARS
        assert stored_images(tmp_path) == SCREENS[:-1]
        model.release()
        [[rollout]] = await playing
    assert images_of(rollout) == stored_images(tmp_path) == SCREENS
    [archive] = (tmp_path / "rollouts").rglob("*.jsonl")
    assert archive.stat().st_size < (TURNS + 1) * SCREEN_CHARS


async def test_forks_of_live_and_finished_rollouts_have_their_images(model, tmp_path):
    async with job_of(model, tmp_path) as job:
        playing = await play_until_last_turn(job, model, {})
        forking = asyncio.create_task(job.fork("p0_g0", 1))
        await until(lambda: model.repeated or forking.done())
        model.release()
        [[parent]] = await playing
        forks = [*await forking, *await job.fork(parent, 2)]
    assert list(map(images_of, forks)) == [SCREENS] * 2


@pytest.mark.sampled(1)
@pytest.mark.parametrize("task", [{}, {"runs_again": True}])
async def test_a_restored_rollout_has_its_images_without_an_archive(model, tmp_path, task):
    async with job_of(model, tmp_path) as job:
        playing = await play_until_last_turn(job, model, task)
        await job.save()
        playing.cancel()
        await asyncio.wait([playing])
    model.release()
    async with job_of(model, tmp_path, keep_rollouts=False) as job:
        [[rollout]] = await job.play(1, [task])
    assert (images_of(rollout), rollout.attempts) == (SCREENS, 1)


@pytest.mark.sampled(1)
@pytest.mark.parametrize("victim", ["agent/0", "policy/0"])
async def test_a_recovered_rollout_has_its_images(model, tmp_path, victim):
    async with job_of(model, tmp_path) as job:
        playing = await play_until_last_turn(job, model, {})
        pids = {name: pid for pid, name in descendants(os.getpid()).items()}
        os.kill(pids[victim], signal.SIGKILL)
        model.release()
        [[rollout]] = await playing
    assert images_of(rollout) == SCREENS
    assert {turn for _, turn in model.repeated} <= {TURNS - 1}


async def test_a_rollout_that_kills_its_worker_keeps_its_images(model, tmp_path):
    async with job_of(model, tmp_path, on_error="return") as job:
        [[rollout]] = await job.play(1, [{"exits": True}])
    assert rollout.end == "crash"
    assert not model.repeated
    assert images_of(rollout) == stored_images(tmp_path) == SCREENS


async def test_an_image_that_the_journal_alters_stays_in_its_row(model, tmp_path):
    extra = {"password": "on the screen"}
    async with job_of(model, tmp_path) as job:
        [[rollout]] = await job.play(1, [{"extra": extra}])
    assert images_of(rollout) == [image | extra for image in SCREENS]
