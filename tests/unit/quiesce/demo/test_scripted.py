"""The scripted model supports the model server features that the documentation's examples use."""

import asyncio
import json
from typing import Any

import httpx
import pytest

from quiesce.demo.scripted import Scripted, answer
from quiesce.models.apis import chat
from quiesce.models.apis.api import ToolCall


@pytest.fixture
async def client():
    transport = httpx.ASGITransport(Scripted().app)
    async with httpx.AsyncClient(transport=transport, base_url="http://model/v1") as client:
        yield client


def request(total, **options):
    return {"messages": [{"role": "user", "content": f"Your hand: [] = {total}."}], **options}


async def test_every_reply_has_ids_that_can_be_captured(client):
    for total in range(22):
        [output] = chat.outputs(
            (await client.post("/chat/completions", json=request(total))).json()
        )
        assert output.ids
        assert output.prompt_ids


async def test_a_stream_has_the_text_and_tokens_of_a_plain_reply(client):
    plain = (await client.post("/chat/completions", json=request(5))).json()
    stream = await client.post("/chat/completions", json=request(5, stream=True))
    *lines, last = (line.removeprefix("data: ") for line in stream.iter_lines() if line)
    events = [json.loads(line) for line in lines]
    assert last == "[DONE]"
    assert chat.messages(chat.fold_messages(events)) == chat.messages(plain)
    assert chat.outputs(chat.fold(events))[0].ids == chat.outputs(plain)[0].ids


async def test_the_listed_model_matches_the_model_in_replies(client):
    [listed] = (await client.get("/models")).json()["data"]
    assert listed["id"] == (await client.post("/chat/completions", json=request(5))).json()["model"]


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
