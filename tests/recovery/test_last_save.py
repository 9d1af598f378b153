"""A 30 s shutdown notice arrives while a server is unresponsive or busy, with default timeouts."""

from __future__ import annotations

import asyncio

import pytest

from quiesce import Config, Saved, Skipped
from quiesce.jobs.lifecycle.runtime import config_of
from tests.gym_world import Counter
from tests.harness.job import MODEL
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


class SlowCounter(Counter):
    """A tool whose calls have their effect at once, and then take `takes_s`."""

    takes_s = 0.0
    running = 0

    async def add(self, request):
        response = await super().add(request)
        self.running += 1
        await asyncio.sleep(self.takes_s)
        self.running -= 1
        return response


class SlowJob(RecoveryJob):
    config = config_of({"keep_latest": 1})

    def environment(self):
        self.tool = SlowCounter()
        return self.tool

    async def begin_calls(self, takes_s):
        await self.begin()
        self.tool.takes_s = takes_s
        while not self.tool.running:  # noqa: ASYNC110
            await asyncio.sleep(0.01)

    async def timed(self, saving):
        begun_s = this_loop().time()
        saved = await self.trainer.does(saving)
        assert isinstance(saved, Saved), saved
        assert not saved.left_out
        return this_loop().time() - begun_s

    async def last_save_s(self):
        return await self.timed(self.trainer.engine.save_before(NOTICE_S, "stay_paused"))


@simulated
async def test_the_last_save_waits_for_tool_calls_so_that_none_is_repeated(root):
    job = SlowJob(root)
    await job.begin_calls(5)
    await job.last_save_s()
    await job.crash()
    await job.finish()
    assert job.redone[1] == 0


@simulated
async def test_other_saves_wait_for_no_tool_call(root):
    job = SlowJob(root)
    await job.begin_calls(5)
    await job.timed(job.trainer.engine.save())
    assert job.tool.running


@simulated
async def test_a_save_with_little_time_waits_for_no_tool_call(root):
    job = SlowJob(root)
    await job.begin_calls(0.5)
    await job.timed(job.trainer.engine.save_before(5, "stay_paused"))
    assert job.tool.running


@simulated
async def test_the_last_save_waits_for_no_generation(root):
    job = SlowJob(root)
    await job.begin()
    job.network.hosts[MODEL].process.stop()
    assert await job.last_save_s() < NOTICE_S / 10


@pytest.mark.parametrize("fault", [None, "stop", "kill"])
@pytest.mark.parametrize("after_s", [1, 7])
@simulated
async def test_no_tool_call_costs_the_last_save(root, fault, after_s):
    job = SlowJob(root)
    await job.begin_calls(3600)
    saving = asyncio.create_task(job.last_save_s())
    await asyncio.sleep(after_s)
    if fault:
        getattr(job.network.hosts["tools"].process, fault)()
    assert await saving < (NOTICE_S if fault else NOTICE_S / 3)
    await job.crash()
    await job.finish()
