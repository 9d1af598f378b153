"""The status, the costs and the CLI report accurately on a job that loses its servers."""

from __future__ import annotations

import asyncio
import json

import pytest
from prometheus_client import CollectorRegistry

from quiesce.metrics import Metrics
from quiesce.participants.data_plane.plane import CAPTURE
from tests.branches.job import PARENT
from tests.branches.job import ForkableJob as Forking
from tests.crashes.saved_job import run_cli
from tests.harness.job import MODEL_S
from tests.recovery.job import GROUP, ROLLOUTS, Long, RecoveryJob, simulated


def recovered(job):
    return job.trainer.engine.status()["costs"]["rollouts_recovered"]


def reported(*arguments):
    return json.loads(run_cli([*map(str, arguments), "--json"])[1])


@pytest.mark.parametrize("server", ["tools", "policy", "agent"])
@simulated
async def test_rollouts_wait_while_their_server_is_dead_and_are_then_recovered_once(root, server):
    job = Long(root)
    await job.begin()
    Metrics(job.trainer.engine, registry := CollectorRegistry())
    job.kill(server)
    await asyncio.sleep(200.0)
    assert recovered(job) == 0
    assert reported("status", root)["waiting"] == {"rollouts": GROUP, "servers": [server]}
    assert f"{GROUP} (no answer from {server}" in run_cli(["status", str(root)])[1]
    assert registry.get_sample_value("quiesce_waiting_rollouts") == GROUP
    job.start_server(server)
    await asyncio.sleep(6 * MODEL_S)
    assert reported("status", root)["waiting"] == {"rollouts": 0, "servers": []}
    assert not job.trainer.working.done()
    counted = recovered(job)
    assert counted == sum(bool(entry.attempt_index) for entry in job.trainer.rl.ledger.entries())
    await job.finish()
    assert recovered(job) == counted == GROUP


@simulated
async def test_a_rollout_counts_as_recovered_once_per_loss_that_it_survives(root):
    job = Long(root)
    await job.begin()
    for _ in range(2):
        job.replace("tools")
        await asyncio.sleep(4 * MODEL_S)
    await job.finish()
    assert recovered(job) == 2 * GROUP


@simulated
async def test_a_rollout_that_is_resubmitted_and_then_starts_over_is_not_recovered(root):
    job = RecoveryJob(root, isolation="shared")
    await job.begin()
    job.replace("tools")
    await job.results()
    assert (recovered(job), len(job.start_overs())) == (0, ROLLOUTS)


@simulated
async def test_tasks_that_never_began_do_not_start_over(root):
    job = RecoveryJob(root)
    trainer = job.start_trainer()
    trainer.pump.concurrency = 1
    await trainer.restore()
    await asyncio.sleep(1.5 * MODEL_S)
    await trainer.does(trainer.rl.draw())
    await trainer.does(trainer.rl.send("p1_g0"))  # It is in transit when the save begins.
    await job.save()
    queued = ["p0_g1", "p1_g0", "p1_g1"]
    shown = reported("show", root)
    assert (shown["starts_over"], shown["not_started"]) == ({}, queued)
    listed = {one["id"]: (one["state"], one["reason"]) for one in reported("rollouts", root)}
    assert listed == {"p0_g0": ("running", None), **dict.fromkeys(queued, ("reserved", None))}
    facts = (await job.crash()).facts["controller"]
    assert (facts["started_over"], facts["not_started"]) == ({}, queued)
    await job.results()
    assert job.trainer.engine.status()["costs"]["start_overs"] == 0
    assert not any(entry.start_overs for entry in job.trainer.rl.ledger.entries())


@pytest.mark.parametrize("saved_with_forks", [False, True])
@simulated
async def test_the_turns_that_forks_share_are_not_counted_as_redone(root, saved_with_forks):
    job = Forking(root)
    await job.until_turn(2)
    await job.save()
    await job.fork(PARENT, 2)
    if saved_with_forks:
        await job.save()
    saved = {*await job.trainer.plane.keys(CAPTURE)}
    await asyncio.sleep(1.7 * MODEL_S)
    lost = {*await job.trainer.plane.keys(CAPTURE)} - saved
    await job.restart()
    assert job.trainer.engine.status()["costs"]["turns_redone"] == len(lost) > 0
