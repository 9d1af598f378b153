"""The caller can cancel a save or a restore in any state.

Afterwards all participants run, nothing is partly published, and the cancellation propagates
(S1, S2, S6).
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine
from typing import Any

import pytest
from attrs import evolve

from quiesce.checks.memory import Fault
from quiesce.checks.virtual_time import run
from quiesce.fsm.ports.outcome import RestoreFailed, Saved, Skipped, SkipReason
from quiesce.fsm.tables.restore import RESTORE
from quiesce.fsm.tables.save import SAVE, SAVE_RELEASE_AT_CUT
from quiesce.fsm.tables.table import IRREVOCABLE, StateTable
from quiesce.storage.memory.store import MemoryStore
from tests.tables import way
from tests.world import CONFIG, NAMES, FaultyEngineHarness

LATENCY_S = 1.0  # Every response takes this long, so that every state lasts a while.
Main = Callable[[], Coroutine[Any, Any, Any]]


class SiblingError(Exception):
    pass


# -- three ways to be stopped from outside -------------------------------------------------------


async def by_cancel(main: Main, reached: Main) -> None:
    task = asyncio.ensure_future(main())
    await reached()
    task.cancel()
    with pytest.raises(asyncio.CancelledError):
        await task


async def by_timeout(main: Main, reached: Main) -> None:
    async def expires(limit: asyncio.Timeout) -> None:
        await reached()
        limit.reschedule(asyncio.get_running_loop().time())

    with pytest.raises(TimeoutError):
        async with asyncio.timeout(None) as limit:
            watching = asyncio.ensure_future(expires(limit))
            await main()
    await watching


async def by_task_group(main: Main, reached: Main) -> None:
    async def fails() -> None:
        await reached()
        raise SiblingError

    with pytest.raises(ExceptionGroup) as raised:
        async with asyncio.TaskGroup() as group:
            group.create_task(main())
            group.create_task(fails())
    assert [type(error) for error in raised.value.exceptions] == [SiblingError]


WAYS = [by_cancel, by_timeout, by_task_group]


def until(world: FaultyEngineHarness, state: str) -> Main:
    async def reached() -> None:
        for _ in range(1_000):
            activity = world.engine.activity()
            if activity is not None and activity.state == state:
                return
            await asyncio.sleep(LATENCY_S / 4)
        raise AssertionError(f"state {state!r} was not reached")

    return reached


# -- how to come into a state that a healthy run does not enter ----------------------------------


def nothing(_: FaultyEngineHarness) -> None:
    pass


def a_refused_commit(world: FaultyEngineHarness) -> None:
    world.stations["gym"].fault("commit", Fault.refuse())


def a_publish_that_takes_long(world: FaultyEngineHarness) -> None:
    world.controller.memory.faults.next_publish(held=True)


def a_disk_that_is_full(world: FaultyEngineHarness) -> None:
    world.controller.memory.faults.fail("seal", OSError(28, "No space left on device"))


def a_refused_restore(world: FaultyEngineHarness) -> None:
    world.stations["gym"].fault("restore", Fault.refuse())


DETOURS = {
    ("save", "aborting"): a_refused_commit,
    ("save", "unresolved"): a_publish_that_takes_long,
    ("save_release_at_cut", "aborting"): a_refused_commit,
    ("save_release_at_cut", "discarding"): a_disk_that_is_full,
    ("restore", "aborting"): a_refused_restore,
}


def states(*tables: StateTable) -> list[Any]:
    return [
        pytest.param(table, line.name, id=f"{table.name}-{line.name}")
        for table in tables
        for line in table.lines
        if not line.terminal
    ]


def is_published(table: StateTable, state: str) -> bool:
    """Return whether a save cancelled in `state` publishes. Irrevocable steps defer the cancel."""
    return state in [line.name for line in way(table) if line.step in IRREVOCABLE]


@pytest.mark.sampled(20)
@pytest.mark.parametrize("way", WAYS)
@pytest.mark.parametrize(("table", "state"), states(SAVE, SAVE_RELEASE_AT_CUT))
async def test_a_save_cancelled_in_any_state_releases_all_and_publishes_all_or_nothing(
    table: StateTable, state: str, way: Any
) -> None:
    release_at = "publish" if table is SAVE else "cut"
    world = FaultyEngineHarness(evolve(CONFIG, release_at=release_at), LATENCY_S)
    world.work("gym", "turn 1")
    DETOURS.get((table.name, state), nothing)(world)
    await way(world.engine.save, until(world, state))
    assert world.held() == []
    assert len(world.snapshots()) == is_published(table, state)
    assert [world.problems_of(snapshot) for snapshot in world.snapshots()] in ([], [[]])
    assert world.witness.broken == []
    again = await world.engine.save()
    if state == "unresolved":
        assert again == Skipped(SkipReason.PUBLISH_UNRESOLVED)
    else:
        assert world.disk.drafts == {}
        assert isinstance(again, Saved)


@pytest.mark.parametrize("way", WAYS)
@pytest.mark.parametrize(("table", "state"), states(RESTORE))
async def test_a_restore_cancelled_in_any_state_is_all_or_nothing(
    table: StateTable, state: str, way: Any
) -> None:
    """The next restore still loads the saved state (R1, R5)."""
    world = FaultyEngineHarness(latency_s=LATENCY_S)
    for name in NAMES:
        world.work(name, f"{name} before")
    saved = await world.engine.save()
    assert isinstance(saved, Saved)
    world.controller.die()
    world.new_controller()
    for name in NAMES:
        world.work(name, f"{name} after")
    before = world.witness.items()
    DETOURS.get((table.name, state), nothing)(world)
    await way(world.engine.restore, until(world, state))
    assert world.held() == []
    whole = world.saved_items(saved.snapshot)
    assert world.witness.items() == (whole if table.states[state].step == "resume" else before)
    assert world.witness.broken == []
    await world.engine.restore()
    assert world.witness.items() == whole


@pytest.mark.parametrize("release_at", ["publish", "cut"])
async def test_a_repeatedly_cancelled_save_still_releases_all_participants(release_at: Any) -> None:
    world = FaultyEngineHarness(evolve(CONFIG, release_at=release_at), LATENCY_S)
    save = asyncio.ensure_future(world.engine.save())
    await until(world, SAVE.state_of("commit").name)()
    while not save.done():
        save.cancel()
        await asyncio.sleep(0.05)
    assert save.cancelled()
    assert world.held() == []
    assert world.snapshots() == []
    assert isinstance(await world.engine.save(), Saved)


@pytest.mark.sampled(1)
@pytest.mark.parametrize("release_at", ["publish", "cut"])
def test_a_save_can_be_cancelled_at_any_event_loop_iteration(release_at: Any) -> None:
    """This covers every point at which the engine waits, not just every state."""

    async def cancelled_at(turn: int) -> bool:
        world = FaultyEngineHarness(evolve(CONFIG, release_at=release_at))
        save = asyncio.ensure_future(world.engine.save())
        for _ in range(turn):
            await asyncio.sleep(0)
        save.cancel()
        await asyncio.wait({save})
        assert world.held() == []
        assert len(world.snapshots()) <= 1
        assert [world.problems_of(snapshot) for snapshot in world.snapshots()] in ([], [[]])
        assert isinstance(await world.engine.save(), Saved)
        return save.cancelled()

    turns = 0
    while run(cancelled_at(turns)):
        turns += 1
    assert turns > len(SAVE.states), "it was cancelled in every state on the way"


def test_a_restore_can_be_cancelled_at_any_event_loop_iteration() -> None:
    async def cancelled_at(turn: int) -> bool:
        world = FaultyEngineHarness()
        restore = asyncio.ensure_future(world.engine.restore(if_none="start"))
        for _ in range(turn):
            await asyncio.sleep(0)
        restore.cancel()
        await asyncio.wait({restore})
        assert world.held() == []
        assert (await world.engine.restore(if_none="start")).snapshot is None
        return restore.cancelled()

    turns = 0
    while run(cancelled_at(turns)):
        turns += 1
    assert turns > len(RESTORE.states)


async def test_cancelling_while_the_store_opens_does_not_lock_the_engine_out() -> None:
    """The engine still owns the lock on the root that it acquired meanwhile (F6)."""
    world = FaultyEngineHarness(latency_s=LATENCY_S)
    restore = asyncio.ensure_future(world.engine.restore(if_none="start"))
    await asyncio.sleep(0.5)
    assert world.disk.holder is not None
    restore.cancel()
    await asyncio.wait({restore})
    assert (await world.engine.restore(if_none="start")).snapshot is None


# -- failures that look like a stop from outside, or like nothing at all -------------------------


@pytest.mark.parametrize("hook", ["pause", "prepare", "drain", "commit", "cut"])
async def test_a_hook_that_raises_cancelled_error_has_failed(
    hook: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A task group treats such a child as finished, but its part must not count as written."""
    world = FaultyEngineHarness()

    async def gives_up(_: object) -> None:
        raise asyncio.CancelledError

    monkeypatch.setattr(world.stations["gym"], hook, gives_up)
    # Bypass the simulated network, which reports a remotely cancelled call as "died".
    outcome = await direct(world).save()
    assert (outcome.cause.step, outcome.cause.participant) == (hook, "gym")
    assert world.held() == []
    assert world.snapshots() == []


async def test_a_release_that_raises_cancelled_error_still_releases_the_others() -> None:
    world = FaultyEngineHarness()
    engine = direct(world)

    async def gives_up(_: object) -> None:
        raise asyncio.CancelledError

    world.stations["gym"].resume = gives_up  # type: ignore[method-assign]
    outcome = await engine.save()
    assert outcome.unreleased == {"gym": frozenset({"gym"})}
    assert world.held() == ["gym"]


def direct(world: FaultyEngineHarness) -> Any:
    """Return an engine that calls the stations directly, without the simulated network."""
    engine = type(world.engine)
    return engine(world.config, MemoryStore(world.disk), world.stations.values())


async def test_unresponsive_servers_do_not_keep_the_controller_from_resuming() -> None:
    """Each rank gets its own time to resume, however long the earlier ranks took (S6)."""
    world = FaultyEngineHarness(evolve(CONFIG, resume_attempts=1))
    for name in ("gym", "data_plane"):
        world.stations[name].fault("resume", Fault.hang())
    outcome = await world.engine.save()
    assert outcome.unreleased.keys() == {"gym", "data_plane"}
    assert "resume" in world.stations["controller"].hooks()


async def test_a_publish_that_raises_is_unresolved_and_releases_all_participants() -> None:
    """An error does not show whether the rename happened (S2)."""
    world = FaultyEngineHarness()

    async def raises(_: object) -> None:
        raise OSError(5, "Input/output error")

    world.controller.memory.publish = raises  # type: ignore[method-assign]
    outcome = await world.engine.save()
    assert type(outcome).__name__ == "Unresolved"
    assert world.held() == []


async def test_a_cancelled_restore_names_the_servers_that_did_not_roll_back() -> None:
    """The error takes priority over the cancellation, because these servers must be restarted."""
    world = FaultyEngineHarness(latency_s=LATENCY_S)
    assert isinstance(await world.engine.save(), Saved)
    world.stations["gym"].fault("restore", Fault.hang())
    world.stations["gym"].fault("rollback", *[Fault.hang()] * CONFIG.resume_attempts)
    restore = asyncio.ensure_future(world.engine.restore())
    await until(world, "data_plane_loaded")()
    restore.cancel()
    with pytest.raises(RestoreFailed, match="not confirmed by gym"):
        await restore


async def test_a_hanging_preflight_skips_the_save() -> None:
    """No participant is paused yet, but preflight holds the lock, so it must time out (S7)."""
    world = FaultyEngineHarness()
    world.controller.store.slow["begin"] = 10_000.0
    outcome = await world.engine.save()
    assert isinstance(outcome, Skipped)
    assert outcome.reason is SkipReason.NO_ROOM
    world.controller.store.slow.clear()
    assert isinstance(await world.engine.save(), Saved)
