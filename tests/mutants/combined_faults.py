"""Safeguards that keep a job correct when faults coincide (specs/recover.md, specs/save.md)."""

from __future__ import annotations

from tests.mutants.safeguard import Safeguard

CLIENT, CONTROLLER = "participants/gym/client", "participants/controller"
BAD = "tests/recovery/test_bad_hosts.py"
LEFT = "tests/recovery/test_leftovers.py"

# fmt: off
ROWS = (
    Safeguard("participants/gym/participant.py", "step.reschedule(0.0)", "pass",
              "L15: an unresponsive server ends the step that waits for it",
              f"{BAD}::test_a_server_that_stops_responding_aborts_the_save_early[policy/0-prepare]"),
    Safeguard(f"{CLIENT}/actor.py", "release_one if is_restore else", "release_one if True else",
              "L15: a release does not wait for an unresponsive server",
              f"{BAD}::test_a_release_does_not_wait_for_an_unresponsive_server"),
    Safeguard("participants/gym/client/health.py", "since_s <= due_s and self.lost.isdisjoint(", "False and (",
              "L15: the rollouts behind a broken link move",
              f"{BAD}::test_a_broken_link_is_logged_and_its_rollouts_move[tools]"),
    Safeguard(f"{CLIENT}/health.py", "min(2 * self.timeout_s,", "min(self.timeout_s,",
              "L15: a server that is merely slow does not prevent saves",
              f"{BAD}::test_saves_eventually_wait_for_a_server_that_is_always_slow"),
    Safeguard("fsm/running/engine.py", "!= Unresponsive.CODE or left_s <= 0", "or True",
              "U14: a pause is retried without an unresponsive server",
              f"{BAD}::test_a_pause_lets_other_servers_run_until_a_hung_one_is_declared_lost"),
    Safeguard("fsm/running/engine.py", "in TRANSIENT or _is_server_failure(outcome)", "in TRANSIENT",
              "S16: a save with a deadline is retried without a replica that failed in it",
              f"{BAD}::test_a_last_save_succeeds_even_if_a_replica_hangs_during_it[commit]"),
    Safeguard(f"{CONTROLLER}/participant.py", '{"restarts": unsaved} if unsaved else {}', "{}",
              "S20: a snapshot names the rollouts that no server had",
              "tests/recovery/test_saves_after_a_loss.py::test_runs_that_never_arrive_abort_only_one_save"),
    Safeguard("participants/gym/client/health.py", "self.lost | self.departing | {name}", "self.lost | {name}",
              "L11: a server that is being handed over replaces no other",
              "tests/recovery/test_hand_overs.py::test_two_replicas_cannot_hand_over_to_each_other"),
    Safeguard(f"{CONTROLLER}/controller.py", "await self.reconciler.run_if_due()", "pass",
              "L16: a missed retire message is sent again",
              f"{LEFT}::test_retire_messages_are_resent_to_a_server_that_missed_them_all"),
    Safeguard("participants/controller/cleanup.py", 'int(name["number"]) < self._rl.loader.drawn', "True",
              "L16: a rollout that the controller has not issued is left alone",
              f"{LEFT}::test_rollouts_that_the_controller_has_not_issued_are_left_alone"),
)
# fmt: on
