"""A pause continues without a blocked server, and a save that needs its part aborts (L17)."""

from __future__ import annotations

import asyncio

import pytest

from quiesce import Aborted
from quiesce.fsm.running.timing import now_s
from quiesce.jobs.lifecycle.runtime import config_of
from tests.recovery.job import REPLICAS, RecoveryJob, simulated

CONFIG = config_of({"keep_latest": 1})


def process_of(job, server):
    return job.network.hosts[server].process


@pytest.mark.parametrize("server", ["agent/0", "tools/0"])
@simulated
async def test_a_weight_update_does_not_wait_for_a_blocked_server(root, server):
    job = RecoveryJob(root, REPLICAS, config=CONFIG)
    await job.begin()
    process_of(job, server).stop()

    async def update():
        began_s = now_s()
        async with job.trainer.engine.paused("update", generations="abort"):
            assert now_s() - began_s < 1
            generations = job.generations.total()
            process_of(job, server).go_on()
            await asyncio.sleep(3 * CONFIG.lease_s)
            assert job.generations.total() == generations
            assert job.phase(server) == "held"
            process_of(job, server).stop()
            began_s = now_s()
        assert now_s() - began_s < 1

    await job.trainer.does(update())
    process_of(job, server).go_on()
    await asyncio.sleep(0.5)
    assert job.held() == []
    await job.finish()


@pytest.mark.parametrize("server", ["agent", "tools"])
@simulated
async def test_a_save_aborts_without_a_blocked_server_and_leaves_none_held(root, server):
    job = RecoveryJob(root, config=CONFIG)
    await job.begin()
    process_of(job, server).stop()
    assert isinstance(await job.trainer.does(job.trainer.engine.save()), Aborted)
    process_of(job, server).go_on()
    await asyncio.sleep(1)
    assert job.held() == []
    await job.save()
    await job.crash()
    await job.finish()
