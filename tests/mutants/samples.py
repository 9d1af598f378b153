"""Safeguards of the rule that a trainer gets no wrong sample (specs/samples.md)."""

from __future__ import annotations

from tests.mutants.safeguard import Safeguard

CONTROLLER, GYM = "participants/controller", "participants/gym"
POLICY, RUNS, AGENT = (f"{GYM}/servers/{folder}" for folder in ("policy", "runs", "agent"))
OF_FAILURES = f"tests/unit/{POLICY}/test_failures.py"
OF_SEQUENCES = f"tests/unit/{CONTROLLER}/test_trajectory.py"
OF_UPDATES, OF_VERSIONS = "tests/samples/test_updates.py", "tests/samples/test_versions.py"
DIGESTS = "participants/replay/digests.py"
OF_DIGESTS = "tests/unit/participants/replay/test_digests.py"

# fmt: off
ROWS = (
    Safeguard(f"{RUNS}/outages.py", "model_outage(record, error) or ", "",
              "T1: a rollout that a failed model call has changed gets no reward",
              f"{OF_FAILURES}::test_a_failure_is_an_outage_unless_a_retry_of_the_request_succeeds"),
    Safeguard(f"{GYM}/servers/resource/sessions.py", "next(_REWINDS)", "self.rewind + 1",
              "T1: no tool call is applied to what a dropped session left in its app",
              "tests/unit/participants/gym/servers/resource/test_request_identity.py"
              "::test_a_rewound_session_never_has_the_name_of_one_that_was_dropped"),
    Safeguard(f"{CONTROLLER}/trajectory.py", "key=lambda generation: len(generation.prompt_ids)",
              "key=lambda generation: -len(generation.prompt_ids)",
              "T2: there are as few sequences as possible",
              f"{OF_SEQUENCES}::test_there_are_as_few_sequences_as_possible"),
    Safeguard(f"{CONTROLLER}/trajectory.py",
              "later.images[: len(earlier.images)] == earlier.images", "True",
              "T2: images are part of a token's context",
              f"{OF_SEQUENCES}::test_equal_placeholders_of_different_images_are_different_contexts"),
    Safeguard("participants/data_plane/joining.py", "start + position", "position",
              "T2: positions are those of the whole row",
              f"{OF_SEQUENCES}::test_ids_mask_logprobs_and_versions_line_up"),
    Safeguard("participants/rollouts/journal.py", " if resumption.turns <= committed", "",
              "T3: a fork has only what happened before its turn",
              "tests/samples/test_resumptions.py"
              "::test_a_fork_inherits_only_the_resumptions_before_its_turn"),
    Safeguard(f"{POLICY}/loop_request.py", " if name not in stored_images", " if False",
              "T4: a row has its images",
              f"tests/unit/{POLICY}/test_model_inputs.py"
              "::test_experts_images_and_finish_reasons_reach_the_training_row_unchanged"),
    Safeguard(f"{AGENT}/transport.py", "text.encode()) == len(body)", "text.encode()) > 0",
              "T4: a row omits only the images of a verbatim request",
              "tests/jobs/test_images.py::test_an_image_that_the_journal_alters_stays_in_its_row"),
    Safeguard(f"{AGENT}/calls.py", "await self._clock.until_due(entry.number)", "break",
              "H6: a reply that came too late is neither delivered nor trained on",
              "tests/unit/participants/gym/test_time_limits.py"
              "::test_only_the_models_own_time_counts"),
    Safeguard(f"{POLICY}/server.py", "model_reply.check_finished()", "pass",
              "W53: an aborted generation is not a turn",
              f"{OF_FAILURES}::test_a_generation_that_was_cut_short_is_retried_transparently"),
    Safeguard(f"{POLICY}/server.py", "model_reply.format.hides_aborts", "False",
              "W53: an aborted generation that looks finished is not a turn",
              f"{OF_UPDATES}::test_a_generation_that_an_update_aborts_is_generated_again"),
    Safeguard(f"{POLICY}/server.py", "ledger.abandon(number)", "pass",
              "W54: abandoned generations do not pile up",
              f"{OF_FAILURES}::test_a_generation_that_the_agent_abandons_is_cancelled"),
    Safeguard(f"{AGENT}/transport.py", "if request.url.host == server:", "if False:",
              "W55: a session cookie is sent back on later calls",
              f"tests/unit/{AGENT}/test_cookies.py"
              "::test_a_cookie_for_the_servers_own_address_is_sent_back"),
    Safeguard(f"{AGENT}/calls.py", "if entry.server in self._gate.stateless:", "if False:",
              "H21: a group judge keeps no save waiting",
              f"{OF_UPDATES}::test_rollouts_that_wait_for_a_group_judge_are_saved_before_that_call"),
    Safeguard(f"{POLICY}/model_servers.py", "verify and False in await", "None in await",
              "U6: a pause that reached one worker of two fails",
              f"{OF_UPDATES}::test_a_router_alone_cannot_be_frozen"),
    Safeguard("participants/gym/servers/policy/updates.py", "if await to_daemon(durable.exists, self._marker):",
              "if True:",
              "U6: a new policy server does not end the trainer's pause",
              f"{OF_UPDATES}::test_a_new_policy_server_leaves_the_trainers_pause_alone"),
    Safeguard(f"{POLICY}/updates.py", "if state.frozen else", "if True else",
              "U6: the trainer's pause is left alone without a shared folder too",
              f"{OF_UPDATES}::test_a_new_policy_server_leaves_the_trainers_pause_alone"),
    Safeguard(f"{GYM}/participant.py", "if not any(outlook.lost for outlook in outlooks):", "if True:",
              "U6: the trainer remembers the freeze of a lost policy server",
              f"{OF_UPDATES}::test_a_successor_that_starts_after_the_update_ends_the_freeze"),
    Safeguard("participants/gym/servers/policy/updates.py", "self._enqueue(self._resume_if_marked)", "pass",
              "U6: a policy server that died leaves nothing paused",
              f"{OF_UPDATES}::test_a_new_policy_server_ends_its_predecessors_freeze_after_the_update"),
    Safeguard(f"{POLICY}/server.py", "CallVersions(version, last)",
              "CallVersions(version, version)",
              "U8: a call that was frozen across an update has no version",
              f"{OF_VERSIONS}::test_a_frozen_call_has_no_version_and_a_lower_bound"),
    Safeguard(f"{POLICY}/updates.py", "UNKNOWN_VERSION if unheld else ", "",
              "U8: a call that a pause failed to hold has no version",
              f"{OF_VERSIONS}::test_calls_during_a_pause_that_lost_its_hold_have_no_version"),
    Safeguard(f"{RUNS}/calls.py", "if self._gate.weights is not None:", "if False:",
              "U9: a restarted policy server has the version",
              f"{OF_VERSIONS}::test_labels_survive_restarted_servers"),
    Safeguard(f"{POLICY}/upstream.py", "before_send()", "pass",
              "U10: no request is resent during a weight update",
              f"{OF_VERSIONS}::test_a_call_whose_connection_breaks_in_an_update_is_sent_again_after_it"),
    Safeguard(f"{GYM}/participant.py", "if self._updating == pause.fence:", "if False:",
              "U11: no rollout continues on the old weights' cache",
              f"{OF_UPDATES}::test_an_update_resets_the_prefix_cache"),
    Safeguard("participants/gym/servers/hold/gate.py", "return pause_id(state.fence) == pause",
              "return True",
              "U12: an evaluation is exempt from its own pause only",
              f"{OF_UPDATES}::test_an_evaluation_that_outlives_its_pause_is_held_by_the_next"),
    Safeguard(f"{GYM}/versions.py", "if not agrees:", "if False:",
              "U13: a restore does not guess which weights a model server has",
              f"{OF_VERSIONS}::test_a_model_server_may_have_newer_weights_than_the_snapshot"),
    Safeguard(f"{CONTROLLER}/controller.py", "with_rolled_back(row, self.rollbacks)", "row",
              "U13: a row that was finished before the crash is marked too",
              f"{OF_VERSIONS}::test_a_row_that_was_finished_before_the_crash_is_marked_too"),
    Safeguard("participants/rollouts/trained_models.py", "not (self.names and model)", "True",
              "W78: a call to a model that the job does not name is no turn",
              "tests/jobs/test_trained_models.py"
              "::test_a_call_to_another_model_is_unchanged_and_is_no_turn"),
    Safeguard(f"{RUNS}/outages.py", " and not entry.is_other_host", "",
              "W79: the failure of a model on another host is no outage",
              "tests/unit/participants/replay/test_other_hosts.py"
              "::test_an_overloaded_judge_gets_the_clients_request_once"),
    Safeguard(DIGESTS, " and body.startswith(last[known.start : known.end], start)", "",
              "W9: a slice's hash is reused only for the same bytes",
              f"{OF_DIGESTS}::test_sliced_digests_are_equal_only_for_equal_bodies"),
    Safeguard(DIGESTS, "if each.end <= shared", "if each.start <= shared",
              "W9: only the slices within an unchanged prefix are taken over",
              f"{OF_DIGESTS}::test_sliced_digests_are_equal_only_for_equal_bodies"),
    Safeguard(DIGESTS, "start.to_bytes(8) + digest", "digest",
              "W9: a digest covers the places of its slices",
              f"{OF_DIGESTS}::test_a_sliced_digest_depends_on_where_its_slices_are"),
    Safeguard(DIGESTS, "len(seed) > UNSLICED_SEED_CHARS", "True",
              "W9: a released journal keeps its digests",
              f"{OF_DIGESTS}::test_a_request_with_a_long_string_is_replayed"),
    Safeguard("participants/replay/patches/late_imports.py",
              "Context().run(self._loader.exec_module, module)", "self._loader.exec_module(module)",
              "W9: the first import of numpy uses up no entropy of a run",
              "tests/unit/participants/replay/patches/test_late_imports.py"
              "::test_a_first_import_of_numpy_changes_no_random_number"),
)
# fmt: on
