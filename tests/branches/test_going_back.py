"""After the agent changes, `if_diverged` makes restored rollouts start over or go back."""

from __future__ import annotations

import asyncio
import itertools

import pytest

from quiesce.gym import step
from quiesce.participants.gym.protocol import wire
from quiesce.query import inspection
from tests.branches.job import SAVED_TURNS, ForkableJob
from tests.branches.support import REPLAYED, Drawing, Stamping
from tests.harness.job import MODEL_S
from tests.recovery.job import REPLICAS, SINGLE, simulated


@pytest.mark.sampled(4)
@pytest.mark.parametrize("names", [SINGLE, REPLICAS], ids=["single", "replicas"])
@pytest.mark.parametrize("turn", range(SAVED_TURNS + 1))
@simulated
async def test_going_back_keeps_the_turns_that_still_match(root, names, turn):
    job = ForkableJob(root, names)
    saved = await job.saved()
    job.changed_from = turn
    await job.restart(if_diverged="go_back")
    assert await job.kept_turns(saved) == {turn}
    assert job.start_overs() == []


@simulated
async def test_by_default_a_rollout_that_diverges_runs_again_with_its_replies(root):
    job = ForkableJob(root)
    saved = await job.saved()
    job.changed_from = 2
    await job.restart()
    assert await job.kept_turns(saved) == {2}
    assert job.start_overs() == []


@simulated
async def test_a_loop_changed_to_end_sooner_keeps_the_turns_up_to_its_new_end(root):
    job = ForkableJob(root)
    saved = await job.saved()
    job.turns = 2
    await job.restart(if_diverged="go_back")
    assert await job.kept_turns(saved) == {2}


@simulated
async def test_a_loop_that_only_waits_at_another_point_keeps_its_turns(root):
    job = ForkableJob(root)
    saved = await job.saved()
    loop = job.loop

    async def slower(task, http):
        post, calls = http.post, itertools.count()

        async def later(*arguments, **options):
            if next(calls) == 4:
                await asyncio.sleep(1)
            return await post(*arguments, **options)

        http.post = later
        return await loop(task, http)

    job.loop = slower
    await job.restart(if_diverged="go_back")
    assert await job.kept_turns(saved) == {4}


@pytest.mark.sampled(2)
@pytest.mark.parametrize("after_s", [0.0, 0.5, 1.5, MODEL_S, 2 * MODEL_S])
@simulated
async def test_a_snapshot_at_any_time_after_going_back_has_the_shorter_history(root, after_s):
    job = ForkableJob(root)
    saved = await job.saved()
    job.changed_from = 2
    await job.restart(if_diverged="go_back")
    await asyncio.sleep(after_s)
    second = await job.save()
    assert inspection.show(root / second.snapshot)["starts_over"] == {}
    await job.restart(if_diverged="start_over" if after_s else "go_back")
    assert await job.kept_turns(saved) == {2}


@simulated
async def test_a_session_without_a_codec_goes_back_with_the_same_random_numbers(root):
    job = ForkableJob(root, environment=Drawing, **REPLAYED)
    saved = await job.saved()
    job.changed_from = 2
    await job.restart(if_diverged="go_back")
    assert await job.kept_turns(saved) == {2}


@simulated
async def test_a_session_that_cannot_go_back_starts_its_rollout_over(root):
    job = ForkableJob(root, environment=Stamping)
    saved = await job.saved()
    job.changed_from = 2
    await job.restart(if_diverged="go_back")
    assert await job.kept_turns(saved) == {0}
    assert job.start_overs() == [wire.REPLAY_MISMATCH] * 2


@simulated
async def test_a_loop_that_keeps_diverging_eventually_finishes(root):
    job = ForkableJob(root)
    saved = await job.saved()
    begun, loop = {}, job.loop

    async def sooner(task, http):
        times = begun[task["generation"]] = begun.get(task["generation"], 0) + 1
        job.changed_from = SAVED_TURNS - times
        return await loop(task, http)

    job.loop, job.concurrency = sooner, 1
    await job.restart(if_diverged="go_back")
    assert await job.kept_turns(saved) == {0}


@simulated
async def test_restore_validates_if_diverged(root):
    job = ForkableJob(root)
    engine = job.start_trainer().engine
    with pytest.raises(ValueError, match=r"if_diverged.*go_back"):
        await engine.restore(if_diverged="goback")
    with pytest.raises(ValueError, match="with the token"):
        await engine.restore(if_diverged="go_back", until="gym_restored")


@pytest.mark.parametrize("after_s", [0, 5])
@simulated
async def test_a_save_does_not_wait_for_a_long_rewind_and_loses_nothing(root, after_s):
    job = ForkableJob(root)
    job.turns = job.changed_from = 24
    saved = await job.saved(22)
    job.changed_from = 21
    await job.restart(if_diverged="go_back")
    await asyncio.sleep(after_s)
    assert (await job.save()).pause_s < 2
    await job.restart(if_diverged="go_back")
    assert await job.kept_turns(saved) == {21}


@simulated
async def test_the_run_that_diverged_does_not_clean_up_what_its_successor_needs(root):
    job = ForkableJob(root)
    loop, cleaned = job.loop, []

    @step
    def clean(generation):
        cleaned.append(generation)

    async def tidy(task, http):
        try:
            return await loop(task, http)
        finally:
            clean(task["generation"])

    saved = await job.saved()
    job.loop, job.changed_from = tidy, 2
    await job.restart(if_diverged="go_back")
    assert await job.kept_turns(saved) == {2}
    assert sorted(cleaned) == [0, 1]
