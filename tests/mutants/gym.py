"""Safeguards of the Gym servers: the gate, the agent, the policy server, the resource server."""

from __future__ import annotations

from tests.mutants.safeguard import Safeguard

GATE = "participants/gym/servers/hold/gate.py"
HOLD = "participants/gym/servers/hold/state.py"
HOLD_RULES = "fsm/tables/hold.py"
AGENT = "participants/gym/servers/runs/server.py"
ROLLOUTS = "participants/gym/servers/agent/server.py"
TRANSPORT = "participants/gym/servers/agent/transport.py"
CALLS = "participants/gym/servers/agent/calls.py"
POLICY = "participants/gym/servers/policy/server.py"
RESOURCE = "participants/gym/servers/resource/server.py"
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
OF_RESTLESS = "tests/unit/participants/gym/servers/agent/test_restless.py"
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
    Safeguard("participants/gym/servers/hold/gate.py", "fence < current", "False",
              "H1: a message of an older fence changes nothing",
              f"{OF_GATE}::test_an_older_incarnation_is_stale_whatever_its_sequence"),
    Safeguard("participants/gym/servers/hold/gate.py", "if self.part.live_runs() and not take_over:", "if False:",
              "H1: another root's job does not close runs that live here",
              f"{OF_GATE}::test_another_root_needs_an_empty_server_or_take_over"),
    Safeguard("participants/gym/servers/hold/gate.py", "self._reopen(hold.NEWER)", "pass",
              "H1: a newer fence ends the older hold first",
              f"{OF_GATE}::test_a_newer_fence_ends_the_older_hold_from_any_state"),
    Safeguard("participants/gym/servers/hold/gate.py", "elif self._ended_by:", "elif False:",
              "H1: nothing is done under a hold that has ended",
              f"{OF_GATE}::test_late_repeats_change_nothing"),
    Safeguard(HOLD_RULES, "(ended_by == RESUME) == (event == RESUME)", "True",
              "H2: a repeated release claims nothing that did not happen",
              f"{OF_GATE}::test_a_restore_is_activated_by_resume_only"),
    Safeguard(GATE, "recorded.arguments != arguments", "False",
              "H2: one operation with two meanings is a conflict",
              f"{OF_GATE}::test_same_arguments_give_the_running_answer_others_conflict"),
    Safeguard(GATE, "self._reopen(hold.NEWER)\n        self.fence, self._ended_by, self._ended_restore = fence, \"\", False\n        self.moved = False\n        self._responses.clear()", "pass",
              "H2: a recorded answer is one of the present fence",
              f"{OF_GATE}::test_a_newer_fence_ends_the_older_hold_from_any_state"),
    Safeguard(GATE, "if failed and recorded", "if False and recorded",
              "H2: what failed is not recorded",
              f"{OF_GATE}::test_a_failed_commit_is_not_an_answer"),
    Safeguard(GATE, "await asyncio.shield(recorded.task)", "await recorded.task",
              "H2: an operation outlives the caller that went away",
              f"{OF_GATE}::test_an_answer_survives_the_caller_that_went_away"),
    Safeguard(GATE, "self._check(name, message)  # a newer", "pass  # a newer",
              "H1: a queued operation is not performed once a newer fence is here",
              f"{OF_OVERTAKEN}::test_an_operation_that_a_newer_fence_overtakes_is_not_begun"),
    Safeguard("participants/gym/servers/hold/gate.py", "self._expire_if_due()\n        fence, current", "fence, current",
              "H3: after a stall the end of the lease comes before the message",
              f"{OF_GATE}::test_after_a_stall_a_late_commit_comes_before_the_timer"),
    Safeguard("participants/gym/servers/hold/gate.py", "self._hold_ended.set()", "pass",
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
              "H10: what was read for an ended hold is not staged under another",
              f"{OF_OVERTAKEN}::test_a_part_read_for_an_ended_hold_is_not_staged_in_another"),
    Safeguard(GATE, "self._check_still_held(message)\n        return ()", "pass\n        return ()",
              "H1: a drain ends when its hold ends",
              f"{OF_GATE}::test_a_drain_ends_when_its_hold_ends"),
    Safeguard("participants/gym/servers/hold/gate.py", "self.part.drop()", "pass",
              "H1: what was staged is dropped with its hold",
              f"{OF_GATE}::test_a_newer_fence_ends_the_older_hold_from_any_state"),
    Safeguard(HOLD_RULES, "MessageRule(RESUME, frozenset({STAGED}))", "MessageRule(RESUME, where(RESUME))",
              "R1: a server that lost what it staged does not claim to have activated it",
              f"{OF_OVERTAKEN}::test_nothing_staged_is_not_activated"),
    Safeguard(GATE, "if starts_over else math.inf", "if starts_over else self._give_up_at",
              "H8: giving up is a choice of one attempt",
              f"{OF_OVERTAKEN}::test_giving_up_is_a_choice_of_one_attempt"),
    Safeguard("participants/gym/servers/hold/gate.py", "self.moved or (included and self.drained)", "False",
              "H9: what moves under a quiet hold is said",
              f"{OF_GATE}::test_what_moves_under_a_quiet_hold_is_reported"),

    Safeguard(WRITING, "if stop.is_set():", "if False:",
              "H4: a writer looks whether its hold still stands",
              f"{OF_GATE}::test_a_release_stops_and_awaits_a_writer"),

    Safeguard(WRITING, "export = export.without(())", "pass",
              "H13: a commit names whom the copy ahead left out meanwhile",
              f"{OF_LEFT_OUT}::test_what_is_left_out_ahead_while_a_commit_begins_is_named_in_it"),
    Safeguard(WRITING, "if len(data) <= MAX_LINE_BYTES:", "if True:",
              "H13: a record that is too long costs its own rollout",
              f"{OF_LEFT_OUT}::test_a_record_above_the_limit_costs_its_own_rollout"),
    Safeguard(GROWING, "part.kept != last.kept and ", "",
              "W31: lines that count no more are given up",
              f"{OF_GROWING}::test_lines_that_are_changed_again_and_again_do_not_pile_up"),

    Safeguard(DELTAS, "if delta.since and delta.since != self.now:", "if False:",
              "W20: changes to what was never heard are not taken for everything",
              f"{OF_DELTAS}::test_changes_to_what_was_never_heard_are_refused"),

    Safeguard(AGENT, "request.incarnation < self._oldest_incarnation", "False",
              "R4: a run of an older incarnation is stale, known or not",
              f"{OF_CALLS}::test_runs_of_older_incarnations_are_stale_whatever_their_name"),
    Safeguard(AGENT, "await asyncio.wait([older.work], timeout=CLOSE_TIMEOUT_S)", "pass",
              "W5: a run begins when the older one's loop has ended",
              f"{OF_CALLS}::test_a_newer_run_begins_when_the_older_loop_has_ended"),
    Safeguard(AGENT, "await gate.until_open()  # no result", "pass  # no result",
              "H6: a closed agent records no finish",
              f"{OF_AGENT}::test_a_closed_agent_starts_nothing_and_records_no_finish"),
    Safeguard(AGENT, "known.reply.result_digest == result.result_digest", "True",
              "H2: a result is kept until this result is acknowledged",
              f"{OF_AGENT}::test_results_are_kept_until_acknowledged"),
    Safeguard(AGENT, "(request.expect_call, request.lineage) == (call, known.lineage)", "True",
              "R7: a continuation goes to who knows where it stands",
              f"{OF_AGENT}::test_a_continuation_is_claimed_by_who_knows_it"),
    Safeguard(AGENT, "digest_of(request.task) != known.task_digest", "False",
              "W9: a continuation goes on with its own task",
              f"{OF_AGENT}::test_a_continuation_is_claimed_by_who_knows_it"),
    Safeguard(AGENT, 'run.cancel(wire.STALE_ATTEMPT, "a snapshot was restored")', "pass",
              "R4: activation closes what lived",
              f"{OF_CALLS}::test_a_loop_that_returned_before_a_restore_leaves_no_result"),

    Safeguard(ROLLOUTS, "(moving := self._moving())", "False",
              "H4: whoever may have moved is asked again before anything is saved",
              f"{OF_RESTLESS}::test_a_run_that_a_drain_has_overlooked_is_in_no_snapshot"),
    Safeguard(KNOWN, "partial(stir, request.rollout_id)", "lambda: None",
              "H4: a run that may have changed is looked at in the pause",
              f"{OF_SEEN}::test_what_an_agent_and_its_tools_did_since_the_last_look_is_seen"),
    Safeguard(RESOURCE, "self._sessions.mark_dirty(rollout_id)\n                self.gate", "self.gate",
              "H4: a session that was called is looked at in the pause",
              f"{OF_SEEN}::test_what_an_agent_and_its_tools_did_since_the_last_look_is_seen"),
    Safeguard(POLICY, "self._ledgers.mark_dirty(caller.rollout_id)", "pass",
              "H4: a ledger with a new reply is looked at in the pause",
              f"{OF_SEEN}::test_a_call_that_is_recorded_after_a_later_one_is_seen"),
    Safeguard(ROLLOUTS, "if self._at_model and not self.gate.holds_replies:", "if False:",
              "H5: a drain for calls waits for all of them",
              f"{OF_RESTLESS}::test_who_stood_at_a_model_call_is_waited_for_by_the_next_hold"),

    Safeguard("participants/rollouts/journal.py", "not entry.is_kind(*kind)", "False",
              "W9: a call that the saved run did not make here is a mismatch",
              f"{OF_AGENT}::test_another_way_through_the_loop_is_a_mismatch"),

    Safeguard(TRANSPORT, "if self._run.refusal is not None:", "if False:",
              "R4: a run that is over reaches nobody",
              f"{OF_CALLS}::test_a_run_that_is_over_reaches_nobody"),

    Safeguard(MODEL_CALLS, "headers[wire.EXPECT_REVISION] = ", "headers.get(wire.RUN)  # ",
              "H5: a call says which state it depends on",
              f"{OF_CALLS}::test_a_tool_that_lost_its_session_is_noticed[False]"),
    Safeguard(CALLS, "self._gate.drained)\n                await self._check_refusal",
              "True)\n                await self._check_refusal",
              "H9: a tool's reply is not handed on before the release",
              f"{OF_CALLS}::test_a_tools_reply_waits_for_the_release"),
    Safeguard(CALLS, "task is not None and entry.number not in self._sent", "task is not None",
              "H5: a call that the loop cut off is settled beside it",
              f"{OF_CALLS}::test_a_call_that_the_loop_cuts_off_is_settled_before_the_save"),
    Safeguard(CALLS, "self._tell_of_time_out(entry, request, outcome)", "pass",
              "H5: a loop is told of its own time-out",
              f"{OF_AGENT}::test_a_tool_call_that_timed_out_is_told_and_settled"),
    Safeguard(CALLS, 'request.extensions.pop("timeout", None)', "pass",
              "H5: what became of a call is asked for without a time-out",
              f"{OF_AGENT}::test_what_became_of_a_call_is_asked_for_without_its_time_out"),
    Safeguard(CALLS, "if maybe_applied:", "if False:",
              "H5: a tool call that stays unknown starts the rollout over",
              f"{OF_AGENT}::test_a_tool_call_that_stays_unknown_starts_the_rollout_over"),
    Safeguard(CALLS, "async with self._in_turn(entry, request):", "if True:",
              "H5: calls to one server go one at a time, each after the revision before it",
              f"{OF_CALLS}::test_tool_calls_at_the_same_time"),
    Safeguard(CALLS, 'limits.get("pool")', "None",
              "H5: behind a call that was given up a loop waits no longer than its time-out",
              f"{OF_AGENT}::test_a_tool_that_hangs_holds_up_the_loop_no_longer_than_its_own_time_out"),
    Safeguard(CALLS, "lambda: not self._gate.holds_replies", "lambda: True",
              "H5: no model reply is handed on before the release",
              f"{OF_CALLS}::test_a_models_reply_waits_for_the_release"),
    Safeguard(MODEL_CALLS, "lambda: not self._gate.closed)\n            server",
              "lambda: True)\n            server",
              "H5: a closed agent's model calls wait at its gate",
              f"{OF_AGENT}::test_tool_calls_of_the_turn_under_way_go_through"),

    Safeguard(POLICY, "stale = caller.run.incarnation < self._oldest_incarnation", "stale = False",
              "R4: a caller of an older incarnation is stale, known or not",
              f"{OF_POLICY}::test_callers_of_older_incarnations_are_stale"),
    Safeguard(POLICY, "caller.is_stale(ledger.run, ledger.lineage)", "False",
              "W5: a caller whose run is over is stale",
              f"{OF_POLICY}::test_newer_runs_and_histories"),
    Safeguard(POLICY, "if call.digest != digest:", "if False:",
              "W4: a call with two bodies is a conflict",
              f"{OF_POLICY}::test_another_body_for_the_same_call_is_a_conflict"),
    Safeguard(POLICY, "if gate.holds_replies:", "if False:",
              "H5: no recorded reply is handed on under a hold",
              f"{OF_POLICY}::test_drain_calls_waits_for_calls_under_way"),
    Safeguard(POLICY, "if gate.closed:", "if False:",
              "H7: a closed policy server begins no call",
              f"{OF_POLICY}::test_marked_callers_are_refused_others_pass"),
    Safeguard(POLICY, "if after not in ledger.calls:", "if False:",
              "W6: a server that lost the earlier calls says so",
              f"{OF_POLICY}::test_a_server_that_lost_the_history_says_so"),
    Safeguard(POLICY, "await gate.until(lambda: not gate.holds_replies)", "pass",
              "H5: with drain none no row is written before the release",
              f"{OF_POLICY}::test_drain_none_keeps_row_and_reply_until_the_release"),
    Safeguard(POLICY, "await self._capture.put(call.row, row, base)", "pass",
              "W7: a reply goes out when its row is in the sink",
              f"{OF_POLICY}::test_the_row_is_in_the_sink_before_the_reply_goes_out"),
    Safeguard(POLICY, "await self.gate.until_open()\n        for", "for",
              "H9: what a held snapshot names is not forgotten",
              f"{OF_POLICY}::test_nothing_is_forgotten_under_a_hold"),
    Safeguard(CAPTURE, "if self.required:", "if False:",
              "W11: where tokens are required a reply without them is refused",
              f"{OF_CAPTURE}::test_where_tokens_are_required_such_a_reply_is_refused"),
    Safeguard(POLICY, "lambda: stream.ended or not gate.holds_replies", "lambda: True",
              "W16: no further piece of a stream is handed on under a hold",
              f"{OF_STREAMS}::test_drain_none_hands_on_no_further_piece_until_the_release"),

    Safeguard(LEDGER, "or calls[last].waiting_for", "",
              "H4: a call that is not recorded is in no snapshot",
              f"{OF_PARTS}::test_a_turn_whose_call_still_moves_is_not_saved"),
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
              f"{OF_RESOURCE}::test_a_repeat_has_no_second_effect"),
    Safeguard(RESOURCE, "session.check_state(expected, identity.chain)", "pass",
              "W4: a call that depends on another state is refused",
              f"{OF_RESOURCE}::test_a_caller_of_another_state_is_refused"),
    Safeguard(RESOURCE, "session.uncertain or not", "False",
              "H5: a session after a torn mutation is in no snapshot",
              f"{OF_RESOURCE}::test_a_mutation_that_raised_is_never_exported"),
    Safeguard(RESOURCE, "return await asyncio.shield(task)", "return await task",
              "H5: a caller that goes away cuts no mutation off",
              f"{OF_RESOURCE}::test_a_caller_that_goes_away_cuts_no_mutation_off"),
    Safeguard(RESOURCE, "if may_pass():", "if True:",
              "H7: a call that waited behind another does not begin under a hold",
              f"{OF_RESOURCE}::test_a_call_that_waited_does_not_begin_under_a_hold"),
    Safeguard(RESOURCE, "if self._shared:\n            await", "if False:\n            await",
              "H7: where state is shared, callers without a rollout wait",
              f"{OF_RESOURCE}::test_callers_without_a_rollout_wait_only_where_state_is_shared"),
    Safeguard(RESOURCE, "self._part.global_changes += bool(\n            self._calls_without_rollout\n        )", "pass",
              "H4: what a call without a rollout may have changed is saved again",
              f"{OF_RESOURCE}::test_a_session_that_a_stranger_may_have_changed_is_saved_again"),
    Safeguard(RESOURCE, "if self._shared:\n            return  #",
              "if False:\n            return  #",
              "H8: shared state gives nothing up",
              f"{OF_RESOURCE}::test_with_shared_state_a_straggler_cannot_be_left_out"),
    Safeguard(RESOURCE, "if name in running or self._states.try_import", "if self._states.try_import",
              "H8: where an old call still runs, the session is put in place after it",
              f"{OF_TOOL_CALLS}::test_only_its_own_rollout_waits_for_a_call_that_does_not_end"),
    Safeguard(RESOURCE, "session.left_out = name in running", "pass",
              "H8: until then the session is in no snapshot",
              f"{OF_TOOL_CALLS}::test_only_its_own_rollout_waits_for_a_call_that_does_not_end"),
    Safeguard(TOOL_CALLS, "await asyncio.gather(*left, return_exceptions=True)", "pass",
              "H8: a call that was cancelled goes on in its threads",
              f"{OF_TOOL_CALLS}::test_only_its_own_rollout_waits_for_a_call_that_does_not_end"),
    Safeguard(TOOL_CALLS, "call.cancel()", "pass",
              "H8: nobody waits for ever for an old call that can be cancelled",
              f"{OF_TOOL_CALLS}::test_a_call_that_can_be_cancelled_is"),
    Safeguard(GATE, "now_s() + wait_s, \"none\"", 'math.inf, "none"',
              "H8: a restore does not wait for what a dead trainer has left running",
              f"{OF_GATE}::test_a_restore_gives_up_what_does_not_end_soon"),
    Safeguard(RESOURCE, "await self.gate.until_open()\n        busy", "busy",
              "H9: what a held snapshot names is not forgotten",
              f"{OF_RESOURCE}::test_nothing_is_forgotten_under_a_hold"),

    Safeguard(PARTICIPANT, "_in_background(self._renew_forever(restore))", "_in_background(asyncio.sleep(0))",
              "H3: a restore waits for calls that take longer than a lease",
              f"{OF_PARTICIPANT}::test_a_restore_waits_for_a_call_that_outlasts_a_lease"),

    Safeguard(REQUEST_LOG, "if not _is_as_before(reply, scope, request):", "if False:",
              "W23: a session is never continued on another state than it had",
              f"{OF_REQUEST_LOG}::test_an_app_that_answers_otherwise_starts_over_by_name"),
    Safeguard(REQUEST_LOG, "if name not in _LIVE_HEADERS", "if True",
              "W23: the call for which a session is made again brings its own headers",
              f"{OF_REQUEST_LOG}::test_what_every_call_brings_is_not_remembered"),
    Safeguard("participants/gym/servers/resource/sessions.py", 'if self.isolation != "per_session":\n                raise Refused(',
              "if True:\n                raise Refused(",
              "W23: one session that its codec refuses costs one rollout",
              f"{OF_REQUEST_LOG}::test_one_session_that_its_codec_refuses_costs_one_rollout"),
    Safeguard(CALLS, "if subscribes(request):", "if False:",
              "W21: a stream without an end keeps nobody waiting",
              f"{OF_SUBSCRIPTIONS}::test_a_loop_that_listens_goes_on_and_is_replayed"),
)
# fmt: on
