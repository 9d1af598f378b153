"""Catch-up of an asynchronous trainer: workers queue finished rollouts, and each step takes two."""

import asyncio

import pytest
from hypothesis import given
from hypothesis import strategies as st

from quiesce import MemoryStore
from quiesce.checks import virtual_time
from tests.unit.participants.local.job import job_attempt
from tests.unit.participants.local.support import BATCH, STEPS, AsynchronousTrainer, begun


@given(
    turns_s=st.lists(st.lists(st.integers(1, 9), min_size=1, max_size=4), min_size=10, max_size=10),
    kills_s=st.lists(st.integers(0, 40), min_size=1, max_size=3),
    checkpoint_at=st.integers(0, STEPS),
)
def test_repeated_steps_get_the_same_batches_and_weights_never_go_back(
    turns_s, kills_s, checkpoint_at
):
    async def job():
        store, known, checkpoint = MemoryStore(), {}, {}
        for kill_s in [*kills_s, 1000]:
            async with job_attempt(store) as living:
                trainer = AsynchronousTrainer(living, turns_s, checkpoint)
                training = asyncio.create_task(trainer.train(checkpoint_at))
                await asyncio.wait([training], timeout=kill_s + 0.5)
                await living.save()
            for step, batch in trainer.batches.items():
                assert known.setdefault(step, batch) == batch
                assert all(versions == sorted(versions) for _, versions in batch)
            if trainer.version >= checkpoint_at:
                checkpoint = {step: known[step] for step in range(1, checkpoint_at + 1)}
        assert len({group for batch in known.values() for group, _ in batch}) == BATCH * STEPS

    virtual_time.run(job())


async def two_steps_and_one_unfinished(store):
    """Save a job: step 1 consumed b, step 2 consumed a, d and then c finished, and e did not."""
    async with job_attempt(store) as first:
        for group in "badc":
            await first.play(group=group)
        first.rollouts.consumed(1, ["b"])
        first.rollouts.consumed(2, ["a"])
        first.play(group="e")
        await asyncio.sleep(2.5)
        await first.save()


async def test_restored_rollouts_finish_step_by_step_and_then_in_their_original_order(store):
    await two_steps_and_one_unfinished(store)
    async with job_attempt(store) as second:
        ended = begun(second, "abcde")
        await asyncio.sleep(60)
        assert ended == ["b"]
        second.rollouts.consumed(1, ["b"])
        await asyncio.sleep(60)
        assert (ended, second.asked) == (["b", "a"], [])
        second.rollouts.consumed(2, ["a"])
        await asyncio.sleep(60)
        assert ended == list("badce")


async def test_a_rollout_that_the_snapshot_lacks_ends_the_catch_up(store, caplog):
    await two_steps_and_one_unfinished(store)
    async with job_attempt(store) as second:
        ended = begun(second, "aez")
        await asyncio.sleep(60)
    assert sorted(ended) == list("aez")
    assert "the snapshot: the trainer plays z/0, which the snapshot lacks" in caplog.text


@pytest.mark.parametrize(
    ("groups", "awaited"), [("ae", "rollout b/0"), ("abe", "consumed(1, ...)")]
)
async def test_a_stalled_catch_up_times_out(store, caplog, groups, awaited):
    await two_steps_and_one_unfinished(store)
    async with job_attempt(store, catch_up_timeout_s="1m") as second:
        await asyncio.sleep(600)  # The trainer loads its weights.
        ended = begun(second, groups)
        await asyncio.sleep(59)
        assert "a" not in ended
        second.rollouts.saved(0)  # This is not progress, so it does not extend the wait.
        await asyncio.sleep(30)
        assert sorted(ended) == list(groups)
        await second.save()
    assert f"waited 60 s for {awaited}" in caplog.text
    caplog.clear()
    async with job_attempt(store) as third:
        await asyncio.gather(*(third.play(group=group) for group in groups))
    assert caplog.messages == []


async def test_with_fewer_workers_the_catch_up_stops_waiting_after_five_minutes(store, caplog):
    await two_steps_and_one_unfinished(store)
    async with job_attempt(store) as second:
        await asyncio.wait_for(second.play(group="a"), 301)
    assert "waited 300 s for rollout b/0" in caplog.text


async def test_the_wait_does_not_count_against_the_time_limits_of_a_loop(store):
    await two_steps_and_one_unfinished(store)
    async with job_attempt(store) as second:
        begun(second, "abcd")
        held = second.play(lambda: asyncio.wait_for(second.game(), 10), "e")
        for step, group in enumerate("ba", start=1):
            await asyncio.sleep(60)
            second.rollouts.consumed(step, [group])
        await held
    assert len(second.asked) == 2


async def test_the_catch_up_does_not_wait_for_a_group_that_had_a_failure(store, caplog):
    async def fails():
        raise ConnectionError

    async with job_attempt(store) as first:
        with pytest.raises(ConnectionError):
            await first.play(fails)
        await first.play(member=1)  # This replaces the failed rollout.
        await first.play(group="other")
        await first.save()
    async with job_attempt(store) as second:
        await asyncio.gather(second.play(), second.play(group="other"))
    assert caplog.messages == []


async def test_a_trainer_may_resume_from_a_checkpoint_newer_than_the_snapshot(store, caplog):
    await two_steps_and_one_unfinished(store)
    async with job_attempt(store) as second:
        second.rollouts.saved(3)
        second.rollouts.forget(["d"])
        await asyncio.gather(second.play(group="c"), second.play(group="e"))
    assert (len(second.asked), caplog.messages) == (2, [])


async def test_a_checkpoint_older_than_the_snapshots_is_refused(store):
    async with job_attempt(store) as first:
        first.rollouts.saved(6)
        await first.save()
    async with job_attempt(store) as second:
        with pytest.raises(ValueError, match=r"of step 6.* anchor.step == 3"):
            second.rollouts.saved(3)


async def test_histories_stay_until_a_checkpoint_contains_their_step(store):
    async with job_attempt(store) as first:
        for step, group in enumerate("abc", start=1):
            await first.play(group=group)
            first.rollouts.consumed(step, [group])
        first.rollouts.saved(1)
    assert set(first.rollouts._histories) == {"b/0", "c/0"}


async def test_restored_rollouts_that_the_trainer_never_plays_again_are_dropped(store):
    await two_steps_and_one_unfinished(store)
    async with job_attempt(store) as second:
        await second.play(group="z")
        second.rollouts.consumed(3, ["z"])
        second.rollouts.saved(3)
    assert second.rollouts._histories == {}
