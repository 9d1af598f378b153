"""Tokens bypass the trainer, which still gets the same rows (F12)."""

import asyncio
import os
import resource
import signal
import sys
from unittest import mock

import pytest

from quiesce import Job, TooManyFailures
from quiesce.jobs.reporting.step_log import StepLog, read_steps
from quiesce.participants.data_plane import log_plane
from quiesce.participants.gym.client.actor import GymCoordinator
from quiesce.query import saved
from quiesce.storage.parts.shared_log import LogWriter
from tests.jobs.model import until, wait_until
from tests.jobs.support import (
    descendants,
    expected,
    finish,
    options,
    python,
    tasks_of,
)


async def test_the_trainer_decodes_a_rollout_only_to_return_it(model, tmp_path, monkeypatch):
    decoded = []
    decode_rows = log_plane.decode_rows
    monkeypatch.setattr(
        log_plane, "decode_rows", lambda *at: decoded.extend(at[1]) or decode_rows(*at)
    )
    async with Job(tmp_path, **options(model.url)) as job:
        await job.play(1, tasks_of(1))
    async with Job(tmp_path, **options(model.url)) as job:
        await job.save()
    assert len(decoded) == 4


async def test_a_fork_finds_its_parent_if_every_read_outlasts_its_snapshot(
    model, tmp_path, monkeypatch
):
    rollouts = saved._Snapshot.rollouts
    loop = asyncio.get_running_loop()

    def read_slowly(snapshot, warn):
        while (tmp_path / snapshot._manifest.id).exists():
            asyncio.run_coroutine_threadsafe(job.save(), loop).result()
        return rollouts(snapshot, warn)

    async with Job(tmp_path, **options(model.url, group_size=1)) as job:
        [[parent]] = await job.play(1, tasks_of(1, 1))
        model.holds = lambda prompt, turn: prompt.startswith("s2")
        playing = asyncio.create_task(job.play(2, tasks_of(2, 1)))
        await until(lambda: model.held)
        monkeypatch.setattr(saved._Snapshot, "rollouts", read_slowly)
        [fork] = await job.fork(parent, 2)
        model.release()
        await playing
    assert fork.result == parent.result
    assert fork.row["token_ids"] == parent.row["token_ids"]


@pytest.mark.parametrize("interval_s", ["auto", 0.05])
async def test_a_disk_that_stays_full_stops_the_job(model, tmp_path, monkeypatch, interval_s):
    config = {
        "snapshot_attempt_interval_s": interval_s,
        "max_backoff_s": 0.1,
        "prepare_timeout_s": 5,
        "max_consecutive_failures": 2,
    }
    model.holds = lambda prompt, turn: True
    with pytest.raises(TooManyFailures, match="is full"):
        async with Job(tmp_path, **options(model.url, group_size=1, config=config)) as job:
            playing = asyncio.create_task(job.play(1, tasks_of(1, 1)))
            await until(lambda: model.held)
            pids = {name: pid for pid, name in descendants(os.getpid()).items()}
            resource.prlimit(pids["policy/0"], resource.RLIMIT_FSIZE, (0, 0))
            monkeypatch.setattr(LogWriter, "is_disk_full", lambda _: True)
            model.release()
            await playing


async def test_a_stream_that_is_cancelled_while_it_waits_for_the_disk_keeps_its_step(
    model, tmp_path
):
    async with Job(tmp_path, tasks=tasks_of(1), **options(model.url)) as job:
        cancelling = mock.patch.object(StepLog, "add", side_effect=asyncio.CancelledError)
        with cancelling, pytest.raises(asyncio.CancelledError):
            await anext(job.stream(2))
        assert [len(groups) async for groups in job.stream(2)] == [2]


@pytest.mark.parametrize("slow", [(StepLog, "add"), (GymCoordinator, "retire")])
async def test_a_job_that_ends_just_before_an_evaluation_returns_keeps_it(model, tmp_path, slow):
    async def hang(*_, **__):
        await asyncio.Event().wait()

    async with Job(tmp_path, **options(model.url)) as job:
        with mock.patch.object(*slow, side_effect=hang) as waiting:
            evaluating = asyncio.create_task(job.evaluate(tasks_of(1, 1)))
            await until(lambda: waiting.called)
        evaluating.cancel()
        await asyncio.wait([evaluating])
    async with Job(tmp_path, **options(model.url)) as job:
        [[rollout]] = await job.evaluate(tasks_of(1, 1))
    assert (rollout.result, model.repeated) == (expected(rollout.task, 0), set())
    assert len(read_steps(tmp_path)) == 1


async def test_a_deleted_step_log_is_created_again(tmp_path):
    with (log := StepLog(tmp_path)).opened():
        await log.add(1, [], 1)
        (tmp_path / "steps.jsonl").unlink()
        await log.add(2, [], 1)
    assert [line.step for line in read_steps(tmp_path)] == [2]


async def train(folder, url):
    config = {"snapshot_attempt_interval_s": 3600}
    async with Job(folder, **options(url, group_size=1, config=config)) as job:
        [[rollout]] = await job.play(1, tasks_of(1, 1, turns=10))
    assert rollout.result == expected(rollout.task, 0)
    assert len(rollout.row["token_ids"]) == 10


def test_turns_continue_while_the_trainer_is_stopped(model, tmp_path):
    model.holds = lambda prompt, turn: turn == 1
    with python("-m", __name__, tmp_path, model.url, cwd=tmp_path) as trainer:
        wait_until(lambda: model.held)
        os.kill(trainer.pid, signal.SIGSTOP)
        model.release()
        wait_until(lambda: len(model.calls) == 10)
        os.kill(trainer.pid, signal.SIGCONT)
        status, _, errors = finish(trainer)
    assert (status, model.repeated) == (0, set()), errors


if __name__ == "__main__":
    asyncio.run(train(*sys.argv[1:]))
