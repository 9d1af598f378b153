"""Prints a table of the crash drills' results at the end of `make test-nemo-gym`."""

from __future__ import annotations

from typing import Any

GYM_PYTHON = "QUIESCE_GYM_PYTHON"  # This variable names the interpreter that has nemo-gym.
DRILL = "drill"  # Table rows are stored as this property of a test report, which xdist forwards.
HEAD = [
    "environment", "model server", "data plane", "kills", "rollouts", "turns", "redone",
    "from prompts",
]  # fmt: skip


def line_of(drill: Any) -> list[str]:
    options, figures = drill.options, drill.figures
    numbers = (
        options.crashes, figures.rollouts, figures.turns_finished,
        figures.turns_redone, figures.turns_redone_from_prompt,
    )  # fmt: skip
    name = options.env.partition(":")[2]
    return [name, options.model_server, options.data_plane, *map(str, numbers)]


def pytest_terminal_summary(terminalreporter: Any) -> None:
    passed = terminalreporter.getreports("passed")
    lines = [line for test in passed for name, line in test.user_properties if name == DRILL]
    if not lines:
        return
    widths = [max(map(len, column)) for column in zip(HEAD, *lines, strict=True)]
    for line in (HEAD, *lines):
        padded = (cell.ljust(width) for cell, width in zip(line, widths, strict=True))
        terminalreporter.write_line("  ".join(padded))
    terminalreporter.write_line("redone: turns lost to the kills; from prompts: without snapshots")
