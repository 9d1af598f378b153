import pytest

from quiesce.participants.gym.saved import token_records
from quiesce.servers.policy.tokens import generation
from tests.token_mode import model


@pytest.fixture(autouse=True)
def _token_api(monkeypatch):
    monkeypatch.setattr(generation, "detect", model.detect)
    monkeypatch.setattr(token_records, "BLOCK_ITEMS", 4)
