"""Safeguards of the Gym servers: the gate, the agent, the policy server, the resource server."""

from __future__ import annotations

from tests.mutants.safeguard import Safeguard

GATE = "participants/gym/servers/hold/gate.py"
HOLD_RULES = "fsm/tables/hold.py"
AGENT = "participants/gym/servers/runs/server.py"
ROLLOUTS = "participants/gym/servers/agent/server.py"
TRANSPORT = "participants/gym/servers/agent/transport.py"
CALLS = "participants/gym/servers/agent/calls.py"
POLICY = "participants/gym/servers/policy/server.py"
RESOURCE = "participants/gym/servers/resource/server.py"
SESSIONS = "participants/gym/servers/resource/sessions.py"
OF_BOUNDARIES = "tests/unit/participants/gym/servers/resource/test_boundaries.py"
UNORDERED = "participants/replay/unordered.py"
OF_UNORDERED = "tests/unit/participants/replay/test_unordered.py"
WRITING = "participants/gym/servers/hold/writing.py"
GROWING = "participants/gym/servers/hold/chunked_records.py"
OF_GROWING = "tests/unit/participants/gym/servers/hold/test_chunked_records.py"
OF_LEFT_OUT = "tests/unit/participants/gym/servers/hold/test_left_out.py"
DELTAS = "participants/gym/protocol/deltas.py"
LEDGER = "participants/gym/servers/policy/ledger.py"
CAPTURE = "participants/gym/servers/policy/capture.py"
AGENT_PART = "participants/gym/servers/runs/saved.py"
REQUEST_LOG = "participants/gym/servers/resource/request_log.py"
TOOL_CALLS = "participants/gym/servers/resource/calls.py"
OF_TOOL_CALLS = "tests/unit/participants/gym/servers/resource/test_calls.py"
OF_REQUEST_LOG = "tests/unit/participants/gym/servers/resource/test_request_log.py"
OF_SUBSCRIPTIONS = "tests/unit/participants/gym/servers/resource/test_subscriptions.py"
PARTICIPANT = "participants/gym/participant.py"
OF_PARTICIPANT = "tests/unit/participants/gym/test_participant.py"
OF_GATE = "tests/unit/participants/gym/servers/hold/test_gate.py"
OF_OVERTAKEN = "tests/unit/participants/gym/servers/hold/test_gate_overtaken.py"
MODEL_CALLS = "participants/gym/servers/runs/calls.py"
KNOWN = "participants/gym/servers/runs/rollout_states.py"
OF_SEEN = "tests/unit/participants/gym/servers/hold/test_export_cache.py"
OF_DRAIN_CHECKS = "tests/unit/participants/gym/servers/agent/test_drain_checks.py"
OF_AGENT = "tests/unit/participants/gym/servers/agent/test_server.py"
OF_CALLS = "tests/unit/participants/gym/servers/agent/test_calls.py"
OF_POLICY = "tests/unit/participants/gym/servers/policy/test_server.py"
OF_RESOURCE = "tests/unit/participants/gym/servers/resource/test_server.py"
OF_CAPTURE = "tests/unit/participants/gym/servers/policy/test_capture.py"
OF_STREAMS = "tests/unit/participants/gym/servers/policy/test_streams.py"
OF_PARTS = "tests/unit/participants/gym/servers/hold/test_part.py"
OF_DELTAS = "tests/unit/participants/gym/protocol/test_deltas.py"

# fmt: off
ROWS = (
    Safeguard(GATE, "fence < current", "False",
              "H1: a message of an older fence changes nothing",
              f"{OF_GATE}::test_an_older_incarnation_is_stale_whatever_its_sequence"),
    Safeguard(GATE, "if self.part.live_runs() and not take_over:", "if False:",
              "H1: a job with another root does not close this server's runs",
              f"{OF_GATE}::test_another_root_needs_an_empty_server_or_take_over"),
    Safeguard(GATE, "self._reopen(hold.NEWER)", "pass",
              "H1: a newer fence ends the older hold first",
              f"{OF_GATE}::test_a_newer_fence_ends_the_older_hold_from_any_state"),
    Safeguard(GATE, "elif self._ended_by:", "elif False:",
              "H1: nothing is done under a hold that has ended",
              f"{OF_GATE}::test_late_repeats_change_nothing"),
    Safeguard(HOLD_RULES, "(ended_by == RESUME) == (event == RESUME)", "True",
              "H2: a repeated release reports only what really happened",
              f"{OF_GATE}::test_a_restore_is_activated_by_resume_only"),
    Safeguard(GATE, "recorded.arguments != arguments", "False",
              "H2: repeating an operation with different arguments is a conflict",
              f"{OF_GATE}::test_a_repeat_shares_the_response_and_different_arguments_conflict"),
    Safeguard(GATE, "self._responses.clear()", "pass",
              "H2: a cached response is valid only for the current fence",
              f"{OF_GATE}::test_a_newer_fence_ends_the_older_hold_from_any_state"),
    Safeguard(GATE, "if failed and recorded", "if False and recorded",
              "H2: a failed operation's response is not cached",
              f"{OF_GATE}::test_a_failed_commit_can_be_retried"),
    Safeguard(GATE, "await asyncio.shield(recorded.task)", "await recorded.task",
              "H2: an operation continues after its caller disconnects",
              f"{OF_GATE}::test_a_commit_completes_even_if_its_caller_is_cancelled"),
    Safeguard(GATE, "self._check(name, message)  # a newer", "pass  # a newer",
              "H1: a queued operation is not performed once a newer fence is here",
              f"{OF_OVERTAKEN}::test_an_operation_that_a_newer_fence_overtakes_is_not_begun"),
    Safeguard(GATE, "self._expire_if_due()\n        fence, current", "fence, current",
              "H3: after a stall, lease expiry is handled before the next message",
              f"{OF_GATE}::test_a_commit_after_the_lease_is_refused_even_before_the_timer_fires"),
    Safeguard(GATE, "self._hold_ended.set()", "pass",
              "H4: a release stops a writer that still runs",
              f"{OF_GATE}::test_a_release_stops_and_awaits_a_writer"),
    Safeguard(GATE, "await asyncio.wait([writing])", "pass",
              "H4: a release is answered when its writer has stopped",
              f"{OF_GATE}::test_a_release_stops_and_awaits_a_writer"),
    Safeguard(GATE, "self._check_still_held(message)\n        self._machine.fire(hold.COMMIT)",
              "self._machine.fire(hold.COMMIT)",
              "H4: a commit whose hold ended meanwhile is refused",
              f"{OF_OVERTAKEN}::test_a_commit_written_for_an_ended_hold_commits_no_other"),
    Safeguard(GATE, "self._check_still_held(message)\n        report", "report",
              "H10: a part read for an ended hold is not staged under another",
              f"{OF_OVERTAKEN}::test_a_part_read_for_an_ended_hold_is_not_staged_in_another"),
    Safeguard(GATE, "self._check_still_held(message)\n        return ()", "pass\n        return ()",
              "H1: a drain ends when its hold ends",
              f"{OF_GATE}::test_a_drain_ends_when_its_hold_ends"),
    Safeguard(GATE, "self.part.drop()", "pass",
              "H1: staged state is dropped when its hold ends",
              f"{OF_GATE}::test_a_newer_fence_ends_the_older_hold_from_any_state"),
    Safeguard(HOLD_RULES, "MessageRule(RESUME, frozenset({STAGED}))", "MessageRule(RESUME, where(RESUME))",
              "R1: a server that lost what it staged does not claim to have activated it",
              f"{OF_OVERTAKEN}::test_activation_is_refused_if_nothing_is_staged"),
    Safeguard(GATE, "if starts_over else math.inf", "if starts_over else self._straggler_deadline_s",
              "H8: the decision to leave out stragglers applies to one attempt only",
              f"{OF_OVERTAKEN}::test_the_straggler_option_applies_to_one_save_only"),
    Safeguard(GATE, "self.moved or (included and self.drained)", "False",
              "H9: a state change during a quiet hold is reported",
              f"{OF_GATE}::test_a_change_during_a_quiet_hold_is_reported"),

    Safeguard(WRITING, "if stop.is_set():", "if False:",
              "H4: a writer checks that its hold is still active",
              f"{OF_GATE}::test_a_release_stops_and_awaits_a_writer"),

    Safeguard(WRITING, "export = export.without(())", "pass",
              "H13: a commit reports the rollouts that a concurrent precopy left out",
              f"{OF_LEFT_OUT}::test_a_commit_reports_a_rollout_that_a_concurrent_precopy_leaves_out"),
    Safeguard(WRITING, "if len(data) <= MAX_LINE_BYTES:", "if True:",
              "H13: an oversized record affects only its own rollout",
              f"{OF_LEFT_OUT}::test_a_record_above_the_size_limit_leaves_out_only_its_rollout"),
    Safeguard(GROWING, "part.kept != last.kept and ", "",
              "W31: superseded lines are dropped",
              f"{OF_GROWING}::test_lines_that_are_changed_again_and_again_do_not_pile_up"),

    Safeguard(DELTAS, "if delta.since and delta.since != self.now:", "if False:",
              "W20: a delta with an unknown base is not treated as the full state",
              f"{OF_DELTAS}::test_a_delta_against_an_unknown_version_is_refused"),

    Safeguard(AGENT, "request.incarnation < self._oldest_incarnation", "False",
              "R4: a run of an older incarnation is stale, known or not",
              f"{OF_CALLS}::test_runs_of_older_incarnations_are_stale_whatever_their_name"),
    Safeguard(AGENT, "await asyncio.wait(older, timeout=CLOSE_TIMEOUT_S)", "pass",
              "W5: a run begins when the older one's loop has ended",
              f"{OF_CALLS}::test_a_newer_run_begins_when_the_older_loop_has_ended"),
    Safeguard(TRANSPORT, "raise kind(str(error)) from None", "raise",
              "H31: a cancelled run's thread does not retry its call",
              "tests/unit/participants/gym/servers/agent/test_overlap.py"
              "::test_a_thread_unwinds_without_retries_before_the_next_run"),
    Safeguard("participants/replay/temporary_files.py", "not left.is_replaceable or ", "",
              "H30: the files of a finished run stay where they are",
              "tests/unit/participants/replay/test_temporary_files.py"
              "::test_a_folder_that_may_be_needed_stays"),
    Safeguard("participants/replay/thread_clock.py", "else _place_of(reader)", 'else "a.b.c"',
              "H39: a reading is repeated only at its own place",
              "tests/unit/participants/replay/test_thread_clock.py::test_a_replay_that_fills_a_cache_measures_only_that_anew"),
    Safeguard("participants/replay/scheduler.py", "if self.readings.is_over_limit:", "if False:",
              "H39: a run whose readings are not recorded runs again",
              "tests/unit/participants/replay/test_thread_clock.py::test_a_rollout_with_too_many_readings_runs_again_on_its_replies"),
    Safeguard(AGENT, "await gate.until_open()  # no result", "pass  # no result",
              "H6: a closed agent records no finish",
              f"{OF_AGENT}::test_a_tool_timeout_is_raised_in_the_loop_and_the_call_is_settled"),
    Safeguard(AGENT, "state.reply.result_digest == result.result_digest", "True",
              "H2: a result is kept until this result is acknowledged",
              f"{OF_AGENT}::test_results_are_retained_until_acknowledged"),
    Safeguard("participants/gym/servers/runs/resume.py", "(request.expect_call, request.lineage) == (call, state.lineage)", "True",
              "R7: only a caller that knows a continuation's position can claim it",
              f"{OF_AGENT}::test_only_a_matching_request_can_claim_a_continuation"),
    Safeguard("participants/gym/servers/runs/resume.py", "digest_of(request.task) != state.task_digest", "False",
              "W9: a continuation resumes only with its own task",
              f"{OF_AGENT}::test_only_a_matching_request_can_claim_a_continuation"),
    Safeguard(AGENT, 'run.cancel(wire.STALE_ATTEMPT, "a snapshot was restored")', "pass",
              "R4: activation closes all earlier runs",
              f"{OF_CALLS}::test_a_loop_that_returned_before_a_restore_leaves_no_result"),

    Safeguard(KNOWN, "partial(mark_dirty, request.rollout_id)", "lambda: None",
              "H4: a run that may have changed is re-examined during the pause",
              f"{OF_SEEN}::test_agent_and_tool_changes_since_the_last_refresh_are_exported"),
    Safeguard(RESOURCE, "self._sessions.mark_dirty(rollout_id)\n                self.gate", "self.gate",
              "H4: a session that was called is re-examined during the pause",
              f"{OF_SEEN}::test_agent_and_tool_changes_since_the_last_refresh_are_exported"),
    Safeguard(POLICY, "self._ledgers.mark_dirty(caller.rollout_id)", "pass",
              "H4: a ledger with a new reply is re-examined during the pause",
              f"{OF_SEEN}::test_a_call_that_is_recorded_after_a_later_one_is_exported"),
    Safeguard(ROLLOUTS, "run.is_draining(since_s)", "False",
              "H5: a drain for calls waits for all of them",
              f"{OF_DRAIN_CHECKS}::test_the_next_hold_waits_for_a_run_that_was_saved_during_a_model_call"),

    Safeguard("participants/rollouts/journal.py", "not entry.is_kind(*kind)", "False",
              "W9: a call that the saved run did not make here is a mismatch",
              f"{OF_AGENT}::test_a_loop_that_takes_a_different_path_is_a_replay_mismatch"),

    Safeguard(TRANSPORT, "if self._run.scheduler.cancelled:", "if False:",
              "R4: a run that has ended can call no server",
              f"{OF_CALLS}::test_a_retired_run_cannot_make_further_calls"),

    Safeguard(MODEL_CALLS, "headers[wire.EXPECT_REVISION] = ", "headers.get(wire.RUN)  # ",
              "H5: a call says which state it depends on",
              f"{OF_CALLS}::test_a_tool_that_lost_its_session_is_noticed[False]"),
    Safeguard(CALLS, "self._gate.holds_replies)\n        await self._check_refusal",
              "False)\n        await self._check_refusal",
              "H9: a tool's reply is not delivered before the release",
              f"{OF_CALLS}::test_a_tools_reply_waits_for_the_release"),
    Safeguard(CALLS, "task is not None and entry.number not in self._sent", "task is not None",
              "H5: a call that the loop cancelled is settled in the background",
              f"{OF_CALLS}::test_a_call_that_the_loop_cancels_is_settled_before_the_save"),
    Safeguard(CALLS, "if kind in _OPEN_FAILURES and not extra_headers:", "if False:",
              "H5: a loop sees its own timeout",
              f"{OF_AGENT}::test_a_tool_timeout_is_raised_in_the_loop_and_the_call_is_settled"),
    Safeguard(CALLS, '{**timeouts, "read": None, "write": None}', "timeouts",
              "H5: the request for a call's outcome has no timeout",
              f"{OF_AGENT}::test_the_outcome_of_a_timed_out_call_is_requested_without_the_timeout"),
    Safeguard(CALLS, "if maybe_applied:", "if False:",
              "H5: a tool call whose outcome stays unknown starts the rollout over",
              f"{OF_AGENT}::test_a_tool_call_whose_outcome_stays_unknown_starts_the_rollout_over"),
    Safeguard(CALLS, "async with self._server_lock(entry, request):", "if True:",
              "H5: calls to one server go one at a time, each after the revision before it",
              f"{OF_CALLS}::test_concurrent_tool_calls_are_applied_one_at_a_time"),
    Safeguard(CALLS, 'limits.get("pool")', "None",
              "H5: a call queued behind an abandoned one still honours its timeout",
              f"{OF_AGENT}::test_a_hung_tool_blocks_the_loop_no_longer_than_the_loops_own_timeout"),
    Safeguard(CALLS, "self._gate.holds_replies)\n        while", "False)\n        while",
              "H5: no model reply is delivered before the release",
              f"{OF_CALLS}::test_a_models_reply_waits_for_the_release"),
    Safeguard(MODEL_CALLS, "lambda: not self._gate.closed)\n            server",
              "lambda: True)\n            server",
              "H5: a closed agent's model calls wait at its gate",
              f"{OF_AGENT}::test_a_run_that_is_between_two_retries_is_not_parked"),

    Safeguard(POLICY, "stale = caller.run.incarnation < self._oldest_incarnation", "stale = False",
              "R4: a caller of an older incarnation is stale, known or not",
              f"{OF_POLICY}::test_callers_of_older_incarnations_are_stale"),
    Safeguard(POLICY, "caller.is_stale(ledger.run, ledger.lineage)", "False",
              "W5: a caller whose run is over is stale",
              f"{OF_POLICY}::test_a_newer_run_or_history_supersedes_the_older_one"),
    Safeguard(POLICY, "if call.digest != digest:", "if False:",
              "W4: a call with two bodies is a conflict",
              f"{OF_POLICY}::test_another_body_for_the_same_call_is_a_conflict"),
    Safeguard(POLICY, "if gate.holds_replies:", "if False:",
              "H5: no recorded reply is delivered during a hold",
              f"{OF_POLICY}::test_drain_calls_waits_for_calls_in_flight"),
    Safeguard(POLICY, "if gate.closed:", "if False:",
              "H7: a closed policy server begins no call",
              f"{OF_POLICY}::test_a_closed_server_refuses_rollout_calls_but_serves_unmarked_ones"),
    Safeguard(POLICY, "if after not in ledger.calls:", "if False:",
              "W6: a server reports that it has lost the earlier calls",
              f"{OF_POLICY}::test_a_call_that_follows_an_unknown_call_is_refused_as_lineage_lost"),
    Safeguard(POLICY, "await gate.until(lambda: not gate.holds_replies)", "pass",
              "H5: with drain none no row is written before the release",
              f"{OF_POLICY}::test_drain_none_holds_back_row_and_reply_until_the_release"),
    Safeguard(POLICY, "await self._capture.put(call.row, row, store)", "pass",
              "W7: a reply is sent only after its row is in the sink",
              f"{OF_POLICY}::test_the_row_is_in_the_sink_before_the_reply_is_sent"),
    Safeguard(POLICY, "await self.gate.until_open()\n        for", "for",
              "H9: state that a snapshot refers to is not dropped during its hold",
              f"{OF_POLICY}::test_a_retire_waits_until_the_hold_is_released"),
    Safeguard(CAPTURE, "if self.required:", "if False:",
              "W11: where tokens are required a reply without them is refused",
              f"{OF_CAPTURE}::test_a_reply_without_tokens_is_refused_if_tokens_are_required"),
    Safeguard(POLICY, "lambda: stream.ended or not gate.holds_replies", "lambda: True",
              "W16: no further stream chunk is delivered during a hold",
              f"{OF_STREAMS}::test_drain_none_forwards_no_further_chunk_until_the_release"),

    Safeguard(LEDGER, "or calls[last].waiting_for", "",
              "H4: a call that is not recorded is in no snapshot",
              f"{OF_PARTS}::test_a_turn_whose_call_is_still_in_flight_is_not_saved"),
    Safeguard(LEDGER, "index != {name", "False and index != {name",
              "H10: rows and ledger of a saved part agree",
              f"{OF_PARTS}::test_parts_that_contradict_themselves_are_refused[policy]"),

    Safeguard(AGENT_PART, "if line != continuation_of(run):", "if False:",
              "H10: an index and its journals agree",
              f"{OF_PARTS}::test_parts_that_contradict_themselves_are_refused[agent]"),

    Safeguard(RESOURCE, "stale = caller.run.incarnation < self._oldest_incarnation",
              "stale = False",
              "R4: a caller of an older incarnation is stale, known or not",
              f"{OF_RESOURCE}::test_callers_of_older_incarnations_are_stale"),
    Safeguard(RESOURCE, "if previous.digest != digest:", "if False:",
              "W4: a request with two bodies is a conflict",
              f"{OF_RESOURCE}::test_a_repeated_request_is_applied_once"),
    Safeguard(RESOURCE, "session.check_state(expected, identity.chain)", "pass",
              "W4: a call that depends on another state is refused",
              f"{OF_RESOURCE}::test_a_request_that_expects_another_revision_is_refused"),
    Safeguard(RESOURCE, "not succeeded and ends.HEADER in dict(reply.headers)", "False",
              "H5: a session after a torn mutation is in no snapshot",
              f"{OF_RESOURCE}::test_a_mutation_that_an_outage_interrupted_is_never_exported"),
    Safeguard(RESOURCE, "return await asyncio.shield(task)", "return await task",
              "H5: a caller that disconnects does not interrupt a mutation",
              f"{OF_RESOURCE}::test_a_disconnecting_caller_does_not_interrupt_a_mutation"),
    Safeguard(RESOURCE, "if may_pass():", "if True:",
              "H7: a call that waited behind another does not begin under a hold",
              f"{OF_RESOURCE}::test_a_queued_call_does_not_start_during_a_hold"),
    Safeguard(RESOURCE, "if self._shared:\n            # The drain", "if False:\n            # The drain",
              "H7: where state is shared, callers without a rollout wait",
              f"{OF_RESOURCE}::test_callers_without_a_rollout_wait_only_where_state_is_shared"),
    Safeguard(RESOURCE, "self._part.global_changes += bool(self._calls_without_rollout)", "pass",
              "H4: sessions that a call without a rollout may have changed are saved again",
              f"{OF_RESOURCE}::test_a_session_is_saved_again_while_a_call_without_a_rollout_is_in_flight"),
    Safeguard(RESOURCE, "if self._shared:\n            others",
              "if False:\n            others",
              "H8: a server with shared state leaves out no straggler",
              f"{OF_RESOURCE}::test_with_shared_state_a_straggler_cannot_be_left_out"),
    Safeguard(RESOURCE, "if name in running or self._states.try_import", "if self._states.try_import",
              "H8: a restored session is installed only after its old call ends",
              f"{OF_TOOL_CALLS}::test_a_hung_call_blocks_only_its_own_rollout"),
    Safeguard(RESOURCE, "self._part.pin_restored(session)", "pass",
              "H8: a session whose old call still runs is saved as it was restored",
              f"{OF_TOOL_CALLS}::test_a_hung_call_blocks_only_its_own_rollout"),
    Safeguard(TOOL_CALLS, "await asyncio.gather(*left, return_exceptions=True)", "pass",
              "H8: a cancelled call counts as running until its threads end",
              f"{OF_TOOL_CALLS}::test_a_hung_call_blocks_only_its_own_rollout"),
    Safeguard(TOOL_CALLS, "call.cancel()", "pass",
              "H8: an old call is cancelled if possible, not awaited forever",
              f"{OF_TOOL_CALLS}::test_a_restore_cancels_a_call_that_can_be_cancelled"),
    Safeguard(GATE, "now_s() + wait_s, \"none\"", 'math.inf, "none"',
              "H8: a restore does not wait for calls that a dead trainer left running",
              f"{OF_GATE}::test_a_restore_abandons_work_that_does_not_end_soon"),
    Safeguard(RESOURCE, "await self.gate.until_open()\n        busy", "busy",
              "H9: state that a snapshot refers to is not dropped during its hold",
              f"{OF_RESOURCE}::test_retiring_a_rollout_waits_for_the_hold_to_end"),

    Safeguard(PARTICIPANT, "_in_background(self._renew_forever(restore))", "_in_background(asyncio.sleep(0))",
              "H3: a restore waits for calls that take longer than a lease",
              f"{OF_PARTICIPANT}::test_a_restore_waits_for_a_call_that_outlasts_a_lease"),

    Safeguard(REQUEST_LOG, "if not _is_as_before(reply, scope, request):", "if False:",
              "W23: a session never continues from a state that differs from the saved one",
              f"{OF_REQUEST_LOG}::test_a_different_response_on_replay_is_logged_and_the_session_starts_over"),
    Safeguard(REQUEST_LOG, "if name not in _LIVE_HEADERS", "if True",
              "W23: the call that triggers a session's rebuild supplies its own headers",
              f"{OF_REQUEST_LOG}::test_authorization_and_rollout_headers_are_not_logged"),
    Safeguard("participants/gym/servers/resource/sessions.py", 'if self.isolation != "per_session":\n                raise Refused(',
              "if True:\n                raise Refused(",
              "W23: one session that its codec refuses costs one rollout",
              f"{OF_REQUEST_LOG}::test_a_failed_session_import_affects_only_its_own_rollout"),
    Safeguard(CALLS, "if subscribes(request):", "if False:",
              "W21: an endless stream blocks nothing",
              f"{OF_SUBSCRIPTIONS}::test_a_loop_that_subscribes_gets_405_continues_and_is_replayed"),

    Safeguard(SESSIONS, "session.pinned = self._boundary_before_call(name, session)", "pass",
              "H24: a snapshot holds nothing of a call that is still running",
              f"{OF_BOUNDARIES}::test_a_session_is_saved_as_before_its_running_call"),
    Safeguard(SESSIONS, "session.is_export_due = True", "pass",
              "H24: an export lacks at most the calls begun since the previous save",
              f"{OF_BOUNDARIES}::test_a_slow_codec_exports_a_busy_session_once_for_each_save"),
    Safeguard(RESOURCE, "self._saved_response(rollout_id, session, identity)", "None",
              "H24: a session that is ahead of its journal repeats its response",
              f"{OF_BOUNDARIES}::test_a_session_that_is_a_call_ahead_repeats_its_response"),
    Safeguard(RESOURCE, "self._shared and not is_pause", "False",
              "H24: shared state is saved only while no call runs",
              f"{OF_BOUNDARIES}::test_shared_state_delays_a_save_but_not_a_pause"),

    Safeguard(UNORDERED, "if not is_concurrent:", "if True:",
              "H25: a run with several tasks may reorder its calls",
              f"{OF_UNORDERED}::test_rollouts_that_share_slots_continue_after_each_crash[subagents-semaphore]"),
    Safeguard(UNORDERED, "if not timers:", "if True:",
              "H25: a timer that the saved run lacked fires",
              f"{OF_UNORDERED}::test_rollouts_that_share_slots_continue_after_each_crash[per_call-polling]"),
)
# fmt: on
