import pytest

from quiesce._servers.policy.tokens import generation, saved
from tests.token_mode import model


@pytest.fixture(autouse=True)
def _token_api(monkeypatch):
    monkeypatch.setattr(generation, "detect", model.detect)
    monkeypatch.setattr(saved, "BLOCK_ITEMS", 4)
