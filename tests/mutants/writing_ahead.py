"""Safeguards of the restore from a snapshot and the log's tail (specs/folder.md, F14)."""

from __future__ import annotations

from tests.mutants.safeguard import Safeguard

TAIL = "participants/data_plane/log_tail.py"
OF_TAIL = "tests/unit/participants/data_plane/test_log_tail.py"
ENDS = f"{OF_TAIL}::test_a_tail_ends_before_a_change_that_does_not_continue_the_snapshot"
LEFT_BEHIND = f"{OF_TAIL}::test_a_snapshot_has_no_tail_once_the_job_has_left_it_behind"
JOBS = "tests/jobs/test_write_ahead.py"
CATCHES_UP = f"{JOBS}::test_a_session_catches_up_with_its_logged_journal[True]"
STAYS = f"{JOBS}::test_the_log_stays_if_the_last_save_fails_and_has_no_cleanup_calls"
COMPARED_AGAIN = f"{JOBS}::test_a_session_whose_rebuild_a_crash_has_interrupted_is_compared_again"
BLOCKING_WORK = f"{JOBS}::test_blocking_work_on_the_event_loop_is_logged_although_no_call_follows"
LIMIT_AFTER_WORK = f"{JOBS}::test_a_restored_limit_does_not_count_the_blocking_work_before_it"
TOOL = "quiesce/servers/resource/server.py"
OF_TOOL = "tests/unit/quiesce/servers/resource/test_session_log.py"
VOIDS = f"{OF_TOOL}::test_a_later_run_voids_an_abandoned_copy_although_its_codec_lags"
WITHOUT_ROLLOUT = f"{JOBS}::test_a_change_by_a_call_without_a_rollout_survives[True-codec]"

ROWS = (
    Safeguard(
        file="quiesce/servers/agent/calls.py",
        line="await self._log_outcome(entry)",
        without="pass",
        protects="F14.1: an agent gets no reply that the log lacks",
        test=f"{JOBS}::test_a_reply_is_logged_before_the_agent_acts_on_it",
    ),
    Safeguard(
        file="quiesce/servers/agent/calls.py",
        line="if saved and is_next and adds_only_model_call(saved, run.record()):",
        without="if False:",
        protects="F14.1: a model call that the log implies is marked as interrupted",
        test=CATCHES_UP,
    ),
    Safeguard(
        file="quiesce/servers/runs/journal_log.py",
        line="has_new_step or ",
        without="",
        protects="F14.1: a blocking step on the event loop is logged although no call follows",
        test=BLOCKING_WORK,
    ),
    Safeguard(
        file="quiesce/replay/scheduler.py",
        line='self.keep_time(f"timer{self.clock.next_timer}")',
        without="pass",
        protects="H39: a restored timer begins after the blocking work before it",
        test=LIMIT_AFTER_WORK,
    ),
    Safeguard(
        file="quiesce/replay/run_clock.py",
        line="is_early = self.calls and",
        without="is_early = False and",
        protects="H39: a timer that counts blocking work beside a held call is marked",
        test="tests/jobs/test_clocks.py::test_a_limit_that_counts_work_beside_a_held_call_is_marked",
    ),
    Safeguard(
        file="quiesce/servers/runs/journal_log.py",
        line="self._lifetime.cancelling() > 0",
        without="False",
        protects="F14.1: a process that shuts down logs nothing",
        test=STAYS,
    ),
    Safeguard(
        file="quiesce/replay/scheduler.py",
        line="(*LIFETIMES, *others)",
        without="others",
        protects="F14.1: nor does one that cancels only some of its runs",
        test=STAYS,
    ),
    Safeguard(
        file="storage/parts/shared_log.py",
        line="if not fragments:",
        without="if True:",
        protects="F14.2: a tail ends before a damaged line",
        test=f"{JOBS}::test_the_tail_ends_before_a_damaged_line",
    ),
    Safeguard(
        file=TAIL,
        line="change.incarnation > incarnation",
        without="False",
        protects="F14.2: a restore within the job abandons the tail",
        test=LEFT_BEHIND,
    ),
    Safeguard(
        file=TAIL,
        line="change.trained_step > checkpoint_step",
        without="False",
        protects="F14.2: a tail ends at the next checkpoint",
        test=ENDS,
    ),
    Safeguard(
        file=TAIL,
        line="change.published > start.change",
        without="False",
        protects="F14.2: an older snapshot has no tail",
        test=LEFT_BEHIND,
    ),
    Safeguard(
        file="quiesce/servers/runs/resume.py",
        line="if request.logged and is_restored and own is not None:",
        without="if False:",
        protects="F14.3: a logged journal takes precedence over a restored one",
        test=CATCHES_UP,
    ),
    Safeguard(
        file="quiesce/jobs/job.py",
        line="await running.engine.save_in_commit()",
        without="pass",
        protects="F14.4: a checkpoint's release does not end the only tail",
        test=f"{JOBS}::test_a_crash_in_the_snapshots_of_a_checkpoint_repeats_no_reply[0]",
    ),
    Safeguard(
        file="participants/gym/versions.py",
        line="checkpoint = min(checkpoint, step)",
        without="pass",
        protects="U13: a later version is never taken for the checkpoint's",
        test=f"{JOBS}::test_lost_weights_are_marked_if_those_of_the_checkpoint_were_never_sent"
        "[snapshots]",
    ),
    Safeguard(
        file="participants/gym/versions.py",
        line="newest = loaded_step",
        without="pass",
        protects="U13: turns from the weights that the trainer has loaded are not marked",
        test=f"{JOBS}::test_the_weights_of_a_checkpoint_that_has_no_snapshot_are_not_lost",
    ),
    Safeguard(
        file="participants/gym/versions.py",
        line=" or has_tail:",
        without=":",
        protects="F14.3: a tail's turns from lost weights are marked",
        test=f"{JOBS}::test_turns_from_weights_that_no_snapshot_knows_are_marked_if_those_are_lost",
    ),
    Safeguard(
        file="participants/data_plane/log_plane.py",
        line="self.tail is None or self.tail.is_saved",
        without="True",
        protects="F14.4: the log stays if the last save has failed",
        test=STAYS,
    ),
    Safeguard(
        file="quiesce/jobs/job.py",
        line=" and not self._participants",
        without="",
        protects="F14.5: no rollout comes back newer than a participant",
        test=f"{JOBS}::test_a_job_whose_state_cannot_follow_the_log_uses_only_its_snapshots"
        "[participant]",
    ),
    Safeguard(
        file="quiesce/jobs/lifecycle/runtime.py",
        line=", root_key=key",
        without="",
        protects="F14.10: a signed job loads no unsigned tail",
        test=f"{JOBS}::test_a_signed_job_continues_from_the_signed_lines_of_its_log",
    ),
    Safeguard(
        file="storage/parts/shared_log.py",
        line=" and _is_signed(line, previous, key)",
        without="",
        protects="F14.10: a running job indexes no unsigned line",
        test=f"{OF_TAIL}::test_a_forged_line_is_never_indexed_and_ends_the_tail",
    ),
    Safeguard(
        file="quiesce/jobs/lifecycle/engine.py",
        line="self._was_brief and self._is_periodic()",
        without="self._is_periodic()",
        protects="S22: a save that needs the whole lease gets it",
        test="tests/jobs/test_blocked_trainer.py"
        "::test_the_servers_resume_and_the_next_save_has_the_whole_lease",
    ),
    Safeguard(
        file="quiesce/servers/agent/rebuilding.py",
        line=" or is_in_doubt:",
        without=":",
        protects="L5: a session from an interrupted rebuild is compared with its reads",
        test=f"{COMPARED_AGAIN}[True]",
    ),
    Safeguard(
        file="quiesce/jobs/lifecycle/engine.py",
        line="return min(RARE_SAVE_S, self.config.max_backoff_s)",
        without="return 0.0",
        protects="F14.6: snapshots are rare while the log has all work",
        test=f"{JOBS}::test_snapshots_are_rare_only_if_the_log_has_all_work[None]",
    ),
    Safeguard(
        file="quiesce/jobs/playing/controllers.py",
        line="self.rl.forget_outdated_journals()",
        without="pass",
        protects="F14.6: a save frees the journals of finished rollouts",
        test=f"{JOBS}::test_a_snapshot_leaves_out_the_journals_of_finished_rollouts",
    ),
    Safeguard(
        file="participants/gym/client/failover.py",
        line="await self._send_logged_sessions(server, message.among)",
        without="pass",
        protects="F14.7: a tool gets its sessions back from the log",
        test=f"{JOBS}::test_a_session_comes_back_from_the_log_with_its_hidden_state[tool-puzzle_codec]",
    ),
    Safeguard(
        file="quiesce/jobs/lifecycle/runtime.py",
        line="await self.gym.restore_logged_sessions()",
        without="pass",
        protects="F14.7: a logged session replaces a restored one with equal calls",
        test=WITHOUT_ROLLOUT,
    ),
    Safeguard(
        file="quiesce/jobs/playing/controllers.py",
        line="keep_only(ahead, ledger.unfinished_entries())",
        without="keep_only(ahead)",
        protects="F14.7: a logged session is used although its journal has not advanced",
        test=WITHOUT_ROLLOUT,
    ),
    Safeguard(
        file=TOOL,
        line="if writing := self._log.take_over(rollout_id, session):",
        without="if writing := None:",
        protects="F14.8: a later run's line outranks an abandoned history",
        test=VOIDS,
    ),
    Safeguard(
        file=TOOL,
        line="del self._recovery_cache.by_rollout[rollout_id]",
        without="pass",
        protects="F14.8: an abandoned copy answers no call",
        test=VOIDS,
    ),
    Safeguard(
        file=TOOL,
        line="self._install(rollout_id, session, newest)",
        without="pass",
        protects="F14.8: a copy that answers a call becomes the session",
        test=f"{OF_TOOL}::test_a_copy_that_answers_a_call_becomes_the_session",
    ),
    Safeguard(
        file=TOOL,
        line="session_log.write_all())",
        without="asyncio.sleep(0))",
        protects="F14.9: a call without a rollout is logged before its response",
        test=f"{OF_TOOL}::test_a_call_without_a_rollout_returns_once_its_change_is_logged",
    ),
    Safeguard(
        file="quiesce/servers/resource/session_log.py",
        line="await self._write_doubts(changes)",
        without="pass",
        protects="F14.9: a change that the log may lack is marked",
        test=f"{JOBS}::test_such_a_change_that_a_slow_codec_misses_is_marked[crash]",
    ),
    Safeguard(
        file="quiesce/servers/resource/server.py",
        line="self._answers.load(message.lines)",
        without="pass",
        protects="F14.11: a member gets the answer that its judge has logged",
        test=f"{JOBS}::test_a_member_that_has_not_logged_its_judges_answer_gets_it_after_a_crash"
        "[job-]",
    ),
    Safeguard(
        file="quiesce/servers/resource/group_answers.py",
        line="other.is_overtaken |= name != rollout_id",
        without="pass",
        protects="F14.11: a call that is repeated without a member is marked",
        test=f"{JOBS}::test_a_judges_call_is_marked_if_it_is_repeated_without_a_member[1]",
    ),
    Safeguard(
        file="quiesce/jobs/launching/servers.py",
        line="tool.replicas > 1 for",
        without="False for",
        protects="F14.5: two replicas do not log a group judge's answers apart",
        test=f"{JOBS}::test_a_job_whose_state_cannot_follow_the_log_uses_only_its_snapshots"
        "[judge with replicas]",
    ),
    Safeguard(
        file="quiesce/jobs/lifecycle/runtime.py",
        line="type(self._store) is FolderStore and ",
        without="",
        protects="F14.6: a bucket gets snapshots as often as without the log",
        test=f"{JOBS}::test_snapshots_are_rare_only_if_the_log_has_all_work[bucket]",
    ),
    Safeguard(
        file="quiesce/jobs/lifecycle/runtime.py",
        line=" and not await self.gym.saves_partial_replies()",
        without="",
        protects="F14.6: token mode gets snapshots as often as without the log",
        test=f"{JOBS}::test_token_mode_keeps_its_snapshots_for_unfinished_replies",
    ),
    Safeguard(
        file="quiesce/jobs/playing/logged_journals.py",
        line="return entry.rollout_id not in known",
        without="return False",
        protects="F14.3: a snapshot that lacks a lost worker's rollouts keeps their journals",
        test=f"{JOBS}::test_a_job_that_ends_just_after_losing_a_worker_keeps_its_replies[False]",
    ),
    Safeguard(
        file="quiesce/servers/agent/calls.py",
        line="if self._run.group or entry.number in self._retried_in_group:",
        without="if False:",
        protects="H21: a judge's timeout after a crash is marked",
        test=f"{JOBS}::test_a_judge_that_keeps_an_interrupted_group_waiting_marks_it",
    ),
    Safeguard(
        file="quiesce/jobs/job.py",
        line="await state.note_step(trained)",
        without="state._recent[trained] = state._recent[min(state._recent)]",
        protects="R18: a participant is copied at each checkpoint",
        test=f"{JOBS}::test_a_participant_that_belongs_to_the_checkpoint_counts_each_step_once",
    ),
    Safeguard(
        file="participants/controller/costs.py",
        line="lost = max(lost, len(logged) - self._redone_since_save)",
        without="pass",
        protects="W52: the turns that a crash has lost are counted from the log",
        test=f"{JOBS}::test_a_job_whose_state_cannot_follow_the_log_uses_only_its_snapshots[key]",
    ),
    Safeguard(
        file="quiesce/servers/agent/rebuilding.py",
        line="elif not (entry.abandoned or verdict_on(entry.outcome)):",
        without="elif False:",
        protects="L5: a rebuild compares what reads have shown",
        test=f"{JOBS}::test_a_rebuild_that_changes_what_a_read_has_shown_goes_back_to_it",
    ),
)
