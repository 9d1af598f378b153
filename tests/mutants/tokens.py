"""Safeguards of token mode (specs/tokens.md)."""

from __future__ import annotations

from tests.mutants.safeguard import Safeguard

POLICY = "participants/gym/servers/policy"
GENERATION = f"{POLICY}/tokens/generation.py"
OF_JOBS = "tests/token_mode/test_continuing.py"
OF_CALLS = "tests/token_mode/test_calls.py"
OF_REPLIES = "tests/token_mode/test_replies.py"

# fmt: off
ROWS = (
    Safeguard(GENERATION, "if is_unavailable and self.has_prefix:", "if False:",
              "G1: an overloaded server does not cost a call its tokens",
              f"{OF_JOBS}::test_tokens_wait_for_a_model_server_that_restarts"),
    Safeguard(f"{POLICY}/ledger.py", "if number not in finished", "if not item.finish_reason",
              "G2: a restore does not sample only the short replies again",
              f"{OF_CALLS}::test_a_finished_reply_that_a_save_holds_back_is_saved_too"),
    Safeguard(f"{POLICY}/server.py", "ledger.tokens = recalled.tokens", "pass",
              "G2: saved tokens follow their rollout to another policy server",
              f"{OF_JOBS}::test_a_replica_continues_the_saved_calls_of_a_lost_policy_server"),
    Safeguard(GENERATION, "if progress.digest != digest:", "if False:",
              "G3: tokens never continue another request",
              f"{OF_CALLS}::test_only_the_same_call_continues"),
    Safeguard(GENERATION, "await call.until_unfrozen()", "pass",
              "G4: new weights never get the old label",
              f"{OF_JOBS}::test_tokens_that_arrive_during_a_freeze_never_get_the_old_version"),
    Safeguard(GENERATION, '"incarnation": progress.incarnation,', "",
              "G4: a prefix from lost weights is marked",
              f"{OF_JOBS}::test_a_call_with_tokens_from_weights_lost_in_a_crash_is_marked_rolled_back"),
    Safeguard(GENERATION, "rendered.can_continue or", "True or",
              "G5: a grammar does not restart in the middle of a reply",
              f"{OF_JOBS}::test_a_call_that_cannot_continue_is_generated_again_and_counted"),
    Safeguard(f"{POLICY}/server.py", "caller.rollout_id, ledger.replica)", "caller.rollout_id, 0)",
              "G6: a rollout stays where its prefix cache is",
              f"{OF_JOBS}::test_a_rollout_moves_once_when_its_model_server_is_lost"),
    Safeguard("participants/gym/participant.py", '_generations(attempt) == "abort"', "False",
              "G7: nothing is generated during an aborting update",
              f"{OF_JOBS}::test_an_aborting_update_labels_each_token_with_its_own_weights"),
    Safeguard(f"{POLICY}/ledger.py", "in saved[-1:]", "in ()",
              "G8: a restore does not split an append-only sequence",
              f"{OF_JOBS}::test_an_append_only_rollout_stays_one_sequence_across_a_restore"),
    Safeguard(f"{POLICY}/tokens/vllm_parser.py",
              "if has_all and len(found) >= len(complete.calls) else", "if True else",
              "G9: a stream loses no tool call",
              f"{OF_REPLIES}::test_tool_calls_that_the_stream_parser_misses_in_a_single_chunk_are_still_found"),
    Safeguard(f"{POLICY}/tokens/stop_strings.py", "while middle > too_few:", "while False:",
              "G10: tokens after a stop string are not trained on",
              f"{OF_REPLIES}::test_a_reply_ends_at_the_stop_string_that_is_complete_first"),
    Safeguard(f"{POLICY}/tokens/append_only.py", "!= digest for prompt", "is None for prompt",
              "G11: the model sees a rewritten history",
              f"{OF_REPLIES}::test_only_an_unchanged_history_is_appended_to"),
    Safeguard(f"{POLICY}/tokens/append_only.py", "if new_content != content or", "if",
              "G11: the model sees a rewritten reply",
              f"{OF_REPLIES}::test_only_an_unchanged_history_is_appended_to"),
    Safeguard(f"{POLICY}/tokens/sglang.py", "if settings.get(name) not in accepted:", "if False:",
              "G12: a model's default sampling parameters are never ignored",
              f"{OF_REPLIES}::test_the_error_for_a_server_with_default_settings_names_the_missing_flag"),
    Safeguard(f"{POLICY}/replicas.py", "self._watched and replica not in self._lost", "self._watched",
              "G13: a replica that may have restarted does not get the current version",
              f"{OF_JOBS}::test_the_last_replica_is_used_without_a_version_after_a_restart"),
    Safeguard(f"{POLICY}/replicas.py", "if not await server.responds():", "if False:",
              "G13: a replica that missed an update is avoided",
              f"{OF_JOBS}::test_an_idle_replica_that_misses_part_of_an_update_is_avoided"),
    Safeguard(f"{POLICY}/tokens/vllm.py", "await api._check_parsers(send)", "pass",
              "G14: a model in another format gets vLLM's own replies",
              f"{OF_REPLIES}::test_other_parsers_turn_token_mode_off"),
    Safeguard(GENERATION, "call.on_report(latest)", "pass",
              "G15: a prefix does not get a version that its model server contradicts",
              f"{OF_CALLS}::test_unreported_tokens_have_no_version_while_the_reports_disagree"),
    Safeguard(GENERATION, "if failure.status not in (400, 500):", "if True:",
              "G16: a malformed reply is not sampled again",
              f"{OF_JOBS}::test_an_unparsable_reply_is_a_turn_whose_error_reaches_the_agent"),
    Safeguard(GENERATION, "await rendered.write_reply(send, first_token)", "pass",
              "G16: a broken parser is not blamed on the sample",
              f"{OF_CALLS}::test_a_parser_that_fails_on_anything_is_a_failed_generation"),
    Safeguard(f"{POLICY}/upstream.py", "unexplained = (sent, model_reply)", "pass",
              "G17: a retry with fewer fields does not replace a malformed reply",
              f"{OF_CALLS}::test_a_forwarded_call_gets_the_error_of_its_first_sample"),
)
# fmt: on
