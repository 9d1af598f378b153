"""Saves with a deadline, which preempt other operations and retry while time lasts (S14 to S16)."""

from __future__ import annotations

import asyncio
import math
from collections.abc import Awaitable, Callable
from typing import TypeGuard

from attrs import evolve

from quiesce.fsm.ports.logs import logger
from quiesce.fsm.ports.outcome import (
    Aborted,
    AbortReason,
    Cause,
    Saved,
    SaveOutcome,
    Skip,
    Skipped,
    SkipReason,
)
from quiesce.fsm.ports.participant import Participant
from quiesce.fsm.running.budget import MADE_WAY, Budget, now_s
from quiesce.fsm.running.engine import SnapshotEngine, Then
from quiesce.fsm.running.operation import together
from quiesce.fsm.running.save_steps import Saving, ask_first
from quiesce.fsm.tables.hold import INVALID_PHASE
from quiesce.fsm.tables.save import RULES

log = logger("quiesce.engine")

LOOK_EVERY_S = 0.05
RETRY_PAUSE_S = 0.2
STOPPING = frozenset({"precopy", "pause", "prepare", "drain"})
WRITING = frozenset({"commit", "cut", "seal"})
# These conditions are transient, so another try may succeed.
PASSING = frozenset(
    {
        SkipReason.HELD_OFF,
        SkipReason.OPTIMIZER_COMMIT,
        SkipReason.PREVIOUS_CUT_RUNNING,
        SkipReason.PUBLISH_UNRESOLVED,
        AbortReason.TRAINER_MOVED,
        AbortReason.CANCELLED,
    }
)
# A server may have failed since the save began, and the next try can leave it out.
OF_SERVERS = frozenset({AbortReason.HOLD_LOST, AbortReason.UNAVAILABLE, SkipReason.RELEASE_PENDING})

Finish = Callable[[SaveOutcome], Awaitable[None]]


class HurryingEngine(SnapshotEngine):
    """The part of the engine behind `save_before`."""

    _hurrying: Budget | None = None  # the budget of the deadline save that holds the locks

    async def _save_within(
        self, budget: Budget, then: Then, finish: Finish | None = None
    ) -> SaveOutcome:
        """Try to save until it succeeds, fails permanently, or runs out of time.

        The observer receives the outcome of each attempt that began, but a skip only if it is the
        final outcome.

        Args:
            finish: Runs once at the end. If the save published, no other operation runs before it.
        """
        outcome: SaveOutcome | None = None
        silent, clearing = list[str](), None
        try:
            while outcome is None or _may_pass(outcome, budget):
                if outcome is not None:
                    # The trainer may need the locks to continue.
                    await asyncio.sleep(RETRY_PAUSE_S)
                found: tuple[str, ...] = ()
                if outcome is None or _is_of_servers(outcome):
                    try:
                        found = await self._leave_out_silent(budget)
                    except Skip as skip:
                        outcome = outcome or Skipped(skip.reason, skip.detail)
                        break
                silent += found
                clearing = clearing or asyncio.ensure_future(self._clear_the_way(budget))
                outcome = await self._try_in_turn(budget, then, finish, silent, wait=bool(found))
        finally:
            if clearing is not None:
                clearing.cancel()
        if isinstance(outcome, Skipped) and self._opening.is_open:
            self.observer.ended(outcome)
        if finish is not None and not isinstance(outcome, Saved):
            await finish(outcome)
        return outcome

    async def _leave_out_silent(self, budget: Budget) -> tuple[str, ...]:
        """Have the participants leave out their unresponsive servers, and return the names.

        This runs before the locks are taken, because their holder may be waiting for those very
        servers (S16).
        """
        operation, silent = self._operation("save"), list[str]()

        async def ask(participant: Participant) -> None:
            names = await operation.call(participant, "leave_out_silent", budget.answer_s)
            silent.extend(names or ())

        asking = together(map(ask, self.participants))
        limit_s = min(4 * budget.answer_s, budget.last_s - now_s())
        await ask_first(operation, "leave_out_silent", asking, limit_s)
        if silent:
            log.warning("saving without these servers, which are silent: %s", ", ".join(silent))
        return tuple(sorted(silent))

    async def _try_in_turn(
        self, budget: Budget, then: Then, finish: Finish | None, silent: list[str], *, wait: bool
    ) -> SaveOutcome:
        """Try once. With `wait`, first let the rollouts of newly lost servers move."""

        async def attempt() -> SaveOutcome:
            self._hurrying = budget
            try:
                # Rollouts can move to other servers only while nothing is held (S16).
                await asyncio.sleep(min(budget.answer_s if wait else 0.0, budget.share_s()))
                outcome = await self._attempt(then, budget)
            finally:
                self._hurrying = None
            names = tuple(sorted(silent))
            return evolve(outcome, silent=names) if isinstance(outcome, Saved) else outcome

        try:
            async with asyncio.timeout_at(budget.last_s) as waiting, self._turn("save_before"):
                await self.open()
                waiting.reschedule(None)
                outcome = await self._observed(attempt(), skips=False)
                if finish is not None and isinstance(outcome, Saved):
                    await finish(outcome)
                return outcome
        except TimeoutError:
            if not waiting.expired():
                raise
            return self._in_the_way()

    def _in_the_way(self) -> Skipped:
        """Return a `Skipped` that names what kept this save from getting the locks."""
        if self._holds.pauses:
            return Skipped(SkipReason.PAUSED, self._holds.pauses[0])
        activity = self.activity()
        what = "exclusive(), or the store" if activity is None else activity.label
        return Skipped(SkipReason.ATTEMPT_IN_PROGRESS, f"waited for {what}")

    async def _clear_the_way(self, budget: Budget) -> None:
        """Preempt other operations until cancelled, except a save with an earlier deadline (S15).

        It keeps polling, because more operations may be waiting for the locks ahead of this save.
        """
        while True:
            if self._hurrying is None or self._hurrying.end_s > budget.end_s:
                self._cut_short(budget)
            await asyncio.sleep(LOOK_EVERY_S)

    def _cut_short(self, budget: Budget) -> None:
        """Cancel or speed up the running work once it has used the time that it is allowed."""
        waited_s, drive = now_s() - budget.begun_s, self._drive
        if self._chore is not None:
            if waited_s >= budget.answer_s and not self._chore.expired():
                self._chore.reschedule(now_s())
        elif drive is not None and isinstance(drive.performing, Saving):  # this includes pauses
            step = drive.machine.step or ""
            allowed_s = dict.fromkeys(STOPPING, 0.0) | dict.fromkeys(WRITING, budget.reserve_s)
            allowed_s["confirm"] = budget.answer_s
            if step in RULES.releasing:
                drive.performing.releasing.hurry(budget.answer_s)
            elif waited_s >= allowed_s.get(step, math.inf):
                drive.cancel_step(Cause(step, AbortReason.CANCELLED, None, MADE_WAY))


def _may_pass(outcome: SaveOutcome, budget: Budget) -> TypeGuard[Skipped | Aborted]:
    """Return whether another try may succeed in the time that is left."""
    if not isinstance(outcome, Skipped | Aborted) or now_s() + 2 * RETRY_PAUSE_S >= budget.last_s:
        return False
    return outcome.reason in PASSING or _is_of_servers(outcome)


def _is_of_servers(outcome: Skipped | Aborted) -> bool:
    """Return whether a failed or restarted server may have caused this outcome."""
    was_restarted = isinstance(outcome, Aborted) and outcome.cause.code == INVALID_PHASE
    return was_restarted or outcome.reason in OF_SERVERS
