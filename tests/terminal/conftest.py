from __future__ import annotations

import importlib.util
from collections.abc import Iterator
from pathlib import Path

import pytest

from quiesce.sandboxes.backends.failures import warn_once
from tests.terminal.containers import ENGINE, IMAGE, private_engines

# Only `make test-terminal` installs Harbor.
collect_ignore_glob = [] if importlib.util.find_spec("harbor") else ["test_*.py"]


def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    """On Docker, leave out the cases that are named for gVisor, before a sample is drawn."""
    if ENGINE == "docker":
        left_out = [item for item in items if "gvisor" in item.nodeid.lower()]
        config.hook.pytest_deselected(items=left_out)
        items[:] = [item for item in items if item not in left_out]


@pytest.fixture(scope="session", autouse=True)
def image() -> Iterator[str]:
    """Yield the name of a Debian image, and put the engine on the inherited PATH."""
    if Path("/proc/net/route").read_text().splitlines()[1:]:
        pytest.skip("needs a network namespace without routes: make test-terminal")
    with private_engines():
        yield IMAGE


@pytest.fixture(autouse=True)
def _forget_warnings() -> None:
    warn_once.cache_clear()


def pytest_terminal_summary(terminalreporter: pytest.TerminalReporter) -> None:
    """Print the table of test_drill.py."""
    reports = (r for end in ("passed", "failed") for r in terminalreporter.stats.get(end, ()))
    rows = sorted(
        row for report in reports for key, row in report.user_properties if key == "drill"
    )
    head = ("Sandbox", "Agent", "Tasks", "Continued", "Went back", "Started over", "Wrong")
    for row in [head, ["---"] * len(head), *rows] if rows else ():
        terminalreporter.write_line(f"| {' | '.join(map(str, row))} |")
