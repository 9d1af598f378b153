"""Shared setup, and checks in every test for invalid engine traces and untracked state changes."""

from __future__ import annotations

import gc
import logging
import os
import secrets
import signal
import tempfile
from collections.abc import Iterator
from itertools import chain
from pathlib import Path
from typing import Any

import pytest

from quiesce.demo.local_ray import private_home
from quiesce.fsm.running.execution import Execution
from quiesce.monitoring import watch
from quiesce.servers.hold.part import ExportCache, IsIdle
from tests import own_mounts
from tests.harness.closing import stop_timers_before_loops_close
from tests.harness.processes import answer_errors_without_threads, was_killed
from tests.traces import problems

pytest_plugins = (
    "tests.skips",
    "tests.counts",
    "tests.failures",
    "tests.loop_table",
    "tests.sampling",
    "tests.jobs.forking",
    "tests.suites",
)
# Make their assertions show the compared values.
pytest.register_assert_rewrite(
    "tests.crashes.parity.checking",
    "tests.crashes.support",
    "tests.harness.engine",
    "tests.jobs.run_folder",
    "tests.kills.job",
    "tests.model.engine_machine",
    "tests.terminal.support",
)

# Ray writes a token to the first home only, so a later cluster in another would not start.
RAY_TOKEN = secrets.token_hex(32)
RAY_HOME = pytest.StashKey[str]()


@pytest.fixture
def anyio_backend() -> str:
    return "asyncio"


def pytest_configure(config) -> None:
    own_mounts.have()
    # A shell that starts the tests in the background makes them, and their children, ignore SIGINT.
    signal.signal(signal.SIGINT, signal.default_int_handler)
    answer_errors_without_threads()
    stop_timers_before_loops_close()
    # At Ray's default of 15, its workers get hardly any CPU beside another test.
    os.environ["RAY_worker_niceness"] = "0"  # noqa: SIM112
    home = tempfile.TemporaryDirectory(prefix="quiesce_home_")
    config.stash[RAY_HOME] = home.name
    config.add_cleanup(home.cleanup)


@pytest.hookimpl(wrapper=True)
def pytest_runtest_protocol(item):
    """A test's Ray must not query cloud metadata services. This is a hook because fixtures of any
    scope start Ray."""
    if ("ray",) not in [mark.args for mark in item.iter_markers("xdist_group")]:
        return (yield)
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("RAY_AUTH_TOKEN", RAY_TOKEN)
        for name, value in private_home(Path(item.config.stash[RAY_HOME])).items():
            patch.setenv(name, value)
        return (yield)


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption(
        "--rewrite",
        action="store_true",
        help="write what the scenarios do into their files; review the difference",
    )


# Tasks of killed simulated processes never end. asyncio reports each when the garbage collector
# finds it, which is during some later test that may be checking its own log.
logging.getLogger("asyncio").addFilter(lambda record: "was destroyed" not in str(record.msg))


@pytest.fixture(scope="module", autouse=True)
def collect_ignored_garbage(request: pytest.FixtureRequest) -> Iterator[None]:
    """Collect the garbage of a module that ignores warnings, or it would fail a later test."""
    yield
    if ("ignore",) in [mark.args for mark in request.node.iter_markers("filterwarnings")]:
        gc.collect()


@pytest.fixture(autouse=True)
def disks_are_slow_at_most(monkeypatch: pytest.MonkeyPatch) -> None:
    """Do not treat a slow write of the status or the history as a hung one, so that what a test
    reads from them does not depend on the machine's speed."""
    monkeypatch.setattr(watch, "HANGS_S", 60.0)


@pytest.fixture(autouse=True)
def overlooked(monkeypatch: pytest.MonkeyPatch) -> Iterator[list[Any]]:
    """During a pause, Gym servers refresh only the entries that are marked as changed. Make each
    refresh check the other entries too, and fail the test if any of them has changed."""
    look, look_at_all, found = ExportCache.refresh_changed, ExportCache.refresh_all, list[Any]()

    def look_at_others(part: ExportCache, still: IsIdle) -> None:
        said, news = _said(part), set().union(*part._dirty)
        for name in dict.fromkeys(chain(*[book.entries for book in part._sources])):
            if name not in news and still(name):
                part.refresh(name)
        found.extend((said, now) for now in [_said(part)] if now != said)

    def looked(self: ExportCache, still: IsIdle = lambda _: True) -> None:
        look(self, still)
        look_at_others(self, still)

    def looked_at_all(self: ExportCache, still: IsIdle = lambda _: True) -> Iterator[None]:
        look_at_others(self, still)
        yield from look_at_all(self, still)

    monkeypatch.setattr(ExportCache, "refresh_changed", looked)
    monkeypatch.setattr(ExportCache, "refresh_all", looked_at_all)
    yield found
    assert not found, f"changed without a word: {found}"


def _said(part: ExportCache) -> dict[str, Any]:
    return {name: dict(book.entries) for name, book in part.export().lists.items()}


@pytest.fixture(autouse=True)
def traces(monkeypatch: pytest.MonkeyPatch) -> Iterator[list[str]]:
    """Validate the trace of every engine attempt when it ends. The yielded list collects the
    problems, and must be empty at the end of the test."""
    found: list[str] = []
    go = Execution.run

    async def validated(self: Execution, *args: Any) -> None:
        await go(self, *args)
        if self.machine.over and not was_killed():
            found.extend(problems(self.machine.table, self.trace, self.operation))

    monkeypatch.setattr(Execution, "run", validated)
    yield found
    assert found == [], "\n".join(found)
