"""Time spent parked does not count against a loop's own timeouts."""

from __future__ import annotations

import asyncio
from pathlib import Path
from typing import Any

import httpx
import pytest

from quiesce.replay.event_loop import RunAwareLoop, make_run_aware
from quiesce.replay.scheduler import Scheduler
from quiesce.storage.journal.journal import Beginning, Journal, Record
from tests.gym_world import GymHarness, fence
from tests.unit.quiesce.replay.support import run


class Opened:
    """A gate that is open."""

    holds_replies = False


def scheduler() -> Scheduler:
    loop: Any = asyncio.get_running_loop()
    journal = Journal(Record(Beginning("00", 0, 0)))
    return Scheduler(
        journal,
        loop,
        Opened(),  # type: ignore[arg-type]
        on_active=lambda: None,
        on_idle=lambda: None,
        on_mismatch=pytest.fail,
        on_stall=pytest.fail,
    )


async def impatient(task: dict[str, Any], http: httpx.AsyncClient) -> list[str]:
    """Give each model call a 10-second timeout, written in the three usual ways."""
    body = {"messages": [{"role": "user", "content": "go"}]}
    said = []
    async with asyncio.timeout(10):
        said.append((await http.post("http://policy/v1/chat/completions", json=body)).text)
    ask = http.post("http://policy/v1/chat/completions", json={**body, "n": 1})
    said.append((await asyncio.wait_for(ask, 10)).text)
    ask = http.post("http://policy/v1/chat/completions", json={**body, "n": 2})
    asked = asyncio.ensure_future(ask)
    done, _ = await asyncio.wait({asked}, timeout=10)
    assert done, "its time was up"
    said.append(asked.result().text)
    return said


def test_a_pause_longer_than_the_time_out_of_a_model_call_kills_no_rollout(tmp_path: Path) -> None:
    async def main() -> None:
        world = GymHarness(tmp_path, impatient)
        for sequence in (1, 2, 3):  # Pause once per call, for longer than the call's timeout.
            await world.close(fence(sequence))
            if sequence == 1:
                running = world.start()
                await asyncio.sleep(1)
            await asyncio.sleep(40)
            await world.release(fence(sequence))
            await asyncio.sleep(0.5)
        reply = (await running).json()
        assert reply["error"] is None, reply["error"]
        assert len(reply["result"]) == 3

    run(main())


def test_timers_pause_and_resume_with_their_remaining_time() -> None:
    async def main() -> None:
        loop, timers, rang = asyncio.get_running_loop(), scheduler(), list[float]()

        async def sleeper() -> None:
            timers.adopt_this_task()
            await asyncio.sleep(10)
            rang.append(loop.real_time())

        task = asyncio.create_task(sleeper())
        await asyncio.sleep(4)
        timers.clock.stop()
        timers.clock.stop()
        await asyncio.sleep(100)
        assert rang == []
        timers.clock.start()
        timers.clock.start()
        await task
        assert rang == [pytest.approx(110)]

    run(main())


def test_a_timer_set_while_the_clock_is_stopped_waits_too() -> None:
    async def main() -> None:
        loop, timers = asyncio.get_running_loop(), scheduler()
        timers.clock.stop()

        async def sleeper() -> float:
            timers.adopt_this_task()
            await asyncio.sleep(1)
            return loop.real_time()

        task = asyncio.create_task(sleeper())
        await asyncio.sleep(50)
        timers.clock.start()
        assert await task == pytest.approx(51)

    run(main())


def test_timers_outside_the_run_are_not_paused() -> None:
    async def main() -> None:
        timers = scheduler()
        timers.clock.stop()
        await asyncio.sleep(1)

    run(main())


def test_a_cancelled_timer_never_fires() -> None:
    async def main() -> None:
        timers, rang = scheduler(), list[int]()

        async def cancels() -> None:
            timers.adopt_this_task()
            timer = asyncio.get_running_loop().call_later(1, rang.append, 1)
            assert not timer.cancelled()
            timer.cancel()
            assert timer.cancelled()

        await asyncio.create_task(cancels())
        timers.clock.stop()
        timers.clock.start()
        await asyncio.sleep(5)
        assert rang == []

    run(main())


def test_a_non_asyncio_event_loop_is_rejected_with_a_clear_error() -> None:
    class Other(asyncio.AbstractEventLoop):
        pass

    with pytest.raises(RuntimeError, match="needs asyncio's own event loop"):
        make_run_aware(Other())


def test_the_servers_event_loop_runs_timers_in_real_time() -> None:
    """Under `serve`, time is real, and timers that belong to no run work as usual."""
    with asyncio.Runner(loop_factory=RunAwareLoop) as runner:
        runner.run(asyncio.sleep(0.001))
