"""Tests that the hold makes a snapshot describe a single instant (specs/save.md, S4)."""

from __future__ import annotations

import asyncio
import contextlib
from typing import Any

from quiesce.fsm.ports.outcome import Aborted, Refused, Saved
from quiesce.participants.testing.conformance import rules
from quiesce.participants.testing.conformance.bench import Bench, Benches, on_bench
from quiesce.participants.testing.conformance.plugin import Plugin, skip_because


class HoldRules(Plugin):
    @on_bench
    async def test_held_from_prepare_to_resume(self, benches: Benches) -> None:
        skip_because(self.no_hold)
        bench, held = await benches.start(), dict[str, bool]()

        async def look(when: str) -> None:
            """Note under `when` whether the participant is paused."""
            held[when] = await bench.is_held()

        bench.relay.after[bench.relay.writes_in] = lambda: look("after it wrote its part")
        bench.relay.before["resume"] = lambda: look("before its resume")
        await bench.work(1)
        await bench.saved()
        rules.HELD.must(len(held) == 2 and all(held.values()), held)
        rules.RELEASED.must(not await bench.is_held())

    @on_bench
    async def test_a_snapshot_is_of_one_instant(self, benches: Benches) -> None:
        bench = await benches.start()
        await bench.work(1)
        seen: dict[str, Any] = {}
        tasks: list[asyncio.Task[None]] = []

        async def before() -> None:
            """Start work just before the state is written, and note the state."""
            tasks.append(await bench.work_under_hold(2))
            seen["written"] = await bench.observe()

        async def after() -> None:
            """Start more work just after the state is written."""
            tasks.append(await bench.work_under_hold(3))

        async def released() -> None:
            """Note the state just before the participant resumes."""
            seen["released"] = await bench.observe()

        bench.relay.before[bench.relay.writes_in] = before
        bench.relay.after[bench.relay.writes_in] = after
        bench.relay.before["resume"] = released
        outcome = await bench.save()
        await _must_end(bench, tasks)
        if isinstance(outcome, Aborted):
            return  # the participant noticed that its state had changed
        rules.SAVES.must(isinstance(outcome, Saved), outcome)
        if not self.no_hold:
            got = seen.get("released", seen["written"])
            rules.MOVED.must(got == seen["written"], rules.differ(got, seen["written"]))
        bench = await benches.replace()
        await bench.restored()
        await bench.must_show(rules.INSTANT, seen["written"])

    @on_bench
    async def test_work_that_came_as_it_closed_is_in_the_snapshot(self, benches: Benches) -> None:
        """Check that work that arrives as the hold begins is saved, or waits for the release.

        A participant that copies its state before it is held misses some of that work.
        """
        skip_because(self.no_hold)
        bench = await benches.start()
        seen: dict[str, Any] = {}
        tasks: list[asyncio.Task[None]] = []

        async def closing() -> None:
            """Start work just as the participant is asked to pause."""
            tasks.append(asyncio.create_task(_work_on(bench)))

        async def closed() -> None:
            """Note the state just before it is written."""
            seen["written"] = await bench.observe()

        bench.relay.before["pause"] = bench.relay.before["prepare"] = closing
        bench.relay.before[bench.relay.writes_in] = closed
        outcome = await bench.save()
        await _must_end(bench, tasks)
        if not isinstance(outcome, Saved):
            return  # the participant refuses to save while work is in flight
        bench = await benches.replace()
        await bench.restored()
        await bench.must_show(rules.INSTANT, seen["written"])


async def _work_on(bench: Bench) -> None:
    """Change the participant's state five times, ignoring refusals."""
    for number in range(1, 6):
        with contextlib.suppress(Refused):
            await bench.work(number)


async def _must_end(bench: Bench, tasks: list[asyncio.Task[None]]) -> None:
    """Assert that work that waited for the release finishes."""
    for task in tasks:
        _, waiting = await asyncio.wait({task}, timeout=bench.plugin.limit_s / 2)
        for stuck in waiting:
            stuck.cancel()
        rules.WAITING.must(not waiting)
        await task
