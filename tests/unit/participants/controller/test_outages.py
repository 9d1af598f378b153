"""A rollout that an outage ended starts over or is masked, and never has a reward."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Any

import pytest
from attrs import evolve

from quiesce.checks.virtual_time import run
from quiesce.fsm.ports.outcome import Refused
from quiesce.gym import Outage, RunReply, RunRequest
from quiesce.participants.data_plane.memory import MemoryDataPlane
from quiesce.participants.data_plane.plane import CAPTURE, TRAIN
from tests.controller_support import ControllerHarness, restored_into, send_all, world
from tests.unit.participants.controller.support import asked, begin, opened, tasks


def break_runs(
    job: ControllerHarness, when: Callable[[RunRequest], bool], cause: Any = "model_server"
) -> None:
    """Make the runs that match `when` swallow an outage and return a reward of 0."""
    reply = job.gym.reply
    failed = {"result": {"reward": 0.0}, "error": str(Outage(cause))}
    job.gym.reply = lambda request: evolve(reply(request), **(failed if when(request) else {}))


class SlowPlane(MemoryDataPlane):
    async def put_rows(self, *row: Any) -> None:
        await asyncio.sleep(0.1)
        await super().put_rows(*row)


def now_s() -> float:
    return asyncio.get_running_loop().time()


def test_no_group_is_lost_in_a_twenty_minute_outage() -> None:
    async def main() -> None:
        job, steps = opened(max_start_overs=0)
        break_runs(job, lambda _: now_s() < 1200)
        assert [row["reward"] for row in await steps.play(1, tasks(1))] == [1.0] * 4
        assert await job.plane.keys(CAPTURE) == {}

    run(main())


def test_retries_stop_at_the_limits_if_an_outage_never_ends() -> None:
    async def main() -> None:
        job, steps = opened(max_start_overs=1, max_outages=3)
        break_runs(job, lambda request: request.rollout_id == "p0_g0")
        with pytest.raises(Refused, match="gave_up"):
            await steps.play(1, tasks(1))
        assert asked(job).count("p0_g0") == 1 + 3 + 1

    run(main())


def test_a_sandbox_that_fails_on_one_server_is_tried_on_the_next() -> None:
    async def main() -> None:
        job, steps = opened(max_start_overs=0, max_outages=1)
        break_runs(job, lambda asked: job.gym.runs[asked.rollout_id].server == "agent/1", "sandbox")
        assert len(await steps.play(1, tasks(1))) == 4

    run(main())


@pytest.mark.parametrize("seed", range(3))
def test_a_group_masks_up_to_max_masked_rollouts_and_reruns_the_rest(seed: int) -> None:
    async def main() -> None:
        job, steps = opened(plane=SlowPlane(), max_masked=1)
        break_runs(job, lambda asked: asked.rollout_id < "p1" and not asked.attempt_index)
        rows = await steps.play(1, tasks(1))
        (masked,) = [row for row in rows if "masked" in row]
        assert masked | {"rollout": ""} == {
            "masked": "model_server", "rollout": "", "group": "p0", "prompt": 0
        }  # fmt: skip
        assert [row["reward"] for row in rows if row is not masked] == [1.0] * 3
        assert len(asked(job)) == 5
        await steps.saved(1)
        await job.rl.tend()
        assert await job.plane.keys(CAPTURE) == await job.plane.keys(TRAIN) == job.gym.runs == {}

    run(main(), seed=seed)


def test_masked_rollouts_still_count_toward_max_masked_after_a_restore() -> None:
    async def main() -> None:
        job, steps = opened(max_masked=1)
        break_runs(job, lambda _: True)
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(steps.play(1, tasks(1)), 10)
        new, steps = begin(max_masked=1)
        await restored_into(new, job.save())
        break_runs(new, lambda _: now_s() < 20)
        rows = await steps.play(1, tasks(1))
        assert [row["group"] for row in rows if "masked" in row] == ["p0", "p1"]

    run(main())


async def test_a_custom_pump_cannot_finish_an_outage_or_mask_a_good_result() -> None:
    job = world(max_masked=1)
    await job.rl.draw()
    request, _ = await send_all(job)
    job.gym.end(request.rollout_id)
    good: RunReply = job.gym.reply(request)
    with pytest.raises(ValueError, match="p0_g0 has no reward: the sandbox failed"):
        await job.rl.finish(request, evolve(good, error=str(Outage("sandbox"))))
    with pytest.raises(ValueError, match=r"p0_g0.*outage"):
        await job.rl.mask(request, good)


@pytest.mark.parametrize("limit", [{"max_masked": 2}, {"max_masked": -1}, {"max_outages": -1}])
def test_an_out_of_range_limit_is_refused(limit: dict[str, int]) -> None:
    with pytest.raises(ValueError, match=f"{next(iter(limit))} is"):
        begin(**limit)
