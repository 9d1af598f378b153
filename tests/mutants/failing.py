"""Safeguards of a rollout's life in the trainer (O1 to O5)."""

from __future__ import annotations

from tests.mutants.safeguard import Safeguard

OF_BLAME = "tests/jobs/test_blame.py"
OF_JOBS = "tests/jobs/test_failed_rollouts.py"

# fmt: off
ROWS = (
    Safeguard("quiesce/jobs/playing/row_check.py", "counts[members[0]] > allowed", "False",
              "O7: a rollout without a sample stops its step",
              "tests/jobs/test_row_check.py::test_a_rollout_with_an_uncaptured_call_gets_no_reward"),
    Safeguard("quiesce/jobs/lifecycle/positions.py", "data[:_SIGNATURE_BYTES], self", "self._signature(body), self",
              "R19: a position is loaded only with the store's signature",
              "tests/jobs/test_checkpoints.py::test_a_position_that_the_key_has_not_signed_is_not_loaded"),
    Safeguard("fsm/tables/rollout.py", "RETRY if may_retry else self.last_resort", "RETRY",
              "O1: no retry is unbounded",
              "tests/model/test_failures.py::test_the_table_holds"),
    Safeguard("participants/controller/results.py", "entry.resampled", "0",
              "O2: no rollout is sampled again unnoticed",
              f"{OF_JOBS}::test_retries_mark_resampled_rollouts_and_lose_no_other"),
    Safeguard("participants/controller/evidence.py", "math.log(FALSE_ALARM_RATE, rate)", "0",
              "O3: a weak policy is not taken for a broken set-up",
              "tests/unit/participants/controller/test_evidence.py::test_only_an_unlikely_streak_stops_a_job"),
    Safeguard("participants/controller/driver.py", "is_setup = why or", "is_setup = outcome.refusal or",
              "O3: a restart does not sample a refused first call again",
              f"{OF_BLAME}::test_a_refused_first_call_stands_after_a_stop_for_another_cause"),
    Safeguard("participants/controller/driver.py", "or outcome.is_unsampled or", "or",
              "O3: a refusal that no sample has caused is not scored after a repair",
              f"{OF_BLAME}::test_a_saved_refusal_stands_only_if_a_sample_may_have_caused_it"),
    Safeguard("participants/controller/evidence.py", "del self.held[suspect]", "pass",
              "O3: a stop for a bug does not sample a refused first call again",
              f"{OF_BLAME}::test_a_refused_first_call_stands_after_a_stop_for_another_cause"),
    Safeguard("participants/controller/controller.py", "self.recoveries.holds.interrupt_all()", "pass",
              "O3: a held failure stays in the snapshots after its worker is lost",
              "tests/simulation/test_blame.py::test_a_held_failure_survives_the_loss_of_its_worker_and_then_a_crash"),
    Safeguard("quiesce/servers/runs/resume.py", "if request.after_repair and", "if False and",
              "O4: a rollout continues after the repair",
              f"{OF_JOBS}::test_rollouts_keep_their_turns_and_sessions_over_a_repair"),
    Safeguard("quiesce/jobs/playing/side_rollouts.py", "batch.newest_version > step", "False",
              "O5: no evaluation has turns of weights that a crash has lost",
              f"{OF_JOBS}::test_an_evaluation_continues_unless_its_weights_are_lost"),
)
# fmt: on
