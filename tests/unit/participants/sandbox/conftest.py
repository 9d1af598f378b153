import pytest

from tests.sandboxes import opened


@pytest.fixture
def kind():
    """For tests that do not name their kinds."""
    return "overlay"


@pytest.fixture
async def lab(kind, tmp_path):
    async with opened(kind, tmp_path) as lab:
        yield lab
