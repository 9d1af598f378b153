from __future__ import annotations

import importlib.util
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.terminal.containers import IMAGE, private_engines

# Only `make test-terminal` installs Harbor.
collect_ignore_glob = [] if importlib.util.find_spec("harbor") else ["test_*.py"]


@pytest.fixture(scope="session", autouse=True)
def image() -> Iterator[str]:
    """The name of a Debian image. This process and its children find podman and runsc on PATH."""
    if Path("/proc/net/route").read_text().splitlines()[1:]:
        pytest.skip("needs a network namespace without routes: make test-terminal")
    with private_engines():
        yield IMAGE
