"""StepRollouts plays only the current step's rollouts, in the trainer's order, once each."""

from __future__ import annotations

import asyncio
import random
from typing import Any

import pytest

from quiesce.fsm.ports.outcome import Refused
from quiesce.fsm.ports.pause_block import inside_pause
from quiesce.fsm.ports.store import Fence
from quiesce.participants.controller.pumps import RolloutPump
from quiesce.participants.controller.steps import StepRollouts
from quiesce.participants.data_plane.memory import MemoryDataPlane
from quiesce.participants.data_plane.plane import TRAIN
from tests.controller_support import (
    ControllerHarness,
    Saved,
    answer_oddly,
    restored_into,
    settle,
    until,
)
from tests.unit.participants.controller.support import asked, begin, opened, tasks


async def again(saved: Saved) -> tuple[ControllerHarness, StepRollouts]:
    """Simulate a new trainer process that has restored this snapshot."""
    new, steps = begin(MemoryDataPlane())
    await restored_into(new, saved)
    return new, steps


def names(rows: list[dict[str, Any]]) -> list[str]:
    return [row["rollout"] for row in rows]


async def test_a_step_gets_its_own_rollouts_in_the_order_of_its_prompts() -> None:
    job, steps = opened()
    assert names(await steps.play(1, tasks(1))) == ["p0_g0", "p0_g1", "p1_g0", "p1_g1"]
    assert names(await steps.play(2, tasks(2))) == ["p2_g0", "p2_g1", "p3_g0", "p3_g1"]
    assert [request.task["prompt"] for request in job.gym.asked[::2]] == [
        "1.0",
        "1.1",
        "2.0",
        "2.1",
    ]


async def test_a_job_with_checkpoints_but_no_snapshot_can_begin_at_a_later_step() -> None:
    _, steps = opened()
    await steps.play(9, tasks(9))
    await steps.saved(9)
    assert steps.rl.step == 9


async def test_finished_rollouts_are_not_regenerated_after_a_restore() -> None:
    """The checkpoint is from step 1, and the snapshot is from the middle of step 3."""

    job, steps = opened()
    await steps.play(1, tasks(1))
    await steps.saved(1)
    second = await steps.play(2, tasks(2))
    job.gym.auto = False
    third = asyncio.create_task(steps.play(3, tasks(3)))
    await until(lambda: len(job.gym.runs) == 4)
    await job.gym.turn("p4_g1")
    saved = job.save(anchor_step=1)
    third.cancel()

    new, steps = await again(saved)
    assert await steps.play(2, tasks(2)) == second
    assert asked(new) == [], "nothing is generated again, and step 3 waits for its weights"
    assert names(await steps.play(3, tasks(3))) == ["p4_g0", "p4_g1", "p5_g0", "p5_g1"]
    assert [request.expect for request in new.gym.asked] == ["continuation"] * 4
    await steps.saved(3)
    assert await new.plane.keys(TRAIN) == {}


async def test_a_lost_row_is_regenerated_for_its_own_step() -> None:
    """Taking the oldest complete groups would wrongly give step 1 a group of step 2."""

    job, steps = opened()
    first = names(await steps.play(1, tasks(1)))
    await steps.play(2, tasks(2))
    saved = job.save(anchor_step=0)
    await saved.plane.clear(TRAIN, ["p0_g0"])

    new, steps = await again(saved)
    assert names(await steps.play(1, tasks(1))) == first
    assert asked(new) == ["p0_g0"]


async def test_restored_rollouts_are_dropped_if_the_step_has_different_prompts(
    caplog: pytest.LogCaptureFixture,
) -> None:
    """This happens when a user goes back to fix the data mix, or a data loader reshuffles."""

    job, steps = opened()
    await steps.play(1, tasks(1))
    new, steps = await again(job.save(anchor_step=0))
    assert names(await steps.play(1, tasks(7))) == ["p2_g0", "p2_g1", "p3_g0", "p3_g1"]
    assert [request.task["prompt"] for request in new.gym.asked[::2]] == ["7.0", "7.1"]
    await steps.saved(1)
    assert await new.plane.keys(TRAIN) == {}
    assert new.rl.conservation()["dropped"] == 2
    assert "Step 1 has other prompts" in caplog.text


async def test_a_second_batch_of_a_step_is_refused() -> None:
    """This happens when an evaluation between two steps uses the same function."""

    _, steps = opened()
    first = await steps.play(1, tasks(1))
    with pytest.raises(ValueError, match=r"Step 1 .*Runner"):
        await steps.play(1, tasks(2))
    assert await steps.play(1, tasks(1)) == first


async def test_a_rollout_that_never_finishes_is_an_error_and_not_a_hole_in_the_batch() -> None:
    job, steps = opened(max_start_overs=0)
    job.gym.failures = [Refused("uncertain", "its session is lost")]
    with pytest.raises(Refused, match="gave_up: step 1"):
        await steps.play(1, tasks(1))


async def test_a_cancelled_step_continues_when_it_is_played_again() -> None:
    """A timeout, for example, can cancel a step."""
    job, steps = opened()
    job.gym.auto = False
    playing = asyncio.create_task(steps.play(1, tasks(1)))
    await until(lambda: len(job.gym.runs) == 4)
    await job.gym.turn("p0_g1")
    playing.cancel()
    await asyncio.wait({playing})
    job.gym.auto = True
    rows = await steps.play(1, tasks(1))
    assert names(rows) == ["p0_g0", "p0_g1", "p1_g0", "p1_g1"]
    assert {request.attempt_index for request in job.gym.asked} == {0}, "the same runs"
    assert [row["turns"] for row in rows] == [2, 3, 2, 2]
    assert job.rl.conservation()["claimed"] == 2


@pytest.mark.parametrize("restarted", [False, True])
async def test_a_dropped_group_is_restarted_when_the_step_is_played_again(
    restarted: bool,
) -> None:
    """This happens when a tool is repaired only after the retries have run out."""
    job, steps = opened(max_start_overs=0)
    for _ in range(2):
        job.gym.failures = [Refused("uncertain", "its session is lost")]
        with pytest.raises(Refused, match=r"gave_up: step 1.*Play the step again"):
            await steps.play(1, tasks(1))
    assert job.rl.conservation()["dropped"] == 2
    if restarted:
        job, steps = await again(job.save(anchor_step=0))
    before = len(job.gym.asked)
    first = names(await steps.play(1, tasks(1)))
    assert first == ["p3_g0", "p3_g1", "p1_g0", "p1_g1"], "in the order of the prompts"
    anew = [(request.rollout_id, request.task) for request in job.gym.asked[before:]]
    assert anew == [
        ("p3_g0", {"prompt": "1.0", "generation": 0}),
        ("p3_g1", {"prompt": "1.0", "generation": 1}),
    ], "what is finished is kept"
    assert names(await steps.play(1, tasks(1))) == first
    assert names(await steps.play(2, tasks(2))) == ["p4_g0", "p4_g1", "p5_g0", "p5_g1"]
    await steps.saved(2)
    counts = job.rl.conservation()
    assert (counts["drawn"], counts["trained"], counts["dropped"]) == (6, 4, 2)


async def test_a_dropped_group_stays_dropped_if_the_step_has_different_prompts() -> None:
    job, steps = opened(max_start_overs=0)
    job.gym.failures = [Refused("uncertain")]
    with pytest.raises(Refused, match="gave_up"):
        await steps.play(1, tasks(1))
    assert names(await steps.play(1, tasks(7))) == ["p2_g0", "p2_g1", "p3_g0", "p3_g1"]
    counts = job.rl.conservation()
    assert (counts["claimed"], counts["dropped"]) == (2, 2)


@pytest.mark.sampled(8)
@pytest.mark.parametrize("seed", range(20))
async def test_every_step_gets_its_rows_however_often_it_is_retried(seed: int) -> None:
    """The faults are bad responses, timeouts at random moments, dropped groups and crashes."""
    chance, step, saved = random.Random(seed), 1, 0
    job, steps = opened(max_start_overs=0)
    answer_oddly(job.gym, chance)
    while step <= 3:
        steps._player._pump = RolloutPump(
            steps.rl, concurrency=64, max_open_groups=1, retry_delay_s=0.0
        )
        playing = asyncio.create_task(steps.play(step, tasks(step)))
        await settle(chance.choice([50, 10_000]))
        playing.cancel()
        (ended,) = await asyncio.gather(playing, return_exceptions=True)
        job.rl.conservation()
        if isinstance(ended, list):
            assert [name[-3:] for name in names(ended)] == ["_g0", "_g1", "_g0", "_g1"]
            await steps.saved(step)
            step, saved = step + 1, step
        else:
            assert isinstance(ended, asyncio.CancelledError) or ended.code == "gave_up"
        if chance.random() < 0.2:
            job, steps = await again(job.save(anchor_step=saved))
            answer_oddly(job.gym, chance)
    counts = job.rl.conservation()
    assert counts["trained"] == 6 == counts["drawn"] - counts["dropped"]


async def test_a_step_inside_a_pause_logs_why_it_waits(caplog):
    _, steps = opened()
    with inside_pause(Fence("trainer", 1, 1)):
        await steps.play(1, tasks(1))
    assert "Step 1 waits until the paused() block has ended" in caplog.text
