import pytest

from tests.sandboxes import opened


@pytest.fixture
def kind():
    """The default kind of sandbox, for tests that do not specify one."""
    return "overlay"


@pytest.fixture
async def lab(kind, tmp_path):
    async with opened(kind, tmp_path) as lab:
        yield lab


@pytest.fixture
def root(tmp_path):
    return tmp_path / "root"
