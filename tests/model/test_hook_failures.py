"""Which exceptions from a hook count as ordinary failures, and which as bugs (S9)."""

from __future__ import annotations

import asyncio
import subprocess
import threading

import pytest

from quiesce.checks.memory import MemoryParticipant
from quiesce.fsm.ports.outcome import (
    Aborted,
    AbortReason,
    InvariantError,
    Refused,
    RestoreFailed,
    Saved,
    Skipped,
    SkipReason,
    Unavailable,
)
from quiesce.fsm.ports.participant import Attempt, Restore
from quiesce.fsm.running.engine import SnapshotEngine
from quiesce.storage.memory.store import MemoryStore
from tests.harness.engine import CONFIG


class OutOfMemoryError(RuntimeError):
    """An exception with the same name as those of torch and Ray."""


def too_deep() -> None:
    too_deep()


class Raising(MemoryParticipant):
    def __init__(self, hook: str, error: BaseException | None) -> None:
        super().__init__("gym")
        self.hook, self.error = hook, error

    def reached(self, hook: str) -> None:
        if hook == self.hook:
            if self.error is None:
                too_deep()
            else:
                raise self.error

    async def preflight(self, attempt: Attempt) -> None:
        self.reached("preflight")
        await super().preflight(attempt)

    async def prepare(self, attempt: Attempt) -> None:
        self.reached("prepare")
        await super().prepare(attempt)

    async def cut(self, attempt: Attempt) -> None:
        self.reached("cut")
        await super().cut(attempt)

    async def restore(self, restore: Restore) -> dict[str, int]:
        self.reached("restore")
        return dict(await super().restore(restore))


ANSWERS = [
    (MemoryError(), AbortReason.EXHAUSTED),
    (None, AbortReason.EXHAUSTED),  # None causes a real RecursionError.
    (OutOfMemoryError("CUDA out of memory"), AbortReason.EXHAUSTED),
    (asyncio.IncompleteReadError(b"", 4), AbortReason.IO_ERROR),
    (subprocess.CalledProcessError(1, ["tar"]), AbortReason.IO_ERROR),
    (subprocess.TimeoutExpired(["tar"], 1.0), AbortReason.IO_ERROR),
    (ExceptionGroup("of a task group", [Unavailable("a"), Refused("b")]), AbortReason.UNAVAILABLE),
    (ExceptionGroup("", [ExceptionGroup("", [MemoryError()])]), AbortReason.EXHAUSTED),
]


@pytest.mark.parametrize("hook", ["prepare", "cut"])
@pytest.mark.parametrize(("error", "reason"), ANSWERS, ids=lambda value: type(value).__name__)
async def test_an_operational_error_in_a_hook_aborts_with_the_matching_reason(
    error: BaseException | None, reason: AbortReason, hook: str
) -> None:
    gym, other = Raising(hook, error), MemoryParticipant("data_plane")
    engine = SnapshotEngine(CONFIG, MemoryStore(), [gym, other])
    outcome = await engine.save()
    assert isinstance(outcome, Aborted)
    assert (outcome.reason, outcome.cause.participant) == (reason, "gym")
    assert outcome.cause.detail
    assert not gym.is_held
    assert not other.is_held
    gym.hook = ""
    assert isinstance(await engine.save(), Saved)


async def test_running_out_of_memory_in_preflight_skips_the_save() -> None:
    engine = SnapshotEngine(CONFIG, MemoryStore(), [Raising("preflight", MemoryError())])
    outcome = await engine.save()
    assert isinstance(outcome, Skipped)
    assert outcome.reason is SkipReason.PARTICIPANT
    assert "memory or the stack ran out" in outcome.detail


async def test_a_restore_that_runs_out_of_memory_is_rolled_back() -> None:
    gym = Raising("", MemoryError())
    engine = SnapshotEngine(CONFIG, MemoryStore(), [gym])
    assert isinstance(await engine.save(), Saved)
    gym.hook = "restore"
    with pytest.raises(RestoreFailed, match="memory or the stack ran out"):
        await engine.restore()
    assert not gym.is_held


@pytest.mark.parametrize(
    "error",
    [
        KeyError("items"),
        RuntimeError("closed"),
        ExceptionGroup("", [Unavailable("a"), KeyError("items")]),
    ],
    ids=lambda value: type(value).__name__,
)
async def test_an_unexpected_exception_reaches_the_trainer_as_an_invariant_error(
    error: Exception,
) -> None:
    gym = Raising("prepare", error)
    engine = SnapshotEngine(CONFIG, MemoryStore(), [gym])
    with pytest.raises(InvariantError):
        await engine.save()
    assert not gym.is_held


def test_a_thread_that_cannot_be_started_is_an_io_error(monkeypatch: pytest.MonkeyPatch) -> None:
    class Threaded(MemoryParticipant):
        async def cut(self, attempt: Attempt) -> None:
            await attempt.in_thread(lambda: None)

    def refused(_: object) -> None:
        raise RuntimeError("can't start new thread")

    async def main() -> None:
        engine = SnapshotEngine(CONFIG, MemoryStore(), [Threaded("data_plane")])
        outcome = await engine.save()
        assert isinstance(outcome, Aborted)
        assert outcome.reason is AbortReason.IO_ERROR
        assert "can't start new thread" in outcome.cause.detail

    monkeypatch.setattr(threading.Thread, "start", refused)
    asyncio.run(main())
