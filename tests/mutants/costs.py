"""Safeguards that limit the time and memory that one request can cost a server."""

from __future__ import annotations

from tests.mutants.safeguard import Safeguard

SERVERS = "quiesce/servers"
HEADS, ASGI, SINK = (
    f"{SERVERS}/http/header_limits.py",
    f"{SERVERS}/http/asgi.py",
    f"{SERVERS}/policy/sink.py",
)
OF_HEADS, OF_BODIES = "tests/security/test_heads.py", "tests/security/test_bodies.py"
OF_JSON = "tests/growth/test_json.py"

# fmt: off
ROWS = (
    Safeguard(HEADS, "if self._buffered_bytes > limits.HEAD_BYTES and", "if False and",
              "W34: trailers after a body cannot exhaust memory",
              f"{OF_HEADS}::test_trailers_and_chunk_extensions_have_the_size_limit_of_a_head"),
    Safeguard(HEADS, "return self._app if fits else _TOO_LARGE", "return self._app",
              "W34: headers are limited in size and number",
              f"{OF_HEADS}::test_a_head_past_its_limits_is_431"),
    Safeguard(HEADS, "self._set_timer()  # for the first request", "pass",
              "W34: an idle connection is closed",
              f"{OF_HEADS}::test_a_connection_that_sends_no_request_is_closed"),
    Safeguard(HEADS, "if timed != self._timed:", "if True:",
              "W34: incomplete headers time out",
              f"{OF_HEADS}::test_an_incomplete_head_times_out_with_408"),
    Safeguard(HEADS, "else limits.IDLE_TIMEOUT_S", "else None if self.cycle else 75",
              "W34: bytes that begin no request keep no connection open",
              f"{OF_HEADS}::test_a_connection_is_closed_wherever_its_client_stops_sending"),
    Safeguard(HEADS, "limits.HEAD_TIMEOUT_S if self._part", "None if self._part",
              "W34: a refused client cannot keep sending forever",
              f"{OF_HEADS}::test_a_refused_client_cannot_keep_sending_forever"),
    Safeguard(HEADS, "self.conn.our_state in (h11.IDLE, h11.SEND_RESPONSE)", "True",
              "W34: a garbled body after a refusal puts no traceback into the log",
              f"{OF_HEADS}::test_a_connection_is_closed_wherever_its_client_stops_sending"),
    Safeguard(HEADS, "hasattr(super(), name)", "True",
              "W34: a release of uvicorn that would undo the limits is refused",
              f"{OF_HEADS}::test_a_uvicorn_with_different_parser_hooks_is_refused_at_startup"),
    Safeguard(ASGI, "limit.reschedule(end_s + size_bytes / limits.BODY_BYTES_PER_S)", "pass",
              "W34: a large body may arrive slowly",
              f"{OF_BODIES}::test_a_long_body_may_arrive_slowly_but_must_not_stall"),
    Safeguard(ASGI, "if strict.is_too_deep(data, body):", "if False:",
              "W34: a message that no snapshot could hold is refused when it comes in",
              f"{OF_BODIES}::test_message_parsing_refuses_values_that_no_snapshot_could_hold"),
    Safeguard("quiesce/util/json_values.py",
              "return None if is_too_deep(value, body)", "return None if False",
              "W34: JSON that is nested too deeply is not inspected",
              f"{OF_BODIES}::test_json_that_is_nested_too_deeply_is_treated_as_unreadable"),
    Safeguard(ASGI, "await offload_if_long(body, read)", "read()",
              "W34: reading a large task does not block other requests",
              f"{OF_BODIES}::test_only_a_long_task_is_parsed_off_the_event_loop"),
    Safeguard(SINK, "limits.ROW_BYTES", "10**12",
              "W34: the trainer parses rows with the same limits as servers parse messages",
              f"{OF_BODIES}::test_a_row_must_be_json_and_within_the_size_limit"),
    Safeguard(SINK, "except ValueError as error:", "except ZeroDivisionError as error:",
              "W34: an invalid row fails only its sender's request",
              f"{OF_BODIES}::test_a_malformed_token_capture_row_is_refused_as_a_bad_request"),
    Safeguard("quiesce/util/strict.py", "if len(errors) == MAX_PROBLEMS:", "if False:",
              "W34: a message full of errors is parsed as fast as a valid one",
              f"{OF_JSON}::test_a_message_full_of_errors_is_rejected_with_little_work_per_item"),
    Safeguard("quiesce/util/jsontext.py", "if math.isinf(number):", "if False:",
              "W34: a number that cannot be written back as JSON is refused on arrival",
              f"{OF_BODIES}::test_message_parsing_refuses_values_that_no_snapshot_could_hold"),
    Safeguard("quiesce/util/reply.py", "and len(text) <= MAX_DIGITS", "",
              "W34: an oversized number in a response header is not parsed",
              f"{OF_BODIES}::test_unusual_response_headers_reach_the_loop_unchanged"),
    Safeguard("quiesce/servers/agent/calls.py", "encoded(reply.headers)", "list(reply.headers)",
              "W34: a loop receives every byte of a header",
              f"{OF_BODIES}::test_unusual_response_headers_reach_the_loop_unchanged"),
)
# fmt: on
