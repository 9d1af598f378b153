"""Runs the agents guide and the page that assembles a job around its loop, except `pip install`."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.docs.snippets import play
from tests.docs.walkthrough import ACTIVATED, on_free_ports

pytestmark = pytest.mark.frameworks


@pytest.mark.timeout(600)
def test_the_agent_pages_run_as_documented(tmp_path: Path) -> None:
    for name in ("guide/agents.md", "parts/assemble.md"):
        page = on_free_ports(name, tmp_path, 8100, 8101, 8102, 8103)
        play(
            page, tmp_path, environment=ACTIVATED, skip=lambda line: line.startswith("pip install")
        )
