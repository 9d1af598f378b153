"""Programs written for an earlier release resume from its snapshots and print the same output."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.released import kept, named
from tests.released.programs import LIMIT_S, go_on

# These programs run entire test suites, start several processes, or are much like another one.
SLOW = {"blocking", "embed_async", "gym", "own_controller", "plugin", "ray_trainer", "suites"}


def program(archive: Path) -> object:
    name, marks = archive.name.partition(".")[0], list[pytest.MarkDecorator]()
    if name in SLOW:
        marks += pytest.mark.slow, pytest.mark.sampled(4), pytest.mark.timeout(LIMIT_S)
    else:
        marks.append(pytest.mark.sampled(10))
    if name == "ray_trainer":
        marks.append(pytest.mark.xdist_group("ray"))
    return pytest.param(archive, marks=marks, id=named(archive))


@pytest.mark.parametrize("archive", [program(one) for one in kept("programs/*")])
def test_a_released_program_resumes_with_the_same_output(archive: Path, tmp_path: Path) -> None:
    go_on(archive, tmp_path)
