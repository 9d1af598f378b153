"""An outage loses no history, and a failure that only resembles one is bounded (L1, L2, L9)."""

from __future__ import annotations

import asyncio

import httpx

from quiesce.participants.controller import recovery_steps
from quiesce.participants.gym.protocol import recovery, wire
from tests.gym_world import Counter
from tests.harness.processes import OWN, this_loop
from tests.recovery.job import REPLICAS, Long, RecoveryJob, generate, simulated

LOST_AFTER_S = 60.0


async def unreachable(job, server, error, for_s):
    until_s = this_loop().time() + for_s

    def fail(name, _):
        if name == server and this_loop().time() < until_s:
            raise error

    job.intercept(fail)
    job.network.hosts[server]._hang_up()
    await asyncio.sleep(for_s)


async def given_up(job, server):
    """Wait until the server is declared lost, and return how many seconds that took."""
    begun_s = this_loop().time()
    async with asyncio.timeout(3600):
        while server not in (await job.trainer.rl.gym.outlook()).lost:  # noqa: ASYNC110
            await asyncio.sleep(1.0)
    return this_loop().time() - begun_s


@simulated
async def test_a_run_survives_its_agent_server_being_unreachable_twice(root):
    job = Long(root)
    job.turns = 30
    await job.begin()
    for _ in range(2):
        await unreachable(job, "agent", httpx.ConnectError("no route"), 100.0)
        await asyncio.sleep(40.0)
    await job.finish()


@simulated
async def test_an_outage_hides_connect_timeouts_from_the_loop(root):
    job = RecoveryJob(root)
    await job.begin()
    await unreachable(job, "policy", httpx.ConnectTimeout(""), 130.0)
    await job.finish()


@simulated
async def test_a_new_agent_waits_for_tools_that_it_has_never_reached(root):
    job = RecoveryJob(root)
    await job.begin()
    job.kill("tools")
    job.replace("agent")
    await asyncio.sleep(130.0)
    job.start_server("tools")
    await job.finish()


@simulated
async def test_a_tool_server_that_dies_in_the_very_first_call_to_it_is_waited_for(root):
    class Stuck(Counter):
        async def add(self, request):
            await asyncio.Event().wait()

    job = RecoveryJob(root, environment=Stuck)
    await job.begin(save_after=None, then=1.5)
    job.kill("tools")
    await asyncio.sleep(90.0)
    job.environment = Counter
    job.start_server("tools")
    await job.finish()


@simulated
async def test_without_recovery_a_lost_replicas_rollouts_restart_on_another_replica(root):
    # Later groups are sent after the replica is declared lost.
    job = Long(root, REPLICAS, tasks=RecoveryJob.tasks, turns=8, ahead=1, recovers=False)
    trainer = job.start_trainer()
    trainer.pump.max_open_groups = len(job.tasks)
    await trainer.restore()
    await asyncio.sleep(15.0)
    job.kill("agent/0")
    await job.results()
    entries = list(trainer.rl.ledger.entries())
    assert {entry.server for entry in entries} == {"agent/1"}
    assert {entry.attempt_index for entry in entries} == {0, 1}


@simulated
async def test_a_server_that_hangs_in_a_recall_is_declared_lost_in_time(root):
    job = RecoveryJob(root, REPLICAS)
    await job.begin()

    def freeze(name, request):
        if name == "tools/1" and request.url.path.endswith(recovery.RECALL):
            job.network.hosts[name].process.stop()

    job.intercept(freeze)
    job.replace("agent/0")
    assert await given_up(job, "tools/1") < 2 * LOST_AFTER_S
    await job.finish()


@simulated
async def test_a_rollout_that_kills_one_replica_after_another_is_dropped(root, monkeypatch):
    monkeypatch.setattr(recovery_steps, "MAX_RECOVERIES", 2)
    victims = asyncio.Queue()

    async def loop(task, http):
        await generate(http, task)
        await asyncio.sleep(0.1)
        victims.put_nowait(OWN.get().name)
        await generate(http, task)
        return {"reward": 1.0}

    job = RecoveryJob(root, REPLICAS, loop=loop, tasks=RecoveryJob.tasks[:1], group_size=1)
    trainer = job.start_trainer()
    trainer.rl.max_start_overs = 0
    await trainer.restore()
    for _ in range(1 + recovery_steps.MAX_RECOVERIES):
        victim = await asyncio.wait_for(victims.get(), 3600)
        job.kill(victim)
        this_loop().call_later(1.5 * LOST_AFTER_S, job.start_server, victim)
    await job.ended()
    assert trainer.rl.ledger.totals.dropped == {"gave_up": 1}


@simulated
async def test_a_call_that_always_fails_on_healthy_servers_is_recovered_only_twice(root):
    runs = set()

    def break_off(name, request):
        if name == "tools" and request.content == b'{"n":2}':
            runs.add(request.headers[wire.RUN])
            raise httpx.RemoteProtocolError("")

    job = RecoveryJob(root, tasks=RecoveryJob.tasks[:1], group_size=1)
    job.intercept(break_off)
    trainer = job.start_trainer()
    trainer.rl.max_start_overs = 0
    await trainer.restore()
    await job.ended()
    assert trainer.rl.ledger.totals.dropped == {"gave_up": 1}
    assert runs == {"1.0", "1.1", "1.2"}
    assert trainer.rl.costs.totals()["rollouts_recovered"] == 0, "it never got past that call"
