"""Tests names, every way in which a save ends, and repeated messages (specs/save.md)."""

from __future__ import annotations

import asyncio
from typing import Any, Literal

import pytest

from quiesce.fsm.ports.outcome import Aborted, Saved, SaveOutcome
from quiesce.participants.testing.conformance import rules
from quiesce.participants.testing.conformance.bench import Bench, Benches, lose, on_bench, refuse
from quiesce.participants.testing.conformance.plugin import Plugin, skip_because
from quiesce.storage.format import names

STEPS = ("pause", "prepare", "drain", "commit", "cut")
How = Literal["refused by another", "answer lost", "cancelled"]
HOW: tuple[How, ...] = ("refused by another", "answer lost", "cancelled")


class SaveRules(Plugin):
    @on_bench
    async def test_work_can_be_observed(self, benches: Benches) -> None:
        bench = await benches.start()
        before = await bench.observe()
        await bench.work(1)
        rules.VISIBLE.must(await bench.observe() != before, before)

    @on_bench
    async def test_name_and_version(self, benches: Benches) -> None:
        participant = (await benches.start()).participant
        version = participant.format_version
        try:
            good = len(names.check_parts(participant.name)) == 1
        except (ValueError, TypeError):
            good = False
        rules.NAME.must(good and type(version) is int and version >= 1, (participant.name, version))

    @on_bench
    async def test_describe_is_stable(self, benches: Benches) -> None:
        bench = await benches.start()
        first = await bench.participant.describe()
        await bench.work(1)
        rules.DESCRIBE.must(await bench.participant.describe() == first, first)
        bench = await benches.replace()
        again = await bench.participant.describe()
        rules.DESCRIBE.must(again == first, rules.differ(again, first))

    @on_bench
    async def test_a_save_changes_nothing(self, benches: Benches) -> None:
        bench = await benches.start()
        await bench.work(1)
        before = await bench.observe()
        await bench.saved()
        await bench.must_show(rules.HARMLESS, before)
        await bench.must_go_on(2)

    @pytest.mark.parametrize("step", STEPS)
    @pytest.mark.parametrize("how", HOW)
    @on_bench
    async def test_abort_from_every_phase(self, benches: Benches, step: str, how: How) -> None:
        bench = await benches.start()
        if how != "refused by another" and not bench.relay.has(step):
            pytest.skip(f"it has no hook {step!r}")
        await bench.work(1)
        before = await bench.observe()
        outcome = await _failed(bench, step, how)
        _check_outcome(outcome, how)
        await bench.must_show(rules.UNCHANGED, before)
        await bench.must_go_on(2)
        await self._must_be_whole(benches, bench)

    @on_bench
    async def test_a_repeated_release_changes_nothing(self, benches: Benches) -> None:
        bench = await benches.start()
        await bench.work(1)
        bench.relay.twice = {"resume"}
        outcome = await bench.save()
        released = isinstance(outcome, Saved) and not outcome.unreleased
        rules.REPEATED_RELEASE.must(released, outcome)
        await bench.work(2)
        if "resume" not in bench.relay.seen:
            pytest.skip("it is never told, so never released")
        now = await bench.observe()
        await _again(bench, "resume", rules.REPEATED_RELEASE)
        await bench.must_show(rules.REPEATED_RELEASE, now)
        await bench.must_go_on(3)

    @on_bench
    async def test_messages_may_arrive_twice(self, benches: Benches) -> None:
        skip_because(self.no_fence)
        bench = await benches.start()
        await bench.work(1)
        wanted = await bench.observe()
        bench.relay.twice = {"pause", "prepare", "drain", "renew", "resume"}
        outcome = await bench.save()
        rules.REPEATED.must(not isinstance(outcome, Aborted), outcome)
        await bench.must_show(rules.REPEATED, wanted)
        bench = await benches.replace()
        bench.relay.twice = {"fence", "restore", "reconcile", "renew", "resume"}
        await bench.restored(rules.REPEATED)
        await bench.must_show(rules.REPEATED, wanted)

    async def _must_be_whole(self, benches: Benches, bench: Bench) -> None:
        """Assert that the save after a failed one is complete and can be restored."""
        wanted = await bench.observe()
        await bench.saved()
        left = [path.name for path in self.root.glob("tmp_*")]
        rules.SWEPT.must(not left, left)
        bench = await benches.replace()
        await bench.restored()
        await bench.must_show(rules.ROUND_TRIP, wanted)


async def _failed(bench: Bench, step: str, how: How) -> SaveOutcome | None:
    """Run a save that fails in `step`. Return its outcome, or None if it was cancelled."""
    if how == "refused by another":
        bench.witness.at[step] = refuse
    elif how == "answer lost":
        bench.relay.after[step] = lose
    attempt = asyncio.create_task(bench.save())

    async def cancel() -> None:
        """Cancel the save on the event loop's next iteration."""
        asyncio.get_running_loop().call_soon(attempt.cancel)

    if how == "cancelled":
        bench.relay.before[step] = cancel
    await asyncio.wait({attempt})
    bench.witness.at.clear()
    bench.relay.after.clear()
    bench.relay.before.clear()
    return None if attempt.cancelled() else attempt.result()


def _check_outcome(outcome: SaveOutcome | None, how: How) -> None:
    """Assert that the save was cancelled, or aborted with every participant resumed."""
    if how == "cancelled":
        assert outcome is None, outcome
        return
    assert isinstance(outcome, Aborted), outcome
    rules.CONFIRMED.must(outcome.unreleased == {}, outcome.unreleased)


async def _again(bench: Bench, hook: str, rule: rules.Rule) -> Any:
    """Deliver the last message of `hook` again. Any exception violates `rule`."""
    try:
        return await getattr(bench.participant, hook)(bench.relay.seen[hook])
    except Exception as error:  # noqa: BLE001  any such error violates the rule
        rule.must(False, repr(error))
