"""Preemption notices and the final save that they trigger."""

from __future__ import annotations

import asyncio
import signal
import threading
from collections.abc import Callable
from typing import Any

import pytest

from quiesce import (
    Aborted,
    BlockingEngine,
    Config,
    Fault,
    InvariantError,
    MemoryParticipant,
    MemoryStore,
    Saved,
    Signal,
    ray_drain,
)
from quiesce.checks.virtual_time import run
from tests.unit.quiesce.engine.support import new, notice_at, now_s


@pytest.mark.parametrize("kind", ["function", "coroutine", "signal"])
def test_a_notice_ends_the_block_with_participants_saved_and_paused(kind: str) -> None:
    async def asked() -> Any:
        return notice_at(100, 30)()

    async def main() -> None:
        engine, participant = new()
        notices = {"function": [notice_at(100, 30)], "coroutine": [asked], "signal": []}[kind]
        async with engine.running(), engine.until_preempted(*notices) as preemption:
            await asyncio.sleep(99)
            assert not preemption.noticed
            participant.work("last turn")
            if kind == "signal":
                signal.raise_signal(signal.SIGTERM)
            await asyncio.Event().wait()
        assert preemption.noticed
        assert isinstance(preemption.outcome, Saved)
        assert preemption.outcome.facts["memory"] == {"items": 1}
        assert participant.is_held

    run(main())


def test_a_signal_starts_the_save_without_waiting_for_a_poll() -> None:
    async def main() -> None:
        engine, _ = new()
        async with engine.until_preempted() as preemption:
            await asyncio.sleep(0.31)
            signalled_s = now_s()
            signal.raise_signal(signal.SIGTERM)
            await asyncio.Event().wait()
        assert isinstance(preemption.outcome, Saved)
        assert now_s() - signalled_s < 0.01

    run(main())


def test_without_a_notice_nothing_is_saved_and_the_old_handler_is_back() -> None:
    async def main() -> None:
        engine, participant = new()
        before, tasks = signal.getsignal(signal.SIGUSR1), asyncio.all_tasks()
        async with engine.until_preempted(Signal(signal.SIGUSR1), lambda: None) as preemption:
            await asyncio.sleep(10)
        assert (preemption.noticed, preemption.outcome, participant.log) == (False, None, [])
        assert (signal.getsignal(signal.SIGUSR1), asyncio.all_tasks()) == (before, tasks)

    run(main())


@pytest.mark.parametrize("error", [ConnectionError, TimeoutError])
def test_a_block_that_fails_after_the_signal_still_gets_its_save(error: type[Exception]) -> None:
    async def main() -> None:
        engine, _ = new()
        with pytest.raises(error):
            async with engine.until_preempted() as preemption:
                signal.raise_signal(signal.SIGTERM)
                raise error
        assert isinstance(preemption.outcome, Saved)

    run(main())


def test_a_shorter_notice_overrides_a_longer_one() -> None:
    async def main() -> None:
        engine, participant = new()
        participant.fault("drain", Fault.hang())
        async with engine.until_preempted(notice_at(0, 600), notice_at(10, 30)) as preemption:
            await asyncio.Event().wait()
        assert isinstance(preemption.outcome, Saved)
        assert now_s() < 10 + 30

    run(main())


@pytest.mark.parametrize(
    ("fault", "left_s", "kind"), [(Fault.hang(), 30, Aborted), (None, -5, Saved)]
)
def test_the_block_ends_whether_or_not_the_final_save_succeeds(
    fault: Fault | None, left_s: int, kind: type
) -> None:
    async def main() -> None:
        engine, participant = new()
        participant.fault("commit", fault)
        async with engine.until_preempted(lambda: left_s) as preemption:
            await asyncio.Event().wait()
        assert isinstance(preemption.outcome, kind)

    run(main())


def test_a_bug_in_the_last_save_is_raised() -> None:
    async def main() -> None:
        engine, participant = new()
        participant.fault("commit", Fault.bug())
        async with engine.until_preempted(lambda: 30):
            await asyncio.Event().wait()

    with pytest.raises(InvariantError):
        run(main())


def test_a_notice_that_raises_logs_one_warning_and_is_polled_again(
    caplog: pytest.LogCaptureFixture,
) -> None:
    def cloud() -> float:
        if now_s() < 10:
            raise ConnectionError
        return 30

    async def main() -> None:
        async with new()[0].until_preempted(cloud) as preemption:
            await asyncio.Event().wait()
        assert isinstance(preemption.outcome, Saved)

    run(main())
    assert caplog.text.count("Could not poll cloud") == 1


def test_a_blocking_trainer_is_saved_while_it_computes() -> None:
    participant, saved = MemoryParticipant(), threading.Event()
    engine = BlockingEngine(Config(), MemoryStore(), [participant])
    engine.listen(lambda _: saved.set())
    with engine.until_preempted(Signal(signal.SIGUSR1, grace_s=600)) as preemption:
        signal.raise_signal(signal.SIGUSR1)
        assert preemption.noticed
        saved.wait()
    assert isinstance(preemption.outcome, Saved)
    assert participant.is_held
    engine.let_go()
    assert isinstance(engine.save_before(600), Saved)
    assert engine.estimate() is not None
    engine.close()


@pytest.mark.parametrize(
    ("notices", "said"),
    [
        (lambda: [signal.SIGTERM], "Pass Signal"),
        (lambda: [Signal], "not a preemption notice"),
        (lambda: [Signal(signal.SIGKILL)], "can be caught"),
        (lambda: [Signal(grace_s=0)], "grace_s must be between"),
        (lambda: [Signal(), Signal(grace_s=5)], "only once"),
        (lambda: [ray_drain("abc")], r"write \['abc'\]"),
        (lambda: [lambda: False], "must return the seconds left or None, not False"),
        (lambda: [lambda: float("nan")], "seconds must be .* not nan"),
    ],
)
def test_an_invalid_notice_is_rejected(notices: Callable[[], list[Any]], said: str) -> None:
    async def main() -> None:
        async with new()[0].until_preempted(*notices()):
            await asyncio.Event().wait()

    with pytest.raises(ValueError, match=said):
        run(main())


def test_a_signal_outside_of_the_main_thread_is_refused() -> None:
    async def main() -> None:
        async with new()[0].until_preempted():
            pass

    with pytest.raises(ValueError, match="only the main thread can catch SIGTERM"):
        asyncio.run(asyncio.to_thread(run, main()))
