"""Safeguards of a pause without a snapshot (specs/pause.md)."""

from __future__ import annotations

from tests.mutants.safeguard import Safeguard

STEPS = "fsm/running/pause_steps.py"
ENGINE, GYM = "fsm/running/engine.py", "participants/gym/participant.py"
POLICY = "quiesce/servers/policy/server.py"
OF_PAUSED = "tests/model/test_paused.py"
OF_WEIGHTS = "tests/unit/participants/gym/test_weights.py"

# fmt: off
ROWS = (
    Safeguard(ENGINE, "if not execution.machine.over and not execution.cancelled:", "if True:",
              "U1: the block runs only while all participants are held",
              f"{OF_PAUSED}::test_the_block_does_not_run_unless_all_participants_are_held"),
    Safeguard(ENGINE, 'getattr(self.store, "unrestored", None)', "None",
              "U1: a pause opens no dispatch before the restore",
              f"{OF_PAUSED}::test_a_pause_is_refused_until_an_existing_snapshot_is_restored"),
    Safeguard(ENGINE, "paused()\")\n        await self._end_background_hold()", 'paused()")',
              "U1: a pause does not end a save that stays paused",
              f"{OF_PAUSED}::test_a_pause_does_not_end_a_save_that_stays_paused"),
    Safeguard(ENGINE, "await held.let_go_shielded()", "await held.let_go()",
              "U2: a cancelled pause still completes its release",
              f"{OF_PAUSED}::test_a_cancellation_at_any_step_ends_after_the_release"),
    Safeguard(STEPS, "continue_after_loss = True", "continue_after_loss = False",
              "U3: the other participants' leases are still renewed",
              f"{OF_PAUSED}::test_one_lost_hold_neither_interrupts_the_block_nor_releases_the_others"),
    Safeguard(GYM, "past_losses=True", "past_losses=False",
              "U3: the other servers' leases are still renewed",
              f"{OF_WEIGHTS}::test_the_model_stays_frozen_when_another_server_is_lost"),
    Safeguard(GYM, "evolve(report, moved=False)", "report",
              "U3: a state change during the block does not count as a lost hold",
              f"{OF_WEIGHTS}::test_a_group_may_be_dropped_during_a_pause"),
    Safeguard(STEPS, "await self.renewal.check()", "pass",
              "U4: the holds are checked after the block",
              f"{OF_PAUSED}::test_a_hold_that_is_lost_after_the_last_renewal_is_reported"),
    Safeguard(ENGINE, "yield outcomes\n            async with self._holds.lock:",
              "yield outcomes\n            if True:",
              "U5: the snapshot of `exclusive` does not end a pause",
              f"{OF_PAUSED}::test_the_snapshot_of_exclusive_waits_for_the_pause_of_another_task"),
    Safeguard(ENGINE, "or not self._holds.pauses:", "or True:",
              "U5: frequent pauses do not starve the timer",
              f"{OF_PAUSED}::test_a_save_that_is_due_follows_the_pause_before_the_next_one"),
    Safeguard("fsm/running/locks.py", "self._begun_in.set(self._block)", "pass",
              "U5: nothing waits for the block from inside of it",
              f"{OF_PAUSED}::test_calls_that_would_deadlock_are_refused_inside_the_block"),
    Safeguard(GYM, '{"straggler": "abort", ', "{",
              "U6: a pause never leaves out an unfinished generation",
              f"{OF_WEIGHTS}::test_the_pause_fails_if_a_generation_does_not_finish_in_time"),
    Safeguard("quiesce/servers/policy/updates.py", "await self._enqueue(partial(self._adjust, freeze))", "pass",
              "U6: the model server resumes when the lease expires",
              f"{OF_WEIGHTS}::test_the_model_server_resumes_when_the_trainers_lease_expires"),
    Safeguard("quiesce/servers/policy/updates.py", "await wait_before_timeout(\n                message, self._freeze.resuming, self._timeout_error(\"resumed\")\n            )",
              "pass",
              "U6: a release is confirmed only after the model server resumes",
              f"{OF_WEIGHTS}::test_a_failed_resume_of_the_model_server_is_reported_and_retried"),
    Safeguard("quiesce/servers/policy/updates.py", "self._on_frozen(True)", "pass",
              "U7: a loop's clock is paused while it waits for a frozen model",
              f"{OF_WEIGHTS}::test_no_loop_times_out_while_the_model_is_frozen"),
    Safeguard("quiesce/servers/agent/calls.py", '"read": None, ', "",
              "U7: a loop's HTTP timeout is paused while the model is frozen",
              f"{OF_WEIGHTS}::test_no_loop_times_out_while_the_model_is_frozen"),
    Safeguard(POLICY, "current.root != fence.root or current > fence", "False",
              "U8: a late message does not bring an old version back",
              f"{OF_WEIGHTS}::test_the_version_of_an_older_pause_or_another_job_is_refused"),
)
# fmt: on
