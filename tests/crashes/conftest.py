"""Fixtures for the crash and damage tests. Each run tries a sample of their cases."""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from pathlib import Path

import pytest

from tests import sampling
from tests.crashes.disk import FILE_SYSTEMS, Disk, skip_without

HERE = Path(__file__).parent


def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    for item in items:
        if item.path.is_relative_to(HERE):
            item.add_marker("crashes")


@pytest.fixture
def quickly() -> Iterator[None]:
    logging.disable()  # pytest retains each record, its exception, and all that was open then.
    yield
    logging.disable(logging.NOTSET)


@pytest.fixture
def sample[T](request: pytest.FixtureRequest) -> Callable[[Sequence[T], int], list[T]]:
    """Return `sample(cases, count)`, which picks `count` cases and keeps their order."""
    return partial(sampling.some, of=request.node.nodeid)


@pytest.fixture
def disk(tmp_path: Path, file_system: str) -> Disk:
    skip_without(file_system)
    return Disk(tmp_path / "disk", FILE_SYSTEMS[file_system])
