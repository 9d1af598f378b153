"""A save waits for slow calls to shared state, but not for one that hangs (H24)."""

from __future__ import annotations

import asyncio

from quiesce import Aborted
from quiesce.jobs.lifecycle.runtime import config_of
from quiesce.participants.gym.protocol import wire
from quiesce.servers.resource.shared_calls import MIN_LIMIT_S
from tests.harness.job import MODEL_S
from tests.recovery.job import RecoveryJob, simulated

CONFIG = config_of({"keep_latest": 1})


def tool_of(job):
    return job.servers["tools"]._codec


async def stall_next_calls(job, for_s):
    tool_of(job).open.clear()
    await asyncio.sleep(MODEL_S + 1)
    asyncio.get_running_loop().call_later(for_s, tool_of(job).open.set)


@simulated
async def test_a_hung_call_holds_the_rollouts_only_once(root):
    job = RecoveryJob(root, isolation="shared", config=CONFIG)
    await job.begin(then=0)
    await stall_next_calls(job, 10 * MIN_LIMIT_S)
    for most_s in (MIN_LIMIT_S + 2, 1):
        outcome = await job.trainer.does(job.trainer.engine.save())
        assert isinstance(outcome, Aborted)
        assert outcome.cause.code == wire.NOT_PARKED
        assert outcome.pause_s < most_s
        assert job.held() == []
    await job.finish()


@simulated
async def test_a_save_waits_for_calls_that_are_as_slow_as_earlier_ones(root):
    job = RecoveryJob(root, isolation="shared", config=CONFIG)
    await job.begin(then=0)
    await stall_next_calls(job, 2 * MIN_LIMIT_S)
    await tool_of(job).open.wait()
    await stall_next_calls(job, 2 * MIN_LIMIT_S)
    assert (await job.save()).pause_s > MIN_LIMIT_S
    await job.crash()
    await job.finish()
