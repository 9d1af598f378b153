import pytest

from tests.sandboxes import opened


@pytest.fixture
async def lab(kind, tmp_path):
    async with opened(kind, tmp_path) as lab:
        yield lab
