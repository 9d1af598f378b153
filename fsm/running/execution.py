"""Runs one operation through its table, and keeps its holds while the caller works.

One task owns the operation. It starts the step of the current state, then waits for an event: the
step's result, its deadline, a lost hold or an outside cancellation. Each step has an epoch number,
and events from an earlier epoch are dropped. The next step starts only after the previous one has
ended, so an abort never runs concurrently with the work that it undoes.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Mapping

from attrs import evolve, frozen

from quiesce.fsm.ports.activity import Activity
from quiesce.fsm.ports.outcome import AbortReason, Cause, SnapshotRejected
from quiesce.fsm.ports.participant import overridden_hook
from quiesce.fsm.running.machine import Machine
from quiesce.fsm.running.operation import HookFailed, Operation, being_cancelled, classify_error
from quiesce.fsm.running.operation_steps import OperationSteps
from quiesce.fsm.tables.save import CANCELLED, HOLD_LOST, LATE, OK
from quiesce.fsm.tables.table import NO_DEADLINE, RUN, Row, StateTable
from quiesce.util.logs import logger

log = logger("quiesce.engine")


UNSTOPPABLE = frozenset({"publish"})  # steps that are never cancelled, only left running (S2)
STOPPING_HOOKS = ("pause", "prepare", "drain")
# A step that ignores its cancellation is left running after this long.
CANCEL_GRACE_S = 5.0


@frozen
class QueuedEvent:
    """An event for the state machine. If `epoch` is None, it applies to any running step."""

    name: str
    cause: Cause | None = None
    epoch: int | None = None


def preflight_activity(operation: Operation, waiting: Mapping[str, tuple[str, ...]]) -> Activity:
    """Return the activity of a save that is still checking whether it may begin (S7)."""
    since_s = operation.trace.clock() - operation.begun_s
    label, state = operation.label, "idle"
    return Activity(operation.kind, label, state, "preflight", since_s, None, dict(waiting), state)


class Execution:
    """Runs one operation from its initial state to a terminal state, whatever happens outside.

    Args:
        left_s: Seconds by deadline name that override the configuration, such as the time that
            another process has left.

    Attributes:
        cause: Why the operation left its normal path, or until then, the latest failure.
        cancelled: Whether it was cancelled from outside. The table handles the cancellation, and
            the caller raises it after all participants have been released.
        pause_s: How long rollouts were held, or 0 if no participant holds any.
        not_held: The participants whose rollouts keep running.
    """

    def __init__(
        self,
        table: StateTable,
        steps: OperationSteps,
        left_s: Mapping[str, float] | None = None,
    ) -> None:
        self.steps, self.operation = steps, steps.operation
        self.machine = Machine(table)
        self.fired: list[Row] = []
        self.trace = steps.operation.trace
        self.cause: Cause | None = None
        self.cancelled = False
        self.pause_s = 0.0
        participants, is_save = self.operation.participants, self.operation.kind == "save"
        self.not_held = tuple(
            name for name, each in participants.items() if is_save and not each.saves_hold_rollouts
        )
        self._holds_rollouts = any(
            overridden_hook(each, hook)
            for name, each in participants.items()
            if name not in self.not_held
            for hook in STOPPING_HOOKS
        )
        self._left_s = left_s or {}
        self._until_s: dict[str, float] = {}  # when each deadline that has started expires
        self._entered_s = self.trace.clock()
        self._epoch = 0
        self._diverted = False  # whether a failure has led to a different state than `ok` would
        self._inbox: asyncio.Queue[QueuedEvent] = asyncio.Queue()
        steps.post = self.post

    def post(self, name: str, cause: Cause | None = None) -> None:
        """Queue an event that happened outside the running step."""
        self._inbox.put_nowait(QueuedEvent(name, cause))

    def cancel_step(self, cause: Cause) -> None:
        """Abort the operation with this cause, unless the running step finishes first (S15)."""
        self._inbox.put_nowait(QueuedEvent(CANCELLED, cause, self._epoch))

    async def run(self, until: str | None = None) -> None:
        """Run to a terminal state, or until the state `until` is entered.

        In that case the state's step has not started, and calling `run` again continues from there.
        """
        try:
            while not self.machine.over and self.machine.state != until:
                await self._run_current_state()
        finally:
            if self.machine.state != until:
                await self.steps.renewal.stop()

    # -- status --------------------------------------------------------------------------------

    def activity(self) -> Activity:
        """Return the current state and step, the time left, and who is being waited for."""
        machine, operation = self.machine, self.operation
        now = self.trace.clock()
        # Use the whole step's deadline. Hooks may see only a share of it, as a release has several
        # rounds and ranks.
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
        """Return the seconds left of a time limit, or all of it if it has not started to run.

        `deadline` is the limit's configuration key, such as "restore_timeout_s".
        """
        until_s = self._until_s.get(deadline)
        return (
            self._seconds(deadline) if until_s is None else max(0.0, until_s - self.trace.clock())
        )

    # -- one state -----------------------------------------------------------------------------

    async def _run_current_state(self) -> None:
        """Start the state's step, and handle events until one changes the state."""
        step = self.machine.step
        assert step is not None, f"state {self.machine.state!r} neither ends nor does anything"
        self._epoch += 1
        self._entered_s = self.trace.clock()
        task = asyncio.ensure_future(self._perform(step))
        timer = self._start_deadline_timer(step)
        try:
            while not self._handle_event(await self._next_event(), step):
                pass
        finally:
            if timer is not None:
                timer.cancel()
        await self._end(step, task)

    async def _perform(self, step: str) -> None:
        """Run the step, and queue its success or failure as an event."""
        epoch = self._epoch
        try:
            await getattr(self.steps, step)()
        except BaseException as error:
            if isinstance(error, asyncio.CancelledError) and being_cancelled():
                raise
            self._inbox.put_nowait(QueuedEvent(*self._classify_error(step, error), epoch))
        else:
            self._inbox.put_nowait(QueuedEvent(OK, None, epoch))

    def _start_deadline_timer(self, step: str) -> asyncio.TimerHandle | None:
        """Start the timer for the step's deadline, and tell the hooks how much time is left.

        Steps that name the same deadline share its time.
        """
        deadline = self.machine.table.deadlines[step]
        if deadline == NO_DEADLINE:
            self.operation.until_s = None
            return None
        loop = asyncio.get_running_loop()
        self._until_s.setdefault(deadline, loop.time() + self._seconds(deadline))
        self.operation.until_s = until_s = self._until_s[deadline]
        if (budget := self.operation.budget) is not None:  # a save with a deadline (S14)
            self._until_s[deadline] = until_s = min(until_s, budget.deadline_s(step))
            self.operation.until_s = min(until_s, budget.target_s(step))
        return loop.call_at(until_s, self._inbox.put_nowait, QueuedEvent(LATE, None, self._epoch))

    def _seconds(self, deadline: str) -> float:
        """Return the full time limit of the deadline with this configuration key."""
        seconds: float = getattr(self.steps.engine_context.config, deadline)
        return self._left_s.get(deadline, seconds)

    async def _next_event(self) -> QueuedEvent:
        """Wait for the next event. Cancelling this task yields a `cancelled` event instead."""
        try:
            return await self._inbox.get()
        except asyncio.CancelledError:
            self.cancelled = True
            return QueuedEvent(CANCELLED)

    def _handle_event(self, event: QueuedEvent, step: str) -> bool:
        """Fire the event's transition, and return whether the state changed."""
        if event.epoch not in (None, self._epoch):
            self.trace.add("dropped", event.name, state=self.machine.state, epoch=event.epoch)
            return False
        row = self.machine.fire(event.name)
        self.fired.append(row)
        moved = row.target != row.source
        if moved and event.name != OK and not self._diverted:
            error = asyncio.CancelledError() if event.name == CANCELLED else TimeoutError()
            self.cause = event.cause or self._classify_error(step, error)[1]
            self._diverted = row.target != self.machine.table.next(row.source, OK)
        took_s = self.trace.clock() - self._entered_s
        if moved and self._holds_rollouts and self.machine.table.states[row.source].rollouts != RUN:
            self.pause_s += took_s
        why = str(event.cause) if event.cause else ""
        times = {"begun_s": self._entered_s, "took_s": took_s}
        step = step if moved else ""
        self.trace.add("row", str(row), step=step, event=event.name, why=why, **times)
        return moved

    async def _end(self, step: str, task: asyncio.Task[None]) -> None:
        """Cancel the step's task, and track it as leftover work if it does not end soon.

        Steps in `UNSTOPPABLE`, such as publishing, are never cancelled, only tracked.
        """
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

    # -- classifying errors --------------------------------------------------------------------

    def _classify_error(self, step: str, error: BaseException) -> tuple[str, Cause]:
        """Return the event and cause for a step's error, and record a bug or a rejection."""
        raised = error.__cause__ if isinstance(error, HookFailed) else error
        if isinstance(raised, SnapshotRejected):
            self.operation.rejected = raised
        self.operation.record_bug(step, error)
        event, cause = classify_error(step, error)
        if cause.reason is AbortReason.TIMEOUT and not str(error):
            cause = evolve(cause, detail=self.operation.waited_for())
        return event, cause


class BackgroundHold:
    """Keeps participants paused after a save or restore has returned to its caller.

    It continues the `Execution` in a task until the pause is released, abandoned or lost (S11, R8).
    """

    def __init__(self, execution: Execution) -> None:
        self.execution = execution
        self._task = asyncio.ensure_future(self._run_to_end())

    @property
    def over(self) -> bool:
        """Whether the background operation has ended."""
        return self._task.done()

    async def let_go(self) -> None:
        """Tell the background operation to end its pause, and wait until it has finished.

        A save resumes all participants. A restore that another process finishes only stops renewing
        their leases.
        """
        self.execution.steps.let_go.set()
        await asyncio.wait({self._task})
        self._task.result()

    async def let_go_shielded(self) -> bool:
        """Call `let_go`, and wait for the release even if the caller is cancelled.

        The next operation must not overlap with the release (U2).

        Returns:
            Whether the caller was cancelled meanwhile, in which case it must raise
            `CancelledError`.
        """
        cancelled = False
        while not self.over:
            try:
                await self.let_go()
            except asyncio.CancelledError:
                cancelled = True
        return cancelled

    async def abandon(self) -> None:
        """Stop without resuming the servers, which then resume when their leases expire."""
        self.execution.post(CANCELLED)
        await asyncio.wait({self._task})

    async def _run_to_end(self) -> None:
        """Run the operation to its end, and log it if a participant did not stay paused."""
        execution = self.execution
        await execution.run()
        if any(row.event == HOLD_LOST and row.source != row.target for row in execution.fired):
            # For a restore this is normal, because the other process's activation ends the holds.
            level = logging.WARNING if execution.operation.kind == "save" else logging.INFO
            log.log(
                level,
                "%s no longer holds its pause: %s",
                execution.operation.label,
                execution.cause,
            )
