"""Safeguards of forks and of going back (specs/branch.md)."""

from __future__ import annotations

from tests.mutants.safeguard import Safeguard

SERVERS = "quiesce/servers"
FORKING = "participants/histories/forking.py"
FORKS = "tests/branches/test_forks.py"
BACK = "tests/branches/test_going_back.py"
EXCERPTS = "tests/unit/storage/journal/test_deltas.py"
RESCORING = "tests/unit/participants/histories/test_rescoring.py"
RECORDED = "tests/branches/test_recording.py"

# fmt: off
ROWS = (
    Safeguard("participants/histories/rescoring.py",
              "turns <= {entry.number for entry in replayed.entries if entry.committed}", "True",
              "B8: a rollout that skips a recorded turn is not scored again",
              f"{RESCORING}::test_a_replay_must_repeat_every_turn"),
    Safeguard("storage/journal/credentials.py", "_without_secret_members(text)",
              "text", "B1: credentials in a request body are never journaled",
              f"{RECORDED}::test_a_recorded_body_has_no_credentials"),
    Safeguard(f"{SERVERS}/agent/transport.py",
              "self._bodies.text(earlier, without_excerpts(patch))", "pass",
              "B1: a restored run keeps storing requests as patches to the replayed ones",
              f"{RECORDED}::test_a_conversation_is_stored_once_and_read_in_full_across_a_restore"),
    Safeguard("storage/journal/journal.py", "ReplyPatcher(list(earlier))", "ReplyPatcher()",
              "B1: a restored run keeps storing its replies as patches",
              f"{EXCERPTS}::test_parallel_calls_and_calls_after_a_restore_store_only_new_ids"),
    Safeguard("storage/journal/records.py",
              " and entries[piece.number - 1].outcome is piece.reply", "",
              "B1: a truncated journal never refers to a dropped reply",
              f"{EXCERPTS}::test_a_reply_survives_the_replacement_of_the_reply_that_it_quotes"),
    Safeguard("storage/journal/resume.py", "self.go_backs_left - 1", "self.go_backs_left - 1 / 32",
              "B2: a rollout is rewound only a limited number of times",
              f"{BACK}::test_a_loop_that_keeps_diverging_eventually_starts_over"),
    Safeguard(f"{SERVERS}/agent/rebuilding.py",
              'if chains.get(revision, "") in ("", chain_of(outcome)):', "if True:",
              "B3: a session from another history is not reused",
              f"{FORKS}::test_a_fork_is_refused_if_its_only_saved_session_is_another_rollouts"),
    Safeguard(f"{SERVERS}/resource/server.py", "if seed and not session.revision:", "if False:",
              "B3: a session without a codec keeps its seed",
              f"{BACK}::test_a_session_without_a_codec_goes_back_with_the_same_random_numbers"),
    Safeguard(f"{SERVERS}/resource/server.py", "if branching.FORK in headers:", "if False:",
              "B4: a server that is not forkable refuses every call of a fork",
              f"{FORKS}::test_an_unforkable_server_refuses_a_fork_that_was_not_announced"),
    Safeguard("participants/gym/protocol/merge.py", "del out[name]", "pass",
              "B3: a snapshot keeps a branch that is not aligned yet",
              f"{BACK}::test_a_save_does_not_wait_for_a_long_rewind_and_loses_nothing"),
    Safeguard(FORKING, "delivered + (issued < len(entries))", "delivered + 1",
              "B5: a fork's first own call has its own randomness",
              f"{FORKS}::test_forks_draw_the_parents_random_numbers_up_to_their_turn_and_their_own_after"),
    Safeguard(f"{SERVERS}/agent/calls.py", "if self._run.journal.is_inherited(number):",
              "if False:", "B5: a recovered fork is not rewound past its fork point",
              "tests/branches/test_branch_failures.py::"
              "test_a_recovered_fork_never_rewinds_past_its_fork_point[marked]"),
    Safeguard("storage/journal/journal.py", "turns and not turns[-1].shared", "turns",
              "B6: no policy server is asked for a shared turn",
              f"{FORKS}::test_a_fork_can_be_given_its_next_action_and_has_no_tokens_for_it"),
    Safeguard("participants/controller/restoring.py", ", *saved.forks.shared_rows(after, capture)",
              ",", "B7: a restore keeps the rows of forks that were not sent yet",
              f"{FORKS}::test_forks_survive_a_crash_at_any_point[queued-0.0]"),
)
# fmt: on
