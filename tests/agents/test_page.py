"""docs/guide/agents.md, as a new user would follow it, without its install line."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.docs.snippets import play
from tests.docs.walkthrough import ACTIVATED, on_free_ports

pytestmark = pytest.mark.frameworks


@pytest.mark.timeout(600)
def test_the_page_does_what_it_says(tmp_path: Path) -> None:
    page = on_free_ports("guide/agents.md", tmp_path, 8100, 8101, 8102, 8103)
    play(page, tmp_path, environment=ACTIVATED, skip=lambda line: line.startswith("pip install"))
