"""Safeguards that keep a job right when faults meet (specs/recover.md, specs/save.md)."""

from __future__ import annotations

from tests.mutants.safeguard import Safeguard

CLIENT, CONTROLLER = "participants/gym/client", "participants/controller"
BAD = "tests/recovery/test_bad_hosts.py::test_"
LEFT = "tests/recovery/test_leftovers.py::test_"

# fmt: off
ROWS = (
    Safeguard("participants/gym/participant.py", "step.reschedule(0.0)", "pass",
              "L15: an unresponsive server ends the step that waits for it",
              f"{BAD}a_server_that_vanishes_ends_the_save_early[agent/0-prepare]"),
    Safeguard(f"{CLIENT}/actor.py", "release_one if is_restore else", "release_one if True else",
              "L15: a release does not wait for an unresponsive server",
              f"{BAD}a_release_does_not_wait_for_a_silent_server"),
    Safeguard("participants/gym/client/health.py", "since_s <= due_s and self.lost.isdisjoint(", "False and (",
              "L15: the rollouts behind a broken link move",
              f"{BAD}a_broken_link_is_named_and_its_rollouts_move[tools]"),
    Safeguard(f"{CLIENT}/health.py", "min(2 * self.timeout_s,", "min(self.timeout_s,",
              "L15: a server that is merely slow does not prevent saves",
              f"{BAD}a_server_that_is_always_slow_is_waited_for_in_the_end"),
    Safeguard("fsm/running/engine.py", "!= Unresponsive.CODE or left_s <= 0", "or True",
              "U14: a pause is retried without an unresponsive server",
              f"{BAD}a_pause_lets_the_others_run_until_a_silent_server_is_given_up"),
    Safeguard("fsm/running/engine.py", "in TRANSIENT or _is_server_failure(outcome)", "in TRANSIENT",
              "S16: a save with a deadline is retried without a replica that failed in it",
              f"{BAD}a_notice_yields_a_snapshot_if_a_replica_hangs_in_the_save[commit]"),
    Safeguard(f"{CONTROLLER}/participant.py", '{"restarts": unsaved} if unsaved else {}', "{}",
              "S20: a snapshot names the rollouts that no server had",
              "tests/recovery/test_saves_after_a_loss.py::test_runs_that_never_arrive_cost_one_save"),
    Safeguard("participants/gym/client/health.py", "self.lost | self.departing | {name}", "self.lost | {name}",
              "L11: a server that is being handed over replaces no other",
              "tests/recovery/test_hand_overs.py::test_two_replicas_cannot_hand_over_to_each_other"),
    Safeguard(f"{CONTROLLER}/controller.py", "await self.reconciler.run_if_due()", "pass",
              "L16: a missed retire message is sent again",
              f"{LEFT}a_server_that_missed_every_retire_is_told_again"),
    Safeguard("participants/controller/cleanup.py", 'int(name["number"]) < self._rl.loader.drawn', "True",
              "L16: a rollout that the controller has not issued is left alone",
              f"{LEFT}rollouts_that_the_controller_has_not_issued_are_left_alone"),
)
# fmt: on
