"""`pytest --loop-table` prints how often each agent loop was cut, and with which outcomes."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from quiesce.checks.loop_check.report import (
    EXACT,
    RAN_AGAIN,
    STARTED_OVER,
    WRONG,
    LoopReport,
)

COLUMNS = ("loop", "cuts", EXACT, RAN_AGAIN, STARTED_OVER, WRONG, "rows without tokens")
ROW, LINE = "loop table: row", "loop table: line"
_told: list[tuple[str, object]] = []  # The rows and lines that the current test has added.


def add(report: LoopReport, name: str = "") -> LoopReport:
    verdicts = [
        report.count(EXACT),
        report.count(RAN_AGAIN),
        report.count(STARTED_OVER),
        report.count(WRONG),
    ]
    row = [name or report.loop, len(report.cuts), *verdicts, report.rows_without_tokens]
    _told.append((ROW, row))
    return report


def say(line: str) -> None:
    """Add a line to print below the table."""
    _told.append((LINE, line))


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--loop-table", action="store_true", help="print what became of each loop")


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(item: pytest.Item) -> Iterator[None]:
    """Attach the test's rows and lines to its report, which carries them out of the worker."""
    item.user_properties += _told
    _told.clear()
    return (yield)


def pytest_terminal_summary(
    terminalreporter: pytest.TerminalReporter, config: pytest.Config
) -> None:
    if not config.getoption("--loop-table"):
        return
    ended = [
        report for kind in ("passed", "failed") for report in terminalreporter.getreports(kind)
    ]
    told = [pair for report in ended if report.when == "call" for pair in report.user_properties]
    rows = sorted(tuple(row) for kind, row in told if kind == ROW)
    if rows:
        terminalreporter.section("loops, cut at every turn")
        for line in _table([*rows, ("all", *map(sum, list(zip(*rows, strict=True))[1:]))]):
            terminalreporter.write_line(line)
    for line in (line for kind, line in told if kind == LINE):
        terminalreporter.write_line(line)


def _table(rows: list[tuple[object, ...]]) -> Iterator[str]:
    texts = [[str(cell) for cell in row] for row in (COLUMNS, *rows)]
    widths = [max(map(len, column)) for column in zip(*texts, strict=True)]
    for name, *numbers in texts:
        cells = (cell.rjust(width) for cell, width in zip(numbers, widths[1:], strict=True))
        yield "  ".join([name.ljust(widths[0]), *cells])
