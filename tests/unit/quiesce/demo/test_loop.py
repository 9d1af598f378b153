"""The agent and the scripted model are deterministic, and the agent tolerates invalid answers."""

from __future__ import annotations

import asyncio
import json
from pathlib import Path
from typing import Any

import httpx
import pytest

pytest.importorskip("gymnasium", reason="the demo's lake is Gymnasium's (extra demo)")

from quiesce.demo.frozenlake import ACTIONS, Lake, turns_of
from quiesce.demo.options import GENERATIONS, Options
from quiesce.demo.scripted import Scripted, answer
from quiesce.demo.servers import FALLBACK, MOVES, play
from quiesce.demo.spec import Spec
from quiesce.models.apis.api import ToolCall
from quiesce.participants.gym.protocol import wire


def run(model: Any, lake: Lake, task: dict[str, Any]) -> dict[str, Any]:
    async def main() -> dict[str, Any]:
        mounts = {
            "all://policy": httpx.ASGITransport(model),
            "all://tools": httpx.ASGITransport(lake.app),
        }
        async with httpx.AsyncClient(mounts=mounts, headers={wire.ROLLOUT: "p0_g0"}) as http:
            return await play(task, http)

    return asyncio.run(main())


def answering(content: str) -> Any:
    """Return a model app that always replies with `content`."""

    async def app(scope: Any, receive: Any, send: Any) -> None:
        body = json.dumps({"choices": [{"message": {"content": content}}]}).encode()
        await send({"type": "http.response.start", "status": 200, "headers": []})
        await send({"type": "http.response.body", "body": body})

    return app


def test_the_loop_and_the_lake_name_the_same_moves() -> None:
    assert MOVES == ACTIONS


def test_a_rollout_is_played_to_its_end_and_verified(tmp_path: Path) -> None:
    model, lake = Scripted(), Lake(tmp_path / "effects.jsonl")
    result = run(model.app, lake, {"seed": 5})
    assert result["turns"] == len(result["history"]) == turns_of(5) == model.calls
    assert {action for action, _ in result["history"]} <= set(MOVES)
    assert 0 <= result["reward"] <= 1
    assert result["token"] == lake.export_session("p0_g0")["token"]


@pytest.mark.parametrize(("policy", "turns"), [("llm", 76), ("scripted", 252)])
def test_kills_are_planned_by_the_turns_really_played(
    policy: Any, turns: int, tmp_path: Path
) -> None:
    options = Options(policy=policy)
    spec = Spec(options=options, folder="", ray_folder="", token="", run_token="", ports={})
    lake = Lake(tmp_path / "effects.jsonl")
    played = sum(run(Scripted().app, lake, task)["turns"] for task in spec.prompts)
    assert spec.turns == GENERATIONS * played == turns


def test_the_same_task_gives_the_same_history_and_a_sibling_another(tmp_path: Path) -> None:
    def history(task: dict[str, Any], model_seed: int = 0) -> Any:
        result = run(Scripted(model_seed).app, Lake(tmp_path / "effects.jsonl"), task)
        return result["history"], result["reward"]

    first = history({"seed": 5, "generation": 0})
    assert history({"seed": 5}) == first
    assert history({"seed": 5, "generation": 1}) != first
    assert history({"seed": 5}, model_seed=1) != first


@pytest.mark.parametrize("content", ["", "up", "[]", '{"action": "jump"}', '{"action": ["up"]}'])
def test_an_invalid_answer_plays_the_fallback_move(tmp_path: Path, content: str) -> None:
    result = run(answering(content), Lake(tmp_path / "effects.jsonl"), {"seed": 2})
    assert [action for action, _ in result["history"]] == [FALLBACK] * turns_of(2)


def test_a_legal_move_is_played(tmp_path: Path) -> None:
    result = run(answering('{"action": "left"}'), Lake(tmp_path / "effects.jsonl"), {"seed": 2})
    assert {action for action, _ in result["history"]} == {"left"}


def test_an_error_response_from_the_lake_is_raised(tmp_path: Path) -> None:
    with pytest.raises(httpx.HTTPStatusError, match="400"):
        run(Scripted().app, Lake(tmp_path / "effects.jsonl"), {"seed": -1})


def ask(model: Scripted, method: str, path: str, body: Any = None) -> httpx.Response:
    async def main() -> httpx.Response:
        transport = httpx.ASGITransport(model.app)
        async with httpx.AsyncClient(transport=transport, base_url="http://model") as http:
            return await http.request(method, path, json=body)

    return asyncio.run(main())


def question(text: str = "board") -> dict[str, Any]:
    schema = {"properties": {"action": {"enum": ["a", "b", "c", "d"]}}}
    return {
        "messages": [{"role": "user", "content": text}],
        "response_format": {"type": "json_schema", "json_schema": {"schema": schema}},
    }


def test_a_reply_has_token_ids_and_logprobs_where_vllm_has_them() -> None:
    choice = ask(Scripted(), "POST", "/v1/chat/completions", question()).json()["choices"][0]
    said = [f"token_id:{number}" for number in choice["token_ids"]]
    assert [token["token"] for token in choice["logprobs"]["content"]] == said != []


def test_without_choices_the_model_follows_the_prompt() -> None:
    prompt = 'Make these calls:\n[["add", {"n": 1}], ["add", {"n": 2}]]'
    messages: list[dict[str, Any]] = [{"role": "user", "content": prompt}]
    for number in (1, 2):
        assert answer(messages) == ToolCall("add", n=number)
        messages.append({"role": "tool", "content": "done"})
    assert answer(messages) == "done"
    cards = [{"type": "text", "text": "Your hand: 9 + 8 = 17"}]
    assert answer([{"role": "user", "content": cards}]) == "<action>stand</action>"
    assert answer([{"role": "user", "content": "What comes next?\n7"}]) == "7"


def test_answers_depend_on_seed_and_conversation_alone() -> None:
    def answers(model: Scripted) -> list[Any]:
        bodies = [question(f"board {number}") for number in range(30)]
        return [ask(model, "POST", "/v1/chat/completions", body).json() for body in bodies]

    said = answers(Scripted(1))
    assert answers(Scripted(1)) == said
    assert answers(Scripted(2)) != said
    assert len({answer["choices"][0]["message"]["content"] for answer in said}) == 4


def test_calls_are_counted() -> None:
    model = Scripted()
    assert ask(model, "GET", "/health").json() == {"status": "ok"}
    ask(model, "POST", "/v1/chat/completions", question())
    assert ask(model, "GET", "/calls").json() == {"calls": 1}
