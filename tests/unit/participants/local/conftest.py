import pytest

from quiesce import MemoryStore
from quiesce.participants.local import run
from quiesce.participants.testing.virtual_time import VirtualTimeLoop


@pytest.fixture
def anyio_backend():
    return "asyncio", {"loop_factory": VirtualTimeLoop}


@pytest.fixture
def store():
    return MemoryStore()


@pytest.fixture(autouse=True)
def nothing_said_yet(monkeypatch):
    monkeypatch.setattr(run, "_warned", set())
