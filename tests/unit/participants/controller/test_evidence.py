"""When failures that are alike stop a job, and when they are the rollouts' own."""

import asyncio

import pytest

from quiesce.checks.virtual_time import VirtualTimeLoop
from quiesce.participants.controller.evidence import MAX_HOLD_S, FailureEvidence, Suspect


async def hold(evidence, count, *, signature=lambda n: "alike", **fields):
    suspects = [Suspect(f"p{n}", n, signature(n), "it failed", **fields) for n in range(count)]
    verdicts = asyncio.gather(*map(evidence.blames_setup, suspects))
    await asyncio.sleep(0)
    return verdicts


@pytest.mark.parametrize(
    ("successes", "failures", "streak", "options", "stops"),
    [
        (0, 0, 8, {}, True),
        (0, 0, 7, {}, False),
        (0, 0, 50, {"signature": str}, False),
        (100, 0, 23, {}, False),
        (100, 0, 24, {}, True),
        (10, 90, 100, {}, False),
        (100, 0, 50, {"is_repeat": True}, False),
        (0, 0, 8, {"is_repeat": True}, True),
    ],
)
async def test_only_an_unlikely_streak_stops_a_job(successes, failures, streak, options, stops):
    evidence = FailureEvidence(lambda _: None)
    for add in [evidence.add_success] * successes + [evidence.add_own_failure] * failures:
        add()
    verdicts = await hold(evidence, streak, **options)
    evidence.conclude()
    assert set(map(bool, await verdicts)) == {stops}


async def test_one_slow_success_clears_any_number_of_fast_failures():
    evidence = FailureEvidence(lambda _: None)
    verdicts = await hold(evidence, 100)
    evidence.add_success()
    evidence.conclude()
    assert not any(await verdicts)


async def test_a_new_pump_knows_that_the_policy_mostly_fails():
    evidence = FailureEvidence(lambda _: None)
    evidence.inherit(successes=10, failures=90)
    verdicts = await hold(evidence, 30)
    evidence.conclude()
    assert not any(await verdicts)


@pytest.mark.parametrize(("quiet_s", "stops"), [(MAX_HOLD_S - 1, True), (MAX_HOLD_S + 1, False)])
def test_failures_stay_held_while_long_rollouts_keep_failing(quiet_s, stops):
    async def play():
        evidence = FailureEvidence(lambda _: None)
        verdicts = []
        for n in range(8):
            await asyncio.sleep(0.7 * MAX_HOLD_S)
            suspect = Suspect(f"p{n}", n, "alike", "it failed")
            verdicts.append(asyncio.create_task(evidence.blames_setup(suspect)))
        await asyncio.sleep(quiet_s)
        evidence.conclude()
        return await asyncio.gather(*verdicts)

    with asyncio.Runner(loop_factory=VirtualTimeLoop) as runner:
        assert set(map(bool, runner.run(play()))) == {stops}
