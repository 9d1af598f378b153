"""Safeguards that distinguish an outage from the agent's own behaviour (W50 to W52)."""

from __future__ import annotations

from tests.mutants.safeguard import Safeguard

CONTROLLER = "participants/controller"
SERVERS = "quiesce/_servers"
OF_ENDS = f"tests/unit/{SERVERS}/agent/test_ends.py"
OF_RETRIES = f"tests/unit/{SERVERS}/agent/test_retries.py"
OF_COSTS = "tests/unit/quiesce/_monitoring/test_costs.py"
OF_OUTAGES = f"tests/unit/{CONTROLLER}/test_outages.py"

# fmt: off
ROWS = (
    Safeguard("participants/gym/protocol/blame.py", "if meaning := _first_match(ERRORS, words):", "if False:",
              "W81: an error's words count before its status",
              f"{OF_RETRIES}::test_an_errors_type_and_words_count_before_its_status"),
    Safeguard(f"{SERVERS}/runs/retries.py", "error = evolve(error, meaning=blame.UNKNOWN)", "pass",
              "W81: words that an error quotes from a sample are no outage",
              f"{OF_RETRIES}::test_an_error_that_quotes_a_sample_is_its_outcome"),
    Safeguard(f"{SERVERS}/runs/retries.py", "blame.own_words(error.text)", "error.text",
              "W83: words that an error quotes from a sample earn it no second chance",
              f"{OF_RETRIES}::test_a_first_refusal_is_unsampled_only_on_evidence"),
    Safeguard(f"{SERVERS}/runs/retries.py", "if wire.SAMPLING_REFUSED in error.headers:", "if False:",
              "W90: refused sampling is not scored",
              f"{OF_RETRIES}::test_refused_sampling_needs_a_repair_whatever_the_error_says"),
    Safeguard(f"{SERVERS}/runs/calls.py", "mark[wire.SAMPLING] = json.dumps(self._run.sampling or {})", "pass",
              "W82: a turn's probe has the turn's sampling",
              f"{OF_RETRIES}::test_a_probe_lacks_the_refused_fields_that_its_turn_lacked"),
    Safeguard(f"{SERVERS}/policy/upstream.py", "return status != httpx.codes.OK", "return True",
              "G17: a field's name in an error does not discard the sample",
              f"{OF_RETRIES}::test_an_error_that_quotes_a_sample_is_its_outcome"),
    Safeguard(f"{SERVERS}/runs/retries.py", "tries.was_down = status >= 500", "pass",
              "W82: an error that all requests get is not scored",
              f"{OF_RETRIES}::test_a_broken_set_up_suspends_the_run_until_it_is_repaired"),
    Safeguard(f"{SERVERS}/runs/outages.py", "if verdict_on(outcome) == call_errors.UNEXPLAINED:", "if False:",
              "W83: an unexplained error is not scored",
              f"{OF_RETRIES}::test_an_error_that_only_one_request_gets_goes_to_its_agent"),
    Safeguard(f"{SERVERS}/runs/retries.py", "tries.was_down = status >= 500", "tries.was_down = True",
              "W82: an error of a server that works is the sample's outcome",
              f"{OF_RETRIES}::test_an_error_that_only_one_request_gets_goes_to_its_agent"),
    Safeguard(f"{SERVERS}/runs/retries.py", " and (is_lost or is_recent)", "",
              "W82: an outage that is over does not excuse a sample's error",
              f"{OF_RETRIES}::test_an_old_probe_excuses_only_a_request_that_may_have_been_lost"),
    Safeguard(f"{SERVERS}/agent/withholding.py", "has_effects = _has_effects(run, router, failed)", "has_effects = False",
              "W88: a rollout that goes back applies no call twice",
              "tests/jobs/test_blame.py::test_a_rollout_goes_back_to_a_busy_judge_and_applies_nothing_twice"),
    Safeguard(f"{SERVERS}/runs/outages.py", " and not must_repeat(failed)", "",
              "W88: a tool's outage is not scored because the tool has come back",
              f"{OF_RETRIES}::test_a_rollout_goes_back_to_a_tools_outage_although_it_has_moved_on"),
    Safeguard(f"{SERVERS}/agent/server.py", "setback.suspicion is not None and setback.suspicion.is_confirmed", "False",
              "W93: a sample that brings down its session's server is scored",
              f"{OF_RETRIES}::test_a_sample_is_tried_again_although_its_session_answers_differently"),
    Safeguard(f"{SERVERS}/agent/server.py", "and found.journal.suspects:", "and False:",
              "W93: a restart does not end the trial of a suspect",
              f"{OF_RETRIES}::test_a_sample_is_tried_again_although_its_session_answers_differently"),
    Safeguard(f"{SERVERS}/agent/calls.py", "run.judging += (task,)", "pass",
              "W94: a frozen server is not scored",
              f"{OF_RETRIES}::test_a_cancelled_call_is_scored_unless_its_server_is_frozen"),
    Safeguard(f"{SERVERS}/agent/calls.py", "is_repeatable=is_repeatable", "is_repeatable=True",
              "W84: a call to a session is not repeated",
              f"{OF_RETRIES}::test_a_call_to_a_session_is_not_repeated"),
    Safeguard(f"{SERVERS}/agent/server.py",
              "outages.rollout_error(record, error, obstacle)", "error",
              "W50: an outage that a loop swallowed yields no result",
              f"{OF_ENDS}::test_a_failure_that_the_loop_swallowed_is_detected"),
    Safeguard(f"{SERVERS}/runs/outages.py", "outcome.kind == Outage.__name__", "True",
              "W50: an agent cannot fake an outage",
              f"{OF_ENDS}::test_an_error_message_that_looks_like_an_outage_is_an_agent_error"),
    Safeguard(f"{CONTROLLER}/driver.py", "outages.in_a_row < rl.max_outages", "False",
              "W51: an outage uses up no start-overs",
              f"{OF_OUTAGES}::test_no_group_is_lost_in_a_twenty_minute_outage"),
    Safeguard(f"{CONTROLLER}/results.py", "{MASKED: reply.end} if reply.is_outage else ", "",
              "W51: a masked rollout has no reward",
              f"{OF_OUTAGES}::test_masked_rollouts_still_count_toward_max_masked_after_a_restore"),
    Safeguard(f"{CONTROLLER}/controller.py", "async with self._masking:", "if True:",
              "W51: siblings that fail together do not all get masked",
              f"{OF_OUTAGES}::test_a_group_masks_up_to_max_masked_rollouts_and_reruns_the_rest"),
    Safeguard("quiesce/_monitoring/watch.py", "self._take_over_costs(self._root)", "pass",
              "W52: turns that no snapshot has are counted after a crash",
              f"{OF_COSTS}::test_each_crash_costs_the_turns_since_the_snapshot"),
    Safeguard(f"{CONTROLLER}/costs.py", "max(count, self._counts.get(key, 0))", "count",
              "W52: a restore does not reset the recorded costs",
              f"{OF_COSTS}::test_costs_outlive_a_crash"),
)
# fmt: on
