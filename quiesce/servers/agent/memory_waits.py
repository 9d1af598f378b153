"""Follows the runs that may wait in memory for a rollout that quiesce has taken away.

A crash takes away the rollouts that had finished, and a pause those that it holds. A run that waits
first gets the finished ones replayed. If that does not help, it ends without a score. The
members of a replayed group that meet in memory are marked, because their order may have changed.
"""

from __future__ import annotations

import asyncio
import sys
from collections import OrderedDict
from collections.abc import Callable
from contextvars import Context
from functools import cache, partial
from time import process_time, thread_time  # the real ones: patches leave this package alone
from typing import Any, Literal

from attrs import define, field

from quiesce.fsm.ports.outcome import Refused
from quiesce.participants.gym.protocol import wire
from quiesce.participants.gym.protocol.ends import TIMEOUT, RunError
from quiesce.participants.local.sharing import thread_frames
from quiesce.replay import meetings, subtasks
from quiesce.replay.patches.plain_threads import waits_at_shared_queue
from quiesce.replay.patches.side_effects import STEP_HAS_CONNECTED
from quiesce.replay.scheduler import Scheduler
from quiesce.replay.subtasks import Subtask
from quiesce.servers.agent.partners import PartnerRun
from quiesce.servers.agent.runs import LoopRun
from quiesce.servers.runs import rollout_states
from quiesce.storage.journal.journal import STEP
from quiesce.storage.journal.saved_calls import has_replayed_step
from quiesce.storage.journal.unrecorded import CONNECTION, side_effect
from quiesce.util import portable

CHECK_S = 0.25
MANY_RUNS = 64
MAX_CHECKING_SHARE = 0.02  # of the event loop's time, for that many
MIN_WAIT_S = 0.5  # A shorter wait is taken to be a poll.
MIN_POLLING_S = 1.5
ASK_WIDER_S = 3.0
DEADLOCK_S = 20.0  # for a wait while no run of the process works
STUCK_S = 600.0  # for a replay's wait beside runs that work, and may hold what it needs
MAX_IDLE_CPU_SHARE = 0.1
MAX_REMEMBERED = 65_536
PAUSED_PEER = (
    "It waits in memory, and seems to need something that a paused rollout holds, such as a "
    "semaphore. Evaluate outside the pause, or give evaluations their own."
)
NO_CALL_IN_PAUSE = (
    "One of its rollouts has reached `timeout_s` before its first call to a model or a tool, so it "
    "may have waited for a paused rollout. Evaluate outside the pause, or share no limit with the "
    "training rollouts."
)


@define(eq=False)
class _Wait:
    """What is known about a run since its latest call.

    Attributes:
        calls: How many calls the run had made.
        sleeps: The timers of its first sleeps. Those are work, whereas later ones may be polls.
        began_at: When it was first seen without a call, on the clock of `subtasks`.
        waiters: The subtasks that may be waiting.
        checked_at: When that was noted.
        wake_ups: How many wake-ups the run had had by then.
        idle_s: For how long it has had no call in flight.
        waited_s: For how long it has done no work of any other kind either.
        unbroken_s: The part of that since a time limit last expired, and in which no thread or
            child process may have worked for it.
        needs_permit: Whether an evaluation was seen to wait for something that a run can hold.
    """

    calls: int
    sleeps: frozenset[int]
    began_at: int = field(factory=subtasks.now)
    waiters: tuple[Subtask, ...] = ()
    checked_at: int = 0
    wake_ups: int = 0
    idle_s: float = 0.0
    waited_s: float = 0.0
    unbroken_s: float = 0.0
    needs_permit: bool = False

    @property
    def has_expired(self) -> bool:
        return any(waiter.timed_out_at > self.checked_at for waiter in self.waiters)


@define(eq=False)
class _HiddenWaits:
    """The waits of a group's member that may end between two checks, or lie in a step.

    Attributes:
        calls: How many calls the run had made when it last slept.
        sleepers: The subtasks that have slept since then, while it did no work.
        sleeps: How many sleeps have ended that were for no permit.
        earlier: The same for the run that this one has replaced in this process, if any.
        step_calls: How many calls it had made when it was last seen in a step.
        in_step_s: For how long it has been there, while no thread or child process worked.
    """

    calls: int = 0
    sleepers: set[Subtask | None] = field(factory=set)
    sleeps: int = 0
    earlier: _HiddenWaits | None = None
    step_calls: int = 0
    in_step_s: float = 0.0

    def note_expired(self, run: LoopRun, waiter: Subtask | None, *, is_limit: bool) -> None:
        scheduler = run.scheduler
        seen = scheduler.meetings
        seen.slept_after = None
        is_on_loop = scheduler.loop.is_this_thread()
        task = run.work if waiter is scheduler.subtasks.root else None
        if waiter and waiter.task:
            task = waiter.task()
        if subtasks.is_acquiring(sys._getframe(), task):
            return
        if self.calls != scheduler.calls_made:
            self.calls = scheduler.calls_made
            self.sleepers.clear()
        self.sleeps += not is_limit
        if (
            run.in_flight
            or scheduler.subtasks.root.open_calls
            or _connects(run)
            or (is_on_loop and scheduler.jobs.are_busy)
            or (side_effect(run.journal.unrecorded) and portable.may_have_children())
        ):
            self.sleepers.clear()
            return
        is_saved = is_on_loop and scheduler.is_replaying_in_order
        if (is_limit or waiter in self.sleepers) and not is_saved:
            meetings.note_meeting(scheduler)
        seen.slept_after = run.journal.issued
        self.sleepers.add(waiter)

    def has_met(self, run: LoopRun) -> bool:
        """Return whether it has met others, or has found at once what its first start slept for."""
        earlier = self.earlier
        if earlier is not None and earlier.sleepers and self.sleeps < earlier.sleeps:
            has_ended = run.work is not None and run.work.done() and not run.scheduler.superseded
            if has_ended or run.scheduler.calls_made > earlier.calls:
                return True
        return meetings.HAS_MET in run.journal.unrecorded


@define(eq=False)
class WaitingGroup:
    """The members of a group that this process executes after a crash.

    Attributes:
        finished: The members that have finished, as far as the trainer has said.
        has_met: Whether the journal of a finished member shows a wake-up by another run.
        ask_after_s: How long a wait must be for the next request. A result may be on its way.
        in_steps_s: For how long its members have been in steps, which may hide a wait.
        is_replayed: Whether a member continues from its journal.
        shares_data: Whether a member or a partner has met others, before the crash or since.
    """

    finished: tuple[str, ...] = ()
    has_met: bool = False
    ask_after_s: float = 0.0
    in_steps_s: float = 0.0
    is_replayed: bool = False
    shares_data: bool = False


class MemoryWaits:
    """Checks the runs of one agent server, for as long as any of them needs that.

    Args:
        on_stuck: Called when a group must start over, although its traces are in this process.

    Attributes:
        is_damaged: Whether a replay was cancelled after it had met other runs, or with tasks left.
            It may have taken with it a task that serves others.
    """

    def __init__(self, on_stuck: Callable[[], None]) -> None:
        self.is_damaged = False
        self._on_stuck = on_stuck
        self._runs: dict[LoopRun, _Wait | None] = {}
        self._hidden: dict[LoopRun, _HiddenWaits] = {}
        self._groups: dict[str, WaitingGroup] = {}
        self._executed = OrderedDict[str, Literal["live", "incomplete", "replayed"]]()
        self._requests: dict[str, asyncio.Future[str]] = {}  # by rollout
        self._checking: asyncio.Task[None] | None = None
        self._deadlock_s = 0.0

    def add(self, run: LoopRun) -> None:
        """Note that this process executes a run."""
        self._runs[run] = None
        self._deadlock_s = 0.0
        if run.during_pause:
            run.scheduler.subtasks.permits = []
        self._executed[run.rollout_id] = "incomplete" if isinstance(run, PartnerRun) else "live"
        if run.sharing is not None:
            group = self._groups.setdefault(run.group, WaitingGroup(run.sharing.finished))
            is_replayed = run.follows_lost_run and run.plan.journal is not None
            group.is_replayed |= is_replayed and not isinstance(run, PartnerRun)
        if run.group:
            hidden = self._hidden.setdefault(run, _HiddenWaits())
            run.scheduler.subtasks.on_wait_expired = partial(hidden.note_expired, run)
        if len(self._executed) > MAX_REMEMBERED:
            self._executed.popitem(last=False)
        if _needs_checks(run) and (self._checking is None or self._checking.done()):
            self._checking = asyncio.create_task(self._keep_checking(), context=Context())

    def remove(self, run: LoopRun) -> None:
        self._runs.pop(run, None)
        if hidden := self._hidden.pop(run, None):
            run.scheduler.subtasks.on_wait_expired = None
            if group := self._groups.get(run.group):
                group.shares_data |= hidden.has_met(run)

    def note_successor(self, run: LoopRun, successor: LoopRun) -> None:
        """Note that a rollout's code starts again in the memory that `run` has used."""
        if hidden := self._hidden.get(run):
            self.group(run.group).shares_data |= hidden.has_met(run)
            self._hidden[successor] = _HiddenWaits(earlier=hidden)

    def note_replayed(self, partner: PartnerRun) -> None:
        self._executed[partner.rollout_id] = "replayed"

    def has_executed(self, rollout_id: str) -> bool:
        return rollout_id in self._executed

    def group(self, name: str) -> WaitingGroup:
        return self._groups.setdefault(name, WaitingGroup())

    def members(self, group: str) -> list[LoopRun]:
        return [run for run in self._runs if run.group == group and not run.over]

    async def until_answered(self, run: LoopRun) -> None:
        """Wait for a run's end, or raise Refused to request finished rollouts for it."""
        asking: asyncio.Future[Any] = asyncio.get_running_loop().create_future()
        self._requests[run.rollout_id] = asking
        reply = run.reply
        try:
            await asyncio.wait([reply, asking], return_when=asyncio.FIRST_COMPLETED)
        finally:
            if self._requests.get(run.rollout_id) is asking:
                del self._requests[run.rollout_id]
        if not reply.done():
            raise Refused(asking.result(), "Send the request again, with `partners`.")
        # Its threads may be waiting still, so the refusal cannot wait for them as others do.
        error = reply.exception()
        if isinstance(error, Refused) and error.code in wire.WAITED_IN_VAIN:
            raise error

    def review(self, run: LoopRun, error: RunError | None) -> None:
        """Cancel a run whose code has ended, if a wait that quiesce caused has shaped its end."""
        meetings.review(run.scheduler)
        if run.during_pause and not run.over and _has_timed_out_before_calls(run, error):
            run.cancel(wire.NEEDS_PAUSED, NO_CALL_IN_PAUSE)
        if not run.over and self._may_be_out_of_order(run):
            run.note_doubt(wire.UNCERTAIN_SESSION)
        if self._lacks_steps(run) and not run.over and _has_waited_in_step(run, error):
            run.note_doubt(wire.UNCERTAIN_TIMES)
        if (wait := self._runs.get(run)) is None:
            return
        self._note_expiry(run, wait)
        if wait.calls != run.scheduler.calls_made or wait.idle_s < MIN_WAIT_S:
            return
        if wait.waited_s < MIN_WAIT_S:  # What looks like work may have hidden a wait.
            if error and error.kind == TIMEOUT and self._lacks_member(run) and not run.over:
                run.note_doubt(wire.UNCERTAIN_TIMES)
                has_slept = run.scheduler.subtasks.timer_at > wait.began_at
                if _connects(run) and (has_slept or run.is_behind):
                    self._start_over(run.group)
            return
        has_given_up = wait.wake_ups == run.scheduler.wake_ups and (error or run.is_behind)
        if error and error.kind == TIMEOUT:
            self._end_wait(run)
        elif has_given_up and self._lacks_member(run):
            if run.is_behind or self._has_shared(run):
                self._end_wait(run)
            else:
                run.note_doubt(wire.UNCERTAIN_TIMES)

    # -- who waits -------------------------------------------------------------------------------

    async def _keep_checking(self) -> None:
        period_s = CHECK_S
        while any(map(_needs_checks, self._runs)):
            of_threads_s = process_time() - thread_time()
            await asyncio.sleep(period_s)
            began_s = thread_time()
            # A run may wait for a plain thread, whose work nothing else shows.
            computes = process_time() - began_s - of_threads_s > MAX_IDLE_CPU_SHARE * period_s
            self._check(period_s, computes=computes)
            took_s = thread_time() - began_s if len(self._runs) > MANY_RUNS else 0.0
            period_s = max(CHECK_S, took_s / MAX_CHECKING_SHARE)
        self._groups.clear()
        self._deadlock_s = 0.0

    def _check(self, passed_s: float, *, computes: bool) -> None:
        needed = {run.group for run in self._runs if not (run.over or isinstance(run, PartnerRun))}
        self._groups = {name: group for name, group in self._groups.items() if name in needed}
        has_children = cache(portable.may_have_children)
        runs = [run for run in self._runs if not (run.over or run.is_paused)]
        waits = {run: self._observe(run, passed_s, has_children, computes=computes) for run in runs}
        if not all(
            wait and wait.waited_s and (wait.needs_permit or not _connects(run))
            for run, wait in waits.items()
        ):
            self._deadlock_s = 0.0
        elif waits and not computes:
            self._deadlock_s += passed_s
        asks_wider = self._deadlock_s - passed_s < ASK_WIDER_S <= self._deadlock_s
        for run, wait in waits.items():
            self._limit_step(run, 0.0 if computes or has_children() else passed_s)
            if wait is None and self._lacks_member(run):
                self._ask_for_step(run, passed_s)
            if wait is None or run.over:
                continue
            if isinstance(run, PartnerRun):
                if run.group not in needed and wait.waited_s >= DEADLOCK_S:
                    run.cancel(wire.STALE_ATTEMPT, "its group has ended")
            elif min(self._deadlock_s, wait.waited_s) >= self._patience_s(run):
                self._end_wait(run)
            elif wait.waited_s >= STUCK_S and run.is_behind:
                self._end_replay(run)
            elif run.group and asks_wider:
                asks_wider = not self._ask(run, wire.NEEDS_PEERS)
            elif run.group and (wait.waited_s or wait.idle_s >= ASK_WIDER_S):
                group = self.group(run.group)
                if wait.idle_s >= group.ask_after_s and self._ask(run, wire.NEEDS_PARTNERS):
                    group.ask_after_s = max(ASK_WIDER_S / 2, 4 * wait.idle_s)

    def _patience_s(self, run: LoopRun) -> float:
        """Return for how long it may wait in a deadlock, or in what unseen work may yet end."""
        # Steps go on in a pause, so that of a paused run may release what an evaluation needs.
        paused = (other for other in self._runs if run.during_pause and not other.during_pause)
        may_get_permit = any(rollout_states.STEP in other.in_flight.values() for other in paused)
        in_steps = _is_in_steps(run) and (STEP_HAS_CONNECTED.is_set() or may_get_permit)
        return STUCK_S if _connects(run) or in_steps else DEADLOCK_S

    def _observe(
        self, run: LoopRun, passed_s: float, has_children: Callable[[], bool], *, computes: bool
    ) -> _Wait | None:
        """Update what is known about a run's wait. Return None if it has a call in flight."""
        scheduler = run.scheduler
        if run.work is None or run.work.done():
            return None
        if (wait := self._runs[run]) is not None:
            self._note_expiry(run, wait)
        needs_permit = self._lacks_paused_run(run) and _waits_for_permit(scheduler)
        is_blocked = (needs_permit and _is_in_steps(run)) or self._is_blocked_in_steps(run)
        if run.is_calling and not is_blocked:
            self._runs[run] = None
            return None
        timers = scheduler.clock.timers
        if wait is None or wait.calls != scheduler.calls_made:
            sleeps = (number for number, timer in timers.items() if not timer.is_time_limit)
            wait = self._runs[run] = _Wait(scheduler.calls_made, frozenset(sleeps))
            passed_s = 0.0
        wait.idle_s += passed_s
        has_met = bool(run.group) and self.group(run.group).has_met
        may_work = not wait.sleeps.isdisjoint(timers) or (_connects(run) and not has_met)
        if (
            (may_work and not needs_permit)
            or scheduler.jobs.are_busy
            or (side_effect(run.journal.unrecorded) and has_children())
        ):
            wait.waited_s = wait.unbroken_s = 0.0
            return wait
        wait.waited_s += passed_s
        wait.needs_permit |= needs_permit
        if wait.has_expired:
            wait.unbroken_s = 0.0
        elif not (computes or has_children()):
            wait.unbroken_s += passed_s
        wait.wake_ups = scheduler.wake_ups
        in_threads = (job.subtask for job in scheduler.jobs.working_jobs())
        wait.waiters = (scheduler.subtasks.root, *scheduler.subtasks.with_turns, *in_threads)
        wait.checked_at = subtasks.now()
        return wait

    def _note_expiry(self, run: LoopRun, wait: _Wait) -> None:
        """Discard or mark what an agent does after it may have waited in vain."""
        if run.over or isinstance(run, PartnerRun):
            return
        has_expired = wait.unbroken_s >= MIN_WAIT_S and wait.has_expired
        # Nothing can have answered the polls of a run that leaves a deadlock by itself.
        has_gone_on = wait.calls != run.scheduler.calls_made or (run.work and run.work.done())
        has_given_up = has_gone_on and min(self._deadlock_s, wait.waited_s) >= MIN_POLLING_S
        if has_expired and self._lacks_paused_run(run):
            self._end_wait(run)
        elif (has_expired or has_given_up) and self._lacks_member(run):
            if self._has_shared(run) or (has_expired and run.is_behind):
                self._start_over(run.group)
            else:  # An agent that shares nothing looks the same when it backs off.
                run.note_doubt(wire.UNCERTAIN_TIMES)

    def _may_be_out_of_order(self, run: LoopRun) -> bool:
        """Return whether a crash may have changed what its group has left in shared memory."""
        if not (run.group and (self.group(run.group).is_replayed or self._lacks_steps(run))):
            return False
        members = (each for each in self._hidden if each.group == run.group)
        has_met = any(self._hidden[each].has_met(each) for each in members)
        return has_met or self.group(run.group).shares_data

    def _is_blocked_in_steps(self, run: LoopRun) -> bool:
        """Return whether all its calls are steps that may wait in memory for a finished member."""
        waits = sum(is_open() for is_open in run.scheduler.subtasks.step_waits)
        is_waiting = waits >= len(run.in_flight) and _is_in_steps(run) and self._lacks_steps(run)
        # Otherwise one task of a step may be waiting for the I/O of another.
        return is_waiting and not (STEP_HAS_CONNECTED.is_set() or portable.may_have_children())

    def _limit_step(self, run: LoopRun, passed_s: float) -> None:
        """End a step that keeps polling, unless it may be waiting for a server."""
        if STEP_HAS_CONNECTED.is_set() or not run.scheduler.subtasks.has_waited_in_step:
            return
        hidden = self._hidden.get(run)
        if run.over or not (hidden and _is_in_steps(run) and self._lacks_steps(run)):
            return
        if hidden.step_calls != run.scheduler.calls_made:
            hidden.step_calls = run.scheduler.calls_made
            hidden.in_step_s = 0.0
        hidden.in_step_s += passed_s
        if hidden.in_step_s >= STUCK_S:
            self._start_over(run.group)

    def _ask_for_step(self, run: LoopRun, passed_s: float) -> None:
        """Request a group's finished members once, because a long step may need them."""
        group = self.group(run.group)
        transport = run.scheduler.transport
        if transport and transport.has_steps_in_flight and not group.ask_after_s:
            group.in_steps_s += passed_s
            if group.in_steps_s >= ASK_WIDER_S and self._ask(run, wire.NEEDS_PARTNERS):
                group.ask_after_s = ASK_WIDER_S / 2

    def _ask(self, run: LoopRun, code: str) -> bool:
        asking = self._requests.pop(run.rollout_id, None)
        if asking is not None:
            asking.set_result(code)
        return asking is not None

    # -- whose fault it is -----------------------------------------------------------------------

    def _lacks_member(self, run: LoopRun) -> bool:
        return "incomplete" in self._finished_members(run)

    def _lacks_steps(self, run: LoopRun) -> bool:
        # Even a member that is replayed skips its steps, and so what they had shared.
        return bool(self._finished_members(run) - {"live"})

    def _finished_members(self, run: LoopRun) -> set[str]:
        """Return the ways in which this process has executed the finished members of its group."""
        finished = self.group(run.group).finished if run.group else ()
        return {self._executed.get(member, "incomplete") for member in finished}

    def _has_shared(self, run: LoopRun) -> bool:
        """Return whether a wake-up shows that a run or its finished members share memory."""
        return run.scheduler.shares_memory or self.group(run.group).has_met

    def _lacks_paused_run(self, run: LoopRun) -> bool:
        return bool(run.during_pause) and any(other.is_paused for other in self._runs)

    def _end_wait(self, run: LoopRun) -> None:
        """End a run that waits in vain, unless it would do so without quiesce too."""
        if run.over:
            return
        is_deadlocked = self._deadlock_s >= MIN_WAIT_S
        # A step that its replay has skipped may have provided what it waits for.
        needs_steps = has_replayed_step(run.journal) and not run.scheduler.shares_memory
        is_replaying = not run.scheduler.replayed.is_set()
        was_stuck = run.sharing is not None and run.sharing.was_stuck
        if self._lacks_paused_run(run):
            self._end_evaluation(run)
        elif self._lacks_member(run) or self._is_blocked_in_steps(run):
            self._start_over(run.group)
        elif is_replaying and (needs_steps or not run.group):
            run.diverge("the loop waits for something that its replay does not bring")
        elif run.group and (run.is_behind or (is_deadlocked and self.is_damaged)):
            self._start_over(run.group)
        elif was_stuck and is_deadlocked and not self.group(run.group).finished:
            # A member that had finished since would show that no other group is needed.
            run.cancel(wire.STILL_STUCK, wire.START_OVER[wire.STILL_STUCK])

    def _end_evaluation(self, run: LoopRun) -> None:
        """Refuse an evaluation that needs a paused run, or mark one whose wait may be its own."""
        wait = self._runs[run]
        scheduler = run.scheduler
        has_ended = run.work is None or run.work.done()
        may_end = has_ended or scheduler.clock.timers or scheduler.jobs.working_jobs()
        is_stuck = self._deadlock_s >= (STUCK_S if may_end else DEADLOCK_S)
        if is_stuck or (wait and wait.needs_permit):
            run.cancel(wire.NEEDS_PAUSED, PAUSED_PEER)
        else:
            run.note_doubt(wire.UNCERTAIN_TIMES)

    def _end_replay(self, run: LoopRun) -> None:
        """Stop a run from catching up. A run that works may still give it what it waits for."""
        if self._lacks_member(run):
            self._start_over(run.group)
        elif not (run.scheduler.replayed.is_set() or run.leave_replay()):
            run.diverge(f"its replay has made no call for {STUCK_S:g} s")

    def _start_over(self, group: str) -> None:
        """Cancel a group, and those that would each need another restart for the same reason."""
        waiting = (run for run, wait in self._runs.items() if wait and wait.waited_s >= MIN_WAIT_S)
        lacking = filter(self._lacks_member, waiting)
        groups = {group, *(run.group for run in lacking if run.is_behind or self._has_shared(run))}
        for run in [run for run in self._runs if run.group in groups]:
            run.cancel(wire.STUCK, wire.START_OVER[wire.STUCK])
        for name in groups:
            self._groups[name] = WaitingGroup()
        self._on_stuck()


def _needs_checks(run: LoopRun) -> bool:
    return not run.over and bool(
        run.group or run.during_pause or not run.scheduler.replayed.is_set()
    )


def _has_timed_out_before_calls(run: LoopRun, error: RunError | None) -> bool:
    """Return whether a run has timed out before it called a model or a tool.

    Its steps do not count as calls, because they may be where it waits for a paused rollout.
    """
    if error is None or error.kind != TIMEOUT:
        return False
    return all(entry.server == STEP for entry in run.journal.record().entries)


def _is_in_steps(run: LoopRun) -> bool:
    return set(run.in_flight.values()) == {rollout_states.STEP}


def _has_waited_in_step(run: LoopRun, error: RunError | None) -> bool:
    """Return whether a step has polled, or was ended by a time limit inside or around it."""
    steps = (entry for entry in run.journal.record().entries if entry.server == STEP)
    is_timeout = error is not None and error.kind == TIMEOUT
    was_cut_off = any(each.abandoned or (is_timeout and each.outcome is None) for each in steps)
    return was_cut_off or run.scheduler.subtasks.has_waited_in_step


def _waits_for_permit(run: Scheduler) -> bool:
    """Return whether it waits for a lock, a semaphore, a pool's thread or a shared queue's item."""
    if any(is_open() for is_open in run.subtasks.permits or ()):
        return True
    with thread_frames() as frames:
        for job in run.jobs.working_jobs():
            if job.thread not in frames or subtasks.is_acquiring(frames[job.thread]):
                return True
        if any(run.jobs.at_builtin_locks(frames)):
            return True
    return waits_at_shared_queue(run)


def _connects(run: LoopRun) -> bool:
    """Return whether a run has connections of its own, on which it may wait unseen."""
    return any(action.kind == CONNECTION for action in run.journal.unrecorded)
