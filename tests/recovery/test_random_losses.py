"""Losses, saves and restores at random moments. The seed decides the job and what befalls it."""

from __future__ import annotations

import asyncio
import random

import pytest

from quiesce import Saved
from tests.http_faults.job import MODEL_S
from tests.recovery.job import REPLICAS, SINGLE, Sampling, simulated

BLOWS = ("save", "save", "restore", "replace", "replace", "kill", "freeze")


async def strike(job, blow, server, away_s):
    process = job.network.hosts[server].process
    if blow == "replace":
        job.replace(server)
    elif blow == "kill":
        process.kill()
        await asyncio.sleep(away_s)
        job.start_server(server)
    elif blow == "freeze":
        process.stop()
        await asyncio.sleep(away_s)
        process.go_on()
    else:
        saved = await job.trainer.does(job.trainer.engine.save())
        if blow == "restore" and isinstance(saved, Saved):
            job.trainer.process.kill()
            await job.start_trainer().restore()


@pytest.mark.sampled(4)
@pytest.mark.parametrize("seed", range(1, 60))
@simulated
async def test_every_history_is_kept_and_is_what_its_loop_heard(root, seed):
    await play(root, seed)


@simulated
async def test_a_session_that_failed_to_rebuild_leaves_nothing_to_the_next(root):
    await play(root, seed=0)


async def play(root, seed):
    dice = random.Random(seed)

    class Drawn(Sampling):
        width, marked = dice.choice([1, 2]), dice.choice([False, True])

        def generation_s(self):
            return dice.uniform(0.3, 1.0) * MODEL_S

    servers = dice.choice([SINGLE, REPLICAS])
    job = Drawn(root, servers, **dice.choice([{}, {"codec": None, "mode": "replay"}]))
    await job.begin(save_after=None)  # L1: until every neighbour has been reached
    for _ in range(5):
        await asyncio.sleep(dice.uniform(0, 18))
        if job.trainer.working.done():
            break
        await strike(job, dice.choice(BLOWS), dice.choice(servers), dice.uniform(5, 100))
    await job.finish()
