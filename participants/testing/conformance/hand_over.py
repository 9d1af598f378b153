"""Tests a restore that one process begins and another finishes (specs/restore.md, R8)."""

from __future__ import annotations

import asyncio
from typing import Any

from quiesce.fsm.ports.outcome import QuiesceError
from quiesce.participants.testing.conformance import rules
from quiesce.participants.testing.conformance.bench import Bench, Benches, on_bench, refuse
from quiesce.participants.testing.conformance.leases import RENEWED_LATE
from quiesce.participants.testing.conformance.plugin import Plugin, skip_because


class HandOverRules(Plugin):
    """Tests of a split restore.

    The first process is gone when the second begins, so nothing that the first instance kept in
    memory between its hooks is available.
    """

    @on_bench
    async def test_another_process_renews_and_activates(self, benches: Benches) -> None:
        self._needs_hand_over()
        bench, wanted = await self._lived_on(benches)
        other, token = await benches.hand_over(bench, **RENEWED_LATE)
        held = []

        async def outlast() -> None:
            """Sleep for longer than one lease, and note whether it is still paused."""
            await asyncio.sleep(1.5 * other.engine.config.lease_s)
            held.append(await other.is_held())

        other.witness.at["reconcile"] = outlast
        await other.restored(rules.TAKEN_OVER, token=token)
        rules.TAKEN_OVER.must(held == [True], f"held after the first lease: {held}")
        await other.must_show(rules.TAKEN_OVER, wanted)
        rules.TAKEN_OVER.must(not await other.is_held(), "held after its activation")
        await other.must_go_on(3)

    @on_bench
    async def test_another_process_rolls_back(self, benches: Benches) -> None:
        self._needs_hand_over()
        bench, _ = await self._lived_on(benches)
        before = await bench.observe()
        other, token = await benches.hand_over(bench)
        reached = []

        async def fail() -> None:
            """Note that `reconcile` was reached, and make it fail."""
            reached.append("reconcile")
            await refuse()

        other.witness.at["reconcile"] = fail
        try:
            await other.restore(token=token)
        except QuiesceError as error:
            whole = reached and "everything was rolled back" in str(error)
            rules.TAKEN_BACK.must(bool(whole), error)
        else:
            rules.TAKEN_BACK.must(False, "the restore went on after the failure")
        rules.TAKEN_BACK.must(not await other.is_held(), "it is held")
        await other.must_show(rules.TAKEN_BACK, before)
        await other.must_go_on(3)

    async def _lived_on(self, benches: Benches) -> tuple[Bench, Any]:
        """Return a bench whose participant differs from its snapshot, and the saved state."""
        bench = await benches.start()
        await bench.work(1)
        wanted = await bench.observe()
        await bench.saved()
        if self.fresh_only:
            return await benches.replace(), wanted
        await bench.work(2)
        return await benches.restart(), wanted

    def _needs_hand_over(self) -> None:
        """Skip the test if the participant declares `no_hold`, `no_lease` or `no_hand_over`."""
        for reason in (self.no_hold, self.no_lease, self.no_hand_over):
            skip_because(reason)
