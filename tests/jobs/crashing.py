"""Plays a job up to a certain turn, copies its folder as a kill would leave it, and continues."""

import asyncio
import contextlib
import os
import shutil
from pathlib import Path

import quiesce
from tests.jobs.model import until
from tests.jobs.support import WRITING_AHEAD, descendants, expected, options, tasks_of

TASKS = tasks_of(1)
RESULTS = [[expected(task, 0), expected(task, 1)] for task in TASKS]
IN_LAST_TURN = {(f"{task['name']}/{n}", 2) for task in TASKS for n in (0, 1)}


def job_in(folder, model, **more):
    return quiesce.Job(folder, **options(model.url, **(WRITING_AHEAD | more)))


def results(groups):
    return [[rollout.result for rollout in group] for group in groups]


@contextlib.asynccontextmanager
async def playing(job, model, step=1, holds=lambda _, turn: turn == 2, held=4, *, tasks=TASKS):
    """Play a step until the model holds its rollouts, and abandon it after the block."""
    model.holds = holds
    play = asyncio.create_task(job.play(step, tasks))
    await until(lambda: len(model.held) == held)
    try:
        yield play
    finally:
        play.cancel()
        await asyncio.wait([play])


def crash(folder):
    """Return a copy of the folder, as a kill would leave it now."""

    def copy(source, target):
        with contextlib.suppress(FileNotFoundError):  # A thread may rename its temporary file.
            shutil.copy2(source, target)

    crashed = folder.with_name("crashed")
    for _ in range(10):
        with contextlib.suppress(shutil.Error):  # A thread may prune a snapshot.
            return Path(shutil.copytree(folder, crashed, copy_function=copy))
        shutil.rmtree(crashed)
    raise AssertionError(f"{folder} keeps changing.")


def a_worker():
    return next(pid for pid, name in descendants(os.getpid()).items() if "agent" in name)


async def continued(folder, model, step=1, tasks=TASKS, loaded_step=None, **more):
    await until(lambda: not model.held)
    model.release()
    async with job_in(folder, model, step=loaded_step, **more) as job:
        return await job.play(step, tasks)


def logs_of(folder):
    return list(folder.glob(".rows/*/*.log"))
