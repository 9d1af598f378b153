"""The engine, which runs one save, pause or restore at a time.

It has two locks, taken in this order. `_lock` is the right to save or restore, which `exclusive`
holds for its whole block. `_holds` is the right to hold participants. A pause needs only the
second, so it can run inside `exclusive` (U5).
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import (
    AsyncIterator,
    Awaitable,
    Callable,
    Coroutine,
    Iterable,
    Iterator,
    Mapping,
)
from contextlib import asynccontextmanager, contextmanager, suppress
from typing import Any, Literal, TypeGuard, overload

from attrs import evolve

from quiesce.fsm.ports.activity import Activity
from quiesce.fsm.ports.config import Duration, EngineConfig, seconds
from quiesce.fsm.ports.outcome import (
    Aborted,
    AbortReason,
    Anchor,
    Cause,
    PauseFailed,
    Restored,
    Saved,
    SaveOutcome,
    Skip,
    Skipped,
    SkipReason,
    Unresponsive,
)
from quiesce.fsm.ports.participant import (
    Generations,
    IfDiverged,
    Observer,
    Outcome,
    Participant,
    ranks,
)
from quiesce.fsm.ports.pause_block import inside_pause
from quiesce.fsm.ports.store import Fence, Store
from quiesce.fsm.ports.token import RestoreToken
from quiesce.fsm.running import gc_control, outcome_builder, restore_steps
from quiesce.fsm.running.execution import BackgroundHold, Execution, preflight_activity
from quiesce.fsm.running.locks import HoldLock, Leftovers, OperationLock
from quiesce.fsm.running.operation import SLOW_STORE, Operation, gather_or_cancel
from quiesce.fsm.running.operation_steps import AnchorSource, Barrier, EngineContext
from quiesce.fsm.running.pause_steps import ActivePause, PauseSteps, check_pause_label
from quiesce.fsm.running.restore_steps import (
    AnchorWanted,
    IfBad,
    IfForeign,
    IfNone,
    RestoreOptions,
    RestoreSteps,
    SnapshotWanted,
)
from quiesce.fsm.running.save_steps import SaveSteps, call_before_pause
from quiesce.fsm.running.store_handle import StoreHandle
from quiesce.fsm.running.timing import PREEMPTED, SaveBudget, now_s
from quiesce.fsm.running.trace import Trace
from quiesce.fsm.tables.hold import INVALID_PHASE
from quiesce.fsm.tables.pause import HOLDING, PAUSE
from quiesce.fsm.tables.restore import (
    HANDED_OVER,
    RESTORE,
    RESTORE_HANDING_OVER,
    RESTORE_TAKING_OVER,
)
from quiesce.fsm.tables.save import (
    CANCELLED,
    RULES,
    SAVE,
    SAVE_RELEASE_AT_CUT,
    SAVE_STAY_PAUSED,
    STAYING,
)
from quiesce.fsm.tables.table import StateTable
from quiesce.util.logs import logger
from quiesce.util.parsing import check_choice

log = logger("quiesce.engine")


Then = Literal["resume", "stay_paused"]
Until = Literal["gym_restored"]
KeptAnchors = Callable[[], Iterable[int]]

PREEMPT_EVERY_S = 0.05
SAVE_RETRY_DELAY_S = 0.2
STOPPING = frozenset({"precopy", "pause", "prepare", "drain"})
WRITING = frozenset({"commit", "cut", "seal"})
# These conditions are transient, so another try may succeed.
TRANSIENT = frozenset(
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
SERVER_FAILURES = frozenset(
    {AbortReason.HOLD_LOST, AbortReason.UNAVAILABLE, SkipReason.RELEASE_PENDING}
)

Finish = Callable[[SaveOutcome], Awaitable[None]]
PAUSE_RETRY_DELAY_S = 3.0


class SnapshotEngine:
    """Takes and restores snapshots of its participants.

    `save` returns its outcome, and raises only for a bug (`InvariantError`), a wrong call
    (`ValueError`) or a cancellation. Set `observer`, if needed, before the first operation.

    Args:
        kept_anchors: Returns the trainer steps whose checkpoints still exist. The newest snapshot
            of each is retained (R6).

    Raises:
        ValueError: A participant's name is duplicated or unknown, or their calls form a cycle.
    """

    def __init__(
        self,
        config: EngineConfig,
        store: Store,
        participants: Iterable[Participant],
        *,
        barrier: Barrier | None = None,
        anchor: AnchorSource | None = None,
        kept_anchors: KeptAnchors | None = None,
    ) -> None:
        self.config, self.store = config, store
        self._context = EngineContext(config, store, self._trainer_anchor, barrier)
        self.participants = tuple(participants)
        ranks(self.participants)
        self.observer = Observer()
        self._last_trace: Trace | None = None
        self._lock, self._holds = OperationLock(), HoldLock()
        self._leftovers = Leftovers()
        self._execution: Execution | None = None
        self._in_preflight: Operation | None = None  # a save in its preflight
        self._preemptible_timeout: asyncio.Timeout | None = None
        self._held: BackgroundHold | None = None
        self._store_handle = StoreHandle(self.store)
        self._handed_over = False
        self._deadline_budget: SaveBudget | None = None  # of the deadline save that holds the locks
        self._anchor, self._kept_anchors = anchor, kept_anchors
        self._timer_task: asyncio.Task[object] | None = None
        self._last_saved: Fence | None = None  # of the newest snapshot known to be published

    # -- public --------------------------------------------------------------------------------

    async def save(self, then: Then = "resume") -> SaveOutcome:
        """Try to take a snapshot now.

        A failed save is returned, not raised. The save is skipped while another one runs, and
        during `paused` (S8, U5).

        Args:
            then: "resume" releases the rollouts. "stay_paused" keeps them paused after the snapshot
                is published, and renews their leases until `let_go` or the end of the process. A
                save that raises leaves nothing paused (S11).

        Returns:
            `Saved`, `Skipped`, `Aborted` or `Unresolved`.

        Raises:
            InvariantError: quiesce or a participant has a bug.
            ValueError: The engine is used wrongly, for example the store has a snapshot that was
                not restored.
        """
        check_choice("then", then, Then)
        if self._holds.pauses:
            return Skipped(SkipReason.PAUSED, self._holds.pauses[0])
        if self._lock.locked():
            return Skipped(SkipReason.ATTEMPT_IN_PROGRESS)
        async with self._both_locks("save"):
            return await self._observed(self._attempt(then))

    @asynccontextmanager
    async def exclusive(self, what: str) -> AsyncIterator[list[SaveOutcome]]:
        """Keep other saves out of the block, and take a snapshot when it ends.

        Write the trainer's checkpoint inside, so that the snapshot belongs to that checkpoint. The
        snapshot's outcome is appended to the yielded list. If the block raises, no snapshot is
        taken (S8).

        Args:
            what: A label for the log, such as "trainer_save".
        """
        outcomes: list[SaveOutcome] = []
        self._holds.refuse_inside("exclusive")
        async with self._lock.take("exclusive"):
            log.debug("exclusive: %s", what)
            yield outcomes
            async with self._holds.lock:
                outcomes.append(await self._observed(self._attempt("resume")))

    @contextmanager
    def hold_off(self, why: str) -> Iterator[None]:
        """Skip all saves while the block runs.

        A save in progress aborts if it has not reached its cut, the step that reads the trainer's
        state.

        Args:
            why: The reason, which skipped saves report as their `detail`.
        """
        self._context.held_off.append(why)
        self._context.hold_offs += 1
        try:
            yield
        finally:
            self._context.held_off.remove(why)

    async def cut_over(self) -> None:
        """Wait until no save is in its cut, the step that reads the trainer's state.

        Call it inside `hold_off`, where no further cut starts, before another thread changes state
        that participants read.
        """
        async with self._context.cutting:
            pass

    @overload
    async def restore(
        self,
        *,
        snapshot: SnapshotWanted = ...,
        anchor: AnchorWanted | None = ...,
        if_none: IfNone = ...,
        if_bad: IfBad = ...,
        if_foreign: IfForeign = ...,
        if_diverged: IfDiverged = ...,
        until: Until,
    ) -> RestoreToken: ...

    @overload
    async def restore(
        self,
        token: RestoreToken | None = None,
        *,
        snapshot: SnapshotWanted = ...,
        anchor: AnchorWanted | None = ...,
        if_none: IfNone = ...,
        if_bad: IfBad = ...,
        if_foreign: IfForeign = ...,
        if_diverged: IfDiverged = ...,
        until: None = ...,
    ) -> Restored: ...

    async def restore(
        self,
        token: RestoreToken | None = None,
        *,
        snapshot: SnapshotWanted = None,
        anchor: AnchorWanted | None = None,
        if_none: IfNone = "raise",
        if_bad: IfBad = "raise",
        if_foreign: IfForeign = "refuse",
        if_diverged: IfDiverged = "start_over",
        until: Until | None = None,
    ) -> Restored | RestoreToken:
        """Restore the newest snapshot, or go back to a chosen one.

        Going back to an older snapshot abandons the later ones, which then no longer count as the
        newest (R9).

        Args:
            token: Finish the restore that another engine began with `until`.
            snapshot: The id or path of the snapshot to restore. It may be an abandoned one.
            anchor: Restore the newest non-abandoned snapshot whose trainer checkpoint equals this
                `Anchor`, or satisfies this function.
            if_none: What to do if there is no snapshot. "start" starts the participants with
                nothing restored. It does not apply if you pass `snapshot` or `anchor`.
            if_bad: What to do if the newest snapshot fails verification. "older" quarantines it and
                takes the one before (R2).
            if_foreign: What to do if servers have live rollouts of a job with another snapshot
                directory. "take_over" locks that job out of the servers and ends its rollouts (H1).
            if_diverged: What to do with a rollout whose agent loop no longer repeats its recorded
                calls. "go_back" continues it from the last call that matches.
            until: "gym_restored" stops once the servers have loaded their state without using it
                yet, and returns a token for another engine. This engine renews the leases meanwhile
                (R8).

        Returns:
            `Restored`, whose `anchor` names the checkpoint to load, or a `RestoreToken` if you
                passed `until`.

        Raises:
            SnapshotRejected: There is no usable snapshot. If the chosen one does not exist, the
                message lists those that do.
            RestoreFailed: The restore was rolled back, or some servers must be restarted.
            InvariantError: quiesce or a participant has a bug.
        """
        if until not in (None, HANDED_OVER) or (token is not None and until is not None):
            raise ValueError(
                f"until must be {HANDED_OVER!r} or None, and must be None if you pass a token. "
                f"Got until={until!r}"
            )
        wanted = restore_steps.snapshot_selector(snapshot, anchor)
        options = RestoreOptions(wanted, if_none, if_bad, if_foreign, if_diverged)
        if until is not None and if_diverged != "start_over":
            raise ValueError(
                "if_diverged cannot be combined with until. Pass it with the token, to the "
                "engine that finishes the restore"
            )
        restore_steps.check_token(token, options)
        async with self._both_locks("restore"):
            await self._end_background_hold()
            with gc_control.collections_deferred(held=True):
                restoring = (
                    self._restore(options, until)
                    if token is None
                    else self._finish_split_restore(token, if_diverged)
                )
                return await self._observed(restoring)

    # -- save ----------------------------------------------------------------------------------

    async def _save_when_due(self) -> SaveOutcome:
        """Run the timer's save, waiting for a pause in progress instead of skipping.

        Otherwise frequent pauses would prevent all snapshots (U5).
        """
        if self._lock.locked() or not self._holds.pauses:
            return await self.save()
        async with self._lock.take("save"), self._holds.lock:
            return await self._observed(self._attempt("resume"))

    def _is_periodic(self) -> bool:
        """Return whether the caller is the timer of periodic saves."""
        return asyncio.current_task() is self._timer_task

    async def _attempt(self, then: Then, budget: SaveBudget | None = None) -> SaveOutcome:
        """Run one save. The caller holds the locks that keep other operations out."""
        await self.open()
        with gc_control.collections_deferred():
            self._in_preflight = self._operation("save")
            self._in_preflight.budget = budget
            try:
                async with self._preemptible() as timeout:
                    saving = await self._preflight(self._in_preflight, then)
            except TimeoutError:
                if not timeout.expired():
                    raise
                return Skipped(SkipReason.ATTEMPT_IN_PROGRESS, PREEMPTED)
            except Skip as skip:
                return Skipped(skip.reason, skip.detail)
            finally:
                self._in_preflight = None
            execution = Execution(self._choose_save_table(then, budget), saving)
            await self._execute(execution, STAYING)
        if execution.machine.state == STAYING:
            self._held = BackgroundHold(execution)
        outcome = await self._outcome(execution, saving)
        if budget is not None:
            execution.operation.budget = None  # `let_go` may come long after the deadline
            return outcome  # the next plain save prunes
        if saving.publication is not None and saving.publication.durable:
            await self._prune()
        return outcome

    def _choose_save_table(self, then: Then, budget: SaveBudget | None) -> StateTable:
        """Return the state machine for this save. The variants differ in when rollouts resume."""
        if then == "stay_paused":  # this overrides `release_at`, as nothing may be released early
            return SAVE_STAY_PAUSED
        # With a deadline, no release may take the time that the seal needs.
        return SAVE if budget or self.config.release_at == "publish" else SAVE_RELEASE_AT_CUT

    async def _preflight(self, operation: Operation, then: Then) -> SaveSteps:
        """Raise `Skip` if there is any reason not to save, before anything is paused (S7)."""
        if self._held is not None:
            if not self._held.over:
                raise Skip(SkipReason.STAYING_PAUSED, self._held.execution.operation.label)
            await self.let_go()  # the hold was lost, so it has already ended
        await self._leftovers.check_clear(operation)
        if self._context.held_off:
            why = self._context.held_off[-1]
            optimizer = why == "optimizer_commit"
            raise Skip(SkipReason.OPTIMIZER_COMMIT if optimizer else SkipReason.HELD_OFF, why)
        anchor = self._trainer_anchor()
        if self._anchor is not None and anchor is None:
            raise Skip(SkipReason.NO_TRAINER_ANCHOR)
        operation.fence = await self.store.fence()
        operation.label = f"save-{operation.fence.incarnation}-{operation.fence.sequence}"
        saving = SaveSteps(self._context, operation, anchor, self._last_saved)
        saving.is_periodic = self._is_periodic()
        saving.stays_paused = then == "stay_paused"
        await saving.preflight()
        return saving

    async def _outcome(self, execution: Execution, saving: SaveSteps) -> SaveOutcome:
        """Return a finished save's outcome, and run `after_publish` hooks if it published."""
        published = saving.publication is not None and saving.publication.published
        if self._held is None:
            self._leftovers.record_release(saving.releasing)
        if published:
            self._last_saved = execution.operation.fence
        outcome = outcome_builder.save_outcome(execution, saving)
        if published:
            with suppress(TimeoutError):
                async with self._preemptible():
                    await saving.call_after_publish()
        return outcome

    async def _prune(self) -> None:
        """Delete old snapshots. A disk error or a timeout is only logged."""
        kept = None if self._kept_anchors is None else frozenset(self._kept_anchors())
        if kept is not None and (wrong := [step for step in kept if type(step) is not int]):
            raise ValueError(f"kept_anchors must return trainer steps (ints), not {wrong[0]!r}")
        try:
            async with self._preemptible(self.config.seal_timeout_s):
                await self.store.prune(kept, self.config.keep_latest)
        except OSError as error:  # the new snapshot is valid even if old ones remain
            why = str(error) or f"waited for {SLOW_STORE}"
            log.warning("pruning failed, old snapshots are kept: %s", why)

    def _trainer_anchor(self) -> Anchor | None:
        """Return the trainer's current checkpoint, or None if it reports none."""
        anchor = None if self._anchor is None else self._anchor()
        if anchor is not None and not isinstance(anchor, Anchor):
            raise ValueError(
                f"anchor must return an Anchor(step, fingerprint) or None, not {anchor!r}"
            )
        return anchor

    # -- restore -------------------------------------------------------------------------------

    async def _restore(
        self, options: RestoreOptions, until: Until | None
    ) -> Restored | RestoreToken:
        """Run a whole restore, or with `until`, its first half for another process to finish."""
        await self.open()
        restoring = RestoreSteps(self._context, self._operation("restore"), options)
        table = RESTORE if until is None else RESTORE_HANDING_OVER
        execution = Execution(table, restoring)
        await self._execute(execution, until)
        if until is None or execution.machine.over:
            return outcome_builder.restore_outcome(execution, restoring)
        return await self._issue_token(execution, restoring)

    async def _issue_token(self, execution: Execution, restoring: RestoreSteps) -> RestoreToken:
        """Close the store, and return the token with which another process finishes the restore.

        The servers' leases are renewed in the background, so that they stay paused.
        """
        token = restoring.token(execution.left_s("restore_timeout_s"))
        self._held = BackgroundHold(execution)
        if execution.cancelled:
            raise asyncio.CancelledError
        self.observer.closing()
        self._handed_over = True
        await self._store_handle.close()
        return token

    async def _finish_split_restore(self, token: RestoreToken, if_diverged: IfDiverged) -> Restored:
        """Finish the restore that another process began."""
        token.check({each.name: each.format_version for each in self.participants})
        await self._store_handle.close()
        # Validate the token before calling any participant, so that a second use of it cannot
        # disturb the first.
        snapshot = await self._store_handle.take_over(token.fence, token.snapshot)
        options = RestoreOptions(if_diverged=if_diverged)
        restoring = RestoreSteps(self._context, self._operation("restore"), options)
        restoring.adopt_token(token, snapshot)
        execution = Execution(RESTORE_TAKING_OVER, restoring, {"restore_timeout_s": token.left_s})
        await self._execute(execution)
        return outcome_builder.restore_outcome(execution, restoring)

    # -- save with a deadline (S14 to S16) -------------------------------------------------------

    async def _save_within(
        self, budget: SaveBudget, then: Then, finish: Finish | None = None
    ) -> SaveOutcome:
        """Try to save until it succeeds, fails permanently, or runs out of time.

        The observer is told the outcome of every attempt, except skipped attempts that are retried.

        Args:
            finish: Called once with the final outcome. After a successful save, it runs before any
                other operation can start.
        """
        outcome: SaveOutcome | None = None
        silent = list[str]()
        preempting: asyncio.Future[None] | None = None

        async def on_saved(saved: SaveOutcome) -> None:
            if preempting is not None:  # It would cut short this save's own release.
                preempting.cancel()
            if finish is not None:
                await finish(saved)

        try:
            while outcome is None or _should_retry(outcome, budget):
                if outcome is not None:
                    # The trainer may need the locks to continue.
                    await asyncio.sleep(SAVE_RETRY_DELAY_S)
                found: tuple[str, ...] = ()
                if outcome is None or _is_server_failure(outcome):
                    try:
                        found = await self._leave_out_silent(budget)
                    except Skip as skip:
                        outcome = outcome or Skipped(skip.reason, skip.detail)
                        break
                silent += found
                preempting = preempting or asyncio.ensure_future(self._keep_preempting(budget))
                outcome = await self._try_with_locks(
                    budget, then, on_saved, silent, wait=bool(found)
                )
        finally:
            if preempting is not None:
                preempting.cancel()
        if isinstance(outcome, Skipped) and self._store_handle.is_open:
            self.observer.ended(outcome)
        if finish is not None and not isinstance(outcome, Saved):
            await finish(outcome)
        return outcome

    async def _leave_out_silent(self, budget: SaveBudget) -> tuple[str, ...]:
        """Have the participants leave out their unresponsive servers, and return the names.

        This runs before the locks are taken, because their holder may be waiting for those very
        servers (S16).
        """
        operation, silent = self._operation("save"), list[str]()

        async def leave_out(participant: Participant) -> None:
            names = await operation.call(participant, "leave_out_silent", budget.response_timeout_s)
            silent.extend(names or ())

        calls = gather_or_cancel(map(leave_out, self.participants))
        limit_s = min(4 * budget.response_timeout_s, budget.work_deadline_s - now_s())
        await call_before_pause(operation, "leave_out_silent", calls, limit_s)
        if silent:
            log.warning("saving without these servers, which are silent: %s", ", ".join(silent))
        return tuple(sorted(silent))

    async def _try_with_locks(
        self,
        budget: SaveBudget,
        then: Then,
        finish: Finish,
        silent: list[str],
        *,
        wait: bool,
    ) -> SaveOutcome:
        """Wait for other operations to end, and try one save within the time budget.

        Args:
            finish: Runs after a successful save, before any other operation can start.
            silent: The unresponsive servers that were left out, to be named in the outcome.
            wait: Whether to wait briefly first, so that rollouts can move from lost servers to
                healthy ones.
        """

        async def attempt() -> SaveOutcome:
            self._deadline_budget = budget
            try:
                # Rollouts can move to other servers only while nothing is held (S16).
                await asyncio.sleep(
                    min(budget.response_timeout_s if wait else 0.0, budget.share_s())
                )
                outcome = await self._attempt(then, budget)
            finally:
                self._deadline_budget = None
            names = tuple(sorted(silent))
            return evolve(outcome, silent=names) if isinstance(outcome, Saved) else outcome

        try:
            async with (
                asyncio.timeout_at(budget.work_deadline_s) as waiting,
                self._both_locks("save_before"),
            ):
                await self.open()
                waiting.reschedule(None)
                outcome = await self._observed(attempt(), skips=False)
                if isinstance(outcome, Saved):
                    await finish(outcome)
                return outcome
        except TimeoutError:
            if not waiting.expired():
                raise
            return self._blocked_outcome()

    def _blocked_outcome(self) -> Skipped:
        """Return a `Skipped` that names what kept this save from getting the locks."""
        if self._holds.pauses:
            return Skipped(SkipReason.PAUSED, self._holds.pauses[0])
        activity = self.activity()
        what = "exclusive(), or the store" if activity is None else activity.label
        return Skipped(SkipReason.ATTEMPT_IN_PROGRESS, f"waited for {what}")

    async def _keep_preempting(self, budget: SaveBudget) -> None:
        """Keep cancelling or shortening the operations that delay a save with a deadline (S15).

        Another save with an earlier deadline is left alone. This loop runs until cancelled, because
        several operations may be queued ahead of the save.
        """
        while True:
            if self._deadline_budget is None or self._deadline_budget.end_s > budget.end_s:
                self._preempt(budget)
            await asyncio.sleep(PREEMPT_EVERY_S)

    def _preempt(self, budget: SaveBudget) -> None:
        """Cancel or speed up the operation that a save with a deadline is waiting for.

        An operation that is still pausing rollouts is cancelled at once. One that is writing may
        continue until the save has waited `budget.reserve_s`. One that is resuming rollouts gets a
        shorter timeout.
        """
        waited_s, execution = now_s() - budget.begun_s, self._execution
        if self._preemptible_timeout is not None:
            if waited_s >= budget.response_timeout_s and not self._preemptible_timeout.expired():
                self._preemptible_timeout.reschedule(now_s())
        elif execution is not None and isinstance(
            execution.steps, SaveSteps
        ):  # this includes pauses
            step = execution.machine.step or ""
            allowed_s = dict.fromkeys(STOPPING, 0.0) | dict.fromkeys(WRITING, budget.reserve_s)
            allowed_s["confirm"] = budget.response_timeout_s
            if step in RULES.releasing:
                execution.steps.releasing.shorten(budget.response_timeout_s)
            elif waited_s >= allowed_s.get(step, math.inf):
                execution.cancel_step(Cause(step, AbortReason.CANCELLED, None, PREEMPTED))

    # -- pause (specs/pause.md) ------------------------------------------------------------------

    @asynccontextmanager
    async def paused(
        self, why: str, *, generations: Generations = "finish", timeout_s: Duration | None = None
    ) -> AsyncIterator[ActivePause]:
        """Pause all rollouts between turns while the block runs, for example to update weights.

        It waits for a save in progress, and writes no snapshot. Rollouts resume when the block ends
        in any way, or when their leases expire. If a server resumes too early, the block keeps
        running, so check `lost` on the yielded `ActivePause` (U1, U2, U3).

        Args:
            why: A label for logs and status, such as "weights".
            generations: "finish" waits for the model calls in flight. "freeze" pauses the model
                servers in the middle of them (U6). "abort" ends them. In token mode they continue
                after the pause, and otherwise they are generated again.
            timeout_s: How long rollouts may take to stop. The default is `prepare_timeout_s`.

        Raises:
            PauseFailed: Not all participants could be paused. The block has not run.
        """
        check_pause_label(why)
        check_choice("generations", generations, Generations)
        left_s = self.config.prepare_timeout_s
        left_s = left_s if timeout_s is None else seconds("timeout_s", timeout_s)
        while True:
            async with self._holds.for_pause(why):
                pausing = PauseSteps(self._context, await self._begin_pause(why), why, generations)
                execution, end_s = (
                    Execution(PAUSE, pausing, {"prepare_timeout_s": left_s}),
                    now_s() + left_s,
                )
                try:
                    await self._park(execution, pausing)
                except PauseFailed as failed:
                    left_s = end_s - now_s() - PAUSE_RETRY_DELAY_S
                    if failed.outcome.cause.code != Unresponsive.CODE or left_s <= 0:
                        raise
                else:
                    held, active = BackgroundHold(execution), ActivePause(pausing)
                    try:
                        with self._holds.inside(), inside_pause(active.fence):
                            yield active
                    finally:
                        await self._end_pause(held, pausing, active)
                    return
            # The other servers' rollouts run until the silent one responds or is declared lost.
            await asyncio.sleep(PAUSE_RETRY_DELAY_S)

    async def _begin_pause(self, why: str) -> Operation:
        """Open the store, and return the `Operation` that tracks a new pause labelled `why`.

        Raises:
            ValueError: A snapshot has yet to be restored, or a save has left the rollouts paused.
                Ending the new pause would wrongly resume them.
        """
        await self.open()
        if snapshot := getattr(self.store, "unrestored", None):
            raise ValueError(f"{snapshot} has not been restored: call restore() before paused()")
        await self._end_background_hold()
        operation = self._operation("pause")
        operation.fence = fence = await self.store.fence()
        operation.label = f"pause-{fence.incarnation}-{fence.sequence} ({why})"
        return operation

    async def _park(self, execution: Execution, pausing: PauseSteps) -> None:
        """Pause all rollouts. If that fails, resume them and raise `PauseFailed`."""
        async with self.observer.watching():
            with gc_control.collections_deferred():
                await self._execute(execution, HOLDING)
            if not execution.machine.over and not execution.cancelled:
                return
            execution.post(CANCELLED)  # in case the cancellation arrived just as the drain ended
            await execution.run()
            outcome = outcome_builder.failed_pause_outcome(
                execution, pausing, self._leftovers.record_release(pausing.releasing)
            )
        self.observer.ended(outcome)
        raise PauseFailed(outcome)

    async def _end_pause(
        self, held: BackgroundHold, pausing: PauseSteps, active: ActivePause
    ) -> None:
        """Resume the rollouts after a `paused` block, and record and report the pause's outcome."""
        with gc_control.collections_deferred():
            cancelled = await held.let_go_shielded()
        async with self.observer.watching():
            unreleased = self._leftovers.record_release(pausing.releasing)
            active.outcome = outcome_builder.pause_outcome(held.execution, pausing, unreleased)
        self.observer.ended(active.outcome)
        if cancelled:
            raise asyncio.CancelledError

    # -- shared by all operations ----------------------------------------------------------------

    async def open(self) -> None:
        """Become the store's only writer. `save` and `restore` do this for you (F6)."""
        if self._handed_over:
            raise ValueError(
                "this engine no longer owns the store, because it handed its restore over to "
                "another process. Save in that process, or call restore() here to start again"
            )
        await self._store_handle.open()

    async def close(self) -> None:
        """Wait for the operation in progress, then release the store.

        It waits at most 10 s for threads that earlier saves left running, and logs those that
        remain. Rollouts that stay paused are not released, but resume when their leases expire.
        """
        async with self._both_locks("close"):
            if self._held is not None:
                await self._held.abandon()
                self._held = None
            await self._leftovers.end()
            self.observer.closing()
            await self._store_handle.close()

    async def let_go(self) -> Mapping[str, frozenset[str]]:
        """End the pause left by `save(then="stay_paused")` or `restore(until=...)`.

        It is safe to repeat.

        After such a save, all rollouts resume. After such a restore, this process only stops
        renewing the leases that keep the servers paused.

        Returns:
            The servers that have not confirmed that they resumed, as in `Saved.unreleased`.

        Raises:
            InvariantError: A bug occurred during the pause.
        """
        held = self._held
        if held is None:
            return {}
        await held.let_go()
        self._held = None
        saving = held.execution.steps
        unconfirmed: Mapping[str, frozenset[str]] = {}
        if isinstance(saving, SaveSteps):
            unconfirmed = self._leftovers.record_release(saving.releasing)
        outcome_builder.raise_bug(held.execution)
        return unconfirmed

    @property
    def handed_over(self) -> bool:
        """Whether this engine has passed its restore and the store to another process (R8)."""
        return self._handed_over

    @property
    def last_trace(self) -> Trace | None:
        """The timeline of the latest operation, even if it is still in progress."""
        return self._last_trace

    def activity(self) -> Activity | None:
        """Return what the engine is doing now, or None if it is idle."""
        if self._execution is not None and not self._execution.machine.over:
            return self._execution.activity()
        if (operation := self._in_preflight) is not None:
            return preflight_activity(operation, {**operation.waiting, **self._leftovers.waiting})
        return None

    @asynccontextmanager
    async def _both_locks(self, what: str) -> AsyncIterator[None]:
        """Keep all other saves, restores and pauses out of the block.

        Raises ValueError, naming the call `what`, if the caller would wait for itself.
        """
        self._holds.refuse_inside(what)
        async with self._lock.take(what), self._holds.lock:
            yield

    async def _end_background_hold(self) -> None:
        """Stop keeping servers paused for an earlier operation, such as a half-done restore.

        Raises:
            ValueError: Rollouts are staying paused after a save. They are not released.
        """
        if self._held is not None and not self._handed_over and not self._held.over:
            raise ValueError(
                "rollouts are still paused after the last snapshot. Call let_go() first"
            )
        await self.let_go()
        self._handed_over = False

    @asynccontextmanager
    async def _preemptible(self, timeout_s: float | None = None) -> AsyncIterator[asyncio.Timeout]:
        """Run the block under a timeout that a save with a deadline may cut short (S15)."""
        try:
            async with asyncio.timeout(timeout_s) as self._preemptible_timeout:
                yield self._preemptible_timeout
        finally:
            self._preemptible_timeout = None

    async def _observed[OutcomeT: Outcome](
        self, operation: Coroutine[Any, Any, OutcomeT], *, skips: bool = True
    ) -> OutcomeT:
        """Run the operation, and report its outcome to the observer.

        If an exception is raised, end any pause that the operation left in place, because the
        caller would not know that it must call `let_go` (S11, R8).

        Args:
            skips: Whether to report `Skipped` outcomes to the observer too.
        """
        held_before = self._held
        try:
            async with self.observer.watching():
                outcome = await operation
            if skips or not isinstance(outcome, Skipped):
                self.observer.ended(outcome)
        except (Exception, asyncio.CancelledError):
            if self._held is not held_before:
                await self.let_go()
            raise
        return outcome

    def _operation(self, kind: str) -> Operation:
        """Create the shared state and the trace for a new save, pause or restore."""
        trace = Trace(kind, asyncio.get_running_loop().time)
        operation = Operation(kind, self.participants, trace)
        operation.lease_s = self.config.lease_s
        operation.left_behind = self._leftovers.track
        return operation

    async def _execute(self, execution: Execution, until: str | None = None) -> None:
        """Run an operation's state machine to its end, or until it enters the state `until`."""
        self._execution, self._last_trace = execution, execution.operation.trace
        try:
            await execution.run(until)
        except BaseException:
            self._execution = None
            raise


def _should_retry(outcome: SaveOutcome, budget: SaveBudget) -> TypeGuard[Skipped | Aborted]:
    """Return whether another try may succeed in the time that is left."""
    if (
        not isinstance(outcome, Skipped | Aborted)
        or now_s() + 2 * SAVE_RETRY_DELAY_S >= budget.work_deadline_s
    ):
        return False
    return outcome.reason in TRANSIENT or _is_server_failure(outcome)


def _is_server_failure(outcome: Skipped | Aborted) -> bool:
    """Return whether a failed or restarted server may have caused this outcome."""
    was_restarted = isinstance(outcome, Aborted) and outcome.cause.code == INVALID_PHASE
    return was_restarted or outcome.reason in SERVER_FAILURES
