"""Agents that were written for an earlier release still work with the current code."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.released import kept, named, unpack
from tests.released.jobs import finish_and_check
from tests.released.programs import LIMIT_S, go_on

pytestmark = [pytest.mark.frameworks, pytest.mark.timeout(LIMIT_S)]


@pytest.mark.parametrize("archive", kept("agents/*"), ids=named)
def test_an_agent_from_an_earlier_release_prints_the_same_output(
    archive: Path, tmp_path: Path
) -> None:
    go_on(archive, tmp_path)


@pytest.mark.parametrize("archive", kept("frameworks/*"), ids=named)
def test_a_killed_program_of_an_earlier_manual_continues(archive: Path, tmp_path: Path) -> None:
    unpack(archive, tmp_path)
    finish_and_check(tmp_path)
