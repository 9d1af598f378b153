"""Safeguards of the rollout pump, which limit how much work each kind of error ends (W30)."""

from __future__ import annotations

from tests.mutants.safeguard import Safeguard

PUMPS = "participants/controller/pumps.py"
DRIVER = "participants/controller/driver.py"
TESTS = "tests/unit/participants/controller"

# fmt: off
ROWS = (
    Safeguard("participants/controller/dispatch.py",
              'raise Refused("no_answer", repr(error)) from error', "raise",
              "W30: a failure of one call to Gym is not treated as a bug in the job",
              f"{TESTS}/test_pumps.py::test_the_same_run_is_resent_after_an_error_that_is_unrelated_to_it"),
    Safeguard("participants/controller/results.py",
              "raise ValueError(f\"Could not build a row from the result ({error!r}).\") from error",
              "raise",
              "W30: a result that makes no training row costs its own group",
              f"{TESTS}/test_unsendable.py::test_a_failing_assemble_function_drops_the_group"),
    Safeguard("participants/controller/dispatch.py", "if route is not None:", "if False:",
              "W30: a routed task runs on its own agent, also when it starts over",
              f"{TESTS}/test_routing.py::test_a_task_stays_with_the_replicas_of_its_agent_when_it_starts_over"),
    Safeguard("participants/controller/dispatch.py", " + (entry.reason == NO_ANSWER)", "",
              "W30: one unreachable agent server does not fail every group",
              "tests/http_faults/test_unreachable_agent.py::test_no_group_is_lost_when_an_agent_server_never_comes_back"),
    Safeguard(PUMPS, "if len(sent) > len(self._running):", "if False:",
              "W30: a restarted pump continues the rollouts in flight",
              f"{TESTS}/test_pumps.py::test_a_restarted_pump_continues_the_runs_in_flight"),
    Safeguard("participants/controller/loader.py",
              "if number not in drawn]", "if number >= self.drawn]",
              "W30: an abandoned step restarts when it is requested again",
              f"{TESTS}/test_steps.py::test_a_dropped_group_is_restarted_when_the_step_is_played_again"),
    Safeguard(DRIVER,
              "error.kind == ends.BAD_RESULT", "False",
              "W39: a result that cannot be sent is not generated again",
              f"{TESTS}/test_unsendable.py::test_a_rollout_with_an_unsendable_task_or_result_is_not_retried"),
    Safeguard(DRIVER,
              "if await self._wait_if_dropping(run.entry):", "if False:",
              "W39: no run outlives the drop of its group",
              f"{TESTS}/test_unsendable.py::test_no_sibling_restarts_while_its_group_is_being_dropped"),
    Safeguard("participants/controller/loader.py",
              "_changed_columns(position.columns, columns)", "[]",
              "R11: a position in another data set is refused",
              f"{TESTS}/test_data_set.py::test_another_data_set_of_the_same_length_is_refused"),
    Safeguard("participants/controller/loader.py",
              "first.items() & second.items()", "first.items()",
              "R11: a random column does not prevent a restore",
              f"{TESTS}/test_data_set.py::test_a_lazy_data_set_is_identified_by_the_stable_columns_of_a_few_rows"),
    Safeguard("participants/controller/controller.py",
              "switches_data_set(self.loader, saved.loader)", "False",
              "R11: no group of one data set continues with a prompt of another",
              f"{TESTS}/test_data_set.py::test_if_other_start_begins_a_new_data_set_at_its_first_prompt_only_once"),
    Safeguard("quiesce/jobs/playing/iterable_tasks.py",
              "self._repeats = repeats", "pass",
              "R15: a sampler's tasks since the checkpoint are not drawn twice",
              "tests/unit/quiesce/jobs/playing/test_iterable_tasks.py::test_a_sampler_continues_from_any_checkpoint_and_later_snapshot"),
    Safeguard("quiesce/jobs/playing/verdicts.py",
              "if known.number is not None and known.samples == samples:", "if False:",
              "R16: a verdict from before the checkpoint is not given again",
              "tests/jobs/test_recipes.py::test_a_sampler_gets_each_verdict_once_through_two_restarts"),
    Safeguard("quiesce/jobs/playing/iterable_tasks.py",
              "await self._verdicts.repeat_rejections(rl, keep)", "pass",
              "R16: a rejection since the checkpoint is given again",
              "tests/jobs/test_recipes.py::test_a_sampler_gets_each_verdict_once_through_two_restarts"),
)
# fmt: on
