"""Keeps down what each test costs apart from its own work."""

from __future__ import annotations

import asyncio
import contextlib
import gc
import os
import shutil
import tempfile
from collections.abc import Iterator
from pathlib import Path

import pytest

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


def pytest_configure() -> None:
    # Importing NumPy would start a thread for each core, and they spin while they wait.
    os.environ.setdefault("OPENBLAS_NUM_THREADS", "1")


def pytest_runtest_logfinish() -> None:
    """Unregister finished tasks. Thousands await a full collection, and closing any event loop
    scans them all."""
    tasks = asyncio.tasks._scheduled_tasks
    with contextlib.suppress(RuntimeError):  # Another thread has added a task.
        for task in list(tasks):
            if task.done():
                tasks.discard(task)


def pytest_unconfigure() -> None:
    """Collect the last garbage, whose warnings pytest reports. Then hide what is alive from the
    many collections that pytest and Python run at exit."""
    if gc.collect():
        gc.collect()  # Finalizers may have released more.
    gc.freeze()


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
def tmp_path(request: pytest.FixtureRequest, tmpfs_folder: str | None) -> Path:
    """Use tmpfs, where fsync does not wait."""
    if tmpfs_folder is None:
        return request.getfixturevalue("tmp_path")
    return Path(tempfile.mkdtemp(dir=tmpfs_folder))
