"""Provides job fixtures, and prints a summary table of the nine checks."""

from __future__ import annotations

import functools
import tempfile
from collections.abc import Callable
from contextlib import AbstractContextManager
from pathlib import Path
from typing import Any

import pytest

from tests.programs.job import End, ProgramJob, program_job

CHECKS = {
    1: "nobody is killed",
    2: "pi is killed in a tool, and replayed",
    3: "mini-swe-agent is killed in a tool, and replayed",
    4: "pi is killed after any call",
    5: "pi is killed in a tool, and handed off",
    6: "the snapshot is four turns older than the crash",
    7: "a turn costs what it changed",
    8: "files are copied while the model generates",
    9: "the restored program asks something else",
}
Jobs = Callable[[str], AbstractContextManager[ProgramJob]]


@pytest.fixture(scope="session")
def jobs(tmp_path_factory: pytest.TempPathFactory) -> Jobs:
    above = tmp_path_factory.mktemp("programs")
    return lambda harness: program_job(Path(tempfile.mkdtemp(prefix="job-", dir=above)), harness)


@pytest.fixture(scope="session")
def whole(jobs: Jobs) -> Callable[[str], End]:
    """Return a function that gives the cached result of a harness's uninterrupted rollout."""

    @functools.cache
    def end_of(harness: str) -> End:
        with jobs(harness) as job:
            job.begin()
            return job.end()

    return end_of


@pytest.fixture
def show(request: pytest.FixtureRequest) -> Callable[[str], None]:
    """Return a function that adds a line of observations to the summary table."""
    return lambda seen: request.node.user_properties.append(("seen", seen))


def pytest_terminal_summary(terminalreporter: Any) -> None:
    reports = [r for o in ("passed", "failed", "error") for r in terminalreporter.stats.get(o, ())]
    for number, what in CHECKS.items():
        own = [report for report in reports if f"::test_{number}_" in report.nodeid]
        if own:
            passed = sum(report.passed for report in own)
            line = f"{number}  {what:50}  {passed} of {len(own)} passed"
            terminalreporter.write_line(line, red=passed < len(own))
        for report in own:
            for _, seen in report.user_properties:
                terminalreporter.write_line(f"     {seen}")
