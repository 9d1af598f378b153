"""Records failing tests at once, so that CI knows them even if it stops the suite.

`--only` repeats one of them through its make target, which provides its environment and namespaces.
"""

from __future__ import annotations

from pathlib import Path

import pytest


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--failures-to", metavar="FILE", help="append the id of each failing test")
    parser.addoption("--only", metavar="ID", help="of the collected tests, run this test or file")


class FailureLog:
    def __init__(self, path: Path) -> None:
        self._path = path

    def pytest_runtest_logreport(self, report: pytest.TestReport | pytest.CollectReport) -> None:
        if report.failed:
            with self._path.open("a") as file:
                print(report.nodeid, file=file)

    pytest_collectreport = pytest_runtest_logreport


def pytest_configure(config: pytest.Config) -> None:
    if (path := config.getoption("--failures-to")) and not hasattr(config, "workerinput"):
        config.pluginmanager.register(FailureLog(Path(path).resolve()))
    if config.getoption("--only"):
        config.option.counts = False  # A single test need not try any kind of fault.


def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    if only := config.getoption("--only"):
        # pytest-xdist appends "@group" to the ids that it reports.
        items[:] = [
            item
            for item in items
            if f"{only}@".startswith(f"{item.nodeid}@")
            or item.nodeid.startswith((f"{only}::", f"{only}@"))
        ]
