"""Full garbage collections are deferred while others are waiting for this process."""

from __future__ import annotations

import asyncio
import gc
import weakref

import pytest

from quiesce import Anchor, Attempt, Config, Engine, MemoryStore, Participant, Restore, Saved
from quiesce.fsm.running import gc_control

USUAL = gc.get_threshold()


@pytest.fixture(autouse=True)
def nobody_else() -> None:
    """Release holders left by other tests, which discard servers that are still held."""
    for holder in list(gc_control._deferring):
        gc_control.resume_collections(holder)


class Holder:
    """An object on whose behalf collections are deferred."""

    itself: Holder


def put_off() -> bool:
    """Return whether a full collection would need more than a million smaller ones first."""
    assert gc.get_threshold()[:2] == USUAL[:2]  # Young objects are collected as usual.
    return gc.get_threshold()[2] > 1_000_000


def test_collections_are_deferred_until_the_last_holder_resumes():
    first, second = Holder(), Holder()
    gc_control.defer_collections(first)
    gc_control.defer_collections(second)
    gc_control.defer_collections(second)
    gc_control.resume_collections(second)
    assert put_off()
    gc_control.resume_collections(first)
    gc_control.resume_collections(first)
    assert gc.get_threshold() == USUAL


def test_garbage_stays_bounded_during_a_hold():
    left = weakref.WeakSet[Holder]()
    held = Holder()
    gc_control.defer_collections(held, held=True)
    for _ in range(3 * gc_control.YOUNG):
        holder = Holder()
        holder.itself = holder
        left.add(holder)
    del holder
    assert len(left) <= gc_control.YOUNG
    gc_control.resume_collections(held)
    assert gc.get_threshold() == USUAL


def test_a_garbage_collected_holder_does_not_defer_collections_forever():
    gc_control.defer_collections(Holder())
    gc.collect()
    with gc_control.collections_deferred():
        assert put_off()
    assert gc.get_threshold() == USUAL


def test_collections_are_deferred_during_a_restore():
    seen = []

    class Seeing(Participant):
        name = "seeing"

        async def fence(self, _: Restore) -> None:
            young, _middle, full = gc.get_threshold()
            seen.append(young == gc_control.YOUNG and full > 1_000_000)

    async def main():
        engine = Engine(Config(), MemoryStore(), [Seeing()])
        await engine.restore(if_none="start")
        await engine.close()

    asyncio.run(main())
    assert seen == [True]
    assert gc.get_threshold() == USUAL


def test_full_collections_are_deferred_from_the_preflight_of_a_save():
    seen = []

    class Seeing(Participant):
        name = "seeing"

        async def preflight(self, _: Attempt) -> None:
            seen.append(put_off())

        async def commit(self, _: Attempt) -> None:
            seen.append(put_off())

    async def main():
        engine = Engine(Config(), MemoryStore(), [Seeing()], anchor=lambda: Anchor(1, "weights"))
        assert isinstance(await engine.save(), Saved)
        await engine.close()

    asyncio.run(main())
    assert seen == [True, True]
    assert gc.get_threshold() == USUAL
