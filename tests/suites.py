"""Speeds up the suites: collection runs without the GC, and `tmp_path` can be in memory."""

from __future__ import annotations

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
def tmp_path(tmp_path: Path, tmpfs_folder: str | None) -> Path:
    """Use tmpfs, where fsync does not wait."""
    if tmpfs_folder is None:
        return tmp_path
    return Path(tempfile.mkdtemp(dir=tmpfs_folder))
