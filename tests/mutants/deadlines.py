"""Safeguards of a save with a deadline."""

from __future__ import annotations

from tests.mutants.safeguard import Safeguard

ENGINE = "fsm/running/engine.py"
OF_SAVE = "tests/unit/quiesce/engine/test_save_before.py"
OF_JOB = "tests/http_faults/test_save_before.py"
IN_TIME = f"{OF_SAVE}::test_save_before_meets_its_deadline_whichever_hook_hangs"
RESERVE = f"{OF_SAVE}::test_waiting_for_stragglers_leaves_enough_time_to_write"
OF_SIGTERM = "tests/integration/test_sigterm.py"
OF_SHUTDOWNS = "tests/unit/quiesce/engine/test_server_shutdowns.py"

# fmt: off
ROWS = (
    Safeguard("fsm/running/execution.py", "min(until_s, budget.deadline_s(step))", "until_s",
              "S14: no step outlasts the deadline", IN_TIME),
    Safeguard("fsm/running/operation.py", "min(wait_s, self.budget.share_s())", "wait_s",
              "S14: no preflight outlasts the deadline", IN_TIME),
    Safeguard("fsm/running/execution.py", "min(until_s, budget.target_s(step))", "until_s",
              "S14: stragglers are left out before the deadline", RESERVE),
    Safeguard("fsm/running/timing.py", "2 * self.write_s", "0",
              "S14: the time reserved for writing follows the measured write time", RESERVE),
    Safeguard(ENGINE, "outcome.reason in TRANSIENT", "False",
              "S14: an optimizer step does not cost the last snapshot",
              f"{OF_SAVE}::test_save_before_retries_after_an_optimizer_step"),
    Safeguard(ENGINE, "dict.fromkeys(STOPPING, 0.0)", "{}",
              "S15: a periodic save that waits for a tool yields to one with a deadline",
              f"{OF_JOB}::test_a_hanging_tool_call_leaves_out_no_rollout"),
    Safeguard(ENGINE, "dict.fromkeys(WRITING, budget.reserve_s)", "dict.fromkeys(WRITING, 0.0)",
              "S15: a snapshot that is being written is not thrown away at once",
              f"{OF_SAVE}::test_a_save_that_is_writing_may_finish"),
    Safeguard(ENGINE, "self._deadline_budget.end_s > budget.end_s", "self._deadline_budget is not budget",
              "S15: a later deadline does not spoil an earlier one",
              f"{OF_SAVE}::test_a_later_deadline_waits_for_an_earlier_one"),
    Safeguard("fsm/running/operation_steps.py", "wait.reschedule(begun_s + patience_s)", "pass",
              "S15: an unresponsive participant does not block the release of the others",
              f"{OF_SAVE}::test_an_interrupted_release_still_reaches_all_participants"),
    Safeguard(ENGINE, "found = await self._leave_out_silent(budget)", "found = ()",
              "S16: an unresponsive server that is required is reported early",
              f"{OF_SAVE}::test_a_silent_server_that_cannot_be_left_out_skips_the_save_early"),
    Safeguard(ENGINE, "budget.response_timeout_s if wait else 0.0", "0.0",
              "S16: an unresponsive replica's rollouts move before their snapshot is replaced",
              f"{OF_SAVE}::test_silent_servers_are_left_out_and_named"),
    Safeguard("quiesce/servers/serve.py", "if number == signal.SIGTERM:", "if False:",
              "S21: a server that gets SIGTERM waits for a save",
              f"{OF_SIGTERM}::test_restarting_each_server_in_turn_saves_and_the_job_continues"),
    Safeguard("participants/gym/shutdowns.py", "not state.others and ", "",
              "S21: the job continues unless all servers get SIGTERM",
              f"{OF_SHUTDOWNS}::test_the_servers_of_all_coordinators_count"),
    Safeguard("participants/gym/shutdowns.py", "(all_stop or noticed())", "all_stop",
              "S21: after a notice, no server is released before the last save",
              f"{OF_SHUTDOWNS}::test_a_server_with_less_time_than_the_trainer_sets_the_deadline"),
    Safeguard("quiesce/servers/http/listening.py", "connection.transport.abort()", "pass",
              "S21: a call that a server's exit interrupts is repeated, and does not fail",
              f"{OF_SIGTERM}::test_restarting_each_server_in_turn_saves_and_the_job_continues"),
)
# fmt: on
