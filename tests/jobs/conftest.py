import pytest

from tests.jobs.model import Model


@pytest.fixture
def model():
    with Model().running() as running:
        yield running
