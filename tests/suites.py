"""Splits the tests that need nothing extra between `make test` and `make test-integration`."""

from __future__ import annotations

import gc
import os
import shutil
import tempfile
from collections.abc import Iterator
from pathlib import Path

import pytest

# These tests start processes or sandboxes, run complete jobs, or explore many event orders. They
# get the marker `integration`, except for those marked `smoke`.
INTEGRATION = (
    "tests/branches/",
    "tests/conformance/test_gym_http.py",
    "tests/conformance/test_servers.py",
    "tests/docs/test_operations.py",
    "tests/docs/test_pages.py",
    "tests/docs/test_preemption.py",
    "tests/docs/test_weights.py",
    "tests/examples/",
    "tests/features/",
    "tests/growth/test_journals.py",
    "tests/growth/test_reference_job.py",
    "tests/http_faults/",
    "tests/integration/",
    "tests/jobs/test_drill.py",
    "tests/jobs/test_idle.py",
    "tests/jobs/test_job.py",
    "tests/jobs/test_kills.py",
    "tests/jobs/test_recipes.py",
    "tests/jobs/test_repeated_effects.py",
    "tests/jobs/test_run.py",
    "tests/jobs/test_scripts.py",
    "tests/jobs/test_terminal_agent.py",
    "tests/model/test_controller_machine.py",
    "tests/model/test_engine_machine.py",
    "tests/model/test_going_back_machine.py",
    "tests/model/test_mutants.py",
    "tests/model/test_planted.py",
    "tests/model/test_watchdog.py",
    "tests/recovery/",
    "tests/released/test_coding_agents.py",
    "tests/released/test_jobs.py",
    "tests/released/test_programs.py",
    "tests/samples/",
    "tests/security/test_sandboxes.py",
    "tests/simulation/",
    "tests/token_mode/test_continuing.py",
    "tests/sandbox/test_history_guard.py",
    "tests/sandbox/test_restoring_programs.py",
    "tests/kills/test_local_rollouts.py",
    "tests/sandbox/",
    "tests/sandbox/test_program_check.py",
    "tests/kills/test_demo_processes.py",
    "tests/sandbox/test_demo_programs.py",
    "tests/kills/test_left_behind.py",
)
TMPFS, TMPFS_NEEDED_BYTES = Path("/dev/shm"), 4 * 2**30


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--tmpfs", action="store_true", help="put tmp_path in memory, if possible")


@pytest.hookimpl(wrapper=True)
def pytest_collection() -> Iterator[None]:
    """Disable the GC, because imports create a million objects and hardly any garbage."""
    gc.disable()
    try:
        return (yield)
    finally:
        gc.enable()


def pytest_itemcollected(item: pytest.Item) -> None:
    if item.nodeid.startswith(INTEGRATION) and not item.get_closest_marker("smoke"):
        item.add_marker("integration")


@pytest.fixture(scope="session")
def tmpfs_folder(pytestconfig: pytest.Config) -> Iterator[str | None]:
    """Yield a folder in memory, or None. A container's /dev/shm is often small and noexec."""
    if (
        pytestconfig.getoption("--tmpfs")
        and os.access(TMPFS, os.W_OK)
        and not os.statvfs(TMPFS).f_flag & os.ST_NOEXEC
        and shutil.disk_usage(TMPFS).free > TMPFS_NEEDED_BYTES
    ):
        with tempfile.TemporaryDirectory(prefix="quiesce-", dir=TMPFS) as folder:
            yield folder
    else:
        yield None


@pytest.fixture
def tmp_path(request: pytest.FixtureRequest, tmp_path: Path, tmpfs_folder: str | None) -> Path:
    """Use tmpfs, where fsync does not wait. Smoke tests use the disk, which sandboxes may need."""
    if tmpfs_folder is None or request.node.get_closest_marker("smoke"):
        return tmp_path
    return Path(tempfile.mkdtemp(dir=tmpfs_folder))
