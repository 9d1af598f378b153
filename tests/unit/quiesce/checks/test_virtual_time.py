"""Virtual time jumps ahead, shuffles the schedule by seed, and detects deadlocks and livelocks."""

from __future__ import annotations

import asyncio
import math

import pytest

from quiesce.checks.virtual_time import Deadlock, Livelock, VirtualTimeLoop, run


def test_time_jumps_ahead_only_when_all_tasks_wait() -> None:
    async def main() -> list[float]:
        loop, seen = asyncio.get_running_loop(), []
        for _ in range(3):
            await asyncio.sleep(0)
            seen.append(loop.time())
        await asyncio.sleep(3600)
        seen.append(loop.time())
        return seen

    assert run(main()) == [0.0, 0.0, 0.0, 3600.0]


def test_timeouts_and_timers_keep_their_order() -> None:
    async def main() -> list[str]:
        order: list[str] = []

        async def says(name: str, after_s: float) -> None:
            await asyncio.sleep(after_s)
            order.append(name)

        async with asyncio.TaskGroup() as group:
            group.create_task(says("last", 30))
            group.create_task(says("first", 10))
            with pytest.raises(TimeoutError):
                async with asyncio.timeout(20):
                    await asyncio.sleep(1000)
            order.append("timeout")
        return order

    assert run(main()) == ["first", "timeout", "last"]


def test_a_cancelled_timer_does_not_move_time() -> None:
    async def main() -> float:
        loop = asyncio.get_running_loop()
        loop.call_later(5, lambda: None).cancel()
        await asyncio.sleep(7)
        return loop.time()

    assert run(main()) == 7.0


def test_a_seed_repeats_a_schedule_and_seeds_differ() -> None:
    async def main() -> tuple[int, ...]:
        order: list[int] = []

        async def says(number: int) -> None:
            await asyncio.sleep(1)
            order.append(number)

        async with asyncio.TaskGroup() as group:
            for number in range(8):
                group.create_task(says(number))
        return tuple(order)

    assert run(main()) == run(main())
    assert run(main(), seed=1) == run(main(), seed=1)
    assert len({run(main(), seed=seed) for seed in range(8)}) > 1


def test_a_deadlock_raises_instead_of_hanging() -> None:
    async def main() -> None:
        await asyncio.get_running_loop().create_future()

    with pytest.raises(Deadlock, match="no timer is set"):
        run(main())


@pytest.mark.parametrize("pause_s", [0.0, 1e-20])
def test_a_task_that_stays_ready_is_reported_as_a_livelock(
    pause_s: float, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Timers that are due at once do not move time either."""
    monkeypatch.setattr("quiesce.checks.virtual_time.STANDSTILL_TURNS", 1000)

    async def never_waits() -> None:
        while True:  # noqa: ASYNC110  that is the point
            await asyncio.sleep(pause_s)

    async def main() -> None:
        await asyncio.sleep(3)
        await asyncio.wait({asyncio.create_task(never_waits())})

    with pytest.raises(Livelock, match=r"at 3 s .*Task"):
        run(main())


def test_a_timer_is_never_early() -> None:
    """asyncio's own loop fires timers early, by up to its clock's resolution.

    Two tasks that wait for the instant just after now would then wake in turn forever, without
    reaching that instant. This would hang one run in many thousands, when sums of delays differ
    in the last bit.
    """

    async def waits_until(end_s: float, turns: int) -> None:
        loop = asyncio.get_running_loop()
        for _ in range(turns):
            await asyncio.sleep(0)
        while loop.time() < end_s:
            await asyncio.wait({loop.create_future()}, timeout=end_s - loop.time())

    async def main() -> None:
        await asyncio.sleep(17.1)
        just_after_s = math.nextafter(17.1, math.inf)
        await asyncio.gather(waits_until(just_after_s, 0), waits_until(just_after_s, 1))

    run(main())


def test_a_deadlock_leaves_the_loop_usable() -> None:
    """A test may want to report what was stuck, and then clean up."""
    loop = VirtualTimeLoop()
    try:
        stuck = loop.create_future()
        with pytest.raises(Deadlock):
            loop.run_until_complete(stuck)
        stuck.set_result("not any more")
        assert loop.run_until_complete(stuck) == "not any more"
        loop.run_until_complete(asyncio.sleep(1))
    finally:
        loop.close()


def test_the_private_asyncio_attributes_that_virtual_time_uses_exist() -> None:
    """A new Python may remove them. That must cause a clear failure here instead of a hang."""
    loop = VirtualTimeLoop()
    try:
        timer = loop.call_later(5, lambda: None)
        assert list(loop._ready) == []  # type: ignore[attr-defined]
        assert list(loop._scheduled) == [timer]  # type: ignore[attr-defined]
        assert loop._stopping is False  # type: ignore[attr-defined]
        assert isinstance(loop._clock_resolution, float)
        assert callable(asyncio.SelectorEventLoop._run_once)  # type: ignore[attr-defined]
        assert (timer._when, timer._scheduled) == (5.0, True)  # type: ignore[attr-defined]
        timer.cancel()
        assert timer._cancelled is True  # type: ignore[attr-defined]
        soon = loop.call_soon(lambda: None)
        assert list(loop._ready) == [soon]  # type: ignore[attr-defined]
    finally:
        loop.close()
