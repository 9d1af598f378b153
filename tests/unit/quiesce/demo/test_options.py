"""The demo rejects unsupported options before anything starts."""

from __future__ import annotations

from typing import Any

import pytest

from quiesce.demo.options import Options


@pytest.mark.parametrize(
    ("given", "said"),
    [
        ({"rollouts": 6}, "--rollouts must be a multiple of 4"),
        ({"env": "chess"}, "--env must be one of frozenlake, nemo-gym"),
        ({"env": "nemo-gym:workplace"}, "works only with --policy scripted"),
        ({"rewind": True, "crashes": 1}, "--crashes must be at least 2"),
        ({"turns": 21}, "--turns must be from 2 to 20"),
        ({"turns": 5, "env": "nemo-gym"}, "--turns works only with --env frozenlake"),
        ({"servers": "2"}, "--servers must be like 2x3"),
        ({"env": "programs", "turns": 5}, "--turns works only with --env frozenlake"),
        ({"env": "programs", "servers": "2x3"}, "no tool servers: --servers must be like 2x1"),
        ({"env": "programs", "restore_onto": "2"}, "--restore-onto must be like 2x1"),
        ({"env": "programs", "gym_python": "python"}, "work only with --env nemo-gym"),
        ({"env": "programs", "model_server": "openai_model"}, "work only with --env nemo-gym"),
        ({"env": "programs", "sabotage": "double_effect", "crashes": 0}, "give --crashes 1"),
    ],
)
def test_the_error_names_the_invalid_option_and_its_valid_use(
    given: dict[str, Any], said: str
) -> None:
    with pytest.raises(ValueError, match=said):
        Options(**given)


@pytest.mark.parametrize("env", ["nemo-gym", "nemo-gym:blackjack"])
def test_the_llm_plays_cards_on_nemo_gym(env: str) -> None:
    assert Options(env=env).policy == "llm"
