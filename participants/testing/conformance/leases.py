"""Tests that an unrenewed hold expires, and voids its save or restore (specs/hold.md, H3)."""

from __future__ import annotations

import asyncio
import contextlib
from typing import Any

from quiesce.fsm.ports.outcome import Aborted, QuiesceError, Saved, SaveOutcome
from quiesce.participants.testing.conformance import rules
from quiesce.participants.testing.conformance.bench import Bench, Benches, lose, on_bench
from quiesce.participants.testing.conformance.plugin import Plugin, skip_because

# Short enough to wait for on the real clock, long enough for a message to arrive in.
SHORT: dict[str, Any] = {"lease_s": 0.4, "renew_every_s": 0.1}
RENEWED: dict[str, Any] = {"lease_s": 1.0, "renew_every_s": 0.1}
# Longer times, for when a busy machine makes the renewals late.
RENEWED_LATE: dict[str, Any] = {"lease_s": 4.0, "renew_every_s": 0.4}


class LeaseRules(Plugin):
    @on_bench
    async def test_a_hold_ends_with_its_lease(self, benches: Benches) -> None:
        self._needs_lease()
        bench = await benches.start(**SHORT)
        await bench.work(1)
        bench.relay.before["resume"] = lose
        attempt = asyncio.create_task(bench.save())

        async def die() -> None:
            """Cancel the save, as if the trainer had died."""
            attempt.cancel()

        bench.relay.after["prepare"] = die
        await asyncio.wait({attempt})
        rules.LEASE.must(await bench.becomes_free())
        await bench.must_go_on(2)

    @on_bench
    async def test_a_renewed_hold_stands(self, benches: Benches) -> None:
        self._needs_lease()

        async def outlasted(bench: Bench) -> SaveOutcome:
            """Run a save that lasts longer than one lease, and return its outcome."""
            held = []

            async def outlast() -> None:
                """Sleep for longer than one lease, and note whether it is still paused."""
                await asyncio.sleep(1.5 * bench.engine.config.lease_s)
                held.append(await bench.is_held())

            bench.witness.at["drain"] = outlast
            outcome = await bench.save()
            rules.RENEWED.must(held == [True] or isinstance(outcome, Aborted), outcome)
            return outcome

        bench = await benches.start(**RENEWED)
        await bench.work(1)
        if isinstance(await outlasted(bench), Saved):
            return
        outcome = await outlasted(await benches.restart(**RENEWED_LATE))
        rules.RENEWED.must(isinstance(outcome, Saved), outcome)

    @on_bench
    async def test_a_lapsed_hold_is_not_published(self, benches: Benches) -> None:
        self._needs_lease()
        bench, free = await benches.start(**SHORT), []
        await bench.work(1)

        async def wait() -> None:
            """Wait until the unrenewed pause expires, then let renewals through again."""
            free.append(await bench.becomes_free())
            bench.relay.drop.clear()

        bench.relay.drop = {"renew"}
        bench.relay.after["prepare"] = wait
        outcome = await bench.save()
        rules.LEASE.must(free == [True])
        rules.LAPSED.must(isinstance(outcome, Aborted), outcome)
        await bench.must_go_on(2)

    @on_bench
    async def test_a_lapsed_restore_is_not_activated(self, benches: Benches) -> None:
        self._needs_lease()
        bench = await benches.start()
        await bench.work(1)
        await bench.saved()
        bench = await benches.replace(**SHORT)
        before, free = await bench.observe(), []

        async def wait() -> None:
            """Wait until the unrenewed pause expires, then let renewals through again."""
            free.append(await bench.becomes_free())
            bench.relay.drop.clear()

        bench.relay.drop = {"renew"}
        bench.relay.after["restore"] = wait
        with contextlib.suppress(QuiesceError):
            found = await bench.restore()
            rules.LAPSED_RESTORE.must(False, found)
        # On a busy machine, the lease may have expired before `restore` was called.
        bench.relay.drop.clear()
        rules.LEASE.must(free in ([], [True]) and await bench.becomes_free())
        await bench.must_show(rules.LAPSED_RESTORE, before)
        await bench.must_go_on(2)

    def _needs_lease(self) -> None:
        """Skip the test if the participant declares `no_hold` or `no_lease`."""
        skip_because(self.no_hold)
        skip_because(self.no_lease)
