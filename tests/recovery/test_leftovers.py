"""Servers retain no state of a finished rollout, even if messages are lost."""

from __future__ import annotations

import asyncio

import httpx
from attrs import evolve

from quiesce.controller import CAPTURE
from quiesce.participants.gym.protocol import wire
from tests.recovery.job import PROMPTS, RecoveryJob, simulated


def state_of(job):
    return {*job.servers["tools"]._sessions.entries, *job.servers["policy"]._ledgers.entries}


@simulated
async def test_retire_messages_are_resent_to_a_server_that_missed_them_all(root):
    await (job := RecoveryJob(root)).begin()

    def lose(_, request):
        if request.url.path == wire.RETIRE and job.trainer.rl.ledger.sent():
            raise httpx.ConnectError("lost")

    job.intercept(lose)
    await job.trainer.does(job.trainer.rl.drop("p0", "unwanted"))
    assert {"p0_g0", "p0_g1"} <= state_of(job)
    await job.ended()
    await asyncio.sleep(1)
    assert state_of(job) == set()
    assert not [key for key in await job.trainer.plane.keys(CAPTURE) if key.startswith("p0_")]


@simulated
async def test_rollouts_that_the_controller_has_not_issued_are_left_alone(root):
    await (job := RecoveryJob(root)).begin()
    others = {"evaluation_7", f"p{PROMPTS}_g0"}
    rl = job.trainer.rl
    for run in [evolve(rl.sent("p0_g0"), rollout_id=name) for name in sorted(others)]:
        job.trainer.process.start(rl.gym.run_rollout("agent", run))
    await job.ended()
    await asyncio.sleep(1)
    assert state_of(job) == others
