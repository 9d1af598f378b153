"""Agents that were written for an earlier release still work with the current code."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.released import kept, named
from tests.released.programs import LIMIT_S, go_on

pytestmark = [pytest.mark.frameworks, pytest.mark.timeout(LIMIT_S)]


@pytest.mark.parametrize("archive", kept("agents/*"), ids=named)
def test_an_agent_from_an_earlier_release_prints_the_same_output(
    archive: Path, tmp_path: Path
) -> None:
    go_on(archive, tmp_path)
