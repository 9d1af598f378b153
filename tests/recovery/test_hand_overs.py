"""Hand-overs that run concurrently with other operations."""

from __future__ import annotations

import asyncio

from quiesce import Saved
from tests.recovery.job import REPLICAS, RecoveryJob, simulated


@simulated
async def test_two_replicas_cannot_hand_over_to_each_other(root):
    await (job := RecoveryJob(root, REPLICAS)).begin()
    engine, start = job.trainer.engine, job.trainer.process.start
    both = [start(engine.hand_over(name)) for name in ("tools/0", "tools/1")]
    outcomes = await asyncio.gather(*both, return_exceptions=True)
    assert {type(outcome) for outcome in outcomes} == {Saved, ValueError}
    await job.save()
    await job.crash()
    await job.finish()


@simulated
async def test_a_pause_waits_for_a_hand_over(root):
    await (job := RecoveryJob(root, REPLICAS)).begin()
    engine, pausing = job.trainer.engine, []

    async def update():
        async with engine.paused("weights") as held:
            return held.lost

    def pause_at_commit(_, request):
        if request.url.path.endswith("commit") and not pausing:
            pausing.append(job.trainer.process.start(update()))

    job.intercept(pause_at_commit)
    assert isinstance(await job.trainer.does(engine.hand_over("tools/0")), Saved)
    assert await pausing[0] is None
    await job.finish()


@simulated
async def test_the_deadline_of_a_hand_over_limits_its_release(root):
    await (job := RecoveryJob(root, REPLICAS)).begin()
    now = asyncio.get_running_loop().time

    def freeze_at_resume(_, request):
        if request.url.path.endswith("/resume"):
            job.network.hosts["policy/0"].process.stop()

    job.intercept(freeze_at_resume)
    began_s = now()
    assert isinstance(
        await job.trainer.does(job.trainer.engine.hand_over("agent/0", seconds=3)), Saved
    )
    assert now() - began_s <= 3
    assert set(job.held()) <= {"agent/0", "policy/0"}
