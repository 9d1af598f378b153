"""When failures that are alike stop a job, and when they are the rollouts' own."""

import asyncio

import pytest

from quiesce.participants.controller.evidence import Evidence, Suspect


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
    evidence = Evidence(lambda _: None)
    for add in [evidence.add_success] * successes + [evidence.add_own_failure] * failures:
        add()
    verdicts = await hold(evidence, streak, **options)
    evidence.conclude()
    assert set(map(bool, await verdicts)) == {stops}


async def test_one_slow_success_clears_any_number_of_fast_failures():
    evidence = Evidence(lambda _: None)
    verdicts = await hold(evidence, 100)
    evidence.add_success()
    evidence.conclude()
    assert not any(await verdicts)
