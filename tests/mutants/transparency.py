"""Safeguards that keep an agent's keys, files and calls as they are without quiesce."""

from __future__ import annotations

from tests.mutants.safeguard import Safeguard

PATCHES = "quiesce/_replay/patches"
SETTINGS = "tests/jobs/test_worker_settings.py"

# fmt: off
ROWS = (
    Safeguard("quiesce/_servers/agent/server.py", "external.migrated(plan.journal)",
              "plan.journal", "W73: a released episode keeps its replies",
              "tests/released/test_episode.py::test_a_released_episode_keeps_its_turns_and_its_untrained_replies"),
    Safeguard("quiesce/jobs/workers/variables.py", " and is_below(url, self.urls)", "",
              "W74: the model's key goes only to the model",
              f"{SETTINGS}::test_each_key_goes_only_to_its_own_server"),
    Safeguard("quiesce/jobs/workers/proxies.py", "add_hook(note)", "pass",
              "W75: the job follows the client's choice of proxy",
              f"{SETTINGS}::test_calls_use_the_proxy_exactly_if_the_agents_client_would"),
    Safeguard(f"{PATCHES}/sockets.py", "if _begins_call(connection, head):", "if False:",
              "W76: a request on a blocking socket is recorded",
              f"tests/unit/{PATCHES}/test_sockets.py::test_a_pooled_connection_serves_whichever_rollout_writes_to_it"),
    Safeguard(f"{PATCHES}/side_effects.py", "sys.addaudithook(_on_audit_event)", "pass",
              "H29: a process is noticed",
              f"tests/unit/{PATCHES}/test_side_effects.py::test_a_note_names_the_program_without_its_arguments"),
    Safeguard(f"{PATCHES}/clocks.py", "module.bit_generator.randbits = _numpy_seed(real)", "pass",
              "H26: a generator gets the same seed in a rerun",
              "tests/unit/quiesce/_replay/test_rerun.py::test_a_crash_is_no_second_chance"),
    Safeguard(f"{PATCHES}/side_effects.py", "(creates and _has_id(run, path, is_new=not exists))", "not exists",
              "H29: a path without an id leaves the run replayable",
              "tests/unit/quiesce/_replay/test_rerun.py::test_a_debug_file_beside_an_id_in_the_prompt_costs_no_turn"),
    Safeguard("quiesce/_replay/scheduler.py", "self.run_again(action, with_steps=False)", "pass",
              "H46: a first effect does not use the lost run's ids",
              "tests/unit/quiesce/_replay/test_rerun.py::test_a_folder_from_after_the_last_save_is_not_found_again"),
    Safeguard("quiesce/_replay/step_marks.py", "ended.issuperset(begun - keyed.keys())", "True",
              "H47: a step after the last save is not applied twice",
              "tests/jobs/test_outside_state.py::test_a_step_after_the_last_save_is_not_applied_twice[step-2]"),
    Safeguard("quiesce/_replay/steps.py", "run.run_again(EXPIRED, with_steps=True)", "pass",
              "H47: an expired session is not scored",
              "tests/jobs/test_outside_state.py::test_a_session_that_expired_is_not_scored"),
    Safeguard("quiesce/jobs/launching/servers.py", "watches_effects=True", "watches_effects=False",
              "H48: a rebuilt session repeats no effect",
              "tests/jobs/test_outside_state.py::test_a_tool_with_outside_state_gets_a_new_session[disk-2]"),
    Safeguard("quiesce/jobs/supervisor.py", "if runner.run(freeze_saved_runs()):", "if False:",
              "H49: a stop deletes no session",
              "tests/jobs/test_outside_state.py::test_a_stop_keeps_the_session_and_its_steps_continue"),
    Safeguard("quiesce/_replay/environments.py", "_watch_attributes(self.target.__class__)", "pass",
              "H50: no code sees an object before its state is loaded",
              "tests/jobs/test_checkpointed.py::test_a_session_that_cannot_follow_runs_again[kill]"),
    Safeguard("quiesce/_replay/environment_calls.py", "environment.run_again(doubt)", "pass",
              "H51: a call without a key is not applied twice",
              "tests/jobs/test_checkpointed.py::test_every_reward_is_right[kill]"),
    Safeguard("quiesce/_replay/environments.py", "or self.origin.make is None:", "or True:",
              "H52: an abandoned session is closed",
              "tests/jobs/test_checkpointed.py::test_nothing_leaks[kill]"),
    Safeguard("quiesce/jobs/session_dict.py", "if key == rollout_id or _is_named(", "if True or _is_named(",
              "H53: a rollout gets only its own sessions",
              "tests/unit/quiesce/jobs/test_session_dict.py::test_a_key_that_could_be_anyones_fails_the_export"),
    Safeguard("quiesce/jobs/cluster/upload.py", "elif _has_modules(entry) and", "elif False and",
              "C10: a package is uploaded with its data",
              "tests/unit/quiesce/jobs/cluster/test_upload.py::test_a_package_arrives_with_its_data_and_whatever_stays_is_named"),
)
# fmt: on
