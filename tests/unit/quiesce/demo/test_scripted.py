"""The scripted model supports the model server features that the documentation's examples use."""

import json

import httpx
import pytest

from quiesce.demo.scripted import Scripted
from quiesce.models.apis import chat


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
