"""The conformance suite for an `RlState`, a trainer's own controller (`quiesce.testing`)."""

from __future__ import annotations

import asyncio
import json
from collections.abc import Awaitable, Callable
from typing import Any

import pytest

from quiesce.checks.conformance.plugin import in_loop
from quiesce.participants.controller.state import Found, RlCut, RlState

LIMIT_S = 30.0
FOUND = Found(incarnation=2)


class RlStateConformance:
    """A pytest suite that checks an `RlState`.

    Subclass it and implement `make`, `work`, `observe` and `is_open`. Override `found` if a restore
    needs facts from other participants.
    """

    async def make(self) -> RlState:
        """Return a new instance, as after the trainer starts."""
        raise NotImplementedError

    async def work(self, rl: Any, number: int) -> None:
        """Change the state as training would, differently for each number."""
        raise NotImplementedError

    def observe(self, rl: Any) -> object:
        """Return everything that a restore must bring back, as a value to compare with `==`."""
        raise NotImplementedError

    def is_open(self, rl: Any) -> bool:
        """Return whether `rl`, the object under test, would dispatch a rollout now."""
        raise NotImplementedError

    def found(self, rl: Any) -> Found:  # noqa: ARG002
        """Return the `found` argument for `load`, which says what other participants restored."""
        return FOUND

    def run(self, main: Callable[[Any], Awaitable[None]]) -> None:
        """Run `main` on a new `RlState`, within a time limit."""

        async def run_test() -> None:
            """Run the test on a new `RlState`, within the time limit."""
            async with asyncio.timeout(LIMIT_S):
                await main(await self.make())

        asyncio.run(run_test())

    # -- dispatch ------------------------------------------------------------------------------

    @in_loop
    async def test_dispatch_is_closed_until_it_is_opened(self, rl: RlState) -> None:
        """Check that rollouts are sent only between `open_dispatch` and `stop_dispatch`."""
        assert not self.is_open(rl), "before the first open_dispatch nothing is sent (R1)"
        rl.open_dispatch(frozenset())
        rl.open_dispatch(frozenset())
        assert self.is_open(rl)
        rl.stop_dispatch()
        rl.stop_dispatch()
        assert not self.is_open(rl)

    @in_loop
    async def test_flushing_keeps_its_limit_and_says_what_stays_owed(self, rl: RlState) -> None:
        """Check that `flush_acks` returns in time, with the number of unacknowledged results."""
        rl.open_dispatch(frozenset())
        await self.work(rl, 1)
        rl.stop_dispatch()
        async with asyncio.timeout(LIMIT_S / 2):
            assert await rl.flush_acks(0.05) >= 0

    # -- saving --------------------------------------------------------------------------------

    @in_loop
    async def test_the_state_is_jsonable_and_a_copy(self, rl: RlState) -> None:
        """Check that `state` returns JSON records that later work does not modify."""
        rl.open_dispatch(frozenset())
        await self.work(rl, 1)
        cut = rl.state()
        before = _records_as_json(cut)
        await self.work(rl, 2)
        assert _records_as_json(cut) == before, "the records of a cut change with the bookkeeping"
        assert _records_as_json(rl.state()) != before, (
            "the bookkeeping changed, its records did not"
        )

    # -- restoring -----------------------------------------------------------------------------

    @in_loop
    async def test_what_was_saved_comes_back_and_nothing_is_sent(self, rl: RlState) -> None:
        """Check that `load` gives a new instance the saved state, without sending rollouts."""
        saved, found, expected = await self._saved(rl)
        fresh: Any = await self.make()
        await fresh.load(saved, found)
        assert self.observe(fresh) == expected
        assert not self.is_open(fresh), "load sends nothing: dispatch is opened later (R1)"

    @in_loop
    async def test_it_comes_back_into_one_that_lived_on(self, rl: RlState) -> None:
        """Check that `load` replaces the newer state of an instance that kept running."""
        saved, found, expected = await self._saved(rl)
        await self.work(rl, 3)
        rl.stop_dispatch()
        await rl.load(saved, found)
        assert self.observe(rl) == expected

    @in_loop
    async def test_a_rollback_puts_it_back_as_it_was(self, rl: RlState) -> None:
        """Check that `load(earlier_records, None)` undoes a restore, as a rollback requires."""
        saved, found, _ = await self._saved(rl)
        await self.work(rl, 3)
        rl.stop_dispatch()
        before, seen = rl.state().records, self.observe(rl)
        await rl.load(saved, found)
        await rl.load(before, None)
        assert self.observe(rl) == seen

    @in_loop
    async def test_a_start_from_nothing_is_like_a_fresh_one(self, rl: RlState) -> None:
        """Check that loading no snapshot resets a used instance to the state of a new one."""
        await self._saved(rl)
        rl.stop_dispatch()
        await rl.load(None, FOUND)
        fresh: Any = await self.make()
        await fresh.load(None, FOUND)
        assert self.observe(rl) == self.observe(fresh)

    @in_loop
    async def test_records_that_cannot_be_used_are_refused_and_change_nothing(
        self, rl: RlState
    ) -> None:
        """Check that `load` raises ValueError for invalid records, and keeps its state."""
        _, found, _ = await self._saved(rl)
        rl.stop_dispatch()
        before = self.observe(rl)
        for broken in ({}, {name: [None] for name in rl.state().records}):
            with pytest.raises(ValueError, match=r"\w"):
                await rl.load(broken, found)
            assert self.observe(rl) == before

    async def _saved(self, rl: Any) -> tuple[dict[str, list[Any]], Found, object]:
        """Do some work. Return the two arguments for `load`, and the state that it should give."""
        rl.open_dispatch(frozenset())
        await self.work(rl, 1)
        await self.work(rl, 2)
        rl.stop_dispatch()
        records = json.loads(_records_as_json(rl.state()))
        return records, self.found(rl), self.observe(rl)


def _records_as_json(cut: RlCut) -> str:
    """Serialize a controller's saved records, so that two states can be compared as text."""
    return json.dumps({name: list(lines) for name, lines in cut.records.items()})
