"""Restored sessions are rebuilt early (W23), and may be a call ahead of their journals (H24)."""

from __future__ import annotations

import asyncio

import pytest
from attrs import evolve

from tests.branches.job import ForkableJob
from tests.branches.support import REPLAYED
from tests.harness.job import MODEL_S
from tests.recovery.job import RecoveryJob, simulated


@simulated
async def test_sessions_are_rebuilt_while_the_model_generates(root):
    job = RecoveryJob(root, **REPLAYED)
    await job.begin(then=0)
    applied = len(job.effects)
    await job.crash()
    await asyncio.sleep(MODEL_S / 2)
    assert len(job.effects) == 2 * applied > 0
    await job.ended()
    assert job.start_overs() == []


@pytest.mark.parametrize("turn", [0, 2])
@simulated
async def test_going_back_undoes_a_call_that_only_the_session_has_recorded(root, turn):
    job = ForkableJob(root, config=evolve(ForkableJob.config, drain="none"))
    await job.until_turn(turn)
    deliver = job.network._deliver

    async def without_tool_replies(caller, name, request, body):
        response = await deliver(caller, name, request, body)
        if request.url.path == "/add":
            await asyncio.Event().wait()
        return response

    job.network._deliver = without_tool_replies
    await asyncio.sleep(MODEL_S)
    await job.save()
    job.network._deliver = deliver
    job.changed_from = turn
    await job.restart(if_diverged="go_back")
    await job.trained()
    assert job.start_overs() == []
