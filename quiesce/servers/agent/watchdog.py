"""Publishes what a worker executes, and ends runs that outlast their time limits."""

from __future__ import annotations

import asyncio
import contextlib
import ctypes
import math
import os
import signal
import threading
from collections.abc import Coroutine, Iterator
from contextvars import Context
from time import monotonic  # the real one: patches leave this package alone
from typing import Any, NoReturn

import msgspec

from quiesce.participants.gym.protocol.ends import RunError
from quiesce.replay import executing
from quiesce.replay.context import CURRENT, SCOPE
from quiesce.replay.patches import callbacks
from quiesce.replay.patches.replacing import replace
from quiesce.replay.run_clock import due_time_s
from quiesce.replay.scope import Scope
from quiesce.replay.thread_jobs import ThreadCancelled
from quiesce.servers.agent import activity
from quiesce.servers.agent.activity import (
    LOOP_SLOT,
    ActivityRecord,
    HistoryId,
    RunProgress,
)
from quiesce.servers.agent.runs import LoopRun

HEARTBEAT_S = 0.5
MIN_STALL_S = 0.25
CLEANUP_S = 5.0  # the least time for an agent to react to its cancellation
CANCELS = 20
CANCEL_EVERY_S = 0.1
SPINNING_TICKS = 20  # of CPU time, during those cancellations
FAULTS = (signal.SIGSEGV, signal.SIGABRT, signal.SIGBUS, signal.SIGILL, signal.SIGFPE)


def history_of(run: LoopRun) -> HistoryId:
    return HistoryId(run.rollout_id, run.run.incarnation, run.lineage)


class RunWatch:
    """Publishes when one run's code executes, and how much time the run has left.

    Attributes:
        limit: The time limit, while the agent is inside it.
        was_interrupted: Whether it was cancelled again, because it did not end in time.
        threads: The slot and the system's id of each other thread that executes its code.
    """

    def __init__(
        self,
        watchdog: Watchdog,
        history: HistoryId,
        run: LoopRun | None = None,
        limit_s: float | None = None,
    ) -> None:
        self._watchdog = watchdog
        self.run = run
        self.limit: asyncio.Timeout | None = None
        self.is_overdue = False
        self.was_interrupted = False
        self.threads: dict[int, tuple[int, int]] = {}
        self._progress = RunProgress(history, 0, (), monotonic(), limit_s, is_over=False)
        self._encoded = self._progress.encoded()
        self._version = -1
        self._entered_s = 0.0

    def begin_limit(self, limit: asyncio.Timeout, limit_s: float) -> None:
        self.limit = limit
        self._update(limit_s=float(limit_s))
        self.enter()

    def end_limit(self) -> None:
        # The longer grace after a restart spares the worker, and must not give the run more time.
        if self._watchdog.record.fields[activity.OUT_OF_TIME] == self._progress.key:
            Context().run(self.cancel)
        self.is_overdue = self.limit is not None and self.limit.expired()
        self.limit = None

    def end(self) -> None:
        """Let go of the run. Tasks and threads that it has left behind still refer to this."""
        self.run = None
        self._update(is_over=True)

    @property
    def cleanup_s(self) -> float:
        """The time after its cancellation in which the agent may clean up, or grade its work."""
        return max(CLEANUP_S, (self._progress.limit_s or 0.0) / 2)

    def left_s(self) -> float:
        """Return for how long the run's code may keep the worker from doing anything else."""
        run = self.run
        limit = self.limit
        if self.is_overdue or (limit is not None and limit.expired()):
            return self.cleanup_s
        if run is None or limit is None or (end_s := due_time_s(limit)) is None:
            return self._progress.limit_s or math.inf
        # A restart would cost the other runs more than a short wait does.
        return max(CLEANUP_S, end_s - run.clock.confirmed_s())

    def has_expired(self) -> bool:
        """Return whether the time is up, even if the run is too busy to receive its timer."""
        if self.limit is None or self.run is None:
            return False
        end_s = due_time_s(self.limit)
        clock = self.run.clock
        is_due = end_s is not None and clock.peek_s() >= end_s and clock.is_confirmed(end_s)
        return is_due or self.limit.expired()

    def cancel(self) -> None:
        """Cancel the agent as its time limit does, so that it ends with a `TimeoutError`."""
        limit: Any = self.limit
        CURRENT.set(self.run and self.run.scheduler)
        if limit.expired():
            self.was_interrupted = True
            limit._task.uncancel()  # The limit takes a second request for somebody else's.
            limit._task.cancel()
        else:
            limit.reschedule(None)
            limit._on_timeout()

    def give_up(self, error: RunError) -> NoReturn:
        """Exit, and have the next worker end the run with this error."""
        self._update(error=error)
        self._watchdog._give_up(self)

    def enter(self) -> None:
        watchdog = self._watchdog
        if watchdog.is_forked:
            return
        thread = threading.get_ident()
        now_s = monotonic()
        if thread == watchdog.loop_thread:
            self._follow_journal()
            self._entered_s = now_s
            watchdog.record.write(LOOP_SLOT, self._encoded, self.left_s(), now_s, watchdog.pid)
        elif (slot := watchdog.take_slot()) is not None:
            native = threading.get_native_id()
            self.threads[thread] = (slot, native)
            watchdog.record.write(slot, self._encoded, self.left_s(), now_s, native)

    def leave(self) -> None:
        watchdog = self._watchdog
        if watchdog.is_forked:
            return
        thread = threading.get_ident()
        if thread == watchdog.loop_thread:
            watchdog.record.clear(LOOP_SLOT)
            if (stall_s := monotonic() - self._entered_s) >= MIN_STALL_S:
                watchdog.excuse_others(self, stall_s)
            return
        with watchdog.slots_lock:
            if thread in self.threads:
                watchdog.free_slot(self.threads.pop(thread)[0])

    def update_threads(self) -> None:
        """Publish the time that the threads have left, or that their run is over."""
        record = self._watchdog.record
        with self._watchdog.slots_lock:
            for slot, native in list(self.threads.values()):
                if self.run is None:
                    record.write(slot, self._encoded, self.left_s(), monotonic(), native)
                else:
                    record.set_time_left(slot, self.left_s())

    def _follow_journal(self) -> None:
        if self.run is not None and (journal := self.run.journal).version != self._version:
            self._version = journal.version
            if (turns := len(journal.committed())) != self._progress.turns:
                self._update(turns=turns, rows=journal.rows())

    def _update(self, **changes: Any) -> None:
        self._progress = msgspec.structs.replace(self._progress, **changes)
        self._encoded = self._progress.encoded()


class Watchdog:
    """Watches the runs of a worker from inside. Create it on the event loop's thread."""

    def __init__(self, record: ActivityRecord) -> None:
        self.record = record
        self.pid = os.getpid()
        self.loop_thread = threading.get_ident()
        record.idents[LOOP_SLOT] = self.loop_thread
        self.is_forked = False
        self.watches: dict[LoopRun, RunWatch] = {}
        self.slots_lock = threading.RLock()
        self._free_slots = list(range(activity.SLOTS - 1, LOOP_SLOT, -1))
        self._tasks = set[asyncio.Task[None]]()
        os.register_at_fork(after_in_child=lambda: setattr(self, "is_forked", True))
        callbacks.install()
        replace(
            (os, "kill", self._noting_own_kill),
            (os, "killpg", self._noting_own_kill),
            (signal, "raise_signal", self._noting_own_kill),
            mark="of_the_watchdog",
        )

    def _noting_own_kill(self, real: Any) -> Any:
        group = (self.pid, -self.pid, 0)
        fatal = [(signal.SIGKILL,), *((target, signal.SIGKILL) for target in group)]
        faults = [(self.pid, number) for number in FAULTS]

        hangups = [(signal.SIGHUP,), (self.pid, signal.SIGHUP)]

        def send(*arguments: int) -> None:
            if arguments in hangups and SCOPE.get() is not None and not self.is_forked:
                # The worker would take it for its supervisor's order, and exit without a culprit.
                arguments = (*arguments[:-1], signal.SIGKILL)
            if arguments in fatal and not self.is_forked:
                self.record.fields[activity.HAS_KILLED_ITSELF] = True
            if arguments in faults and not self.is_forked:
                # Another thread could receive it after the sender has left the agent's code.
                signal.pthread_kill(threading.get_ident(), arguments[1])
            else:
                real(*arguments)

        return send

    def take_slot(self) -> int | None:
        with self.slots_lock:
            if not self._free_slots:
                return None
            slot = self._free_slots.pop()
            self.record.idents[slot] = threading.get_ident()
            fields = self.record.fields
            fields[activity.LAST_SLOT] = max(fields[activity.LAST_SLOT], slot)
            return slot

    def free_slot(self, slot: int) -> None:
        self.record.clear(slot)
        self._free_slots.append(slot)

    def start(self) -> None:
        """Begin the heartbeats and the checks of time limits. Safe to repeat."""
        if not self._tasks:
            self._detach(self._keep_checking())

    @contextlib.contextmanager
    def watching(self, run: LoopRun, scope: Scope) -> Iterator[None]:
        """Watch the agent that the block calls, and whatever that leaves behind."""
        self.start()
        watch = RunWatch(self, history_of(run), run)
        self.watches[run] = watch
        scope.watch = watch
        executing.switch_to(watch)  # The end of the current callback undoes this.
        try:
            yield
            if not watch.is_overdue:
                self.record.fields[activity.HAS_FINISHED_RUN] = True
        finally:
            del self.watches[run]
            watch.end()
            watch.update_threads()
            if watch.is_overdue and watch.threads:
                self._detach(self._end_threads(watch))

    def excuse_others(self, blocker: RunWatch, stall_s: float) -> None:
        """Take the time for which one run has blocked the event loop off the others' clocks."""
        for run, watch in self.watches.items():
            if watch is not blocker and watch.limit is not None:
                run.clock.take_back(stall_s)

    def _detach(self, work: Coroutine[Any, Any, None]) -> None:
        task = asyncio.create_task(work, context=Context())
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard, context=Context())

    async def _keep_checking(self) -> None:
        ending = set[RunWatch]()
        while True:
            self.record.fields[activity.HEARTBEATS] += 1
            limited = [watch for watch in self.watches.values() if watch.limit is not None]
            for watch in limited:
                if watch.threads:
                    watch.update_threads()
            expired = set(filter(RunWatch.has_expired, limited))
            for watch in expired - ending:
                self._detach(self._end_agent(watch))
            ending = expired
            await asyncio.sleep(HEARTBEAT_S)

    async def _end_agent(self, watch: RunWatch) -> None:
        """Keep cancelling an agent that continues after its time limit, and at last give up."""
        for pause_s in (watch.cleanup_s, *[CANCEL_EVERY_S] * CANCELS):
            await _sleep_outside_holds(watch, pause_s)
            if not watch.has_expired():
                return
            Context().run(watch.cancel)
        self._give_up(watch)

    async def _end_threads(self, watch: RunWatch) -> None:
        """Interrupt the threads of a run that has timed out, and give up if one keeps spinning."""
        await asyncio.sleep(CLEANUP_S)
        # A plain thread may serve other runs too.
        plain = {each.ident for each in threading.enumerate() if hasattr(each, "_quiesce_helper")}
        with self.slots_lock:
            for thread in set(watch.threads) - plain:
                error = ctypes.py_object(ThreadCancelled)
                ctypes.pythonapi.PyThreadState_SetAsyncExc(ctypes.c_ulong(thread), error)
        before = self._cpu_ticks(watch)
        await asyncio.sleep(CANCELS * CANCEL_EVERY_S)
        after = self._cpu_ticks(watch)
        if sum(after[each] - before[each] for each in after.keys() & before) >= SPINNING_TICKS:
            self._give_up(watch)

    def _cpu_ticks(self, watch: RunWatch) -> dict[int, int]:
        threads = list(watch.threads.values())
        return {native: activity.thread_state(self.pid, native)[1] for _, native in threads}

    def restart(self) -> NoReturn:
        """Exit through no run's fault. The runs are recovered."""
        self.record.fields[activity.NEEDS_NEW_MEMORY] = True
        os._exit(0)

    def _give_up(self, watch: RunWatch) -> NoReturn:
        """Exit, because nothing else ends this run's code. The other runs are recovered."""
        watch.enter()
        self.record.fields[activity.HAS_GIVEN_UP] = True
        os._exit(1)


async def _sleep_outside_holds(watch: RunWatch, pause_s: float) -> None:
    """Sleep for this much of the time in which the run can receive events."""
    if watch.run is not None:
        open_time = watch.run.clock.holds.open
        end_s = open_time.read_s() + pause_s
        while open_time.read_s() < end_s:  # noqa: ASYNC110  A hold has no event for this.
            await asyncio.sleep(max(CANCEL_EVERY_S, end_s - open_time.read_s()))
