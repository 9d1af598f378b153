"""Starts the servers, and prints a summary that groups the calls by server, API and outcome."""

from __future__ import annotations

from collections import defaultdict

import pytest

from tests.model_servers.calls import CALL_TOKENS
from tests.model_servers.servers import Servers

COLUMNS = ("server", "API", "answers", "status", "captured", "calls")
SHOWN_AS = {"sglang": "sglang (scripted)", "tgi": "tgi (imitation)"}


@pytest.fixture(scope="module")
def anyio_backend():
    return "asyncio"


@pytest.fixture(scope="package")
def servers(tmp_path_factory):
    with Servers(tmp_path_factory.mktemp("servers"), CALL_TOKENS) as started:
        yield started


def pytest_terminal_summary(terminalreporter: pytest.TerminalReporter) -> None:
    reports = [*terminalreporter.getreports("passed"), *terminalreporter.getreports("failed")]
    pairs = [pair for report in reports for name, pair in report.user_properties if name == "pair"]
    if not pairs:
        return
    alike = defaultdict[tuple[str, ...], dict[str, None]](dict)
    for server, *cells, variant in pairs:
        alike[SHOWN_AS.get(server, server), *cells][variant] = None
    rows = [COLUMNS, *sorted((*cells, ", ".join(variants)) for cells, variants in alike.items())]
    widths = [max(map(len, column)) for column in zip(*rows, strict=True)]
    terminalreporter.section("asked directly, and through the policy server")
    for row in rows:
        terminalreporter.write_line("  ".join(map(str.ljust, row, widths)).rstrip())
    different = sum("same" not in pair for pair in pairs)
    terminalreporter.write_line(f"{len(pairs)} pairs of answers, {different} different")
