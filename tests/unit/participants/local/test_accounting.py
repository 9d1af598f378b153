"""Reporting on local rollouts: time held, calls lost, and wrong step numbers."""

import asyncio
import json
import logging

import pytest
from prometheus_client import CollectorRegistry

from quiesce import Anchor, Config, Engine, FolderStore, MemoryParticipant, Participant, Refused
from quiesce.local import LocalJob, LocalRollouts, play, recorded
from quiesce.metrics import Metrics
from quiesce.monitoring.watch import outcome_to_json
from tests.crashes.saved_job import run_cli
from tests.unit.participants.local.job import job_attempt


class SlowWriter(Participant):
    """A participant with a slow commit that does not hold any rollouts."""

    name, fails = "slow", False

    async def commit(self, attempt):
        await asyncio.sleep(3)
        if self.fails:
            raise Refused("busy")


def costs(engine):
    return {key: count for key, count in engine.status()["costs"].items() if "/" in key}


def warned(caplog):
    return sum(record.levelno >= logging.WARNING for record in caplog.records)


async def talk(rollouts, group, calls=6, **options):
    async def loop():
        for number in range(calls):
            await recorded(number, lambda: asyncio.sleep(1))

    await play(rollouts, group, 0, loop, **options)


@pytest.mark.parametrize(("mixed", "held_s"), [(False, 0), (True, 3)])
async def test_a_save_counts_as_held_only_the_rollouts_that_it_holds(store, caplog, mixed, held_s):
    caplog.set_level(logging.INFO, "quiesce")
    rollouts, slow, registry = LocalRollouts(), SlowWriter(), CollectorRegistry()
    others = [MemoryParticipant("gym")] if mixed else []
    engine = Engine(Config(), store, [rollouts, slow, *others])
    Metrics(engine, registry)
    playing = asyncio.create_task(talk(rollouts, "g"))
    saved = await engine.save()
    assert (saved.pause_s, outcome_to_json(saved)["not_held"]) == (held_s, ["local_rollouts"])
    assert "rollouts were held for" not in caplog.text
    assert registry.get_sample_value("quiesce_pause_seconds_sum") == held_s
    assert registry.get_sample_value("quiesce_snapshot_rollouts", {"state": "continues"}) == 1
    slow.fails = True
    assert (await engine.save()).pause_s == held_s
    assert engine.status()["costs"]["held_s"] == 2 * held_s
    await playing
    async with engine.paused("weights"):
        await asyncio.sleep(5)
    assert costs(engine)["held_s/pause"] == 5
    await engine.close()


async def test_calls_lost_in_a_crash_are_counted_once(tmp_path):
    async with job_attempt(FolderStore(tmp_path), write_ahead=False) as first:
        first.tasks = [asyncio.create_task(talk(first.rollouts, name)) for name in "ab"]
        await asyncio.sleep(2.5)
        await first.save()
        await asyncio.sleep(10)
        first.rollouts.forget(["b"])  # The trainer has b's result and will not play it again.
    for _ in range(2):
        async with job_attempt(FolderStore(tmp_path), write_ahead=False) as later:
            assert later.engine.status()["costs"]["turns_redone/restore"] == 4


async def test_a_start_over_is_counted_with_its_calls(store):
    async with job_attempt(store) as first:
        await talk(first.rollouts, "g", task="one")
        await first.save()
    async with job_attempt(store) as second:
        await talk(second.rollouts, "g", task="another")
        assert costs(second.engine) == {"start_overs/other_task": 1, "turns_redone/other_task": 6}


@pytest.mark.parametrize("first_step", [0, 1])
async def test_a_step_that_its_checkpoint_cannot_contain_is_reported(store, caplog, first_step):
    wrong, job = first_step == 0, LocalJob(store, list)
    async with job.running():
        await talk(job, "g")
        job.consumed(first_step, ["g"])
        assert warned(caplog) == wrong
    job = LocalJob(store, list)
    async with job.running():
        await talk(job, "g")
        job.consumed(first_step, ["g"])
    assert costs(job.engine) == ({"turns_redone/step_mismatch": 6} if wrong else {})


async def test_a_step_may_be_reported_after_its_checkpoint(store, caplog):
    job = LocalJob(store, lambda: [1])
    async with job.running(0):
        await talk(job, "g")
        await job.after_checkpoint(1)
        job.consumed(1, ["g"])
    assert not warned(caplog)


async def test_an_anchor_that_differs_from_the_last_saved_step_warns_once(store, caplog):
    rollouts = LocalRollouts()
    engine = Engine(Config(), store, [rollouts], anchor=lambda: Anchor(2, "weights"))
    for step, warnings in ((None, 0), (1, 1), (1, 1)):
        if step is not None:
            rollouts.saved(step)
        await engine.save()
        assert warned(caplog) == warnings
    await engine.close()


async def test_a_finished_job_lists_its_rollouts_as_finished_and_with_their_calls(tmp_path):
    job = LocalJob(tmp_path, list)
    async with job.running():
        playing = asyncio.create_task(talk(job, "g"))
        await asyncio.sleep(2.5)
        early = (await job.engine.save()).snapshot
        await playing
    (listed,) = json.loads(run_cli(["rollouts", str(tmp_path), "--json"])[1])
    assert (listed["state"], listed["turns"]) == ("finished", 6)
    assert len(json.loads(run_cli(["rollout", str(tmp_path), "g/0", "--json"])[1])["turns"]) == 6
    assert "the trainer has stopped" in run_cli(["rollouts", str(tmp_path), "--snapshot", early])[1]


async def test_the_engine_may_be_closed_inside_the_running_block(tmp_path):
    job = LocalJob(tmp_path, list)
    async with job.running():
        saved = await job.engine.save()
        await job.engine.close()
    assert [path.name for path in tmp_path.glob("snapshot_*")] == [saved.snapshot]


@pytest.mark.parametrize(("calls", "warnings"), [(None, 1), (0, 1), (1, 0)])
async def test_a_job_that_records_nothing_warns_once_in_its_first_step(calls, warnings, caplog):
    rollouts = LocalRollouts()
    for step in (1, 2):
        if calls is not None:
            await talk(rollouts, f"g{step}", calls)
        rollouts.consumed(step, [f"g{step}"])
        assert warned(caplog) == warnings


@pytest.mark.parametrize("replays", [True, False])
async def test_restored_calls_count_as_recorded_only_once_replayed(replays, tmp_path, caplog):
    first, second = (LocalJob(tmp_path, lambda: [1]) for _ in range(2))
    async with first.running():
        await talk(first, "g")
    async with second.running():
        second.consumed(1, ["in the checkpoint"])
        if replays:
            await talk(second, "g")
        second.consumed(2, ["g"])
    assert warned(caplog) == (not replays)
