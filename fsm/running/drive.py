"""One operation on its table, and the one task that owns both.

The owner starts the step of the current state, then waits for events: the step's answer, its
deadline, a lost hold, a cancellation from outside. Each event names the epoch it belongs to; a
late answer of an earlier epoch is dropped. The next step starts only after the last one has ended,
so an abort never runs beside what it undoes.
"""

from __future__ import annotations

import asyncio
from collections.abc import Mapping

from attrs import evolve, frozen

from quiesce.fsm.ports.outcome import AbortReason, Cause, SnapshotRejected
from quiesce.fsm.ports.participant import hook_of
from quiesce.fsm.running.machine import Machine
from quiesce.fsm.running.operation import HookFailed, Operation, being_cancelled, judge
from quiesce.fsm.running.performing import Performing
from quiesce.fsm.tables.save import CANCELLED, LATE, OK
from quiesce.fsm.tables.table import NO_DEADLINE, RUN, Table

UNSTOPPABLE = frozenset({"publish"})  # steps that are never cancelled, only left behind (S2)
STOPPING_HOOKS = ("pause", "prepare", "drain")
# A step that does not end when it is cancelled is left behind after this long.
CANCEL_GRACE_S = 5.0


@frozen
class Event:
    """epoch None: it concerns the attempt, whatever step it is in."""

    name: str
    cause: Cause | None = None
    epoch: int | None = None


@frozen
class Activity:
    """What the engine is doing right now. Times are seconds; waiting: participant → names.

    then: the state that follows at the deadline; the same state where nothing does.
    """

    operation: str
    label: str
    state: str
    step: str | None
    since_s: float
    left_s: float | None
    waiting: Mapping[str, tuple[str, ...]]
    then: str


def preflight(operation: Operation, waiting: Mapping[str, tuple[str, ...]]) -> Activity:
    """A save that has not begun: others are asked whether it may (S7)."""
    since_s = operation.trace.clock() - operation.begun_s
    label, state = operation.label, "idle"
    return Activity(operation.kind, label, state, "preflight", since_s, None, dict(waiting), state)


class Drive:
    """Takes one operation from the first to a terminal state, whatever happens outside.

    left_s: what another process has left of a deadline, instead of what the configuration gives.
    cause: of the end; before that, of what went wrong last. cancelled: from outside, which the
    table answers; the caller raises it once everybody has been released. pause_s: how long rollouts
    were held; 0 if no participant holds any. not_held: the participants whose rollouts keep running
    (S17).
    """

    def __init__(
        self, table: Table, performing: Performing, left_s: Mapping[str, float] | None = None
    ) -> None:
        self.performing, self.operation = performing, performing.operation
        self.machine, self.trace = Machine(table), performing.operation.trace
        self.cause: Cause | None = None
        self.cancelled = False
        self.pause_s = 0.0
        participants, is_save = self.operation.participants, self.operation.kind == "save"
        self.not_held = tuple(
            name for name, each in participants.items() if is_save and not each.saves_hold_rollouts
        )
        self._holds_rollouts = any(
            hook_of(each, hook)
            for name, each in participants.items()
            if name not in self.not_held
            for hook in STOPPING_HOOKS
        )
        self._left_s = left_s or {}
        self._until_s: dict[str, float] = {}  # the instant of each deadline that has begun
        self._entered_s = self.trace.clock()
        self._epoch = 0
        self._turned = False  # what went wrong has led elsewhere than `ok`
        self._inbox: asyncio.Queue[Event] = asyncio.Queue()
        performing.post = self.post

    def post(self, name: str, cause: Cause | None = None) -> None:
        """Something happened outside the running step."""
        self._inbox.put_nowait(Event(name, cause))

    def cancel_step(self, cause: Cause) -> None:
        """Abort with an outcome, unless the running step has ended by then (S15)."""
        self._inbox.put_nowait(Event(CANCELLED, cause, self._epoch))

    async def go(self, until: str | None = None) -> None:
        """To the end of the table, or until a state is entered: then nothing of it has been done
        yet, and `go` again goes on from there."""
        try:
            while not self.machine.over and self.machine.state != until:
                await self._one_state()
        finally:
            if self.machine.state != until:
                await self.performing.renewal.stop()

    # -- for those who look on -----------------------------------------------------------------

    def activity(self) -> Activity:
        machine, operation = self.machine, self.operation
        now = self.trace.clock()
        # Of the step: what hooks see may be their share of it (a release has rounds and ranks).
        until_s = self._until_s.get(machine.table.deadlines.get(machine.step or "", ""))
        return Activity(
            operation.kind,
            operation.label,
            machine.state,
            machine.step,
            now - self._entered_s,
            None if until_s is None else max(0.0, until_s - now),
            dict(operation.waiting),
            machine.table.next(machine.state, LATE) or machine.state,
        )

    def left_s(self, deadline: str) -> float:
        """Seconds that are left until then; all of them if none of its steps has begun."""
        until_s = self._until_s.get(deadline)
        return (
            self._seconds(deadline) if until_s is None else max(0.0, until_s - self.trace.clock())
        )

    # -- one state -----------------------------------------------------------------------------

    async def _one_state(self) -> None:
        step = self.machine.step
        assert step is not None, f"state {self.machine.state!r} neither ends nor does anything"
        self._epoch += 1
        self._entered_s = self.trace.clock()
        task = asyncio.ensure_future(self._perform(step))
        timer = self._arm(step)
        try:
            while not self._take(await self._next_event(), step):
                pass
        finally:
            if timer is not None:
                timer.cancel()
        await self._end(step, task)

    async def _perform(self, step: str) -> None:
        epoch = self._epoch
        try:
            await getattr(self.performing, step)()
        except BaseException as error:
            if isinstance(error, asyncio.CancelledError) and being_cancelled():
                raise
            self._inbox.put_nowait(Event(*self._judge(step, error), epoch))
        else:
            self._inbox.put_nowait(Event(OK, None, epoch))

    def _arm(self, step: str) -> asyncio.TimerHandle | None:
        """Steps that name the same deadline share its time. Hooks see what is left of it."""
        deadline = self.machine.table.deadlines[step]
        if deadline == NO_DEADLINE:
            self.operation.until_s = None
            return None
        loop = asyncio.get_running_loop()
        self._until_s.setdefault(deadline, loop.time() + self._seconds(deadline))
        self.operation.until_s = until_s = self._until_s[deadline]
        if (budget := self.operation.budget) is not None:  # S14
            self._until_s[deadline] = until_s = min(until_s, budget.deadline_s(step))
            self.operation.until_s = min(until_s, budget.target_s(step))
        return loop.call_at(until_s, self._inbox.put_nowait, Event(LATE, None, self._epoch))

    def _seconds(self, deadline: str) -> float:
        seconds: float = getattr(self.performing.setting.config, deadline)
        return self._left_s.get(deadline, seconds)

    async def _next_event(self) -> Event:
        try:
            return await self._inbox.get()
        except asyncio.CancelledError:
            self.cancelled = True
            return Event(CANCELLED)

    def _take(self, event: Event, step: str) -> bool:
        """Fire the event's row; True when it led to another state."""
        if event.epoch not in (None, self._epoch):
            self.trace.add("dropped", event.name, state=self.machine.state, epoch=event.epoch)
            return False
        row = self.machine.fire(event.name)
        moved = row.target != row.source
        if moved and event.name != OK and not self._turned:
            error = asyncio.CancelledError() if event.name == CANCELLED else TimeoutError()
            self.cause = event.cause or self._judge(step, error)[1]
            self._turned = row.target != self.machine.table.next(row.source, OK)
        took_s = self.trace.clock() - self._entered_s
        if moved and self._holds_rollouts and self.machine.table.states[row.source].rollouts != RUN:
            self.pause_s += took_s
        why = str(event.cause) if event.cause else ""
        times = {"begun_s": self._entered_s, "took_s": took_s}
        step = step if moved else ""
        self.trace.add("row", str(row), step=step, event=event.name, why=why, **times)
        return moved

    async def _end(self, step: str, task: asyncio.Task[None]) -> None:
        """Wait until the step's task is really over, or leave it behind and say so."""
        if step not in UNSTOPPABLE:
            loop = asyncio.get_running_loop()
            until_s = loop.time() + CANCEL_GRACE_S
            task.cancel()
            while not task.done() and loop.time() < until_s:
                try:
                    await asyncio.wait({task}, timeout=until_s - loop.time())
                except asyncio.CancelledError:
                    self.cancelled = True
        if not task.done():
            self.operation.left_behind(step, task)

    # -- what an error means -------------------------------------------------------------------

    def _judge(self, step: str, error: BaseException) -> tuple[str, Cause]:
        raised = error.__cause__ if isinstance(error, HookFailed) else error
        if isinstance(raised, SnapshotRejected):
            self.operation.rejected = raised
        self.operation.note_bug(step, error)
        event, cause = judge(step, error)
        if cause.reason is AbortReason.TIMEOUT and not str(error):
            cause = evolve(cause, detail=self.operation.waited_for())
        return event, cause
