"""Programs that were written for a release go on with what it had saved, to the same end."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.released import kept, named
from tests.released.programs import LIMIT_S, go_on

# Whole suites, several processes, or much like another one.
SLOW = {"blocking", "embed_async", "gym", "own_controller", "plugin", "ray_trainer", "suites"}


def program(archive: Path) -> object:
    name, marks = archive.name.partition(".")[0], list[pytest.MarkDecorator]()
    if name in SLOW:
        marks += pytest.mark.slow, pytest.mark.sampled(4), pytest.mark.timeout(LIMIT_S)
    if name == "ray_trainer":
        marks.append(pytest.mark.xdist_group("ray"))
    return pytest.param(archive, marks=marks, id=named(archive))


@pytest.mark.parametrize("archive", [program(one) for one in kept("programs/*")])
def test_a_released_program_goes_on(archive: Path, tmp_path: Path) -> None:
    go_on(archive, tmp_path)
