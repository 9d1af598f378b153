"""Safeguards of what the status, the costs and the commands report."""

from __future__ import annotations

from tests.mutants.safeguard import Safeguard

CONTROLLER = "participants/controller"
ANCHORS = f"tests/unit/{CONTROLLER}/test_anchors.py"
LOCAL = "tests/unit/participants/local/test_accounting.py"
REPORTS = "tests/recovery/test_reports.py"
COSTS = "tests/unit/quiesce/monitoring/test_costs.py"
INTERVAL = "tests/unit/fsm/running/test_timing.py"
WAITS = "tests/http_faults/test_waits.py"
SLOW_DISK = "tests/http_faults/test_after_release.py::test_a_slow_disk_holds_no_rollout[capture]"
FROM_ZERO = f"{ANCHORS}::test_a_trainer_that_counts_from_zero_is_warned_and_keeps_its_saved_step"

# fmt: off
ROWS = (
    Safeguard("quiesce/jobs/lifecycle/runtime.py", "if not retries_left:", "if True:",
              "R14: a job tries a failed restore again",
              "tests/simulation/test_restore_retries.py::test_a_server_may_die_during_the_restore[play-restore]"),
    Safeguard("participants/controller/training_queue.py", "if step <= self._anchor.step", "if False",
              "R12: a step that claimed after the checkpoint keeps its rows", FROM_ZERO),
    Safeguard("participants/controller/training_queue.py", "queue.claims.keys() - self._claimed_before",
              "queue.claims", "R12: a step that the checkpoint contains is not trained twice",
              f"{ANCHORS}::test_a_checkpoint_that_was_not_committed_yet_contains_its_step"),
    Safeguard("participants/controller/training_queue.py", "if step < committed:", "if False:",
              "R12: a snapshot that cannot be restored causes a warning",
              f"{ANCHORS}::test_every_snapshot_that_cannot_be_restored_is_warned_about"),
    Safeguard(f"{CONTROLLER}/steps.py", "self._rl.losses.step_requested(step)", "pass",
              "R13: a discarded step is counted before it is played again",
              f"{ANCHORS}::test_a_discarded_step_counts_as_redone_if_the_trainer_plays_it_again"),
    Safeguard("participants/controller/restoring.py", "    if entry.starts_fresh:", "    if False:",
              "R13: a rollout that had not started does not start over",
              f"{REPORTS}::test_tasks_that_never_began_do_not_start_over"),
    Safeguard("quiesce/monitoring/costs.py", "self.costs.redone(RESTORE, note.unsaved_calls, 0)", "pass",
              "R13: the calls that local rollouts lose are counted",
              f"{LOCAL}::test_calls_lost_in_a_crash_are_counted_once"),
    Safeguard(f"{CONTROLLER}/recoveries.py", "if capture_key(rollout_id, run) in continued:",
              "if True:", "L14: a rollout that waits for a dead server is not recovered",
              f"{REPORTS}::test_rollouts_wait_while_their_server_is_dead_and_are_then_recovered_once[tools]"),
    Safeguard("fsm/running/execution.py", "if name not in self.not_held", "if True",
              "S17: local rollouts are not reported as held by a save",
              f"{LOCAL}::test_a_save_counts_as_held_only_the_rollouts_that_it_holds[False-0]"),
    Safeguard("quiesce/monitoring/costs.py", "self._staying = staying, 0.0", "pass",
              "S17: a save that stays paused counts as holding until its release",
              f"{COSTS}::test_a_save_that_stays_paused_counts_as_held_until_let_go"),
    Safeguard("fsm/running/timing.py", "self._costs.limit(lost_s(outcome)) / self._share", "0",
              "S18: expensive saves are spaced out",
              f"{INTERVAL}::test_lost_time_stays_within_the_share_when_some_saves_wait_for_a_slow_tool"),
    Safeguard("fsm/running/timing.py", "GROWTH * self._longest_recent_s(now_s)", "self._max_s",
              "S18: a few slow saves do not put off saving",
              f"{INTERVAL}::test_the_interval_grows_only_while_saves_stay_slow"),
    Safeguard("quiesce/servers/hold/gate.py", "self._waiting_since_s.append(now_s())",
              "pass", "H22: a call that waits for the release is counted",
              f"{WAITS}::test_a_rollout_waits_from_its_reply_until_the_release[none-1-3]"),
    Safeguard("fsm/running/save_steps.py", "await self.operation.exit_deferred()", "pass",
              "S19: nothing is sealed before all parts are synced", SLOW_DISK),
    Safeguard("quiesce/servers/hold/writing.py", "stop, threading.Event())", "stop, stop)",
              "H23: a release does not stop the writing of a captured part", SLOW_DISK),
    Safeguard(f"{CONTROLLER}/participant.py", "unchanged and not attempt.independent", "unchanged",
              "S7: an idle controller does not skip the save of independent participants",
              f"{ANCHORS}::test_an_idle_controller_does_not_skip_the_save_of_an_independent_participant"),
    Safeguard("participants/gym/client/job_coordinator.py", "if not report.is_unchanged:", "if False:",
              "S7: a job saves as soon as a waiting rollout has moved",
              "tests/jobs/test_idle.py::test_periodic_saves_are_skipped_only_while_all_rollouts_wait"),
    Safeguard("quiesce/servers/runs/saved.py", "counts |= self._unrecorded.counts()", "pass",
              "W80: the forecast counts the rollouts that would run again",
              "tests/jobs/test_repeated_effects.py::test_the_forecast_comes_true"),
    Safeguard("quiesce/servers/resource/sessions.py", "if self.forecast_key and self._revisions.entries:", "if False:",
              "W80: the forecast counts the sessions that may be replaced",
              "tests/jobs/test_repeated_effects.py::test_the_forecast_names_what_it_cannot_know"),
    Safeguard("quiesce/checks/drill/report.py", "return self.lost_reply is not None and", "return False and",
              "W98: the drill fails a task whose replay has another result",
              "tests/jobs/test_drill.py::test_each_unsafe_agent_is_caught"),
    Safeguard("quiesce/checks/drill/servers.py", "original(self, replacements.get(seed) or seed)", "original(self, seed)",
              "W98: the rollouts of a drilled task draw the same random numbers",
              "tests/jobs/test_drill.py::test_no_safe_agent_is_accused"),
    Safeguard("quiesce/jobs/playing/sent_mark.py", "return position <= self._inherited", "return False",
              "H32: a rollout that began after the last snapshot is marked",
              "tests/jobs/test_repeated_effects.py::test_a_rollout_that_no_snapshot_has_is_marked_only_if_it_had_begun"),
)
# fmt: on
