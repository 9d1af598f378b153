"""Safeguards of the rollout pump: whose trouble ends what (W30)."""

from __future__ import annotations

from tests.mutants.safeguard import Safeguard

PUMPS = "participants/controller/pumps.py"
TESTS = "tests/unit/participants/controller"

# fmt: off
ROWS = (
    Safeguard("participants/controller/dispatch.py",
              'raise Refused("no_answer", repr(error)) from error', "raise",
              "W30: a failure of one call to Gym is not treated as a bug in the job",
              f"{TESTS}/test_pumps.py::test_whatever_says_nothing_about_the_run_is_asked_again"),
    Safeguard("participants/controller/results.py",
              "raise ValueError(f\"Could not build a training row from the result ({error!r}).\") from error",
              "raise",
              "W30: a result that makes no training row costs its own group",
              f"{TESTS}/test_unsendable.py::test_an_assemble_that_fails_costs_its_own_group"),
    Safeguard("participants/controller/dispatch.py", "if route is not None:", "if False:",
              "W30: a routed task runs on its own agent, also when it starts over",
              f"{TESTS}/test_routing.py::test_a_task_stays_with_the_replicas_of_its_agent_when_it_starts_over"),
    Safeguard("participants/controller/dispatch.py", " + (entry.reason == NO_ANSWER)", "",
              "W30: one unreachable agent server does not fail every group",
              "tests/http_faults/test_agent_away.py::test_one_that_never_comes_back_costs_no_group"),
    Safeguard(PUMPS, "if len(sent) > len(self._running):", "if False:",
              "W30: a restarted pump continues the rollouts in flight",
              f"{TESTS}/test_pumps.py::test_a_pump_that_is_started_again_goes_on_with_what_is_in_flight"),
    Safeguard("participants/controller/steps.py",
              "if number not in drawn]", "if number >= self.drawn]",
              "W30: an abandoned step restarts when it is requested again",
              f"{TESTS}/test_steps.py::test_what_was_given_up_begins_anew_when_the_step_is_asked_for_again"),
    Safeguard(PUMPS,
              "reply.error.startswith(wire.UNSENDABLE)", "False",
              "W39: a result that cannot be sent is not generated again",
              f"{TESTS}/test_unsendable.py::test_what_can_never_be_sent_is_not_generated_again"),
    Safeguard(PUMPS,
              "if await self._wait_if_dropping(rollout_id):", "if False:",
              "W39: no run outlives the drop of its group",
              f"{TESTS}/test_unsendable.py::test_no_sibling_begins_anew_while_its_group_is_dropped"),
    Safeguard("participants/controller/loader.py",
              "_changed_columns(position.columns, columns)", "[]",
              "R11: a position in another data set is refused",
              f"{TESTS}/test_data_set.py::test_another_data_set_of_the_same_length_is_refused"),
    Safeguard("participants/controller/loader.py",
              "first.items() & second.items()", "first.items()",
              "R11: a random column does not prevent a restore",
              f"{TESTS}/test_data_set.py::test_a_lazy_data_set_is_known_by_what_is_stable_in_a_few_rows"),
    Safeguard("participants/controller/controller.py",
              "switches_data_set(self.loader, saved.loader)", "False",
              "R11: no group of one data set continues with a prompt of another",
              f"{TESTS}/test_data_set.py::test_another_data_set_begins_at_its_first_prompt_on_purpose_and_only_once"),
)
# fmt: on
