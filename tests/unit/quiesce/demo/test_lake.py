"""The lake is random but restored exactly, and its agent tolerates invalid answers."""

from __future__ import annotations

import json
from typing import Any

import pytest

pytest.importorskip("gymnasium", reason="the demo's lake is Gymnasium's (extra demo)")

from quiesce.demo.lake import FALLBACK, ROLLOUT_HEADER, Lake
from quiesce.demo.scripted import Scripted
from tests.unit.quiesce.demo.support import played

TASK = {"seed": 5, "turns": 20}


def answering(content: str) -> Any:
    """Return a model app that always replies with `content`."""

    async def app(scope: Any, receive: Any, send: Any) -> None:
        body = json.dumps({"choices": [{"message": {"content": content}}]}).encode()
        await send({"type": "http.response.start", "status": 200, "headers": []})
        await send({"type": "http.response.body", "body": body})

    return app


async def test_the_same_task_gives_the_same_history_and_a_sibling_another() -> None:
    first = await played(Scripted().app, TASK)
    assert first["turns"] == len(first["history"]) == 20
    assert await played(Scripted().app, TASK) == first
    assert await played(Scripted().app, {**TASK, "generation": 1}) != first


@pytest.mark.parametrize(
    ("content", "move"),
    [
        ('{"action": "left"}', "left"),
        *((bad, FALLBACK) for bad in ["", "up", "[]", '{"action": "jump"}', '{"action": ["up"]}']),
    ],
)
async def test_only_a_legal_move_is_played(content: str, move: str) -> None:
    result = await played(answering(content), TASK)
    assert [made for made, _ in result["history"]] == [move] * 20


def test_a_game_that_is_restored_before_each_turn_goes_the_same_way() -> None:
    headers = {ROLLOUT_HEADER: "p0_g0"}
    undisturbed = Lake()
    restored = Lake()
    for lake in (undisturbed, restored):
        lake.apply("seed", {"seed": 5, "turns": 100}, headers)
    for move in ["down", "right"] * 50:
        state = json.loads(json.dumps(restored.export_session("p0_g0")))
        restored.drop_session("p0_g0")
        assert restored.export_session("p0_g0") is None
        restored.import_session("p0_g0", state)
        request = "step", {"action": move}, headers
        assert restored.apply(*request) == undisturbed.apply(*request)
    result = restored.apply("verify", {}, headers)
    assert result == undisturbed.apply("verify", {}, headers)
    assert result["episodes"] > 1
