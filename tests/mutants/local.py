"""Safeguards of local rollouts (specs/local.md)."""

from __future__ import annotations

from tests.mutants.safeguard import Safeguard

PLAYING, RUN = "participants/local/playing.py", "participants/local/run.py"
KEEPER, CATCH_UP = "participants/local/history_store.py", "participants/local/catch_up.py"
OF_PLAYING = "tests/unit/participants/local/test_playing.py"
OF_SESSIONS = "tests/unit/participants/local/test_sessions.py"
OF_CATCH_UP = "tests/unit/participants/local/test_catch_up.py"
STATES, OUTSIDE = "participants/local/states.py", "participants/local/outside_state.py"
OF_STATES = "tests/unit/participants/local/test_states.py"
OF_VERSIONS = "tests/unit/participants/local/test_versions.py"
PARTIAL = f"{OF_STATES}::test_a_partial_pickle_is_not_trusted"
SHARED = f"{OF_STATES}::test_an_object_that_the_loop_shares_with_its_session_stays_shared"
OF_LOG = "tests/unit/participants/local/test_write_ahead.py"
OF_JOURNAL = "tests/unit/participants/local/test_journal.py"

# fmt: off
ROWS = (
    Safeguard(PLAYING, "BRANCH.set(key)", "pass",
              "E1: parallel tasks keep their own replies",
              f"{OF_PLAYING}::test_parallel_tasks_keep_their_own_replies_whichever_comes_first"),
    Safeguard(RUN, "self._counts[call] += 1", "pass",
              "E1: equal calls keep their own replies",
              f"{OF_PLAYING}::test_siblings_and_equal_calls_keep_their_own_replies"),
    Safeguard("participants/local/participant.py", "if isinstance(attempt, Pause):", "if True:",
              "E2: a save holds no rollout",
              f"{OF_PLAYING}::test_a_save_holds_no_rollout"),
    Safeguard(RUN, "if len(self._replies) == len(self._begun):", "if True:",
              "E3: no state is taken during a call",
              f"{OF_SESSIONS}::test_a_shared_tool_saves_the_state_that_it_is_given_between_calls"),
    Safeguard(RUN, "self._left[0].digest.partition(\" \")\n        if signature == call.signature and ", "",
              "E4: a session answers only its saved calls, in their order",
              f"{OF_SESSIONS}::test_calls_in_another_order_do_not_get_the_saved_replies"),
    Safeguard(RUN, "if shared := mine.keys() &", "if shared := set() &",
              "E3: what two sessions share is not split into copies",
              f"{OF_SESSIONS}::test_sessions_that_share_an_object_are_played_again"),
    Safeguard("participants/local/sessions.py", "made_of, outside)", "{}, outside)",
              "E4: no other task gets a session",
              f"{OF_SESSIONS}::test_a_session_belongs_to_what_it_was_made_of"),
    Safeguard(PLAYING, "if run.diverged or run.saw_failure:", "if run.diverged:",
              "E4: a saved failure does not end every later life",
              f"{OF_PLAYING}::test_a_saved_failure_does_not_end_every_later_life"),
    Safeguard(KEEPER, "await self._catch_up.until_due(name)", "pass",
              "E5: repeated steps get their own rollouts",
              f"{OF_CATCH_UP}::test_rollouts_come_back_step_by_step_and_then_in_their_old_order"),
    Safeguard(CATCH_UP, "return name in self.unfinished", "return False",
              "E6: no rollout goes on with older weights",
              f"{OF_CATCH_UP}::test_rollouts_come_back_step_by_step_and_then_in_their_old_order"),
    Safeguard(CATCH_UP, "if not known and self.consumed:", "if False:",
              "E7: a trainer that takes another path is not held up",
              f"{OF_CATCH_UP}::test_a_rollout_that_the_snapshot_lacks_ends_the_catch_up"),
    Safeguard(KEEPER, "self._failed.add(group_of(name))", "pass",
              "E7: nobody waits for a group with a failure",
              f"{OF_CATCH_UP}::test_nobody_waits_for_a_group_that_had_a_failure"),
    Safeguard(KEEPER, "in consumed.items() if at <= step", "in consumed.items()",
              "E8: a history stays until a checkpoint contains its step",
              f"{OF_CATCH_UP}::test_histories_stay_until_a_checkpoint_contains_their_step"),
    Safeguard(STATES, 'if self._fingerprint(seen) != (export.fingerprint or ""):', "if False:",
              "E9: a state that differs from the saved one is not trusted", PARTIAL),
    Safeguard(STATES, "if found.unreadable:", "if False:",
              "E9: a state that cannot be read is not trusted", PARTIAL),
    Safeguard(STATES, "if export.fingerprint is None and (", "if False and (",
              "E9: a state without a digest is trusted only if it is plain",
              "tests/unit/participants/local/test_participant.py"
              "::test_a_state_of_the_first_release_is_trusted_only_if_it_is_complete"),
    Safeguard(OUTSIDE, "if now.digest != digest:", "if False:",
              "E10: state in a global is not lost", PARTIAL),
    Safeguard(OUTSIDE, "if at >= self._began", "if False",
              "E10: state in a file is not lost", PARTIAL),
    Safeguard(RUN, "self._compare(number, outcome)", "pass",
              "E11: another reply starts the rollout over",
              f"{OF_STATES}::test_another_reply_starts_the_rollout_over"),
    Safeguard(PLAYING, "ActiveRun(rollouts, LocalRun(empty, first.run.options), not_reset)", "ActiveRun(rollouts, empty)",
              "E11: a second run gets no state of the first",
              f"{OF_STATES}::test_an_environment_that_cannot_be_reset_is_refused_a_second_run"),
    Safeguard("participants/local/states.py", "if name not in untouched:", "if False:",
              "E12: the loop is not left with an outdated object", SHARED),
    Safeguard(KEEPER, "if version != self._policy.current:", "if False:",
              "E13: a call that overlaps an update has no version",
              f"{OF_VERSIONS}::test_a_call_that_overlaps_an_update_has_no_version"),
    Safeguard(KEEPER, "if self._is_repeating:", "if False:",
              "E14: a repeated step's version does not hide a rollback",
              f"{OF_VERSIONS}::test_a_repeated_step_does_not_bring_its_old_weights_back"),
    Safeguard(PLAYING, " and not (repeat_if and repeat_if(reply))", "",
              "E15: an aborted generation is not saved",
              f"{OF_PLAYING}::test_an_aborted_generation_is_repeated_and_never_saved"),
    Safeguard(KEEPER, "before = self._without_certainty(", "before = (",
              "E16: a crash during a weight update leaves no wrong version",
              f"{OF_LOG}::test_a_call_that_overlaps_an_unfinished_pause_has_no_version"),
    Safeguard("participants/local/write_ahead.py", "if not hmac.compare_digest(", "if False and not hmac.compare_digest(",
              "E17: the log is no way around the signature",
              f"{OF_LOG}::test_a_signed_root_takes_only_a_log_with_its_key"),
    Safeguard("participants/local/write_ahead.py", "(access.first_incarnation, 0)", "(0, 0)",
              "E17: going back abandons the log",
              f"{OF_LOG}::test_going_back_abandons_the_log_for_good"),
    Safeguard("participants/local/write_ahead.py", "cuts.append(state.cut(position))", "pass",
              "E18: an older checkpoint keeps the rollouts that a newer one dropped",
              f"{OF_LOG}::test_a_checkpoint_without_its_snapshot_loses_nothing_to_either_choice"),
    Safeguard("participants/local/write_ahead.py", "self._is_lagging = True", "pass",
              "E19: a disk that hangs does not stop the rollouts",
              f"{OF_LOG}::test_rollouts_wait_once_for_a_disk_that_hangs"),
    Safeguard("participants/local/run.py", "or self._export is not None or self._begun", "",
              "E20: no session goes back to between calls that overlapped",
              f"{OF_JOURNAL}::test_a_session_does_not_go_back_to_between_calls_that_overlapped"),
    Safeguard("participants/local/run.py", "self._run.changes.append(Truncated(self.name, self._calls))", "pass",
              "E20: the calls after a divergence are dropped",
              f"{OF_JOURNAL}::test_going_back_keeps_the_matching_calls_and_their_random_state"),
    Safeguard("participants/local/playing.py", "self.run.drop_unused()", "pass",
              "E21: a finished history has only its own turns",
              f"{OF_JOURNAL}::test_going_back_keeps_the_matching_calls_and_their_random_state"),
    Safeguard("participants/testing/replay_check/local_rollouts.py", "raise asyncio.CancelledError", "pass",
              "E21: the replay check makes no call",
              f"{OF_JOURNAL}::test_the_replay_check_finds_a_change_without_making_a_call"),
    Safeguard("participants/local/exchange.py", "saved.up_to(calls[name])", "saved",
              "E22: a fork has the states of its own turn",
              f"{OF_JOURNAL}::test_a_fork_shares_turns_state_and_versions_and_survives_a_restore"),
    Safeguard("participants/local/playing.py", "any(entry.shared for entry in run.unused.values())", "False",
              "E22: a fork really shares its turns",
              f"{OF_JOURNAL}::test_a_fork_of_a_loop_without_sessions_must_send_the_same_requests"),
)
# fmt: on
