"""One bad host or link does not stall the others, with the default timeouts (L15, U14, S16)."""

from __future__ import annotations

import asyncio

import pytest

from quiesce import Aborted, Config, Saved, Unresponsive
from tests.harness.job import MODEL_S
from tests.harness.processes import this_loop
from tests.recovery.job import REPLICAS, Long, simulated

ALLOWED_DELAY_S = 10.0


class Patient(Long):
    config, tasks, ahead = Config(drain="none"), Long.tasks * 3, 3

    async def finish(self):
        await self.ended()
        assert (len(await self.trainer.rows()), self.start_overs()) == (6, [])

    def freeze_at(self, server, route, for_s=None):
        process = self.network.hosts[server].process

        def look(name, request):
            if name == server and request.url.path.endswith(route):
                process.stop()
                if for_s is not None:
                    this_loop().call_later(for_s, process.go_on)

        self.intercept(look)

    async def timed(self, work):
        began_s = this_loop().time()
        return await self.trainer.does(work), this_loop().time() - began_s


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
    await (job := Patient(root, REPLICAS)).begin()
    job.freeze_at(server, route)
    outcome, took_s = await job.timed(job.trainer.engine.save())
    assert isinstance(outcome, Aborted)
    assert (outcome.cause.code, server in outcome.cause.detail) == (Unresponsive.CODE, True)
    assert outcome.pause_s < ALLOWED_DELAY_S
    assert took_s < 1.5 * ALLOWED_DELAY_S
    assert not job.servers["agent/1"].gate.closed
    await job.finish()


@simulated
async def test_a_release_does_not_wait_for_an_unresponsive_server(root):
    await (job := Patient(root, REPLICAS)).begin()
    job.freeze_at("tools/0", "resume")
    outcome, took_s = await job.timed(job.trainer.engine.save())
    assert isinstance(outcome, Saved)
    assert took_s < ALLOWED_DELAY_S


@pytest.mark.parametrize("service", ["tools", "policy"])
@simulated
async def test_a_broken_link_is_logged_and_its_rollouts_move(root, service, caplog):
    await (job := Patient(root, REPLICAS)).begin()
    for number in range(2):
        job.network.part(f"{service}/{number}", "agent/0")
    await job.finish()
    assert f"agent/0 cannot reach {service}/" in caplog.text


@simulated
async def test_rollouts_wait_for_an_unreachable_data_plane(root, caplog):
    class CutOff(Patient):
        heals_at_s = 0.0

        async def put(self, key, row):
            if this_loop().time() < self.heals_at_s:
                await asyncio.sleep(10)
                raise TimeoutError
            await super().put(key, row)

    await (job := CutOff(root)).begin()
    job.heals_at_s = this_loop().time() + 200
    await job.finish()
    assert "policy cannot reach the data plane" in caplog.text


@simulated
async def test_saves_eventually_wait_for_a_server_that_is_always_slow(root):
    await (job := Patient(root)).begin()
    job.freeze_at("tools", "commit", for_s=8.0)
    outcomes = []
    for _ in range(5):
        outcomes.append(type(await job.trainer.does(job.trainer.engine.save())))
        await asyncio.sleep(MODEL_S)
    assert outcomes == [Aborted] * 3 + [Saved] * 2


@simulated
async def test_a_pause_lets_other_servers_run_until_a_hung_one_is_declared_lost(root):
    job = Patient(root, REPLICAS)
    job.config = Config()
    await job.begin()
    job.freeze_at("agent/0", "prepare")
    before = job.generations.total()

    async def update():
        async with job.trainer.engine.paused("weights") as held:
            return held.lost, job.generations.total() > before

    assert await job.trainer.does(update()) == (None, True)
    await job.finish()


@pytest.mark.parametrize("route", ["prepare", "commit"])
@simulated
async def test_a_last_save_succeeds_even_if_a_replica_hangs_during_it(root, route):
    await (job := Patient(root, REPLICAS)).begin()
    job.freeze_at("agent/0", route)
    saved = await job.trainer.does(job.trainer.engine.save_before(30.0, "stay_paused"))
    assert (list(saved.facts["gym"]["carried"]), saved.left_out) == (["agent/0"], {})
    await job.crash()
    await job.finish()
