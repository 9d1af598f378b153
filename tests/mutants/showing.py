"""Safeguards of output for people: untrusted text is escaped and limited in length."""

from __future__ import annotations

from tests.mutants.safeguard import Safeguard

OF_TEXT = "tests/security/test_text.py"
LOGS, OUTCOME, COMMAND = "quiesce/util/logs.py", "fsm/ports/outcome.py", "quiesce/cli/command.py"

# fmt: off
ROWS = (
    Safeguard(LOGS, "found.addFilter(_escape_record)", "pass",
              "W29: untrusted text cannot forge a log line",
              f"{OF_TEXT}::test_every_message_of_every_logger_is_one_line"),
    Safeguard(LOGS, "(shown := plain(redacted_urls(raised), lines=True)) != raised", "False",
              "W29: a traceback contains no terminal control characters",
              f"{OF_TEXT}::test_a_logged_traceback_keeps_newlines_but_no_other_control_characters"),
    Safeguard("quiesce/servers/serve.py", '("uvicorn.error", "asyncio")', "()",
              "W29: an app's exception is escaped in the server's log, by every logger",
              f"{OF_TEXT}::test_an_exception_from_an_app_is_escaped_in_the_server_log"),
    Safeguard(OUTCOME, "return plain(redacted_urls(super().__str__()))", "return super().__str__()",
              "W29: an uncaught error is printed as plain text",
              f"{OF_TEXT}::test_an_error_is_printed_as_one_line"),
    Safeguard(COMMAND, "text = plain(_shortened(str(line)))", "text = _shortened(str(line))",
              "W29: the command line escapes untrusted text",
              f"{OF_TEXT}::test_no_subcommand_prints_control_characters_or_injected_lines"),
    Safeguard(COMMAND, "if len(line) <= MAX_CHARS:", "if True:",
              "W29: a very long name does not fill the screen",
              f"{OF_TEXT}::test_a_long_name_is_truncated_and_its_length_is_shown"),
    Safeguard("quiesce/monitoring/status.py", "msgspec.convert(data, _Status)", "pass",
              "W29: a malformed status file gives at most a one-sentence error",
              f"{OF_TEXT}::test_malformed_values_cause_at_most_one_line_of_error_output"),
    Safeguard("quiesce/monitoring/timeline.py",
              "if not (0 <= span.at_s < math.inf and 0 <= span.took_s < math.inf):", "if False:",
              "W29: a malformed trace cannot draw an endless bar",
              f"{OF_TEXT}::test_malformed_values_cause_at_most_one_line_of_error_output"),
    Safeguard("quiesce/demo/report.py", "lines = [plain(line) for", "lines = [line for",
              "W29: the demo escapes its model's output",
              f"{OF_TEXT}::test_the_demo_escapes_control_characters_and_ignores_markup"),
)
# fmt: on
