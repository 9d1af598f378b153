"""One bad host or link does not stall the others, with the default timeouts (S16)."""

from __future__ import annotations

import asyncio

import pytest

from quiesce import Aborted, Config, Saved, Unresponsive
from tests.harness.job import MODEL_S
from tests.harness.processes import this_loop
from tests.recovery.job import REPLICAS, Long, simulated

ALLOWED_DELAY_S = 10.0
PATIENT = {"config": Config(drain="none"), "tasks": Long.tasks * 3, "ahead": 3}


def freeze_at(job, server, route, for_s=None):
    process = job.network.hosts[server].process

    def look(name, request):
        if name == server and request.url.path.endswith(route):
            process.stop()
            if for_s is not None:
                this_loop().call_later(for_s, process.go_on)

    job.intercept(look)


async def timed(job, work):
    began_s = this_loop().time()
    return await job.trainer.does(work), this_loop().time() - began_s


@pytest.mark.parametrize(
    ("server", "route"),
    [
        ("policy/0", "precopy"),
        ("policy/0", "prepare"),
        ("policy/0", "drain"),
        ("agent/0", "commit"),
        ("tools/0", "commit"),
    ],
)
@simulated
async def test_a_server_that_stops_responding_aborts_the_save_early(root, server, route):
    await (job := Long(root, REPLICAS, **PATIENT)).begin()
    freeze_at(job, server, route)
    outcome, took_s = await timed(job, job.trainer.engine.save())
    assert isinstance(outcome, Aborted)
    assert (outcome.cause.code, server in outcome.cause.detail) == (Unresponsive.CODE, True)
    assert outcome.pause_s < ALLOWED_DELAY_S
    assert took_s < 1.5 * ALLOWED_DELAY_S
    assert not job.servers["agent/1"].gate.closed
    await job.finish()


@simulated
async def test_a_release_does_not_wait_for_an_unresponsive_server(root):
    await (job := Long(root, REPLICAS, **PATIENT)).begin()
    freeze_at(job, "tools/0", "resume")
    outcome, took_s = await timed(job, job.trainer.engine.save())
    assert isinstance(outcome, Saved)
    assert took_s < ALLOWED_DELAY_S


@pytest.mark.parametrize("service", ["tools", "policy"])
@simulated
async def test_a_broken_link_is_logged_and_its_rollouts_move(root, service, caplog):
    await (job := Long(root, REPLICAS, **PATIENT)).begin()
    for number in range(2):
        job.network.part(f"{service}/{number}", "agent/0")
    await job.finish()
    assert f"agent/0 cannot reach {service}/" in caplog.text


@simulated
async def test_rollouts_wait_for_an_unreachable_data_plane(root, caplog):
    async def put_once_healed(key, row):
        if this_loop().time() < heals_at_s:
            await asyncio.sleep(10)
            raise TimeoutError
        await Long.put(job, key, row)

    heals_at_s = 0.0
    await (job := Long(root, put=put_once_healed, **PATIENT)).begin()
    heals_at_s = this_loop().time() + 200
    await job.finish()
    assert "policy cannot reach the data plane" in caplog.text


@simulated
async def test_saves_eventually_wait_for_a_server_that_is_always_slow(root):
    await (job := Long(root, **PATIENT)).begin()
    freeze_at(job, "tools", "commit", for_s=8.0)
    outcomes = []
    for _ in range(5):
        outcomes.append(type(await job.trainer.does(job.trainer.engine.save())))
        await asyncio.sleep(MODEL_S)
    assert outcomes == [Aborted] * 3 + [Saved] * 2


@simulated
async def test_a_pause_lets_other_servers_run_until_a_hung_one_is_declared_lost(root):
    job = Long(root, REPLICAS, **PATIENT)
    job.config = Config()
    await job.begin()
    freeze_at(job, "agent/0", "prepare")
    before = job.generations.total()

    async def update():
        async with job.trainer.engine.paused("weights") as held:
            return held.lost, job.generations.total() > before

    assert await job.trainer.does(update()) == (None, True)
    await job.finish()


@pytest.mark.parametrize("route", ["prepare", "commit"])
@simulated
async def test_a_last_save_succeeds_even_if_a_replica_hangs_during_it(root, route):
    await (job := Long(root, REPLICAS, **PATIENT)).begin()
    freeze_at(job, "agent/0", route)
    saved = await job.trainer.does(job.trainer.engine.save_before(30.0, "stay_paused"))
    assert isinstance(saved, Saved)
    await job.crash()
    await job.finish()
