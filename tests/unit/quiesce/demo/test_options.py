"""The demo rejects unsupported options before anything starts."""

from __future__ import annotations

from typing import Any

import pytest

from quiesce.demo.options import Options


@pytest.mark.parametrize(
    ("given", "said"),
    [
        ({"rollouts": 6}, "--rollouts must be a multiple of 4"),
        ({"turns": 21}, "--turns must be from 4 to 20"),
        ({"seed": -1}, "--seed must be at least 0"),
        ({"servers": "2"}, "--servers must be like 2x3"),
    ],
)
def test_the_error_names_the_invalid_option_and_its_valid_use(
    given: dict[str, Any], said: str
) -> None:
    with pytest.raises(ValueError, match=said):
        Options(**given)


@pytest.mark.parametrize(("concurrency", "sizes"), [(1, [1, 1, 1]), (8, [2, 1]), (99, [3])])
def test_a_step_has_the_groups_that_can_play_at_once(concurrency: int, sizes: list[int]) -> None:
    options = Options(rollouts=12, concurrency=concurrency)
    assert [len(step) for step in options.steps] == sizes
    assert [task for step in options.steps for task in step] == options.tasks
