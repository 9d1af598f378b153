"""A hook that no cancellation ends keeps nobody else held, and nobody waiting (S6)."""

from __future__ import annotations

import asyncio
import contextlib
import gc

import pytest
from attrs import evolve

from quiesce.fsm.ports.outcome import (
    Aborted,
    AbortReason,
    Refused,
    RestoreFailed,
    Saved,
    Skipped,
    SkipReason,
)
from quiesce.fsm.ports.participant import Attempt, Restore
from quiesce.fsm.running.engine import SnapshotEngine
from quiesce.fsm.running.operation import with_hard_timeout
from quiesce.participants.testing.memory import Fault, MemoryParticipant
from quiesce.storage.memory.store import MemoryStore
from tests.model.test_engine import CONFIG

# One short round: whoever waits longer than the slack beside it releases nobody.
SHORT = evolve(CONFIG, resume_attempts=1, resume_timeout_s=0.5)
LATE = Fault.late(SHORT.renew_every_s + 1)  # a renewal begins meanwhile


class Stubborn(MemoryParticipant):
    """Its renewals end when `end` is set, whoever cancels them."""

    def __init__(self) -> None:
        super().__init__("stubborn")
        self.end = asyncio.Event()

    async def renew(self, attempt: Attempt | Restore) -> None:
        self.log.append(("renew", 0.0))
        while not self.end.is_set():
            with contextlib.suppress(asyncio.CancelledError):
                await self.end.wait()


class Servers:
    def __init__(self) -> None:
        self.gym, self.stubborn = MemoryParticipant("gym"), Stubborn()
        self.everyone = [self.gym, self.stubborn]
        self.engine = SnapshotEngine(SHORT, MemoryStore(), self.everyone)

    def assert_all_run(self) -> None:
        assert "renew" in self.stubborn.hooks(), "the renewal was under way"
        assert [participant.name for participant in self.everyone if participant.is_held] == []

    async def assert_the_next_save_waits_for_the_renewal(self) -> None:
        assert await self.engine.save() == Skipped(
            SkipReason.PREVIOUS_CUT_RUNNING, "renew of stubborn"
        )
        self.stubborn.end.set()
        await asyncio.sleep(1)
        assert isinstance(await self.engine.save(), Saved)


async def test_an_abort_releases_everyone() -> None:
    servers = Servers()
    servers.gym.fault("drain", LATE)
    servers.gym.fault("commit", Fault.refuse())
    outcome = await servers.engine.save()
    assert isinstance(outcome, Aborted)
    assert outcome.unreleased == {}
    servers.assert_all_run()
    await servers.assert_the_next_save_waits_for_the_renewal()


async def test_a_restore_rolls_everyone_back() -> None:
    servers = Servers()
    servers.gym.fault("fence", LATE)
    with pytest.raises(RestoreFailed, match="rolled back"):
        await servers.engine.restore(if_none="start")
    servers.assert_all_run()
    await servers.assert_the_next_save_waits_for_the_renewal()


async def test_whoever_stays_paused_is_let_go() -> None:
    """S11, and closing the engine ends too."""
    servers = Servers()
    servers.stubborn.end.set()
    assert isinstance(await servers.engine.save(then="stay_paused"), Saved)
    await asyncio.sleep(1)
    servers.stubborn.end.clear()
    await asyncio.sleep(SHORT.renew_every_s + 1)
    assert await servers.engine.let_go() == {}
    servers.assert_all_run()
    await servers.assert_the_next_save_waits_for_the_renewal()
    await servers.engine.close()


async def staying_with_a_stubborn_renewal() -> Servers:
    """The first renewal of the stay is the stubborn one."""
    servers, store = Servers(), MemoryStore()
    servers.engine = SnapshotEngine(SHORT, store, servers.everyone)
    servers.stubborn.end.set()
    publish = store.faults.next_publish(held=True)
    save = asyncio.create_task(servers.engine.save(then="stay_paused"))
    await publish.reached.wait()
    servers.stubborn.end.clear()
    publish.release()
    assert isinstance(await save, Saved)
    await asyncio.sleep(1)
    return servers


async def test_letting_go_at_once_does_not_wait_for_it(caplog: pytest.LogCaptureFixture) -> None:
    servers = await staying_with_a_stubborn_renewal()
    async with asyncio.timeout(SHORT.release_timeout_s):
        assert await servers.engine.let_go() == {}
    servers.assert_all_run()
    assert "'renew of stubborn'" in caplog.text
    await servers.assert_the_next_save_waits_for_the_renewal()


async def test_closing_at_once_does_not_wait_for_it() -> None:
    servers = await staying_with_a_stubborn_renewal()
    async with asyncio.timeout(SHORT.release_timeout_s):
        await servers.engine.close()
    servers.stubborn.end.set()


async def test_nobody_stays_paused_when_a_round_does_not_end() -> None:
    """The others are released when half a lease is over, whether anybody calls or not."""
    servers = await staying_with_a_stubborn_renewal()
    await asyncio.sleep(SHORT.lease_s)
    servers.assert_all_run()
    await servers.engine.let_go()
    await servers.assert_the_next_save_waits_for_the_renewal()


async def test_the_last_look_at_the_holds_does_not_wait_for_it() -> None:
    """S4: after the cut; who did not answer is named."""
    servers = Servers()
    outcome = await servers.engine.save()
    assert isinstance(outcome, Aborted)
    assert outcome.reason is AbortReason.HOLD_LOST
    assert outcome.cause.detail == "stubborn did not extend the pause within 15 s"
    servers.assert_all_run()
    await servers.assert_the_next_save_waits_for_the_renewal()


@pytest.mark.parametrize("end", ["let_go", "close"])
async def test_a_hand_over_ends(end: str) -> None:
    servers = Servers()
    await servers.engine.restore(if_none="start", until="gym_restored")
    await asyncio.sleep(SHORT.renew_every_s + 1)
    assert "renew" in servers.stubborn.hooks()
    async with asyncio.timeout(SHORT.release_timeout_s):
        await getattr(servers.engine, end)()
    servers.stubborn.end.set()


# -- other hooks -------------------------------------------------------------------------------


class StubbornIn(MemoryParticipant):
    """One hook of it ends when `end` is set, whoever cancels it."""

    def __init__(self, hook: str) -> None:
        super().__init__("stubborn")
        self.hook, self.end = hook, asyncio.Event()

    async def _wait(self, hook: str) -> None:
        while hook == self.hook and not self.end.is_set():
            with contextlib.suppress(asyncio.CancelledError):
                await self.end.wait()

    async def preflight(self, attempt: Attempt) -> None:
        await self._wait("preflight")
        await super().preflight(attempt)

    async def resume(self, attempt: Attempt | Restore) -> None:
        await self._wait("resume")
        await super().resume(attempt)


async def test_a_release_that_does_not_end_keeps_nobody_else_held() -> None:
    stubborn = StubbornIn("resume")
    caller = MemoryParticipant("caller", calls={"stubborn"})  # released after it
    engine = SnapshotEngine(SHORT, MemoryStore(), [caller, stubborn])
    outcome = await engine.save()
    assert isinstance(outcome, Saved)
    assert outcome.unreleased == {"stubborn": frozenset({"stubborn"})}
    assert not caller.is_held
    skipped = await engine.save()
    assert skipped == Skipped(SkipReason.PREVIOUS_CUT_RUNNING, "resume of stubborn")
    stubborn.end.set()
    await asyncio.sleep(1)
    assert isinstance(await engine.save(), Saved)


async def test_a_preflight_that_does_not_end_leaves_the_attempt_out() -> None:
    stubborn = StubbornIn("preflight")
    engine = SnapshotEngine(SHORT, MemoryStore(), [stubborn])
    skipped = await engine.save()
    assert isinstance(skipped, Skipped)
    assert skipped.reason is SkipReason.PARTICIPANT
    assert await engine.save() == Skipped(SkipReason.PREVIOUS_CUT_RUNNING, "preflight")
    stubborn.end.set()
    await asyncio.sleep(1)
    assert isinstance(await engine.save(), Saved)


async def test_a_call_that_fails_as_nobody_waits_any_more_is_seen() -> None:
    """Or asyncio prints a traceback that says nothing of what went wrong."""
    failing, told = asyncio.Event(), list[object]()
    asyncio.get_running_loop().set_exception_handler(lambda _, context: told.append(context))

    async def fails() -> None:
        failing.set()
        raise Refused("hold_lost")

    waiting = asyncio.create_task(with_hard_timeout(fails(), 5, told.append))
    await failing.wait()
    waiting.cancel()
    await asyncio.wait({waiting})
    assert waiting.cancelled()
    del waiting
    gc.collect()
    assert told == []
