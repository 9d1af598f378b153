"""Crash drills in stock NeMo Gym environments, on servers that are wrapped but otherwise unchanged.

All processes are killed with SIGKILL several times, and the final results are audited.
`make test-nemo-gym` runs these tests. The trainer uses this interpreter, and NeMo Gym's servers use
their own.
"""

from __future__ import annotations

import json
import os
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

pytest.importorskip("gymnasium", reason="the demo's lake is Gymnasium's (extra demo)")

from tests.assembled.drill import Drill, drill
from tests.assembled.options import Options
from tests.nemo_gym.conftest import DRILL, GYM_PYTHON, line_of

LIMIT_S = 900.0  # This limit only catches hangs.
ROLLOUTS, CRASHES = 16, 3
pytestmark = [
    pytest.mark.sampled(2),
    pytest.mark.timeout(LIMIT_S + 30),
    pytest.mark.skipif(GYM_PYTHON not in os.environ, reason="run by make test-nemo-gym"),
]


Played = Callable[..., Drill]


@pytest.fixture
def played(tmp_path: Path, record_property: Callable[[str, object], None]) -> Played:
    def play(name: str, **options: Any) -> Drill:
        chosen: dict[str, Any] = {
            "env": f"nemo-gym:{name}", "gym_python": os.environ[GYM_PYTHON], "crashes": CRASHES,
            "data_plane": "memory", "rollouts": ROLLOUTS,
            "concurrency": ROLLOUTS, "interval_s": 1.0, "deadline_s": LIMIT_S,
        }  # fmt: skip
        done = drill(tmp_path, Options(**(chosen | options)))
        record_property(DRILL, line_of(done))
        return done

    return play


def test_workplace_assistant_with_token_ids_in_transfer_queue(
    tmp_path: Path, played: Played
) -> None:
    pytest.importorskip("transfer_queue")
    done = played("workplace", data_plane="transfer_queue")
    assert set(done.rewards.values()) == {1.0}
    (step, *_) = sorted((tmp_path / "anchors").glob("step_*.json"))
    body = json.loads(json.loads(step.read_text())["body"])
    for row in body["rows"].values():
        *output, found, _ = row["result"]["response"]["output"]
        emails = json.loads(found["output"])["output"]["emails"]
        sent = [item for item in output if "send" in item.get("name", "")]
        assert len(emails) == len(sent), "what a session had sent before the crash is still there"


def test_counter_rollouts_finish_next_to_a_server_that_cannot_be_saved(
    tmp_path: Path, played: Played
) -> None:
    done = played("counter+restart_only", model_server="openai_model", concurrency=8)
    assert set(done.rewards.values()) == {1.0}
    trainer = (tmp_path / "logs" / "trainer.log").read_text()
    assert "replay_mismatch" not in trainer


def test_a_conversation_on_the_gymnasium_agent_survives_crashes(played: Played) -> None:
    done = played("conversation", model_server="openai_model")
    assert set(done.rewards.values()) == {1.0}


def test_blackjack_deals_the_same_cards_again(played: Played) -> None:
    """A hand lasts only two or three turns, so three kills need more rollouts than usual."""
    done = played("blackjack", rollouts=48, concurrency=8)
    assert set(done.rewards.values()) <= {-1.0, 0.0, 1.0}
