"""All clocks of a rollout, including the wall clock, stop while it is parked or saved."""

from __future__ import annotations

import asyncio
import datetime
import time
from typing import Any

import pytest

from quiesce.gym import step
from tests.gym_world import GymHarness, fence
from tests.unit.quiesce.replay.support import run

ASK = {"messages": [{"role": "user", "content": "hello"}]}
PAUSE_S, WORK_S = 1000.0, 10.0


def looks() -> dict[str, float]:
    return {
        "time": time.time(),
        "monotonic": time.monotonic(),
        "perf_counter": time.perf_counter(),
        "datetime": datetime.datetime.now().timestamp(),
        "loop": asyncio.get_running_loop().time(),
    }


async def ages(task: dict[str, Any], http: Any) -> dict[str, float]:
    """Return the time elapsed on each clock after two model calls and a ten-second sleep."""
    born = looks()
    await http.post("http://policy/v1/chat/completions", json=ASK)
    await asyncio.sleep(WORK_S)
    await http.post("http://policy/v1/chat/completions", json=ASK)
    now = looks()
    return {name: now[name] - born[name] for name in born}


def check(age: dict[str, float]) -> None:
    assert age == {name: pytest.approx(WORK_S, abs=1) for name in looks()}


def test_a_loops_clocks_skip_a_pause_and_the_time_until_its_restore(tmp_path: Any) -> None:
    async def main() -> None:
        world = GymHarness(tmp_path, ages)
        running = world.start()
        await asyncio.sleep(1)  # The loop has made its first call and is sleeping.
        snapshot, saved = await world.save(fence(1))
        await asyncio.sleep(PAUSE_S)
        await world.release(fence(1))
        check((await running).json()["result"])

        await asyncio.sleep(PAUSE_S)
        again = GymHarness(tmp_path, ages)
        await again.stage(fence(1, 2), snapshot, saved)
        await again.release(fence(1, 2))
        reply = await again.run(
            attempt_index=1, incarnation=2, expect="continuation", expect_call="call-1"
        )
        assert (reply.error, reply.replayed) == (None, 1)
        check(reply.result)

    run(main())


def test_a_step_sees_the_real_time(tmp_path: Any) -> None:
    """A step may need the real time for a signature, or for a date that people read."""

    async def asks_the_time(task: dict[str, Any], http: Any) -> list[float]:
        await asyncio.sleep(PAUSE_S)
        return [time.time(), step(time.time)()]

    async def main() -> None:
        began = time.time()
        of_the_run, real = (await GymHarness(tmp_path, asks_the_time).run()).result
        assert began <= real <= time.time()
        assert of_the_run - real > PAUSE_S / 2  # The run's clock follows the test's virtual time.

    run(main())
