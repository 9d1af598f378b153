"""A job's lost work is counted, and the counts survive a crash."""

from __future__ import annotations

import asyncio
import contextlib
import json
from pathlib import Path
from typing import Any

import pytest
from prometheus_client import CollectorRegistry
from starlette.responses import Response

from quiesce import Aborted, BlockingEngine, Config, Engine, FolderStore, MemoryParticipant
from quiesce.checks import virtual_time
from quiesce.cli import main as command
from quiesce.metrics import Metrics
from quiesce.participants.controller.state import Found
from tests.controller_support import (
    ControllerHarness,
    play,
    restore,
    restored_into,
    send_all,
    world,
)
from tests.harness.job import GROUP, MODEL, MODEL_S, TURNS, InProcessJob
from tests.harness.job import play as whole_loop
from tests.harness.processes import run


async def swallow_errors(task: Any, http: Any) -> Any:
    with contextlib.suppress(Exception):
        return await whole_loop(task, http)
    return {"reward": 0.0}


async def started(root: Path) -> InProcessJob:
    job = InProcessJob(root, loop=swallow_errors)
    await job.start_trainer().restore()
    return job


def costs_of(job: InProcessJob) -> Any:
    return job.trainer.engine.status()["costs"]


@pytest.mark.parametrize("saved", [True, False])
def test_each_crash_costs_the_turns_since_the_snapshot(tmp_path: Path, saved: bool) -> None:
    async def main() -> None:
        job = await started(tmp_path)
        if saved:
            await asyncio.sleep(MODEL_S / 2)
            await job.save()
        await asyncio.sleep(1.5 * MODEL_S)
        await job.crash()
        await job.ended()
        await asyncio.sleep(MODEL_S)
        await job.crash()
        await job.crash()
        await job.ended()
        redone = job.captured - GROUP * TURNS
        assert costs_of(job)["turns_redone/restore"] == costs_of(job)["tokens_redone"] == redone > 0

    run(main(), seed=1)


@pytest.mark.parametrize("status", [None, "", '{"progress": {"counts": {"ends/x": -1}}}'])
def test_costs_outlive_a_crash(tmp_path: Path, status: str | None) -> None:
    """If the status file is unusable, the costs in the snapshot are used."""

    async def outage(job: InProcessJob) -> None:
        host = job.network.hosts[MODEL]
        served, host.app = host.app, Response(status_code=503)
        await asyncio.sleep(MODEL_S)
        host.app = served
        await asyncio.sleep(MODEL_S / 2)

    async def main() -> None:
        job = await started(tmp_path)
        await asyncio.sleep(MODEL_S / 2)
        await outage(job)
        await job.save()
        at_the_save = costs_of(job)
        await outage(job)
        assert costs_of(job)["ends/model_server"] > at_the_save["ends/model_server"] > 0
        assert at_the_save["turns_redone/model_server"] == at_the_save["tokens_redone"] == GROUP
        expected = costs_of(job) if status is None else at_the_save
        if status is not None:
            (tmp_path / "status.json").write_text(status)
        await job.crash()
        await job.ended()
        assert costs_of(job)["start_overs/model_server"] == expected["start_overs/model_server"]
        assert [row["reward"] for row in (await job.trainer.rows()).values()] == [1.0] * GROUP

    run(main(), seed=1)


async def under_way(**options: Any) -> tuple[ControllerHarness, Any]:
    """Start one group, and play two turns of its first rollout."""
    job = world(**options)
    await job.rl.draw()
    requests = await send_all(job)
    for _ in range(2):
        await job.gym.turn("p0_g0")
    return job, requests


def causes(job: ControllerHarness) -> dict[str, float]:
    return {key: count for key, count in job.rl.costs.totals().items() if "/" in key}


async def test_no_turn_is_counted_twice() -> None:
    job, (first, second) = await under_way()
    await job.rl.see_progress()
    await job.rl.start_over(first, "sandbox")
    await job.rl.start_over(*await send_all(job), "sandbox")
    await send_all(job)
    await restored_into(job, job.save())
    for request in await send_all(job):
        await play(job, request)
    await job.plane.put(f"{second.rollout_id}/call-9", {"token_ids": [1, 2, 3]})
    await job.rl.claim(1, 1)
    await job.rl.commit(1, lambda: asyncio.sleep(0))
    assert causes(job) == {
        "start_overs/sandbox": 2,
        "turns_redone/sandbox": 2,
        "turns_redone/unused": 1,
        "tokens_redone/unused": 3,
    }


async def test_work_that_a_restore_drops_is_counted_unless_it_is_rolled_back() -> None:
    job, _ = await under_way(max_start_overs=0)
    await job.rl.see_progress()
    before = job.save().records
    await job.rl.load(before, Found(incarnation=2))
    await job.rl.load(before, None)
    job.rl.open_dispatch(frozenset())
    assert causes(job) == {}
    await job.rl.load(before, Found(incarnation=3))
    job.rl.open_dispatch(frozenset())
    assert causes(job) == {"rollouts_dropped/gave_up": 2, "turns_redone/restore": 2}


async def test_drops_and_recoveries_are_saved_and_an_older_snapshot_has_no_costs() -> None:
    job, _ = await under_way()
    job.rl.costs.recovered("unreachable")
    await job.rl.drop("p0", "stale")
    saved = job.save()
    expected = {"rollouts_dropped/stale": 2, "rollouts_recovered/unreachable": 1}
    assert causes(await restore(saved)) == expected
    del saved.records["costs"]
    assert causes(await restore(saved)) == {}


class Slow(MemoryParticipant):
    """A participant whose drain takes two seconds."""

    async def drain(self, attempt: Any) -> None:
        await asyncio.sleep(2)
        await super().drain(attempt)


def test_seconds_held_add_up_in_the_status_and_the_metrics(tmp_path: Path, capsys: Any) -> None:
    async def life(config: Config) -> tuple[CollectorRegistry, Any]:
        engine, registry = Engine(config, FolderStore(tmp_path), [Slow("gym")]), CollectorRegistry()
        Metrics(engine, registry)
        await engine.restore(if_none="start")
        if not isinstance(await engine.save(), Aborted):
            async with engine.paused("weights"):
                await asyncio.sleep(5)
        await engine.close()
        return registry, engine.status()["costs"]

    for config in (Config(), Config(), Config(prepare_timeout_s=1)):
        registry, costs = virtual_time.run(life(config))
    assert registry.get_sample_value("quiesce_run_held_seconds_total", {"cause": "pause"}) == 14
    assert command(["status", str(tmp_path)]) == 0
    assert "seconds held: 19 (failed_save 1, pause 14, save 4)" in capsys.readouterr().out
    assert command(["status", str(tmp_path), "--json"]) == 0
    assert json.loads(capsys.readouterr().out)["costs"] == costs


def test_a_save_that_stays_paused_counts_as_held_until_let_go(tmp_path: Path) -> None:
    async def held_s() -> Any:
        engine = Engine(Config(), FolderStore(tmp_path), [Slow("gym")])
        await engine.save(then="stay_paused")
        await asyncio.sleep(30)
        await engine.let_go()
        await asyncio.sleep(30)
        await engine.close()
        return engine.status()["costs"]["held_s/save"]

    assert virtual_time.run(held_s()) == 32


async def test_a_restore_logs_what_it_discards(caplog: pytest.LogCaptureFixture) -> None:
    job, _ = await under_way()
    await job.rl.see_progress()
    await job.rl.load(job.save().records, Found(incarnation=2))
    assert not caplog.records
    job.rl.open_dispatch(frozenset())
    (record,) = caplog.records
    assert "2 start over" in record.getMessage()
    assert "2 turns" in record.getMessage()


def test_a_scrape_does_not_need_the_engines_thread(tmp_path: Path) -> None:
    engine = BlockingEngine(Config(), FolderStore(tmp_path), [MemoryParticipant("gym")])
    Metrics(engine, registry := CollectorRegistry())
    saved = engine.save()
    engine.close()
    held_s = registry.get_sample_value("quiesce_run_held_seconds_total", {"cause": "save"})
    assert held_s == round(saved.pause_s, 6)


def test_work_is_at_risk_until_it_has_finished_and_been_saved(tmp_path: Path) -> None:
    async def main() -> None:
        job = await started(tmp_path)
        unsaved_work = job.trainer.engine.observer.accounts.unsaved_work
        await asyncio.sleep(MODEL_S / 2)
        await job.save()
        assert unsaved_work().startswith(f"{GROUP} running")
        await job.ended()
        assert unsaved_work().startswith(f"{GROUP * TURNS} finished")
        await job.save()
        assert not unsaved_work()

    run(main(), seed=1)
