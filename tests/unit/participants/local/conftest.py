import pytest

from quiesce import MemoryStore
from quiesce.checks.virtual_time import VirtualTimeLoop
from quiesce.participants.local import run
from tests.unit.participants.local import environments


@pytest.fixture
def anyio_backend():
    return "asyncio", {"loop_factory": VirtualTimeLoop}


@pytest.fixture
def store():
    return MemoryStore()


@pytest.fixture(autouse=True)
def nothing_said_yet(monkeypatch):
    monkeypatch.setattr(run, "_warned", set())


@pytest.fixture
def clean_environments():
    environments.new_process()
    yield
    environments.new_process()
