"""`BlockingEngine`, for trainers without an event loop: the same methods, on real threads."""

from __future__ import annotations

import asyncio
import signal
import threading
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager, closing, contextmanager
from typing import Any

import pytest

from quiesce import (
    Anchor,
    Attempt,
    BlockingEngine,
    Config,
    InvariantError,
    MemoryStore,
    Participant,
    Saved,
    Skipped,
    SkipReason,
    TooManyFailures,
)
from quiesce.checks.memory import Fault, MemoryParticipant

PATIENCE_S = 30.0


class Books(Participant):
    """The trainer's own state, which the engine's thread reads. `reading` signals the start."""

    name = "books"

    def __init__(self) -> None:
        self.pages = 0
        self.read: list[int] = []
        self.reading, self.may_read = threading.Event(), threading.Event()
        self.may_read.set()
        self.threads: set[int] = set()

    async def cut(self, attempt: Attempt) -> None:
        self.threads.add(threading.get_ident())
        self.reading.set()
        await attempt.in_thread(lambda: self.may_read.wait(PATIENCE_S))
        self.read.append(self.pages)


@contextmanager
def engine(config: Config | None = None, **more: Any) -> Iterator[tuple[BlockingEngine, Any, Any]]:
    participant, store = MemoryParticipant("sandboxes"), MemoryStore()
    with closing(BlockingEngine(config or Config(), store, [participant], **more)) as made:
        yield made, participant, store


def ended(thread: threading.Thread) -> bool:
    thread.join(PATIENCE_S)
    return not thread.is_alive()


def quiesce_threads() -> list[threading.Thread]:
    return [thread for thread in threading.enumerate() if thread.name == "quiesce"]


def test_the_methods_give_the_same_outcomes_as_those_of_the_async_engine() -> None:
    with engine(anchor=lambda: Anchor(3, "w")) as (made, participant, store):
        assert made.restore(if_none="start").snapshot is None
        outcome = made.save()
        assert isinstance(outcome, Saved)
        with made.hold_off("evaluation"):
            assert made.save() == Skipped(SkipReason.HELD_OFF, "evaluation")
        with made.exclusive("trainer_save") as outcomes:
            assert made.save() == Skipped(SkipReason.ATTEMPT_IN_PROGRESS)
        assert isinstance(outcomes[0], Saved)
        assert made.restore().anchor == Anchor(3, "w")
        assert isinstance(made.save(then="stay_paused"), Saved)
        assert participant.is_held
        assert made.status()["now"] is not None
        assert made.let_go() == {}
        assert not participant.is_held
    assert len(store.disk.snapshots) == 2


def test_hooks_run_in_one_thread_that_is_not_the_trainers() -> None:
    books = Books()
    with closing(BlockingEngine(Config(), MemoryStore(), [books])) as made:
        made.save()
        made.save()
    assert len(books.threads) == 1
    assert threading.get_ident() not in books.threads


def test_hold_off_waits_for_the_end_of_a_cut() -> None:
    """The engine never reads state that the trainer has half changed inside `hold_off`."""
    books = Books()
    books.may_read.clear()
    with closing(BlockingEngine(Config(), MemoryStore(), [books])) as made:
        saving = threading.Thread(target=made.save)
        saving.start()
        assert books.reading.wait(PATIENCE_S)
        entering, entered = threading.Event(), threading.Event()

        def step() -> None:
            entering.set()
            with made.hold_off("step"):
                entered.set()
                books.pages += 1

        training = threading.Thread(target=step)
        training.start()
        assert entering.wait(PATIENCE_S)
        assert not entered.is_set()
        books.may_read.set()
        assert ended(saving)
        assert ended(training)
    assert (books.read, books.pages) == ([0], 1)


def test_a_bug_in_the_background_is_raised_in_the_trainers_thread() -> None:
    config = Config(snapshot_attempt_interval_s=0.01)
    with engine(config) as (made, participant, _):
        participant.fault("commit", Fault.bug())
        with pytest.raises(InvariantError, match="ZeroDivisionError"), made.running():
            wait_for_failure(made)
        made.check()
        assert isinstance(made.save(), Saved), "the engine lives on"


def wait_for_failure(made: BlockingEngine) -> None:
    """Call `check` repeatedly, as a trainer does between steps, until it raises."""
    tick = threading.Event()
    for _ in range(int(PATIENCE_S / 0.01)):
        made.check()
        tick.wait(0.01)
    raise AssertionError("check never raised")


@pytest.mark.parametrize("word", ["save", "hold_off", "exclusive"])
def test_each_method_raises_a_background_failure(word: str) -> None:
    config = Config(snapshot_attempt_interval_s=0.01, max_consecutive_failures=1)
    with engine(config) as (made, _, store):
        store.faults.fail("seal", OSError(28, "No space left on device"), sticky=True)
        with pytest.raises(TooManyFailures, match="No space left"), made.running():
            with pytest.raises(TooManyFailures):
                wait_for_failure(made)
            with pytest.raises(TooManyFailures):
                made.save() if word == "save" else getattr(made, word)("x").__enter__()


def test_a_body_that_raises_gets_no_snapshot_and_the_engine_stays_usable() -> None:
    with engine() as (made, _, store):
        with pytest.raises(OSError, match="disk"), made.exclusive("trainer_save"):
            raise OSError("the trainer's disk")
        assert store.disk.snapshots == {}
        with pytest.raises(KeyError), made.hold_off("step"):
            raise KeyError("step")
        assert isinstance(made.save(), Saved)


@pytest.mark.parametrize("what", ["restore", "close", "exclusive"])
def test_a_call_that_would_deadlock_inside_exclusive_is_refused(what: str) -> None:
    with engine() as (made, _, _):
        refused = pytest.raises(ValueError, match=f"{what} inside of exclusive")
        with refused, made.exclusive("trainer_save"):
            if what == "exclusive":
                made.exclusive("again").__enter__()
            else:
                getattr(made, what)()
        assert isinstance(made.save(), Saved)


def test_invalid_arguments_raise_in_the_trainers_thread_and_leak_no_thread() -> None:
    before = quiesce_threads()
    two = [MemoryParticipant("one"), MemoryParticipant("one")]
    with pytest.raises(ValueError, match="rename one of them"):
        BlockingEngine(Config(), MemoryStore(), two)
    assert quiesce_threads() == before


def test_closing_ends_the_thread_and_later_calls_are_refused() -> None:
    before = quiesce_threads()
    with engine() as (made, _, _):
        made.save()
    assert quiesce_threads() == before
    made.close()
    with pytest.raises(ValueError, match="closed"):
        made.save()


def test_a_restore_can_be_split_between_two_engines() -> None:
    with engine() as (made, participant, store):
        made.save()
        token = made.restore(until="gym_restored")
        assert participant.is_held
        with closing(BlockingEngine(Config(), MemoryStore(store.disk), [participant])) as second:
            assert second.restore(token).snapshot == token.snapshot
        made.let_go()
        assert not participant.is_held


def test_ctrl_c_during_a_save_releases_the_participants() -> None:
    """The interrupt hits the trainer's thread, and the save is cancelled in the engine's thread."""

    class Straggler(MemoryParticipant):
        async def drain(self, attempt: Attempt) -> None:
            signal.pthread_kill(threading.main_thread().ident or 0, signal.SIGINT)
            await asyncio.get_running_loop().create_future()

    participant, store = Straggler("sandboxes"), MemoryStore()
    made = BlockingEngine(Config(), store, [participant])
    with pytest.raises(KeyboardInterrupt), closing(made):
        made.save()
    assert not participant.is_held
    assert store.disk.snapshots == {}


def test_closing_cancels_a_save_in_progress() -> None:
    """An interrupt can arrive at a moment when the caller cannot cancel the call."""
    reached = threading.Event()

    class Straggler(MemoryParticipant):
        async def drain(self, attempt: Attempt) -> None:
            reached.set()
            await asyncio.get_running_loop().create_future()

    participant = Straggler("sandboxes")
    made = BlockingEngine(Config(), MemoryStore(), [participant])
    raised: list[BaseException] = []

    def save() -> None:
        try:
            made.save()
        except BaseException as error:  # noqa: BLE001  looked at below
            raised.append(error)

    saving = threading.Thread(target=save)
    saving.start()
    assert reached.wait(PATIENCE_S)
    made.close()
    assert ended(saving)
    assert [type(error).__name__ for error in raised] == ["CancelledError"]
    assert not participant.is_held


def test_call_and_entered_run_async_code_in_the_engines_thread() -> None:
    """These are for a controller's coroutines, and for a server that stays up between calls."""
    threads = []

    async def here() -> int:
        threads.append(threading.get_ident())
        return 7

    @asynccontextmanager
    async def stays() -> AsyncIterator[str]:
        threads.append(threading.get_ident())
        yield "entered"
        threads.append(threading.get_ident())

    with engine() as (made, _, _):
        with made.entered(stays()) as value:
            assert (value, made.call(here())) == ("entered", 7)
        assert len(threads) == 3
    assert set(threads) == {threads[0]} != {threading.get_ident()}


def test_an_error_in_a_coroutine_passed_to_call_is_raised_in_the_trainer() -> None:
    async def fails() -> None:
        raise KeyError("p7")

    with engine() as (made, _, _), pytest.raises(KeyError, match="p7"):
        made.call(fails())
