"""Ends the runs that wait in memory for a rollout that quiesce has taken away.

A crash takes away the members of a group that had finished, and a pause the rollouts that it holds.
Finished members are replayed before the others continue. If one cannot be, and another then waits
in vain, the whole group starts over. An evaluation that waits in vain raises.
"""

from __future__ import annotations

import asyncio
from collections import OrderedDict
from collections.abc import Callable
from contextvars import Context
from functools import partial
from typing import Any, Literal

from attrs import define, field

from quiesce.fsm.ports.outcome import Refused
from quiesce.participants.gym.protocol import wire
from quiesce.participants.gym.protocol.ends import TIMEOUT, RunError
from quiesce.replay.catch_up import SLACK_S
from quiesce.replay.patches.side_effects import STEP_HAS_CONNECTED
from quiesce.servers.agent.external import EPISODE
from quiesce.servers.agent.partners import PartnerRun
from quiesce.servers.agent.runs import LoopRun
from quiesce.servers.runs import rollout_states
from quiesce.storage.journal.journal import STEP
from quiesce.storage.journal.unrecorded import CONNECTION

CHECK_S = 0.25
MIN_WAIT_S = 0.5  # No time limit has ended a shorter wait.
PARTNERS_TIMEOUT_S = 30.0  # The trainer reads them from its archive.
ASK_WIDER_S = 3.0
DEADLOCK_S = 20.0  # for a wait while no run of the process works
STUCK_S = 600.0  # for a wait beside runs that work, and may hold what it needs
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
_ACQUIRE_CODES = asyncio.Lock.acquire.__code__, asyncio.Semaphore.acquire.__code__


@define(eq=False)
class _Wait:
    """What is known about a run since its latest call.

    Attributes:
        calls: How many calls the run had made.
        sleeps: How many sleeps have ended. The first is work, whereas later ones may be polls.
        waited_s: For how long it has done nothing but wait.
        gave_up_after: If it has given up a wait, how many saved calls it had repeated by then.
    """

    calls: int = 0
    sleeps: int = 0
    waited_s: float = 0.0
    gave_up_after: int | None = None

    def follow(self, run: LoopRun) -> None:
        if self.calls != run.scheduler.calls_made:
            self.calls = run.scheduler.calls_made
            self.sleeps = 0
            self.waited_s = 0.0


@define(eq=False)
class _Group:
    """The members of a group that this process executes after a crash.

    Attributes:
        finished: The members that have finished, as far as the trainer has said.
        is_requested: Whether those have been requested from the trainer.
        arrived: It is set once they have come.
    """

    finished: tuple[str, ...] = ()
    is_requested: bool = False
    arrived: asyncio.Event = field(factory=asyncio.Event)


class MemoryWaits:
    """Checks the runs of one agent server, for as long as any of them needs that.

    Args:
        on_stuck: Called when a group must start over, although its traces are in this process.

    Attributes:
        is_damaged: Whether a run was cancelled after it had met other runs, or with tasks left.
            It may have taken with it a task that serves others.
    """

    def __init__(self, on_stuck: Callable[[], None]) -> None:
        self.is_damaged = False
        self._on_stuck = on_stuck
        self._runs: dict[LoopRun, _Wait] = {}
        self._groups: dict[str, _Group] = {}
        self._executed = OrderedDict[str, Literal["live", "incomplete", "replayed"]]()
        self._requests: dict[str, asyncio.Future[str]] = {}  # by rollout
        self._checking: asyncio.Task[None] | None = None
        self._deadlock_s = 0.0

    def add(self, run: LoopRun) -> None:
        """Note that this process executes a run."""
        self._runs[run] = _Wait()
        self._deadlock_s = 0.0
        self._executed[run.rollout_id] = "incomplete" if isinstance(run, PartnerRun) else "live"
        if len(self._executed) > MAX_REMEMBERED:
            self._executed.popitem(last=False)
        if run.group or run.during_pause:
            self._group_of(run)
            run.scheduler.on_wait_expired = partial(self._note_expiry, run)
        if _needs_checks(run) and (self._checking is None or self._checking.done()):
            self._checking = asyncio.create_task(self._keep_checking(), context=Context())

    def remove(self, run: LoopRun) -> None:
        self._runs.pop(run, None)
        run.scheduler.on_wait_expired = None

    def note_replayed(self, partner: PartnerRun) -> None:
        self._executed[partner.rollout_id] = "replayed"

    def has_executed(self, rollout_id: str) -> bool:
        return rollout_id in self._executed

    def members(self, group: str) -> list[LoopRun]:
        return [run for run in self._runs if run.group == group and not run.over]

    # -- finished members ------------------------------------------------------------------------

    def _group_of(self, run: LoopRun) -> _Group:
        finished = run.sharing.finished if run.sharing else ()
        return self._groups.setdefault(run.group, _Group(finished))

    def _needs_partners(self, run: LoopRun) -> bool:
        return not all(map(self.has_executed, self._group_of(run).finished))

    def note_partners(self, name: str, finished: tuple[str, ...]) -> None:
        group = self._groups.setdefault(name, _Group())
        group.finished = finished
        group.arrived.set()

    async def until_partners_are_replayed(self, run: LoopRun) -> None:
        """Give the finished members of a run's group a head start, as they had before."""
        if not run.group:
            return
        if self._needs_partners(run):
            arriving = asyncio.create_task(self._group_of(run).arrived.wait())
            awaited: list[asyncio.Future[Any]] = [arriving, run.reply]
            await asyncio.wait(
                awaited, timeout=PARTNERS_TIMEOUT_S, return_when=asyncio.FIRST_COMPLETED
            )
            arriving.cancel()
        if ends := [it.reply for it in self.members(run.group) if isinstance(it, PartnerRun)]:
            await asyncio.wait(ends, timeout=SLACK_S)  # They may wait for this run.

    async def until_answered(self, run: LoopRun) -> None:
        """Wait for a run's end, or raise Refused to request finished rollouts for it."""
        asking: asyncio.Future[Any] = asyncio.get_running_loop().create_future()
        self._requests[run.rollout_id] = asking
        if run.group and self._needs_partners(run) and not self._group_of(run).is_requested:
            self._group_of(run).is_requested = self._ask(run, wire.NEEDS_PARTNERS)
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

    def _ask(self, run: LoopRun, code: str) -> bool:
        asking = self._requests.pop(run.rollout_id, None)
        if asking is not None:
            asking.set_result(code)
        return asking is not None

    def _finished_members(self, run: LoopRun) -> set[str]:
        """Return the ways in which this process has executed the finished members of its group."""
        group = self._groups.get(run.group) if run.group else None
        return {self._executed.get(it, "incomplete") for it in (group.finished if group else ())}

    def _lacks_member(self, run: LoopRun) -> bool:
        # Even a member that is replayed skips its steps, and so what they had shared.
        finished = self._finished_members(run)
        return "incomplete" in finished or (_is_in_steps(run) and "replayed" in finished)

    def _lacks_paused_run(self, run: LoopRun) -> bool:
        return bool(run.during_pause) and any(other.is_paused for other in list(self._runs))

    # -- waits that a run gives up ---------------------------------------------------------------

    def _note_expiry(self, run: LoopRun, is_limit: bool) -> None:
        """Note the end of a sleep or a time limit, in any thread."""
        wait = self._runs.get(run)
        if wait is None:
            return
        wait.follow(run)
        wait.sleeps += not is_limit
        is_in_vain = self._lacks_member(run) and (is_limit or wait.sleeps > 1)
        is_in_vain |= is_limit and self._lacks_paused_run(run)
        if is_in_vain and wait.waited_s >= MIN_WAIT_S and self._is_waiting(run):
            wait.gave_up_after = run.journal.repeated

    def review(self, run: LoopRun, error: RunError | None) -> None:
        """Cancel a run whose code has ended, if a wait that quiesce caused has shaped its end."""
        if run.over or (wait := self._runs.get(run)) is None:
            return
        is_timeout = error is not None and error.kind == TIMEOUT
        # If it has repeated a saved call since, the saved run has given up that wait too.
        has_given_up = wait.gave_up_after == run.journal.repeated
        has_called = any(entry.server != STEP for entry in run.journal.record().entries)
        if run.during_pause and is_timeout and not has_called:
            run.cancel(wire.NEEDS_PAUSED, NO_CALL_IN_PAUSE)
        elif run.during_pause and has_given_up:
            run.cancel(wire.NEEDS_PAUSED, PAUSED_PEER)
        elif has_given_up or (is_timeout and wait.sleeps > 1 and self._lacks_member(run)):
            self._start_over(run.group)

    # -- waits that last -------------------------------------------------------------------------

    async def _keep_checking(self) -> None:
        while any(map(_needs_checks, self._runs)):
            await asyncio.sleep(CHECK_S)
            self._check(CHECK_S)
        self._groups.clear()
        self._deadlock_s = 0.0

    def _is_waiting(self, run: LoopRun) -> bool:
        """Return whether only another run, or a timer, can make this one continue."""
        if run.work is None or run.work.done():
            return False
        if EPISODE in run.journal.unrecorded:  # It works outside the run, where nothing sees that.
            return False
        may_wait_in_step = _is_in_steps(run) and not STEP_HAS_CONNECTED.is_set()
        lacks_peer = self._lacks_member(run) or self._lacks_paused_run(run)
        if run.is_calling and not (may_wait_in_step and lacks_peer):
            return False
        if _is_acquiring(run):
            return True
        return not (run.scheduler.has_noted(CONNECTION) or run.scheduler.is_working)

    def _check(self, passed_s: float) -> None:
        runs = {run: it for run, it in self._runs.items() if not (run.over or run.is_paused)}
        for run, wait in runs.items():
            wait.follow(run)
            wait.waited_s = wait.waited_s + passed_s if self._is_waiting(run) else 0.0
        stuck = {run: wait for run, wait in runs.items() if _is_stuck(run, wait)}
        is_deadlock = bool(runs) and len(stuck) == len(runs)
        self._deadlock_s = self._deadlock_s + passed_s if is_deadlock else 0.0
        asks_wider = self._deadlock_s - passed_s < ASK_WIDER_S <= self._deadlock_s
        needed = {run.group for run in self._runs if not (run.over or isinstance(run, PartnerRun))}
        for run, wait in stuck.items():
            # Nothing shows whether a step works or waits.
            patience_s = STUCK_S if _is_in_steps(run) else DEADLOCK_S
            if isinstance(run, PartnerRun):
                if run.group not in needed and wait.waited_s >= DEADLOCK_S:
                    run.cancel(wire.STALE_ATTEMPT, "its group has ended")
            elif min(self._deadlock_s, wait.waited_s) >= patience_s or wait.waited_s >= STUCK_S:
                self._end_wait(run, is_deadlock=is_deadlock)
            elif run.group and asks_wider:
                asks_wider = not self._ask(run, wire.NEEDS_PEERS)

    def _end_wait(self, run: LoopRun, *, is_deadlock: bool) -> None:
        """End a run that waits in vain, unless it would do so without quiesce too."""
        if run.over:
            return
        was_stuck = run.sharing is not None and run.sharing.was_stuck
        if self._lacks_paused_run(run):
            run.cancel(wire.NEEDS_PAUSED, PAUSED_PEER)
        elif self._lacks_member(run):
            self._start_over(run.group)
        elif not run.scheduler.replayed.is_set():
            run.diverge("the loop waits for something that its replay does not bring")
        elif run.group and is_deadlock and (run.is_behind or self.is_damaged):
            self._start_over(run.group)
        elif was_stuck and is_deadlock and not self._group_of(run).finished:
            # A member that had finished since would show that no other group is needed.
            run.cancel(wire.STILL_STUCK, wire.START_OVER[wire.STILL_STUCK])

    def end_if_shared(self, run: LoopRun) -> bool:
        """Start a group over, and return True, if a new run would do twice what this has shared."""
        self.is_damaged |= run.scheduler.has_met_peers
        if must_end := bool(run.group and run.scheduler.shares_data):
            self._start_over(run.group)
        return must_end

    def _start_over(self, group: str) -> None:
        """Cancel a group, and those that would each need another restart for the same reason."""
        stuck = (run for run, wait in self._runs.items() if _is_stuck(run, wait))
        groups = {group, *(run.group for run in stuck if self._lacks_member(run))}
        for run in [run for run in self._runs if run.group in groups]:
            run.cancel(wire.STUCK, wire.START_OVER[wire.STUCK])
        for name in groups:
            self._groups[name] = _Group()
        self._on_stuck()


def _needs_checks(run: LoopRun) -> bool:
    return not run.over and bool(
        run.group or run.during_pause or not run.scheduler.replayed.is_set()
    )


def _is_stuck(run: LoopRun, wait: _Wait) -> bool:
    """Return whether a run waits, and not just for the end of its first sleep."""
    is_asleep = not wait.sleeps and run.scheduler.clock.is_sleeping()
    return wait.waited_s >= MIN_WAIT_S and (not is_asleep or _is_acquiring(run))


def _is_in_steps(run: LoopRun) -> bool:
    return set(run.in_flight.copy().values()) == {rollout_states.STEP}


def _is_acquiring(run: LoopRun) -> bool:
    """Return whether the agent's own task waits for a lock or a semaphore."""
    awaited: Any = run.work and run.work.get_coro()
    while hasattr(awaited, "cr_code"):
        if awaited.cr_code in _ACQUIRE_CODES:
            return True
        awaited = awaited.cr_await
    return False
