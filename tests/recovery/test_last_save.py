"""A 30 s shutdown notice arrives while a server is unresponsive, with the default timeouts."""

from __future__ import annotations

import asyncio

import pytest

from quiesce import Config, Saved, Skipped
from tests.harness.processes import this_loop
from tests.recovery.job import REPLICAS, RecoveryJob, simulated

NOTICE_S = 30.0


async def notice(job, server, periodic):
    """Freeze `server`, run the last save, and return its outcome and duration."""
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
async def test_an_unresponsive_replica_is_left_out_once_its_rollouts_have_moved(
    root, server, periodic
):
    job = RecoveryJob(root, REPLICAS, config=Config())
    saved, took_s = await notice(job, server, periodic)
    assert isinstance(saved, Saved)
    assert (saved.silent, took_s < NOTICE_S) == ((server,), True)
    assert (await job.crash()).snapshot == saved.snapshot
    await job.finish()


@simulated
async def test_the_last_save_is_skipped_early_if_the_hung_server_has_no_replica(root):
    outcome, took_s = await notice(RecoveryJob(root, config=Config()), "tools", periodic=False)
    assert isinstance(outcome, Skipped)
    assert "server 'tools'" in outcome.detail
    assert took_s < NOTICE_S / 3
