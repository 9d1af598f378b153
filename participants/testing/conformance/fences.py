"""Tests the fencing of messages that arrive late or out of order (specs/hold.md, H1)."""

from __future__ import annotations

from typing import Any

import pytest

from quiesce.fsm.ports.outcome import Aborted, Refused, Saved
from quiesce.participants.testing.conformance import rules
from quiesce.participants.testing.conformance.bench import Bench, Benches, lose, on_bench
from quiesce.participants.testing.conformance.plugin import Plugin, skip_because


class FenceRules(Plugin):
    @pytest.mark.parametrize("hook", ["prepare", "drain", "renew"])
    @on_bench
    async def test_a_late_message_of_a_save_does_not_hold(
        self, benches: Benches, hook: str
    ) -> None:
        self._needs_fence()
        bench = await benches.start()
        if not bench.relay.has(hook):
            pytest.skip(f"it has no hook {hook!r}")
        old = []
        for number in (1, 2):
            await bench.work(number)
            await bench.saved()
            old.append(bench.relay.seen["prepare"])
        for attempt in old:
            await _late(bench, hook, attempt)
            rules.LATE.must(not await bench.is_held(), hook)
        await bench.must_go_on(3)

    @on_bench
    async def test_a_late_fence_of_a_restore_does_not_hold(self, benches: Benches) -> None:
        self._needs_fence()
        bench = await benches.start()
        await bench.work(1)
        await bench.saved()
        bench = await benches.replace()
        await bench.restored()
        if bench.relay.has("fence"):
            await _late(bench, "fence", bench.relay.seen["fence"])
        rules.LATE.must(not await bench.is_held(), "fence")
        await bench.must_go_on(2)

    @on_bench
    async def test_a_release_may_overtake_its_prepare(self, benches: Benches) -> None:
        self._needs_fence()
        bench = await benches.start()
        bench.relay.before["prepare"] = lose
        outcome = await bench.save()
        assert isinstance(outcome, Aborted), outcome
        await _late(bench, "prepare", bench.relay.seen["prepare"])
        rules.OVERTAKEN.must(not await bench.is_held())
        bench.relay.before.clear()
        await bench.must_go_on(1)
        await bench.saved()

    @on_bench
    async def test_a_late_release_leaves_a_newer_hold_alone(self, benches: Benches) -> None:
        self._needs_fence()
        bench = await benches.start()
        await bench.work(1)
        await bench.saved()
        old, held = bench.relay.seen["resume"], []

        async def late() -> None:
            """Deliver the earlier save's `resume`, and note whether it is still paused."""
            await _late(bench, "resume", old)
            held.append(await bench.is_held())

        await bench.work(2)
        bench.relay.after["prepare"] = late
        await bench.save()
        rules.LATE_RELEASE.must(held == [True], held)
        await bench.must_go_on(3)

    @on_bench
    async def test_a_newer_attempt_takes_over(self, benches: Benches) -> None:
        self._needs_fence()
        bench = await benches.start()
        await bench.work(1)
        bench.relay.before["resume"] = lose
        await bench.save()
        rules.HELD.must(await bench.is_held())
        bench = await benches.restart()
        await bench.engine.open()
        await bench.store.restored(None)
        outcome = await bench.save()
        rules.NEWER.must(isinstance(outcome, Saved), outcome)
        await bench.must_go_on(2)

    def _needs_fence(self) -> None:
        """Skip the test if the participant declares `no_hold` or `no_fence`."""
        skip_because(self.no_hold)
        skip_because(self.no_fence)


async def _late(bench: Bench, hook: str, given: Any) -> None:
    """Deliver a stale message, which the participant may refuse."""
    try:
        await getattr(bench.participant, hook)(given)
    except Refused:
        return
    except Exception as error:  # noqa: BLE001  any such error violates the rule
        rules.ERRORS.must(False, f"{hook}, after its time: {error!r}")
