"""Tests that a restore is all or nothing, into a new or a used participant (specs/restore.md)."""

from __future__ import annotations

from typing import Any, Literal

import pytest

from quiesce.fsm.ports.outcome import QuiesceError
from quiesce.participants.testing.conformance import rules
from quiesce.participants.testing.conformance.bench import Bench, Benches, lose, on_bench, refuse
from quiesce.participants.testing.conformance.plugin import Plugin, skip_because

STEPS = ("fence", "restore", "reconcile")
Who = Literal["another", "itself"]
WHO: tuple[Who, ...] = ("another", "itself")


class RestoreRules(Plugin):
    @on_bench
    async def test_round_trip(self, benches: Benches) -> None:
        _, wanted = await _saved(benches, works=3)
        bench = await benches.replace()
        await bench.restored()
        await bench.must_show(rules.ROUND_TRIP, wanted)
        await bench.must_go_on(4)

    @on_bench
    async def test_round_trip_of_nothing(self, benches: Benches) -> None:
        _, wanted = await _saved(benches, works=0)
        bench = await benches.replace()
        await bench.restored()
        await bench.must_show(rules.ROUND_TRIP, wanted)
        await bench.must_go_on(1)

    @on_bench
    async def test_save_and_restore_again_and_again(self, benches: Benches) -> None:
        bench = await benches.start()
        for number in range(1, 4):
            await bench.work(2 * number)
            await bench.saved()
            await bench.work(2 * number + 1)
            wanted = await bench.observe()
            await bench.saved()
            bench = await benches.replace()
            await bench.restored(rules.AGAIN)
            await bench.must_show(rules.AGAIN, wanted)
        bench = await benches.replace()
        await bench.restored(rules.AGAIN)
        await bench.must_show(rules.AGAIN, wanted)

    @on_bench
    async def test_what_is_staged_is_inert(self, benches: Benches) -> None:
        skip_because(self.no_staging)
        await _saved(benches)
        bench = await benches.replace()
        before, staged = await bench.observe(), []

        async def look() -> None:
            """Note the live state after `restore` and before `resume`."""
            staged.append(await bench.observe())

        bench.relay.after["restore"] = look
        await bench.restored()
        for seen in staged:
            rules.STAGED.must(seen == before, rules.differ(seen, before))

    @pytest.mark.parametrize("step", STEPS)
    @pytest.mark.parametrize("who", WHO)
    @on_bench
    async def test_a_failed_restore_into_a_fresh_one(
        self, benches: Benches, step: str, who: Who
    ) -> None:
        _, wanted = await _saved(benches)
        await _fails_then_succeeds(await benches.replace(), step, who, wanted)

    @pytest.mark.parametrize("step", STEPS)
    @pytest.mark.parametrize("who", WHO)
    @on_bench
    async def test_a_failed_restore_into_one_that_lived_on(
        self, benches: Benches, step: str, who: Who
    ) -> None:
        skip_because(self.fresh_only)
        bench, wanted = await _saved(benches)
        await bench.work(2)
        await _fails_then_succeeds(await benches.restart(), step, who, wanted)

    @on_bench
    async def test_restore_into_one_that_lived_on(self, benches: Benches) -> None:
        skip_because(self.fresh_only)
        bench, wanted = await _saved(benches)
        await bench.work(2)
        bench = await benches.restart()
        await bench.restored(rules.LIVED_ON)
        await bench.must_show(rules.LIVED_ON, wanted)
        await bench.must_go_on(3)

    @on_bench
    async def test_a_repeated_activation_changes_nothing(self, benches: Benches) -> None:
        await _saved(benches)
        bench = await benches.replace()
        await bench.restored()
        if "resume" not in bench.relay.seen:
            pytest.skip("it has no hook 'resume'")
        await bench.work(2)
        now = await bench.observe()
        try:
            await bench.participant.resume(bench.relay.seen["resume"])
        except QuiesceError as error:
            rules.REPEATED_ACTIVATION.must(False, repr(error))
        await bench.must_show(rules.REPEATED_ACTIVATION, now)
        await bench.must_go_on(3)

    @on_bench
    async def test_start_from_nothing(self, benches: Benches) -> None:
        bench = await benches.start()
        before = await bench.observe()
        await bench.restored(rules.FROM_NOTHING, if_none="start")
        await bench.must_show(rules.FROM_NOTHING, before)
        rules.FROM_NOTHING.must(not await bench.is_held(), "it is held")
        await bench.must_go_on(1)


async def _saved(benches: Benches, works: int = 1) -> tuple[Bench, Any]:
    """Start a participant, change it `works` times and save. Return the bench and the state."""
    bench = await benches.start()
    for number in range(1, works + 1):
        await bench.work(number)
    state = await bench.observe()
    await bench.saved()
    return bench, state


async def _fails_then_succeeds(bench: Bench, step: str, who: Who, wanted: Any) -> None:
    """Check that a restore that fails in `step` is rolled back, and that a retry gives `wanted`."""
    if who == "another":
        bench.witness.at[step] = refuse
    elif bench.relay.has(step):
        bench.relay.after[step] = lose
    else:
        pytest.skip(f"it has no hook {step!r}")
    before = await bench.observe(), await bench.is_held()
    try:
        await bench.restore()
    except QuiesceError as error:
        rules.ROLLED_BACK.must("everything was rolled back" in str(error), error)
    else:
        rules.ROLLED_BACK.must(False, "the restore went on after the failure")
    after = await bench.observe(), await bench.is_held()
    rules.ROLLED_BACK.must(after == before, f"(state, held): {rules.differ(after, before)}")
    bench.witness.at.clear()
    bench.relay.after.clear()
    await bench.restored(rules.ROLLED_BACK)
    await bench.must_show(rules.ROLLED_BACK, wanted)
    await bench.must_go_on(9)
