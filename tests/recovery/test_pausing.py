"""A weight update in a job that has lost a replica (L8)."""

from __future__ import annotations

import asyncio

import pytest

from tests.harness.job import MODEL_S
from tests.recovery.job import REPLICAS, RecoveryJob, simulated


@pytest.mark.parametrize("server", ["agent/0", "policy/0"])
@simulated
async def test_a_pause_proceeds_without_a_server_that_is_declared_lost(root, server):
    job = RecoveryJob(root, REPLICAS)
    await job.begin(save_after=None)
    model = job.network.hosts["model"].process
    model.stop()
    job.kill(server)
    await asyncio.sleep(100.0)
    model.go_on()

    async def update():
        async with job.trainer.engine.paused("weights") as held:
            generations = job.generations.total()
            await held.set_policy_version(7)
            await asyncio.sleep(3 * MODEL_S)
            return held.lost, job.generations.total() - generations

    lost, generated = await job.trainer.does(update())
    assert (bool(lost), generated, job.servers["policy/1"].policy_version) == (False, 0, 7)
    await job.finish()
