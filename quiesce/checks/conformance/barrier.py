"""The conformance suite for a `Barrier` (`quiesce.testing`)."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable

import pytest

from quiesce.checks.conformance.plugin import in_loop
from quiesce.participants.data_plane.plane import Barrier

LIMIT_S = 10.0
ROUNDS = 20  # event loop iterations, enough for every task that can proceed to do so


class BarrierConformance:
    """A pytest suite that checks a `Barrier`. Subclass it and implement `make` (S3)."""

    def make(self) -> Barrier:
        """Return a new barrier."""
        raise NotImplementedError

    def run(self, main: Callable[[Barrier], Awaitable[None]]) -> None:
        """Run `main` on a new barrier within a time limit, and check that it is left unlocked."""

        async def run_test() -> None:
            """Run the test on a new barrier, and check that it is left unlocked."""
            async with asyncio.timeout(LIMIT_S):
                barrier = self.make()
                await main(barrier)
                async with barrier.cut():
                    pass  # this would block if the test had left the barrier held

        asyncio.run(run_test())

    @in_loop
    async def test_mutations_run_together(self, barrier: Barrier) -> None:
        """Check that two writers can hold the barrier, a lock that keeps saves out, at once."""
        both = asyncio.Barrier(2)
        await asyncio.gather(_mutate(barrier, both.wait), _mutate(barrier, both.wait))

    @in_loop
    async def test_a_cut_waits_for_mutations_and_later_ones_wait_for_it(
        self, barrier: Barrier
    ) -> None:
        """Check that a save waits for running writers, and that later writers wait for the save."""
        order: list[str] = []
        go = asyncio.Event()
        tasks = [
            asyncio.create_task(_mutate(barrier, go.wait, order, "first")),
            asyncio.create_task(_cut(barrier, order)),
            asyncio.create_task(_mutate(barrier, None, order, "second")),
        ]
        await _settle()
        assert order == []
        go.set()
        await asyncio.gather(*tasks)
        assert order == ["first", "cut", "second"]

    @in_loop
    async def test_an_error_inside_lets_the_others_in(self, barrier: Barrier) -> None:
        """Check that an exception raised while the barrier is held releases it."""
        for inside in (barrier.mutation("put"), barrier.cut()):
            with pytest.raises(OSError, match="disk"):
                async with inside:
                    raise OSError("disk")
        async with barrier.mutation("put"):
            pass

    @in_loop
    async def test_one_that_is_cancelled_while_waiting_lets_the_others_in(
        self, barrier: Barrier
    ) -> None:
        """Check that a save that is cancelled while it waits no longer blocks writers."""
        go = asyncio.Event()
        running = asyncio.create_task(_mutate(barrier, go.wait))
        await _settle()
        waiting = asyncio.create_task(_cut(barrier, []))
        await _settle()
        waiting.cancel()
        await asyncio.wait({waiting})
        await asyncio.wait_for(_mutate(barrier, None), LIMIT_S / 2)
        go.set()
        await running

    @in_loop
    async def test_the_count_of_mutations_says_whether_anything_changed(
        self, barrier: Barrier
    ) -> None:
        """Check that `mutations` grows with each write, but not with a save."""
        before = barrier.mutations
        async with barrier.cut():
            pass
        assert barrier.mutations == before
        await _mutate(barrier, None)
        assert barrier.mutations > before


async def _mutate(
    barrier: Barrier,
    inside: Callable[[], Awaitable[object]] | None,
    order: list[str] | None = None,
    what: str = "",
) -> None:
    """Hold the barrier as a writer, await `inside`, and append `what` to `order`."""
    async with barrier.mutation("put"):
        if inside is not None:
            await inside()
        if order is not None:
            order.append(what)


async def _cut(barrier: Barrier, order: list[str]) -> None:
    """Hold the barrier exclusively, as a save does, and append "cut" to `order`."""
    async with barrier.cut():
        order.append("cut")


async def _settle() -> None:
    """Yield to the event loop until every task that can proceed has done so."""
    for _ in range(ROUNDS):
        await asyncio.sleep(0)
