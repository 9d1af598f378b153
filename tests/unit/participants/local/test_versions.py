"""Each recorded call is labelled with the version of the weights that generated its reply."""

import asyncio

import pytest

from quiesce.local import play, recorded
from tests.unit.participants.local.job import job_attempt
from tests.unit.participants.local.support import Handle, labels, talk, update


async def saved_with_versions_3_and_4(store):
    async with job_attempt(store) as first:
        await update(first, 3)
        first.play(lambda: talk(first))
        await asyncio.sleep(0.5)
        await update(first, 4)
        await asyncio.sleep(1.5)
        await first.save()


async def test_a_job_that_sets_no_version_labels_every_call_with_0(store, caplog):
    async with job_attempt(store) as first:
        first.play(lambda: talk(first))
        await asyncio.sleep(2.5)
        await first.save()
    async with job_attempt(store) as second:
        await second.play(lambda: talk(second))
    assert (labels(second), caplog.messages) == (((0,) * 4, (0,) * 4), [])


@pytest.mark.parametrize(
    ("generations", "version", "expected"),
    [("finish", 7, (0, 0, 7, 7)), ("freeze", 7, (0, -1, 7, 7)), ("freeze", None, (0, 0, 0, 0))],
)
async def test_a_call_that_overlaps_an_update_has_no_version(store, generations, version, expected):
    async with job_attempt(store) as living:
        playing = living.play(lambda: talk(living))
        await asyncio.sleep(1.95)  # The second call ends before the version is set.
        await update(living, version, generations)
        await playing
    assert labels(living)[0] == expected
    assert not living.rollouts.provenance("g", 0).restored


async def test_a_rollout_that_ends_during_an_update_has_no_version_yet(store):
    async with job_attempt(store) as living:
        await update(living, 1)
        playing = living.play(lambda: talk(living, 1))
        await asyncio.sleep(0.5)
        async with living.engine.paused("weights", generations="freeze"):
            await playing
            assert labels(living)[0] == (-1,)


@pytest.mark.parametrize(("checkpoint", "rolled_back"), [(4, (0, 0)), (3, (0, 1)), (0, (1, 1))])
async def test_replayed_calls_keep_their_versions(store, caplog, checkpoint, rolled_back):
    await saved_with_versions_3_and_4(store)
    async with job_attempt(store) as second:
        await update(second, checkpoint)
        await play(Handle(second.rollouts), "g", 0, lambda: talk(second))
        await update(second, 9)
    assert labels(second) == ((3, 4, checkpoint, checkpoint), (*rolled_back, 0, 0))
    assert (second.rollouts.provenance("g", 0).restored_at, caplog.messages) == ((2,), [])


async def test_after_a_restore_the_version_is_unknown_until_it_is_set(store, caplog):
    await saved_with_versions_3_and_4(store)
    async with job_attempt(store) as second:
        await second.play(lambda: talk(second))
        assert labels(second) == ((3, 4, -1, -1), (0, 1, 0, 0))
    (warning,) = caplog.messages
    assert "set_policy_version()" in warning


async def test_labels_survive_a_second_restore(store):
    await saved_with_versions_3_and_4(store)
    async with job_attempt(store) as second:
        await update(second, 3)
        second.play(lambda: talk(second))
        await asyncio.sleep(1.5)
        await second.save()
    async with job_attempt(store) as third:
        await update(third, 5)
        await third.play(lambda: talk(third))
    assert labels(third) == ((3, 4, 3, 5), (0, 1, 0, 0))
    assert third.rollouts.provenance("g", 0).restored_at == (2, 3)


@pytest.mark.parametrize("sets_it_at_startup", [True, False])
async def test_turns_from_before_a_repeated_step_stay_marked_as_rolled_back(
    store, sets_it_at_startup
):
    async def train(living, steps):
        for step in steps:
            await living.play(lambda: talk(living, 1), str(step))
            await update(living, 10 * step)
            living.rollouts.consumed(step, [str(step)])

    async with job_attempt(store) as first:
        await train(first, [1, 2, 3, 4])
        first.rollouts.saved(1)
        await first.save()
    async with job_attempt(store) as second:
        second.rollouts.saved(1)
        if sets_it_at_startup:
            await update(second, 10)
        await train(second, [2, 3, 4, 5])
    expected = [((10,), (0,)), ((20,), (1,)), ((30,), (1,)), ((40,), (0,))]
    assert [labels(second, group) for group in "2345"] == expected


async def test_a_checkpoint_newer_than_the_snapshot_has_no_known_version(store):
    async with job_attempt(store) as living:
        living.rollouts.saved(6)
        await living.play(lambda: talk(living, 1))
        await update(living, 7)
    assert labels(living)[0] == (-1,)


async def test_only_calls_that_returned_a_reply_are_listed(store):
    async def loop():
        with pytest.raises(ZeroDivisionError):
            await recorded(0, lambda: 1 / 0)
        return await living.model("then")

    async with job_attempt(store) as living:
        playing = living.play(loop)
        with pytest.raises(ValueError, match="has not finished"):
            labels(living)
        await playing
    assert labels(living) == ((0,), (0,))


async def test_a_call_left_by_a_failed_attempt_does_not_hide_the_next_attempts_call(store):
    weights = [1]

    async def generate():
        await asyncio.sleep(10)
        return weights[0]

    async def failing_loop():
        await asyncio.gather(recorded("prompt", generate), asyncio.wait_for(generate(), 5))

    async with job_attempt(store) as job:
        with pytest.raises(TimeoutError):
            await job.play(failing_loop)
        retry = job.play(lambda: recorded("prompt", generate))
        await asyncio.sleep(6)  # The first attempt's call has now ended.
        async with job.engine.paused("update", generations="finish"):
            weights[0] = 2
        assert await retry == 1
