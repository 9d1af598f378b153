"""Counts the cases that a suite tried, by kind, so that an untested safeguard does not look green.

`@pytest.mark.tries("kind")` names what a test tries, and the `tried` fixture counts each attempt.
`pytest --counts` prints the table, and fails if any kind has no attempts.
"""

from __future__ import annotations

import time
from collections import Counter
from collections.abc import Callable
from typing import Any

import pytest

KINDS, BEGUN = pytest.StashKey[Counter[str]](), pytest.StashKey[float]()


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--counts", action="store_true", help="fail for a kind that was never tried")


def pytest_configure(config: pytest.Config) -> None:
    config.addinivalue_line("markers", "tries(kind): what the test tries; see tests/counts.py")
    config.stash[KINDS], config.stash[BEGUN] = Counter(), time.monotonic()


@pytest.hookimpl(trylast=True)
def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    """Register every kind now, so that one whose tests try nothing is listed with a count of 0."""
    for item in items:
        for mark in item.iter_markers("tries"):
            config.stash[KINDS][mark.args[0]] += 0


@pytest.fixture
def tried(request: pytest.FixtureRequest) -> Callable[[], None]:
    """Return a function that the test calls once for each attempt."""
    kinds = [mark.args[0] for mark in request.node.iter_markers("tries")]
    assert kinds, "say what this test tries: @pytest.mark.tries(...)"

    def count() -> None:
        request.config.stash[KINDS].update(kinds)

    return count


@pytest.hookimpl(optionalhook=True)
def pytest_testnodedown(node: Any) -> None:
    """Add the counts of a pytest-xdist worker that has finished."""
    node.config.stash[KINDS].update(getattr(node, "workeroutput", {}).get("kinds", {}))


def pytest_terminal_summary(terminalreporter: Any, config: pytest.Config) -> None:
    if not config.getoption("--counts"):
        return
    kinds, stats = config.stash[KINDS], terminalreporter.stats
    for kind, count in sorted(kinds.items()):
        terminalreporter.write_line(f"{count:7}  {kind}", red=not count)
    failed = len(stats.get("failed", ())) + len(stats.get("error", ()))
    took_s = time.monotonic() - config.stash[BEGUN]
    total = f"{kinds.total()} attempts, {len(kinds)} kinds, {failed} tests failed, {took_s:.0f} s"
    terminalreporter.write_line(total, red=bool(failed))


def pytest_sessionfinish(session: pytest.Session) -> None:
    kinds = session.config.stash[KINDS]
    if hasattr(session.config, "workeroutput"):
        session.config.workeroutput["kinds"] = dict(kinds)
    elif session.config.getoption("--counts") and not (kinds and all(kinds.values())):
        session.exitstatus = pytest.ExitCode.TESTS_FAILED
