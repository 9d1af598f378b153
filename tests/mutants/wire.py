"""Safeguards of Gym servers' responses, request forwarding and journals (specs/wire.md)."""

from __future__ import annotations

from tests.mutants.safeguard import Safeguard

ASGI = "quiesce/_servers/http/asgi.py"
PART = "storage/parts/part.py"
RUNS = "quiesce/_servers/agent/runs.py"
UPSTREAM = "quiesce/_servers/policy/upstream.py"
MCP = "quiesce/_servers/resource/mcp.py"
STEPS = "quiesce/_replay/steps.py"
OF_ROUTES = "tests/security/test_control_routes.py"
OF_PART = "tests/unit/storage/parts/test_part.py"
OF_AGENT = "tests/unit/quiesce/_servers/agent/test_server.py"
OF_STREAMS = "tests/unit/quiesce/_servers/policy/test_streams.py"
OF_POLICY = "tests/unit/quiesce/_servers/policy/test_transparent.py"
OF_MCP = "tests/unit/quiesce/_servers/resource/test_subscriptions.py"
OF_LOOPS = "tests/unit/quiesce/_replay/test_shapes_of_loops.py"
OF_VERSIONS = "tests/unit/storage/journal/test_records.py"
OF_STEPS = "tests/unit/quiesce/_replay/test_steps.py"

# fmt: off
ROWS = (
    Safeguard(ASGI, "raise Refused(wire.BAD_REQUEST, str(problem)[: limits.DETAIL]) from None",
              "raise",
              "W1: bad input is a 400, never a 500",
              f"{OF_ROUTES}::test_bad_bodies_are_400_and_change_nothing"),
    Safeguard(PART, "names.check_draft(folder)", "folder",
              "W2: a server takes a folder id, never a path",
              f"{OF_PART}::test_only_ids_and_plain_names_are_opened"),
    Safeguard("participants/gym/saved/agents.py", " if last is None else last.attempt_index", "",
              "W8: the capture key belongs to the run that made the last call",
              f"{OF_AGENT}::test_an_unclaimed_continuation_is_in_the_next_snapshot"),
    Safeguard("quiesce/_servers/policy/response_parser.py", "if not self.ended:", "if True:",
              "W14: the end of a stream waits for its row",
              f"{OF_STREAMS}::test_chunks_are_forwarded_at_once_but_the_end_waits_for_the_row"),
    Safeguard("storage/journal/resume.py", "if not must_rerun:", "if True:",
              "W17: a run that cannot be replayed runs again",
              "tests/unit/quiesce/_replay/test_rerun.py::test_what_may_name_something_outside_does_not_recur"),
    Safeguard(STEPS, "await self.run.transport.step(self.name, digest, work, inputs)",
              "await work()",
              "W18: a replay does not run a step again",
              f"{OF_STEPS}::test_a_step_runs_once_and_its_result_is_replayed"),
    Safeguard("quiesce/_replay/scope.py", "if self.error is not None:", "if False:",
              "H27: a use of signals that cannot work fails the rollout with the remedy",
              "tests/unit/quiesce/_replay/test_alarms.py::test_what_cannot_work_fails_the_rollout_even_if_caught"),
    Safeguard("quiesce/_replay/blocking.py", "if scope is None or not self._excludes(scope):", "if True:",
              "H28: no other run's code executes during a blocking call",
              "tests/unit/quiesce/_replay/test_blocking.py::test_rollouts_that_hold_a_lock_across_their_calls_get_through_a_save"),
    Safeguard("storage/journal/records.py", 'if data.get("version") not in READABLE_VERSIONS:', "if False:",
              "W19: a journal of another version is refused",
              f"{OF_VERSIONS}::test_a_journal_of_another_version_is_refused"),
    Safeguard(MCP, "refusal)\n        return False", "refusal)\n        return True",
              "W24: an MCP tool's request to its client never reaches the loop",
              f"{OF_MCP}::test_a_request_from_a_tool_to_its_client_gets_method_not_found"),
    Safeguard("quiesce/_servers/resource/websockets.py", "SESSION_IN_POOLS.set(True)", "pass",
              "W70: a WebSocket's threads draw the session's random numbers",
              "tests/unit/quiesce/_servers/resource/test_websockets.py::test_a_random_number_drawn_in_a_thread_pool_is_the_same_after_a_restore"),
    Safeguard("quiesce/_servers/resource/server.py", "self._shared_calls.skip_hung_orphans()", "pass",
              "H33: no save waits for the hung call of an ended rollout",
              "tests/unit/quiesce/_servers/resource/test_boundaries.py::test_shared_state_is_saved_once_the_rollout_of_a_hung_call_ends"),
    Safeguard("quiesce/_servers/resource/request_log.py", "log._sources = marked.copy()", "pass",
              "W85: a refused connection uses up none of the session's random numbers",
              "tests/recovery/test_full_environments.py::test_rollouts_wait_for_a_place_and_keep_their_turns[late]"),
    Safeguard("quiesce/_servers/resource/websockets.py", "if is_broken or tries >= MAX_REFUSALS:", "if False:",
              "W86: no rollout waits forever for an environment",
              "tests/recovery/test_full_environments.py::test_an_environment_that_admits_nobody_needs_a_repair"),
    Safeguard("quiesce/_servers/resource/websockets.py", "(is_lost or closure.code in _LOST)", "False",
              "W87: an environment that loses its session is an outage",
              "tests/unit/quiesce/_servers/resource/test_websockets.py::test_an_error_in_mid_episode_is_an_outage_or_gets_a_warning"),
    Safeguard("quiesce/_replay/patches/aiohttp_sessions.py", "report_websocket(scheduler, url.host, url.port)", "pass",
              "W71: an unrecorded WebSocket gets a warning",
              "tests/unit/quiesce/_servers/resource/test_websockets.py::test_opening_a_websocket_with_aiohttp_logs_a_warning"),
    Safeguard("quiesce/_servers/runs/outages.py", "entry.call is None and _lost_mcp_question(outcome)", "False",
              "W72: a lost MCP question is an outage",
              "tests/unit/quiesce/_servers/resource/test_mcp_questions.py::test_a_question_that_its_server_has_forgotten_gives_no_reward"),
    Safeguard("storage/journal/saved_calls.py", "self._has_skipped_step or ", "",
              "H26: a run that differs executes its steps",
              "tests/unit/quiesce/_replay/test_rerun.py::test_a_step_is_repeated_if_the_run_may_need_its_effect"),
    Safeguard("quiesce/_replay/step_values.py", "_is_same(tuple(ending), pickle.loads(body), {})", "True",
              "W18: a pickle that changes a value is not saved",
              "tests/unit/quiesce/_replay/test_step_values.py::test_a_step_whose_outcome_cannot_be_saved_runs_again"),
    Safeguard("quiesce/_replay/callers.py", " or (helper is not None and helper.is_shared)", "",
              "W77: a shared thread makes no turns of its starter",
              "tests/unit/quiesce/_replay/test_callers.py::test_a_shared_worker_fails_the_rollouts_that_it_calls_for"),
    Safeguard("quiesce/_replay/callers.py", "    _judge_subtasks(run, has_failed=has_failed)\n", "",
              "W77: a subtask that outlives its run may have served others",
              "tests/unit/quiesce/_replay/test_subtasks.py::test_a_rollout_with_turns_of_its_own_beside_a_batcher_is_marked"),
    Safeguard("quiesce/_servers/agent/conversations.py", " or each._received.get(turn)", "",
              "W77: a turn that another run continues marks the run that is trained on it",
              "tests/jobs/test_batchers.py::test_a_conversation_that_another_rollout_serves_marks_both"),
    Safeguard("quiesce/_replay/subtasks.py", "own.has_several_conversations or ", "",
              "W77: an event may answer a single prompt that another run has sent",
              "tests/jobs/test_batchers.py::test_a_single_prompt_that_another_rollout_serves_marks_both"),
    Safeguard("quiesce/_replay/callers.py", "None if own.has_called_model else caller.suspected", "None",
              "W77: a run without a turn fails beside a call of unknown origin",
              "tests/unit/quiesce/_replay/test_subtasks.py::test_a_health_check_fails_only_a_rollout_without_a_turn"),
    Safeguard("quiesce/_replay/callers.py", " or own.has_unread_reply", "",
              "W77: a late reply marks its row",
              "tests/unit/quiesce/_replay/test_subtasks.py::test_a_reply_after_an_expired_wait_marks_only_its_rollout"),
    Safeguard("quiesce/_replay/subtasks.py", "each.timer_at > self.began_at", "False",
              "W77: any timer may be a deadline",
              "tests/unit/quiesce/_replay/test_subtasks.py::test_a_reply_after_a_timer_has_woken_its_starter_is_late"),
    Safeguard("quiesce/_replay/subtasks.py", "each.acted_on > since", "False",
              "W77: a sibling's timer may be a deadline",
              "tests/jobs/test_doubtful.py::test_any_timer_may_be_a_deadline"),
    Safeguard("quiesce/_replay/subtasks.py", "STEP_OF.get() is None and ", "",
              "W77: a sleep in a step is no timer",
              "tests/jobs/test_doubtful.py::test_any_timer_may_be_a_deadline"),
    Safeguard("quiesce/_replay/patches/thread_loops.py", "woken.note_timer()", "pass",
              "W77: a thread's own loop has timers",
              "tests/unit/quiesce/_replay/test_subtasks.py::test_a_late_reply_in_a_threads_own_loop_is_marked"),
    Safeguard("quiesce/_replay/subtasks.py", "own.has_served_peer = True", "pass",
              "W77: the leader of a batch is marked",
              "tests/unit/quiesce/_replay/test_subtasks.py::test_a_leader_marks_a_peer_with_turns_of_its_own"),
    Safeguard("quiesce/_replay/stalls.py", " and frame is not self._sleep", "",
              "H28: a single sleep is no wait for a lock",
              "tests/unit/quiesce/_replay/test_blocking.py::test_a_step_may_sleep_during_a_blocking_call"),
    Safeguard("quiesce/_servers/agent/rebuilding.py", "raise CallsOverlapped(waiting.server)", "return False",
              "W97: overlapping calls are never resent",
              "tests/jobs/test_parallel_calls.py::test_a_fork_never_resends_overlapping_calls"),
    Safeguard(UPSTREAM, "await send(tries > 1)", "await send(False)",
              "W36: a lost call is retried on a new connection",
              f"{OF_POLICY}::test_a_lost_call_is_sent_again_on_a_new_connection"),
    Safeguard(UPSTREAM, "headers=UNCOMPRESSED,", "",
              "W37: model calls ask for uncompressed replies",
              f"{OF_POLICY}::test_a_content_encoding_is_never_requested_and_is_decoded_or_passed_on"),
)
# fmt: on
