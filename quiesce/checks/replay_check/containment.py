"""Keeps a replayed loop from causing side effects, from sleeping and from running forever."""

from __future__ import annotations

import asyncio
import contextlib
import signal
import threading
import time
from collections.abc import Callable, Iterator
from types import FrameType
from typing import Any

from quiesce.checks.replay_check.saved_names import SavedNames
from quiesce.checks.replay_check.user_frames import running_at
from quiesce.replay.context import CURRENT
from quiesce.replay.patches import clocks, http_clients
from quiesce.replay.patches.replacing import replace
from quiesce.replay.scheduler import Scheduler
from quiesce.replay.thread_jobs import ThreadJob, ThreadJobs
from quiesce.storage.journal.unrecorded import UnrecordedKind

MAX_SLEEP_S = 0.001  # replaces longer sleeps; not zero, so that a polling thread lets others run
INTERRUPT = signal.SIGURG  # SIGALRM is taken by test runners
INTERRUPT_EVERY_S = 0.1
UNWINDING_PAUSES_S = (*[0.0] * 10, *[MAX_SLEEP_S] * 100)
_STILL_RUNNING: list[Callable[[], bool]] = []


class Stopped(asyncio.CancelledError):
    """Unwinds an agent loop once its replay check is decided. `except Exception` misses it."""


class DryScheduler(Scheduler):
    """A scheduler that stops the run when it does something that a journal cannot repeat.

    Attributes:
        on_unrepeatable: Called with a description of what the run did.
        on_overdue: Called with the line at which the run blocks the event loop past its limit.
    """

    on_unrepeatable: Callable[[str], None]
    on_overdue: Callable[[str], None]
    overdue, superseded = False, True

    def note_unrecorded(self, kind: UnrecordedKind, what: str) -> None:
        """Let the loop write files and run blocking commands, as it does in a restore."""

    def note_own_io(self, what: str, kind: str = "") -> None:  # noqa: ARG002
        """Report an action that cannot be replayed, and stop the loop before it takes effect."""
        self.on_unrepeatable(what)
        if CURRENT.get() is self:
            raise Stopped


class DryJobs(ThreadJobs):
    """Tracks the work that a replayed loop runs in threads, named as in the saved run.

    `in_threads` has the work that threads are executing. It is needed because a job counts as done
    as soon as nothing waits for it.
    """

    def __init__(self, run: Scheduler, names: SavedNames) -> None:
        super().__init__(run)
        self._saved_names, self.in_threads = names, set[Callable[..., Any]]()

    def start(
        self, submit: Callable[[Any], Any], work: Callable[[], Any], *, is_inline: bool
    ) -> Any:
        """Submit work to a thread, listing it in `in_threads` while it executes."""
        return super().start(lambda job: submit(self._tracked(job)), work, is_inline=is_inline)

    def adopt(self, work: Callable[..., Any]) -> Callable[..., Any]:
        """Wrap a thread's target function, so that it is listed in `in_threads` while it runs."""
        return self._tracked(super().adopt(work))

    def _tracked(self, work: Callable[..., Any]) -> Callable[..., Any]:
        """Wrap `work` so that it is listed in `in_threads` while it executes."""

        def tracked(*args: Any, **kwargs: Any) -> Any:
            """Call `work`, staying listed in `in_threads` until it ends."""
            self.in_threads.add(tracked)
            try:
                return work(*args, **kwargs)
            finally:
                self.in_threads.discard(tracked)

        return tracked

    def _new(self, function: str, parent: ThreadJob | None = None) -> ThreadJob:
        """Create a job under the name that the saved journal uses for this function."""
        return super()._new(self._saved_names.of(function), parent)


def install() -> None:
    """Patch HTTP clients, clocks and `time.sleep` for an offline replay. Safe to repeat."""
    http_clients.install()
    clocks.install()
    replace((time, "sleep", _shortened_sleep))


def _shortened_sleep(real: Any) -> Any:
    """Wrap `time.sleep` so that a replayed run barely sleeps, or unwinds if it was cancelled."""

    def sleep(seconds: float) -> Any:
        """Sleep for at most `MAX_SLEEP_S` in a replayed run, and for the full time elsewhere."""
        scheduler = CURRENT.get()
        if not isinstance(scheduler, DryScheduler):
            return real(seconds)
        if scheduler.cancelled:
            raise Stopped
        return real(min(seconds, MAX_SLEEP_S))

    return sleep


async def wait_until_unwound(is_running: Callable[[], bool]) -> None:
    """Wait briefly for a stopped loop and its threads to end, and remember those that do not."""
    for pause_s in UNWINDING_PAUSES_S:
        if not is_running():
            return
        await asyncio.sleep(pause_s)
    _STILL_RUNNING[:] = [other for other in (*_STILL_RUNNING, is_running) if other()]


def is_any_still_running() -> bool:
    """Return whether a stopped loop or thread is still running, which would block Python's exit."""
    return any(is_running() for is_running in _STILL_RUNNING)


@contextlib.contextmanager
def interrupted_after(scheduler: DryScheduler, limit_s: float) -> Iterator[None]:
    """Interrupt the run with a signal after `limit_s`, in case its code never awaits.

    No event loop timer can stop such code. This does nothing outside the main thread, because
    Python handles signals only there.
    """
    if threading.current_thread() is not threading.main_thread():
        yield
        return
    signal.signal(INTERRUPT, _interrupt)
    ended, main = threading.Event(), threading.get_ident()

    def watch() -> None:
        """After the time limit, signal the main thread repeatedly until the block ends."""
        wait_s = limit_s
        while not ended.wait(wait_s + INTERRUPT_EVERY_S):
            scheduler.overdue, wait_s = True, 0.0
            signal.pthread_kill(main, INTERRUPT)

    threading.Thread(target=watch, name="quiesce-replay-limit", daemon=True).start()
    try:
        yield
    finally:
        ended.set()


def _interrupt(_: int, frame: FrameType | None) -> None:
    """Handle the signal by raising `Stopped` in a replayed run that is past its time limit."""
    scheduler = CURRENT.get()
    if isinstance(scheduler, DryScheduler) and scheduler.overdue:
        scheduler.on_overdue(running_at(frame))
        raise Stopped
