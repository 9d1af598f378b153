"""A snapshot that follows a loss is as good as the one that it replaces (L3, L8)."""

from __future__ import annotations

import asyncio

import pytest

from quiesce import Config, Saved
from quiesce.participants.gym.protocol import recovery
from tests.harness.job import MODEL_S
from tests.recovery.job import REPLICAS, ROLLOUTS, SINGLE, Long, RecoveryJob, simulated


async def goes_on_after_a_crash(job, saved):
    assert not saved.left_out
    restored = await job.crash()
    assert restored.snapshot == saved.snapshot
    assert job.start_overs() == []
    await job.finish()


async def replaced_in_a_save(job, server, operation):
    """Save, replacing the server just before it first receives `operation`. Return the outcome."""
    old = job.servers[server]

    def replace(name, request):
        if name == server and request.url.path.endswith(operation) and job.servers[name] is old:
            job.replace(server)

    job.intercept(replace)
    outcome = await job.trainer.does(job.trainer.engine.save())
    assert job.servers[server] is not old
    return outcome


@pytest.mark.parametrize("later_s", [0.0, 1.0])
@pytest.mark.parametrize("server", SINGLE)
@simulated
async def test_a_save_just_after_a_server_was_replaced_keeps_every_rollout(root, server, later_s):
    job = RecoveryJob(root)
    await job.begin(save_after=1)
    job.replace(server)
    await asyncio.sleep(later_s)
    await goes_on_after_a_crash(job, await job.save())


@simulated
async def test_a_last_save_keeps_the_rollouts_of_a_tool_server_that_just_hung(root):
    job = RecoveryJob(root, REPLICAS)
    job.config = Config()
    await job.begin()
    job.network.hosts["tools/0"].process.stop()
    saved = await job.trainer.does(job.trainer.engine.save_before(30.0, "stay_paused"))
    assert saved.silent == ("tools/0",)
    await goes_on_after_a_crash(job, saved)


@simulated
async def test_a_run_that_has_ended_for_a_recovery_is_saved_with_its_journal(root):
    job = RecoveryJob(root)
    await job.begin(save_after=1)
    job.replace("tools")
    job.trainer.working.cancel()  # This keeps the trainer from sending the next run.
    await asyncio.sleep(1.5 * MODEL_S)
    await goes_on_after_a_crash(job, await job.save())


@simulated
async def test_a_save_aborts_if_an_agent_server_is_replaced_after_precopy(root):
    job = RecoveryJob(root)
    await job.begin()
    outcome = await replaced_in_a_save(job, "agent", "prepare")
    assert "agent has just restarted" in str(outcome)
    await goes_on_after_a_crash(job, await job.save())


@simulated
async def test_a_save_waits_for_an_agent_that_is_replaced_in_precopy(root):
    job = RecoveryJob(root)
    await job.begin()
    await goes_on_after_a_crash(job, await replaced_in_a_save(job, "agent", "precopy"))


def delays_recovered_runs(job, delay_s):
    deliver = job.network._deliver

    async def late(caller, name, request, body):
        await asyncio.sleep(delay_s * (request.url.path == "/run" and b'"recovery"' in body))
        return await deliver(caller, name, request, body)

    job.network._deliver = late


@simulated
async def test_a_save_aborts_while_recovered_runs_are_still_in_transit(root):
    job = RecoveryJob(root)
    await job.begin()
    delays_recovered_runs(job, 5.0)
    job.replace("agent")
    assert "not reached an agent server" in str(await job.trainer.does(job.trainer.engine.save()))
    await asyncio.sleep(5.0)
    await goes_on_after_a_crash(job, await job.save())


@simulated
async def test_runs_that_never_arrive_abort_only_one_save(root):
    job = RecoveryJob(root)
    await job.begin()
    delays_recovered_runs(job, 3000.0)
    job.replace("agent")
    assert not isinstance(await job.trainer.does(job.trainer.engine.save()), Saved)
    saved = await job.save()
    assert (saved.facts["gym"]["continuations"], len(saved.left_out)) == (0, ROLLOUTS)


@pytest.mark.parametrize(("operation", "redone"), [("prepare", ROLLOUTS), ("resume", 0)])
@simulated
async def test_a_tool_server_replaced_during_a_save_resumes_from_its_last_part(
    root, operation, redone
):
    job = RecoveryJob(root)
    job.config = job.configured(drain="none")
    await job.begin(save_after=3, then=0.5)
    assert isinstance(await replaced_in_a_save(job, "tools", operation), Saved)
    await job.finish()
    assert job.redone == (0, redone)


@simulated
async def test_an_agent_server_replaced_as_a_save_ends_resumes_from_that_snapshot(root):
    job = RecoveryJob(root)
    await job.begin()
    await replaced_in_a_save(job, "agent", "resume")
    await asyncio.sleep(MODEL_S / 2)
    assert {run.journal.replayed_turns for run in job.servers["agent"]._runs()} == {4}
    await job.finish()


@simulated
async def test_an_empty_session_in_a_newer_snapshot_does_not_hide_the_one_that_was_lost(root):
    job = RecoveryJob(root, REPLICAS)
    await job.begin(save_after=3, then=0)
    job.kill("tools/0")
    assert isinstance(await job.trainer.does(job.trainer.engine.save_before(30.0)), Saved)
    await job.finish()
    assert job.redone == (0, 0)


@pytest.mark.parametrize("server", ["tools/0", "policy/0"])
@simulated
async def test_saves_continue_without_a_replica_that_died_before_the_first_health_check(
    root, server
):
    job = RecoveryJob(root, REPLICAS)
    await job.begin(save_after=None, then=0.3)
    job.kill(server)
    await asyncio.sleep(90.0)
    assert {*(await job.save()).facts["gym"]["servers"]} == {*REPLICAS} - {server}


@pytest.mark.parametrize("server", ["tools/0", "policy/0"])
@simulated
async def test_a_restore_moves_rollouts_back_to_a_home_replica_that_has_returned(root, server):
    job = Long(root, REPLICAS)
    job.turns = 10
    await job.begin(save_after=1, then=0)
    await job.trainer.does(job.trainer.engine.hand_over(server))
    await asyncio.sleep(1.5 * MODEL_S)
    job.replace(server)
    await asyncio.sleep(2.5 * MODEL_S)
    saved = await job.save()
    assert server in saved.facts["gym"]["servers"]
    await job.crash()
    recovered = job.trainer.rl.costs.totals()["rollouts_recovered"]
    await job.finish()
    assert job.trainer.rl.costs.totals()["rollouts_recovered"] == recovered


@simulated
async def test_later_snapshots_are_not_read_back_when_no_run_needs_them(root):
    job = Long(root, REPLICAS)
    await job.begin()
    job.replace("policy/0")
    await asyncio.sleep(2 * MODEL_S)
    paths = []
    job.intercept(lambda _, request: paths.append(request.url.path))
    for _ in range(2):
        await job.save()
        await asyncio.sleep(1.5 * MODEL_S)
    assert (await job.trainer.rl.gym.outlook()).losses
    assert [path for path in paths if path.endswith(recovery.RECALL)] == []
