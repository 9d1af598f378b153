from pathlib import Path

import pytest

from tests.jobs.conftest import model  # noqa: F401


@pytest.fixture(autouse=True)
def isolated_network():
    """Require an isolated network: both launchers listen on all interfaces, unauthenticated."""
    if Path("/proc/net/route").read_text().splitlines()[1:]:
        pytest.skip("needs a network namespace without routes: make test-launchers")
