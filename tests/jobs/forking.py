"""Fixtures that make a test's Python processes come from the fork server."""

import random
import subprocess

import pytest

from tests import sampling
from tests.jobs import fork_server

SHARE_WITH_NEW_INTERPRETERS = 0.05


@pytest.fixture(scope="session")
def fork_client():
    with fork_server.running() as client:
        yield client


@pytest.fixture
def forked_interpreters(request, monkeypatch):
    """Use the fork server, except in a sample of the tests. SAMPLE=all never uses it."""
    lot = random.Random(f"{sampling.name()} {request.node.name}").random()
    is_sampled = sampling.name() == sampling.ALL or lot < SHARE_WITH_NEW_INTERPRETERS
    if not (is_sampled or any(map(request.node.get_closest_marker, ["new_interpreters", "slow"]))):
        monkeypatch.setattr(
            subprocess, "_fork_exec", request.getfixturevalue("fork_client").fork_exec
        )
