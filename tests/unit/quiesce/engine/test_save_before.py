"""A save with a deadline, among other saves, pauses and the trainer's blocks (S14 to S16)."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from contextlib import AbstractAsyncContextManager
from typing import Any

import pytest

from quiesce import (
    Aborted,
    AbortReason,
    Attempt,
    Config,
    Engine,
    Fault,
    InvariantError,
    MemoryParticipant,
    MemoryStore,
    PauseFailed,
    Saved,
    SaveOutcome,
    Skipped,
    SkipReason,
    Unavailable,
)
from quiesce.checks.memory import _Call
from quiesce.checks.virtual_time import run
from quiesce.fsm.running.timing import now_s

NOTICE_S = 30.0


class Servers(MemoryParticipant):
    """A participant with every save hook. With `straggles`, its drain uses up all of its time."""

    silent: Sequence[str] | Exception = ()
    straggles = False

    async def leave_out_silent(self, timeout_s: float) -> Sequence[str]:
        async with _Call(self, "leave_out_silent"):
            if self.silent:
                await asyncio.sleep(timeout_s)
            if isinstance(self.silent, Exception):
                raise self.silent
            return self.silent

    async def preflight(self, attempt: Attempt) -> None:
        async with _Call(self, "preflight"):
            pass

    async def precopy(self, attempt: Attempt) -> None:
        async with _Call(self, "precopy"):
            pass

    async def drain(self, attempt: Attempt) -> None:
        if self.straggles:
            await asyncio.sleep(attempt.remaining_s() if attempt.straggler == "start_over" else 1e6)
        await super().drain(attempt)


def new(**config: Any) -> tuple[Engine, Servers]:
    servers = Servers("servers")
    return Engine(Config(**config), MemoryStore(), [servers]), servers


async def in_time(engine: Engine, then: Any = "resume") -> SaveOutcome:
    begun_s = now_s()
    outcome = await engine.save_before(NOTICE_S, then)
    assert now_s() - begun_s <= NOTICE_S
    return outcome


async def under_way(work: Any) -> asyncio.Task[Any]:
    task = asyncio.ensure_future(work)
    await asyncio.sleep(1)
    assert not task.done()
    return task


async def inside(block: AbstractAsyncContextManager[Any], for_s: float) -> None:
    async with block:
        await asyncio.sleep(for_s)


# -- its own time (S14) ----------------------------------------------------------------------------


@pytest.mark.parametrize(
    "hook", ["leave_out_silent", "preflight", "prepare", "drain", "commit", "renew", "resume"]
)
def test_save_before_meets_its_deadline_whichever_hook_hangs(hook: str) -> None:
    async def main() -> None:
        engine, servers = new()
        servers.fault(hook, *[Fault.hang()] * 5)
        outcome = await in_time(engine)
        if hook == "resume":
            assert isinstance(outcome, Saved)
            assert outcome.unreleased == {"servers": {"servers"}}
        else:
            assert not isinstance(outcome, Saved)
            assert not servers.is_held

    run(main())


@pytest.mark.parametrize(("measured", "write_s"), [(False, 10), (True, 20)])
def test_waiting_for_stragglers_leaves_enough_time_to_write(measured: bool, write_s: float) -> None:
    async def main() -> None:
        engine, servers = new(straggler="abort")
        servers.fault("commit", *[Fault.late(write_s)] * 2)
        if measured:
            await engine.save()
        servers.straggles = True
        servers.fault("precopy", Fault.hang())
        assert isinstance(await in_time(engine), Saved)

    run(main())


def test_a_drain_that_overruns_its_share_still_gets_its_snapshot() -> None:
    async def main() -> None:
        engine, servers = new()
        servers.fault("drain", Fault.late(0.9 * NOTICE_S))
        assert isinstance(await in_time(engine), Saved)

    run(main())


def test_a_slow_release_takes_no_time_from_the_seal() -> None:
    async def main() -> None:
        engine, servers = new(release_at="cut")
        servers.fault("resume", *[Fault.hang()] * 5)
        saved = await in_time(engine)
        assert isinstance(saved, Saved)
        assert list(saved.phases)[-1] == "resume"

    run(main())


def test_stay_paused_lasts_beyond_the_deadline_until_let_go() -> None:
    async def main() -> None:
        engine, servers = new()
        assert isinstance(await in_time(engine, "stay_paused"), Saved)
        await asyncio.sleep(10 * NOTICE_S)
        again = await in_time(engine)
        assert isinstance(again, Skipped)
        assert (again.reason, servers.is_held) == (SkipReason.STAYING_PAUSED, True)
        servers.fault("resume", Fault.late(1))
        assert (await engine.let_go(), servers.is_held) == ({}, False)

    run(main())


@pytest.mark.parametrize("seconds", [0, -1, float("inf"), None, True, "soon"])
def test_an_invalid_number_of_seconds_is_rejected(seconds: Any) -> None:
    with pytest.raises(ValueError, match="seconds must be"):
        run(new()[0].save_before(seconds))


# -- who is in its way (S15) -----------------------------------------------------------------------


@pytest.mark.parametrize("hook", ["preflight", "precopy", "prepare", "drain", "commit", "resume"])
@pytest.mark.parametrize("seed", range(3))
def test_save_before_interrupts_a_stuck_save(hook: str, seed: int) -> None:
    async def main() -> None:
        engine, servers = new()
        servers.fault(hook, Fault.hang())
        stuck = await under_way(engine.save())
        assert isinstance(await in_time(engine), Saved)
        assert isinstance(
            stuck.result(), {"preflight": Skipped, "resume": Saved}.get(hook, Aborted)
        )
        assert not servers.is_held

    run(main(), seed=seed)


def test_an_interrupted_release_still_reaches_all_participants() -> None:
    async def main() -> None:
        servers, caller = Servers("servers"), MemoryParticipant("caller", calls={"servers"})
        engine = Engine(Config(), MemoryStore(), [servers, caller])
        servers.fault("resume", Fault.hang(), Fault.hang(), Fault.late(10))
        stuck = await under_way(engine.save())
        assert isinstance(await in_time(engine), Saved), "it repeats the release"
        assert stuck.result().unreleased == {"servers": {"servers"}}
        assert not caller.is_held
        assert isinstance(await engine.save(), Saved), "the next save is patient again"

    run(main())


def test_save_before_interrupts_a_pause_that_cannot_end() -> None:
    async def main() -> None:
        engine, servers = new(lease_s=600)
        servers.fault("renew", Fault.hang())
        pause = await under_way(inside(engine.paused("weights"), 0))
        assert isinstance(await in_time(engine), Saved)
        await pause

    run(main())


@pytest.mark.parametrize("chore", ["prune", "after_publish"])
def test_a_hang_after_publishing_blocks_neither_save(
    chore: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def hang(*_: Any) -> None:
        await asyncio.sleep(1e6)

    async def main() -> None:
        engine, servers = new()
        owner = engine.store if chore == "prune" else servers
        monkeypatch.setattr(owner, chore, hang)
        first = await under_way(engine.save())
        assert isinstance(await in_time(engine), Saved)
        assert isinstance(first.result(), Saved)

    run(main())


def test_a_save_that_is_writing_may_finish() -> None:
    async def main() -> None:
        engine, servers = new()
        servers.fault("commit", Fault.late(10))
        writing = await under_way(engine.save())
        assert isinstance(await in_time(engine), Saved)
        assert isinstance(writing.result(), Saved)

    run(main())


def test_a_later_deadline_waits_for_an_earlier_one() -> None:
    async def main() -> None:
        engine, servers = new()
        servers.fault("drain", Fault.late(10))
        heard: list[Any] = []
        engine.listen(heard.append)
        first = await under_way(in_time(engine))
        second = await in_time(engine)
        assert heard == [first.result(), second]

    run(main())


def test_save_before_interrupts_a_pause_that_is_still_draining() -> None:
    async def main() -> None:
        engine, servers = new()
        servers.fault("drain", Fault.hang())
        pause = await under_way(inside(engine.paused("weights"), 1))
        assert isinstance(await in_time(engine), Saved)
        with pytest.raises(PauseFailed, match=r"save_before\(\) needed the time"):
            await pause

    run(main())


@pytest.mark.parametrize(
    ("block", "reason"),
    [("paused", SkipReason.PAUSED), ("exclusive", SkipReason.ATTEMPT_IN_PROGRESS)],
)
def test_a_block_of_the_trainer_is_waited_for_and_never_interrupted(
    block: str, reason: SkipReason, caplog: pytest.LogCaptureFixture
) -> None:
    async def main() -> None:
        engine, servers = new()
        trainer = await under_way(inside(getattr(engine, block)("weights"), 1.5 * NOTICE_S))
        first = await in_time(engine)
        assert isinstance(first, Skipped)
        assert (first.reason, servers.is_held) == (reason, block == "paused")
        assert isinstance(await in_time(engine), Saved)
        await trainer
        async with getattr(engine, block)("weights"):
            with pytest.raises(ValueError, match=f"save_before inside of {block}"):
                await engine.save_before(NOTICE_S)

    run(main())
    assert f"within the deadline of 30 s: {reason.value}" in caplog.text


def test_a_restore_is_not_interrupted() -> None:
    async def main() -> None:
        engine, servers = new()
        await engine.save()
        servers.fault("resume", Fault.late(10))
        restore = await under_way(engine.restore())
        assert isinstance(await in_time(engine), Saved)
        assert restore.result().snapshot

    run(main())


@pytest.mark.parametrize(
    ("begins_s", "lasts_s", "heard"),
    [
        (0, 10, [Saved]),
        (0, 100, [Skipped]),
        (2, 10, [Aborted, Saved]),
    ],
)
def test_save_before_retries_after_an_optimizer_step(
    begins_s: float, lasts_s: float, heard: list[type]
) -> None:
    async def main() -> None:
        engine, servers = new()
        outcomes: list[Any] = []
        engine.listen(outcomes.append)
        servers.fault("drain", Fault.late(5))
        saving = asyncio.ensure_future(in_time(engine))
        await asyncio.sleep(begins_s)
        with engine.hold_off("optimizer_commit"):
            await asyncio.sleep(lasts_s)
        assert await saving is outcomes[-1]
        assert list(map(type, outcomes)) == heard

    run(main())


def test_a_cancelled_save_before_does_not_affect_later_saves() -> None:
    async def main() -> None:
        engine, servers = new()
        servers.fault("drain", Fault.hang(), Fault.late(2 * NOTICE_S))
        saving = await under_way(in_time(engine, "stay_paused"))
        saving.cancel()
        await asyncio.wait({saving})
        assert (saving.cancelled(), servers.is_held) == (True, False)
        assert isinstance(await engine.save(), Saved)

    run(main())


# -- silent servers (S16) --------------------------------------------------------------------------


def test_silent_servers_are_left_out_and_named(caplog: pytest.LogCaptureFixture) -> None:
    async def main() -> None:
        engine, servers = new()
        servers.silent = ["tools/1", "agent/2"]
        servers.fault("prepare", Fault.hang())
        servers.fault("resume", Fault.hang())
        stuck = await under_way(engine.save())
        saved = await in_time(engine)
        assert isinstance(saved, Saved)
        assert saved.silent == ("agent/2", "tools/1")
        assert stuck.result().reason is AbortReason.CANCELLED
        at_s = dict(servers.log)
        released_s = next(when_s for hook, when_s in servers.log if hook == "resume")
        assert at_s["prepare"] - released_s >= 2 * NOTICE_S / 10, "the release, then time to move"

    run(main())
    assert "which are silent: tools/1, agent/2" in caplog.text


def test_a_silent_server_that_cannot_be_left_out_skips_the_save_early() -> None:
    async def main() -> None:
        engine, servers = new()
        servers.silent = Unavailable("server 'tools' did not answer")
        outcome = await engine.save_before(NOTICE_S)
        assert isinstance(outcome, Skipped)
        assert "server 'tools'" in outcome.detail
        assert now_s() <= NOTICE_S / 10
        assert servers.hooks() == ["leave_out_silent"]

    run(main())


def test_a_bug_in_leave_out_silent_is_raised() -> None:
    engine, servers = new()
    servers.fault("leave_out_silent", Fault.bug())
    with pytest.raises(InvariantError, match="leave_out_silent"):
        run(engine.save_before(NOTICE_S))
