"""A notice of 30 s comes while a server is silent. The timeouts are the defaults."""

from __future__ import annotations

import asyncio

import pytest

from quiesce import Config, Saved, Skipped
from tests.harness.processes import this_loop
from tests.recovery.job import REPLICAS, RecoveryJob, simulated

NOTICE_S = 30.0


class DefaultTimeoutsRecoveryJob(RecoveryJob):
    config = Config()


async def notice(job, server, periodic):
    """The outcome of the last save, and how long it took."""
    await job.begin()
    job.network.hosts[server].process.stop()
    if periodic:
        job.trainer.process.start(job.trainer.engine.save())
        await asyncio.sleep(1)
    begun_s = this_loop().time()
    outcome = await job.trainer.does(job.trainer.engine.save_before(NOTICE_S, "stay_paused"))
    return outcome, this_loop().time() - begun_s


@pytest.mark.parametrize(
    ("server", "periodic"), [("agent/0", False), ("policy/0", False), ("tools/0", True)]
)
@simulated
async def test_a_silent_replica_is_left_out_once_its_rollouts_have_moved(root, server, periodic):
    job = DefaultTimeoutsRecoveryJob(root, REPLICAS)
    saved, took_s = await notice(job, server, periodic)
    assert isinstance(saved, Saved)
    assert (saved.silent, took_s < NOTICE_S) == ((server,), True)
    assert (await job.crash()).snapshot == saved.snapshot
    await job.finish()


@simulated
async def test_one_without_a_replica_fails_well_before_the_deadline(root):
    outcome, took_s = await notice(DefaultTimeoutsRecoveryJob(root), "tools", periodic=False)
    assert isinstance(outcome, Skipped)
    assert "server 'tools'" in outcome.detail
    assert took_s < NOTICE_S / 3
