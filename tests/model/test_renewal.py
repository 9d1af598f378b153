"""A hook that ignores cancellation keeps no other participant held and no caller waiting (S6)."""

from __future__ import annotations

import asyncio
import contextlib
import gc

import pytest
from attrs import evolve

from quiesce.checks.memory import Fault, MemoryParticipant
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
from quiesce.storage.memory.store import MemoryStore
from tests.harness.engine import CONFIG, EngineHarness

# One short release round, so that waiting longer than its slack leaves no time to release anything.
SHORT = evolve(CONFIG, resume_attempts=1, resume_timeout_s=0.5)
LATE = Fault.late(SHORT.renew_every_s + 1)  # This is long enough for a renewal to begin.


class Stubborn(MemoryParticipant):
    """A participant whose renewals ignore cancellation, and end only when `end` is set."""

    def __init__(self) -> None:
        super().__init__("stubborn")
        self.end = asyncio.Event()

    async def renew(self, attempt: Attempt | Restore) -> None:
        self.log.append(("renew", 0.0))
        while not self.end.is_set():
            with contextlib.suppress(asyncio.CancelledError):
                await self.end.wait()


def with_stubborn() -> EngineHarness:
    return EngineHarness(SHORT, everyone=[MemoryParticipant("gym"), Stubborn()])


def assert_all_run(servers: EngineHarness) -> None:
    assert "renew" in servers.stubborn.hooks(), "the renewal was under way"
    servers.assert_all_run()


async def assert_the_next_save_waits_for_the_renewal(servers: EngineHarness) -> None:
    assert await servers.engine.save() == Skipped(
        SkipReason.PREVIOUS_CUT_RUNNING, "renew of stubborn"
    )
    servers.stubborn.end.set()
    await asyncio.sleep(1)
    assert isinstance(await servers.engine.save(), Saved)


async def test_an_abort_releases_all_participants_despite_a_stuck_renewal() -> None:
    servers = with_stubborn()
    servers.gym.fault("drain", LATE)
    servers.gym.fault("commit", Fault.refuse())
    outcome = await servers.engine.save()
    assert isinstance(outcome, Aborted)
    assert outcome.unreleased == {}
    assert_all_run(servers)
    await assert_the_next_save_waits_for_the_renewal(servers)


async def test_a_restore_rolls_back_all_participants_despite_a_stuck_renewal() -> None:
    servers = with_stubborn()
    servers.gym.fault("fence", LATE)
    with pytest.raises(RestoreFailed, match="rolled back"):
        await servers.engine.restore(if_none="start")
    assert_all_run(servers)
    await assert_the_next_save_waits_for_the_renewal(servers)


async def test_let_go_releases_all_participants_despite_a_stuck_renewal() -> None:
    """The engine can also be closed afterwards (S11)."""
    servers = with_stubborn()
    servers.stubborn.end.set()
    assert isinstance(await servers.engine.save(then="stay_paused"), Saved)
    await asyncio.sleep(1)
    servers.stubborn.end.clear()
    await asyncio.sleep(SHORT.renew_every_s + 1)
    assert await servers.engine.let_go() == {}
    assert_all_run(servers)
    await assert_the_next_save_waits_for_the_renewal(servers)
    await servers.engine.close()


async def staying_with_a_stubborn_renewal() -> EngineHarness:
    """Save with `then="stay_paused"`, and make the first renewal after the save get stuck."""
    servers = with_stubborn()
    servers.stubborn.end.set()
    publish = servers.store.faults.next_publish(held=True)
    save = asyncio.create_task(servers.engine.save(then="stay_paused"))
    await publish.reached.wait()
    servers.stubborn.end.clear()
    publish.release()
    assert isinstance(await save, Saved)
    await asyncio.sleep(1)
    return servers


async def test_an_immediate_let_go_does_not_wait_for_a_stuck_renewal(
    caplog: pytest.LogCaptureFixture,
) -> None:
    servers = await staying_with_a_stubborn_renewal()
    async with asyncio.timeout(SHORT.release_timeout_s):
        assert await servers.engine.let_go() == {}
    assert_all_run(servers)
    assert "'renew of stubborn'" in caplog.text
    await assert_the_next_save_waits_for_the_renewal(servers)


async def test_an_immediate_close_does_not_wait_for_a_stuck_renewal() -> None:
    servers = await staying_with_a_stubborn_renewal()
    async with asyncio.timeout(SHORT.release_timeout_s):
        await servers.engine.close()
    servers.stubborn.end.set()


async def test_stay_paused_ends_when_a_renewal_is_stuck() -> None:
    """The other participants are released after half a lease, even without a call to `let_go`."""
    servers = await staying_with_a_stubborn_renewal()
    await asyncio.sleep(SHORT.lease_s)
    assert_all_run(servers)
    await servers.engine.let_go()
    await assert_the_next_save_waits_for_the_renewal(servers)


async def test_the_final_hold_check_does_not_wait_for_a_stuck_renewal() -> None:
    """The check after the cut names the participant that did not respond (S4)."""
    servers = with_stubborn()
    outcome = await servers.engine.save()
    assert isinstance(outcome, Aborted)
    assert outcome.reason is AbortReason.HOLD_LOST
    assert outcome.cause.detail == "stubborn did not extend the pause within 15 s"
    assert_all_run(servers)
    await assert_the_next_save_waits_for_the_renewal(servers)


@pytest.mark.parametrize("end", ["let_go", "close"])
async def test_the_first_half_of_a_split_restore_ends_despite_a_stuck_renewal(end: str) -> None:
    servers = with_stubborn()
    await servers.engine.restore(if_none="start", until="gym_restored")
    await asyncio.sleep(SHORT.renew_every_s + 1)
    assert "renew" in servers.stubborn.hooks()
    async with asyncio.timeout(SHORT.release_timeout_s):
        await getattr(servers.engine, end)()
    servers.stubborn.end.set()


# -- other hooks -------------------------------------------------------------------------------


class StubbornIn(MemoryParticipant):
    """A participant with one hook that ignores cancellation, and ends only when `end` is set."""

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


async def test_a_stuck_release_does_not_keep_other_participants_held() -> None:
    stubborn = StubbornIn("resume")
    caller = MemoryParticipant("caller", calls={"stubborn"})  # It is released after `stubborn`.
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


async def test_a_stuck_preflight_skips_the_save() -> None:
    stubborn = StubbornIn("preflight")
    engine = SnapshotEngine(SHORT, MemoryStore(), [stubborn])
    skipped = await engine.save()
    assert isinstance(skipped, Skipped)
    assert skipped.reason is SkipReason.PARTICIPANT
    assert await engine.save() == Skipped(SkipReason.PREVIOUS_CUT_RUNNING, "preflight")
    stubborn.end.set()
    await asyncio.sleep(1)
    assert isinstance(await engine.save(), Saved)


async def test_the_exception_of_a_call_whose_caller_was_cancelled_is_retrieved() -> None:
    """Otherwise asyncio prints a traceback that does not explain what went wrong."""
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
