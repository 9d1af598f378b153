"""Safeguards of the state machines' runner: epochs, budgets, renewals, the cut, leftover work."""

from __future__ import annotations

from tests.mutants.safeguard import Safeguard

DRIVE = "fsm/running/execution.py"
OPERATION = "fsm/running/operation.py"
SAVE = "fsm/running/save_steps.py"
RESTORE = "fsm/running/restore_steps.py"
ENGINE = "fsm/running/engine.py"
OPENING = "fsm/running/store_handle.py"
OF_ENGINE = "tests/model/test_engine.py"
OF_OUTSIDE = "tests/model/test_outside_control.py"
OF_STAYING = "tests/model/test_stay_paused.py"
OF_EMBEDDING = "tests/unit/quiesce/engine/test_engine.py"
OF_ORDER = "tests/model/test_engine_order.py"

# fmt: off
ROWS = (
    Safeguard(DRIVE, "if event.epoch not in (None, self._epoch):", "if False:",
              "S1: a late response from an earlier step is ignored",
              f"{OF_ORDER}::test_a_late_result_from_an_earlier_step_is_dropped"),
    Safeguard("fsm/running/save_steps.py", "if participant.repeats_precopy and ", "if ",
              "H11: only a participant that asks for it has its precopy repeated",
              f"{OF_ENGINE}::test_a_precopy_that_ended_long_before_the_others_is_repeated"),
    Safeguard(DRIVE, "and not self._diverted", "and self.cause is None",
              "H11: a harmless error is not reported as the cause of an abort",
              f"{OF_ENGINE}::test_a_failed_precopy_does_not_abort_the_save"),
    Safeguard(DRIVE, "await self._end(step, task)", "task.cancel()",
              "S6: an abort never overlaps the step that it undoes",
              f"{OF_ORDER}::test_a_step_begins_only_after_the_previous_one_has_ended"),

    Safeguard(DRIVE, 'frozenset({"publish"})', "frozenset()",
              "S2: a publish is never cancelled",
              f"{OF_ENGINE}::test_a_hanging_publish_releases_the_rollouts_and_resolves_later"),
    Safeguard(DRIVE, "self._until_s.setdefault(deadline, loop.time() + self._seconds(deadline))",
              "self._until_s[deadline] = loop.time() + self._seconds(deadline)",
              "S6: steps with one deadline share its time",
              f"{OF_ORDER}::test_steps_with_one_deadline_share_its_time"),

    Safeguard(OPERATION, 'failed = LATE if step == "publish" else FAILED', "failed = FAILED",
              "S2: an error from publish leaves the rename's outcome unknown",
              f"{OF_OUTSIDE}::test_a_publish_that_raises_is_unresolved_and_releases_all_participants"),
    Safeguard(OPERATION, 'self.left_behind("", future)', "pass",
              "S3: a thread that outlives its cut blocks later attempts",
              f"{OF_ENGINE}::test_saves_are_skipped_while_a_timed_out_cut_is_still_running"),
    Safeguard(OPERATION, "self.to_release.setdefault(participant.name, participant)", "pass",
              "S6: every contacted participant is released, even if it never responded",
              f"{OF_ENGINE}::test_every_failure_before_publish_aborts"),
    Safeguard(OPERATION, "self.holding[participant.name] = participant", "pass",
              "S4: every confirmed hold is renewed",
              f"{OF_ENGINE}::test_a_lost_hold_aborts_the_save"),
    Safeguard(OPERATION, "if isinstance(error, asyncio.CancelledError) and being_cancelled():",
              "if isinstance(error, asyncio.CancelledError):",
              "S9: a hook that cancels itself has failed",
              f"{OF_OUTSIDE}::test_a_hook_that_raises_cancelled_error_has_failed"),

    Safeguard(SAVE, " (S4).\n        await self.renewal.check()", " (S4).\n        pass",
              "S4: a state change after a commit aborts the attempt",
              f"{OF_ENGINE}::test_a_participant_that_changes_after_its_commit_aborts_the_save"),
    Safeguard(SAVE, "if self.engine_context.held_off:", "if False:",
              "S3: no cut while the trainer holds snapshots off",
              f"{OF_ORDER}::test_no_cut_while_the_trainer_holds_off"),
    Safeguard(SAVE, "        self.anchor = anchor\n", "",
              "R6: a snapshot belongs to the checkpoint of its cut",
              f"{OF_ENGINE}::test_a_snapshot_belongs_to_the_checkpoint_of_its_cut"),
    Safeguard(SAVE, "anchor is None and self.anchor is not None", "False",
              "R6: no snapshot without a checkpoint to load",
              f"{OF_ENGINE}::test_without_a_checkpoint_at_the_cut_the_attempt_aborts"),
    Safeguard(SAVE, "and self.engine_context.hold_offs != before", "and False",
              "S3: a trainer's change during the cut is never partly saved",
              f"{OF_EMBEDDING}::test_hold_off_during_a_cut_aborts_the_save_unless_there_is_a_barrier"),
    Safeguard(SAVE, "self.renewal.start(at_once=True)", "self.renewal.start()",
              "S11: a hold that was lost while sealing is noticed",
              f"{OF_STAYING}::test_a_hold_that_was_lost_while_sealing_is_noticed"),
    Safeguard(SAVE, "finally:\n            await self.discard()", "finally:\n            pass",
              "S1: an aborted attempt leaves no folder",
              f"{OF_ENGINE}::test_every_failure_before_publish_aborts"),
    Safeguard(SAVE, "await self.renewal.stop()\n        await self.releasing",
              "await self.releasing",
              "S6: no renewal re-arms a released lease",
              f"{OF_ORDER}::test_no_renewal_follows_a_release"),

    Safeguard(RESTORE, "await self.renewal.check()\n        await self.engine_context.store.restored",
              "await self.engine_context.store.restored",
              "R1: a lease that lapsed rolls back before anything is activated",
              f"{OF_ORDER}::test_a_hold_lost_before_the_activation_rolls_back"),
    Safeguard(RESTORE, "await self.engine_context.store.restored(self.snapshot)", "pass",
              "F6.3: a restore is recorded before it is activated",
              f"{OF_ORDER}::test_a_restore_is_recorded_before_it_is_activated"),

    Safeguard("fsm/running/operation_steps.py", "loop.time() - renewed_s >= self._operation.lease_s / 2", "False",
              "S4: a server that is unresponsive for a whole lease loses its hold",
              f"{OF_ORDER}::test_an_unresponsive_server_loses_its_hold_when_its_lease_expires"),

    Safeguard("fsm/running/operation_steps.py", "self.operation.remaining_s(), left_behind", "1e9, left_behind",
              "S6: an unresponsive participant uses only its own share of the time",
              f"{OF_ENGINE}::test_unresponsive_participants_do_not_keep_the_controller_paused"),

    Safeguard(ENGINE, "if saving.publication is not None and saving.publication.durable:",
              "if saving.publication is not None:",
              "F4.1: pruning waits for a durable snapshot",
              f"{OF_ORDER}::test_pruning_waits_for_a_durable_snapshot"),
    Safeguard(ENGINE, "except (Exception, asyncio.CancelledError):", "except Exception:",
              "S11: a cancelled caller leaves no participant paused",
              f"{OF_STAYING}::test_cancelling_the_caller_releases_all_participants"),
    Safeguard(ENGINE, "(Exception, asyncio.CancelledError):", "asyncio.CancelledError:",
              "S11: a save that raises leaves no participant paused",
              f"{OF_STAYING}::test_a_save_that_raises_after_publish_releases_all_participants"),
    Safeguard(ENGINE, "if self._held is not held_before:", "if True:",
              "S11: a save that raises does not end another save's pause",
              f"{OF_STAYING}::test_a_later_save_that_raises_does_not_end_the_pause"),

    Safeguard("fsm/running/locks.py", "raise Skip(SkipReason.PUBLISH_UNRESOLVED)", "pass",
              "S2: no attempt starts while a rename's outcome is unknown",
              f"{OF_ENGINE}::test_a_hanging_publish_releases_the_rollouts_and_resolves_later"),
    Safeguard("fsm/running/locks.py", "if running:\n            raise", "if False:\n            raise",
              "S3: no attempt starts while an overdue cut is still running",
              f"{OF_ENGINE}::test_saves_are_skipped_while_a_timed_out_cut_is_still_running"),
    Safeguard("fsm/running/locks.py",
              "raise Skip(SkipReason.RELEASE_PENDING, pending.failure().detail)", "pass",
              "S6: no attempt starts until all participants confirm the last release",
              f"{OF_ENGINE}::test_a_failed_release_stays_pending_and_is_retried_before_the_next_save"),

    Safeguard(OPENING, "await shield(self._task)", "await self._task",
              "F6.1: a cancelled open does not leave the root locked",
              f"{OF_OUTSIDE}::test_cancelling_while_the_store_opens_does_not_lock_the_engine_out"),
)
# fmt: on
