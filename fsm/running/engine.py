"""The engine's entry points for saving and restoring."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable, Iterable, Iterator
from contextlib import asynccontextmanager, contextmanager, suppress
from typing import Literal, overload

from quiesce.fsm.ports.config import EngineConfig
from quiesce.fsm.ports.logs import logger
from quiesce.fsm.ports.outcome import (
    Anchor,
    Restored,
    SaveOutcome,
    Skip,
    Skipped,
    SkipReason,
)
from quiesce.fsm.ports.participant import IfDiverged, Participant
from quiesce.fsm.ports.spelling import check_choice
from quiesce.fsm.ports.store import Fence, Store
from quiesce.fsm.ports.token import RestoreToken
from quiesce.fsm.running import heap, restore_steps, verdict
from quiesce.fsm.running.budget import MADE_WAY, Budget
from quiesce.fsm.running.drive import Drive
from quiesce.fsm.running.held import Held
from quiesce.fsm.running.operation import SLOW_STORE, Operation
from quiesce.fsm.running.pauser import Pauser
from quiesce.fsm.running.performing import AnchorSource, Barrier, Setting
from quiesce.fsm.running.restore_steps import (
    AnchorWanted,
    Choices,
    IfBad,
    IfForeign,
    IfNone,
    Restoring,
    SnapshotWanted,
)
from quiesce.fsm.running.save_steps import Saving
from quiesce.fsm.tables.restore import (
    HANDED_OVER,
    RESTORE,
    RESTORE_HANDING_OVER,
    RESTORE_TAKING_OVER,
)
from quiesce.fsm.tables.save import SAVE, SAVE_RELEASE_AT_CUT, SAVE_STAY_PAUSED, STAYING
from quiesce.fsm.tables.table import Table

log = logger("quiesce.engine")

Then = Literal["resume", "stay_paused"]
Until = Literal["gym_restored"]
KeptAnchors = Callable[[], Iterable[int]]


class SnapshotEngine(Pauser):
    """Takes and restores snapshots of its participants.

    `save` returns its outcome, and raises only for a bug (`InvariantError`), a wrong call
    (`ValueError`) or a cancellation.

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
        super().__init__(Setting(config, store, self._trainer_anchor, barrier), participants)
        self._anchor, self._kept_anchors = anchor, kept_anchors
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
        async with self._turn("save"):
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
        """Skip all saves while the block runs. A save that has not reached its cut aborts.

        Args:
            why: The reason, which skipped saves report as their `detail`.
        """
        self._setting.held_off.append(why)
        self._setting.hold_offs += 1
        try:
            yield
        finally:
            self._setting.held_off.remove(why)

    async def cut_over(self) -> None:
        """Wait until no save is in its cut.

        Inside `hold_off` no further cut starts. Call this there before another thread changes state
        that participants read.
        """
        async with self._setting.cutting:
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

        The newest snapshot is that of the current line, which excludes snapshots abandoned by going
        back to an older one (R9).

        Args:
            token: Finish the restore that another engine began with `until`.
            snapshot: The id or path of the snapshot to restore. It may be an abandoned one.
            anchor: Restore the newest snapshot of the current line whose trainer checkpoint equals
                this `Anchor`, or satisfies this function.
            if_none: What to do if there is no snapshot. "start" starts the participants with
                nothing restored. It does not apply if you pass `snapshot` or `anchor`.
            if_bad: What to do if the newest snapshot fails verification. "older" quarantines it and
                takes the one before (R2).
            if_foreign: What to do if servers have live rollouts of another root's job. "take_over"
                fences those servers and ends these rollouts (H1).
            if_diverged: What to do with a rollout whose loop no longer matches its journal.
                "go_back" continues it from the last call that matches (B2).
            until: "gym_restored" stops once the servers have staged their state, and returns a
                token for another engine. This engine renews the leases meanwhile (R8).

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
            raise ValueError(f"until must be {HANDED_OVER!r}, and not with a token: {until!r}")
        wanted = restore_steps.wanted(snapshot, anchor)
        choices = Choices(wanted, if_none, if_bad, if_foreign, if_diverged)
        if until is not None and if_diverged != "start_over":
            raise ValueError("pass if_diverged with the token, to the engine that goes on")
        restore_steps.check_token(token, choices)
        async with self._turn("restore"):
            await self._make_way()
            with heap.undisturbed(held=True):
                restoring = (
                    self._restore(choices, until)
                    if token is None
                    else self._go_on(token, if_diverged)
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

    async def _attempt(self, then: Then, budget: Budget | None = None) -> SaveOutcome:
        """Run one save. The caller holds both locks."""
        await self.open()
        with heap.undisturbed():
            self._asking = self._operation("save")
            self._asking.budget = budget
            try:
                async with self._doing_chore() as chore:
                    saving = await self._preflight(self._asking)
            except TimeoutError:
                if not chore.expired():
                    raise
                return Skipped(SkipReason.ATTEMPT_IN_PROGRESS, MADE_WAY)
            except Skip as skip:
                return Skipped(skip.reason, skip.detail)
            finally:
                self._asking = None
            drive = Drive(self._table(then, budget), saving)
            await self._go(drive, STAYING)
        if drive.machine.state == STAYING:
            self._held = Held(drive)
        outcome = await self._outcome(drive, saving)
        if budget is not None:
            drive.operation.budget = None  # `let_go` may come long after the deadline
            return outcome  # the next plain save prunes
        if saving.publication is not None and saving.publication.durable:
            await self._prune()
        return outcome

    def _table(self, then: Then, budget: Budget | None) -> Table:
        if then == "stay_paused":  # this overrides `release_at`, as nothing may be released early
            return SAVE_STAY_PAUSED
        # With a deadline, no release may take the time that the seal needs.
        return SAVE if budget or self.config.release_at == "publish" else SAVE_RELEASE_AT_CUT

    async def _preflight(self, operation: Operation) -> Saving:
        """Raise `Skip` if there is any reason not to save, before anything is paused (S7)."""
        if self._held is not None:
            if not self._held.over:
                raise Skip(SkipReason.STAYING_PAUSED, self._held.drive.operation.label)
            await self.let_go()  # the hold was lost, so it has already ended
        await self._leftovers.settle(operation)
        if self._setting.held_off:
            why = self._setting.held_off[-1]
            optimizer = why == "optimizer_commit"
            raise Skip(SkipReason.OPTIMIZER_COMMIT if optimizer else SkipReason.HELD_OFF, why)
        anchor = self._trainer_anchor()
        if self._anchor is not None and anchor is None:
            raise Skip(SkipReason.NO_TRAINER_ANCHOR)
        operation.fence = await self.store.fence()
        operation.label = f"save-{operation.fence.incarnation}-{operation.fence.sequence}"
        saving = Saving(self._setting, operation, anchor, self._last_saved)
        await saving.preflight()
        return saving

    async def _outcome(self, drive: Drive, saving: Saving) -> SaveOutcome:
        published = saving.publication is not None and saving.publication.published
        if self._held is None:
            self._leftovers.released(saving.releasing)
        if published:
            self._last_saved = drive.operation.fence
        outcome = verdict.of_save(drive, saving)
        if published:
            with suppress(TimeoutError):
                async with self._doing_chore():
                    await saving.announce()
        return outcome

    async def _prune(self) -> None:
        kept = None if self._kept_anchors is None else frozenset(self._kept_anchors())
        if kept is not None and (wrong := [step for step in kept if type(step) is not int]):
            raise ValueError(f"kept_anchors must give trainer steps (ints), not {wrong[0]!r}")
        try:
            async with self._doing_chore(self.config.seal_timeout_s):
                await self.store.prune(kept, self.config.keep_latest)
        except OSError as error:  # the new snapshot is valid even if old ones remain
            why = str(error) or f"waited for {SLOW_STORE}"
            log.warning("pruning failed, old snapshots are kept: %s", why)

    def _trainer_anchor(self) -> Anchor | None:
        anchor = None if self._anchor is None else self._anchor()
        if anchor is not None and not isinstance(anchor, Anchor):
            raise ValueError(f"anchor must give an Anchor(step, fingerprint) or None: {anchor!r}")
        return anchor

    # -- restore -------------------------------------------------------------------------------

    async def _restore(self, choices: Choices, until: Until | None) -> Restored | RestoreToken:
        await self.open()
        restoring = Restoring(self._setting, self._operation("restore"), choices)
        table = RESTORE if until is None else RESTORE_HANDING_OVER
        drive = Drive(table, restoring)
        await self._go(drive, until)
        if until is None or drive.machine.over:
            return verdict.of_restore(drive, restoring)
        return await self._hand_over(drive, restoring)

    async def _hand_over(self, drive: Drive, restoring: Restoring) -> RestoreToken:
        """Release the store and return the token, while renewing the leases in the background."""
        token = restoring.token(drive.left_s("restore_timeout_s"))
        self._held = Held(drive)
        if drive.cancelled:
            raise asyncio.CancelledError
        self.observer.closing()
        self._handed_over = True
        await self._opening.close()
        return token

    async def _go_on(self, token: RestoreToken, if_diverged: IfDiverged) -> Restored:
        """Finish the restore that another process began."""
        token.check({each.name: each.format_version for each in self.participants})
        await self._opening.close()
        # Validate the token before calling any participant, so that a second use of it cannot
        # disturb the first.
        snapshot = await self._opening.take_over(token.fence, token.snapshot)
        choices = Choices(if_diverged=if_diverged)
        restoring = Restoring(self._setting, self._operation("restore"), choices)
        restoring.go_on_from(token, snapshot)
        drive = Drive(RESTORE_TAKING_OVER, restoring, {"restore_timeout_s": token.left_s})
        await self._go(drive)
        return verdict.of_restore(drive, restoring)
