"""A reply of real vLLM, with reasoning and a tool call, continues from any of its tokens."""

import asyncio
import contextlib
import json

import httpx
import pytest

from quiesce.models.apis import chat, sse
from quiesce.participants.gym.client.connections import ConnectionPool
from tests.model_servers.servers import chosen
from tests.sampling import some
from tests.vllm.support import LIMIT_S, assert_same_tokens, direct, job

BODY = {
    "messages": [{"role": "user", "content": "Weather in Zürich?"}],
    "tools": [{"type": "function", "function": {"name": "weather"}}],
    "temperature": 0,
    "max_tokens": 100,
}
pytestmark = [
    pytest.mark.timeout(LIMIT_S),
    pytest.mark.skipif("vllm" not in chosen(), reason="run by make test-model-servers"),
]


class Cutting(ConnectionPool):
    """Has vLLM send each token at once, and breaks each new generation at one of `positions`."""

    def __init__(self, positions):
        super().__init__()
        self._positions = list(positions)

    async def handle_async_request(self, request):
        body = json.loads(request.content or "{}")
        if body.get("sampling_params", {}).get("max_tokens") != BODY["max_tokens"]:
            return await super().handle_async_request(request)
        body["sampling_params"]["stream_interval"] = 1
        request = httpx.Request("POST", request.url, json=body, extensions=request.extensions)
        response = await super().handle_async_request(request)
        return httpx.Response(200, headers=response.headers, content=self._cut(response))

    async def _cut(self, response):
        splitter, count = sse.EventSplitter(), self._positions.pop()
        async with contextlib.aclosing(response):
            async for piece in response.aiter_bytes():
                for event in splitter.feed(piece):
                    if count <= 0:
                        raise httpx.ReadError("cut")
                    count -= len(sse.data_of(event)["choices"][0]["token_ids"])
                    yield event


def message_of(reply):
    """Return the message of a reply or of a list of events, without the random id of its call."""
    folded = chat.fold_messages(reply[:-1]) if isinstance(reply, list) else reply
    message = folded["choices"][0]["message"]
    [call] = message["tool_calls"]
    return message | {"tool_calls": [call | {"id": ""}]}


@pytest.mark.parametrize("stream", [False, True])
async def test_a_reply_that_is_cut_at_any_token_continues(tmp_path, servers, stream):
    url, body = servers.url("reasoning"), BODY | {"stream": stream}
    async with httpx.AsyncClient(base_url=url, timeout=LIMIT_S) as vllm:
        uncut = await direct(vllm, BODY)
    async with job(tmp_path / "off", url, tokens="given") as (_, play, _):
        forwarded, _ = await play(body)
    positions = some(range(1, len(uncut["token_ids"])), 16, f"cuts {stream}")
    network = Cutting(positions)
    async with job(tmp_path / "on", url, token_mode="auto", inner=network) as (_, play, counts):
        for reply, row in await asyncio.gather(*(play(body) for _ in positions)):
            assert_same_tokens(row, uncut)
            assert message_of(reply) == message_of(forwarded)
    assert counts["calls_continued"] == len(positions)
    assert counts["tokens_continued"] == sum(positions)
