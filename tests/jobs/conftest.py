import pytest

from tests.jobs.model import Model


@pytest.fixture
def model():
    with Model().running() as running:
        yield running


@pytest.fixture(autouse=True)
def _fork_by_default(forked_interpreters):
    pass
