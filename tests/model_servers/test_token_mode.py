"""In token mode, a client receives what the model server sends it, and its row is complete."""

from __future__ import annotations

import asyncio
import json
import re

import httpx
import pytest

from quiesce.models.apis import api_of, sse
from quiesce.models.apis.api import DONE
from quiesce.participants.gym.saved.token_progress import PreviousTurn
from quiesce.servers.policy.loop_request import read_request
from quiesce.servers.policy.prompt_ids import PromptParser
from quiesce.servers.policy.tokens import generation
from quiesce.servers.policy.tokens.detection import detect
from quiesce.servers.policy.tokens.interface import TokenChunk
from quiesce.servers.policy.tokens.proof import proven
from tests.model_servers.calls import COMMON
from tests.model_servers.expected import ALL
from tests.model_servers.servers import chosen
from tests.model_servers.token_calls import QUESTION, REASONING, SCRIPTED, comparable
from tests.model_servers.ways import captured, through, verdict, ways_to

if not chosen():
    pytest.skip("run by make test-model-servers", allow_module_level=True)

from tests.model_servers.clients import clients_of

pytestmark = pytest.mark.timeout(900)  # This only catches hangs. The first test starts the servers.
APIS = ("chat", "messages", "responses")
SGLANG = "sglang-tokens"
CALLS = {
    "reasoning": REASONING,
    "vllm": [call for call in COMMON if call.api in APIS],
    SGLANG: SCRIPTED,
}
FORWARDED = ("own logprobs", "echo", "two choices")


def program_of(server):
    return "sglang" if server == SGLANG else "vllm"


def cases(**names):
    """Run a test on the calls of each server whose names match a pattern."""
    found = [
        pytest.param(server, call, id=f"{server}, {call.name}")
        for server, calls in CALLS.items()
        for call in calls
        if program_of(server) in chosen()
        and re.fullmatch(names.get(server.partition("-")[0], ""), call.name)
    ]
    return pytest.mark.parametrize(("server", "call"), found)


@pytest.fixture(scope="module")
def proofs():
    return {}


@pytest.fixture
async def ways(servers, server, tmp_path, proofs, monkeypatch):
    async def proven_once(api, send):
        if server not in proofs:
            proofs[server] = await proven(api, send)
        return proofs[server]

    monkeypatch.setattr(generation, "proven", proven_once)
    async with ways_to(servers.url(server), tmp_path, token_mode="auto") as found:
        yield found


@pytest.mark.sampled(30)
@cases(reasoning=".*", vllm=".*", sglang=".*")
async def test_a_client_receives_the_same_reply(ways, server, call, record_property):
    is_forwarded = call.variant in FORWARDED or (server == SGLANG and call.streamed)
    status = None
    for client in clients_of(call):
        direct, before = (
            comparable(await client(ways.direct, call, {})),
            ways.counts["token_mode_calls"],
        )
        answer, row = await through(ways, client, call)
        received, status = comparable(answer), status or direct["status"]
        cells = call.kind, verdict(received, direct), str(status), captured(row), call.variant
        record_property("pair", (f"{program_of(server)}, token mode", *cells))
        assert received == direct
        is_served = status == 200 and not is_forwarded
        assert ways.counts["token_mode_calls"] - before == is_served
        assert captured(row) == ALL or not is_served


class TokenClient:
    """Takes the steps of token mode one by one, on a real model server."""

    def __init__(self, http):
        self._http, self.api = http, None

    async def send(self, path, body=None):
        headers = {"content-type": "application/json"}
        return await self._http.request(
            "POST" if body else "GET", path, content=body, headers=headers
        )

    async def render(self, call, previous=None, **changes):
        request = read_request(call.path, json.dumps(call.body | changes).encode(), PromptParser())
        return await self.api.render(self.send, call.path, request, previous)

    async def finish(self, rendered, prefix=()):
        """Return the ids of the reply that begins with `prefix`, and that reply."""
        ids, reason, details = list(prefix), "", {}
        stream = await self.send(*rendered.generate_request(prefix))
        for data in map(sse.text_of, sse.split_events(stream.content)):
            if data != DONE.encode():
                chunk = rendered.parse_event(data)
                ids += chunk.ids
                reason, details = reason or chunk.finish_reason, details | chunk.details
        written = await rendered.write_reply(
            self.send, TokenChunk(ids, (), reason, details=details)
        )
        return ids[: written.length], written

    async def first_turn(self, call):
        """Return a call's tokens, and the history with its reply and an answer to that."""
        rendered = await self.render(call)
        ids, written = await self.finish(rendered)
        sequence = rendered.prompt_ids[:]
        sequence.extend(ids)
        return PreviousTurn(sequence, written.memo), [
            *QUESTION,
            *answered(call, json.loads(written.reply.body)),
        ]

    async def text(self, ids):
        body = {"tokens": list(ids), "skip_special_tokens": False}
        [text] = (await self._http.post("/detokenize", json=body)).json().values()
        return text


def answered(call, reply):
    [message] = api_of(call.path).messages(reply)
    call_id = next((tool_call["id"] for tool_call in message["tool_calls"]), None)
    if call.api == "chat":
        items = [reply["choices"][0]["message"]]
        result = {"role": "tool", "tool_call_id": call_id, "content": "Sunny"}
    elif call.api == "messages":
        items = [{"role": "assistant", "content": reply["content"]}]
        block = {"type": "tool_result", "tool_use_id": call_id, "content": "Sunny"}
        result = {"role": "user", "content": [block]}
    else:
        items = reply["output"]
        result = {"type": "function_call_output", "call_id": call_id, "output": "Sunny"}
    return [*items, result if call_id else {"role": "user", "content": "Sunny"}]


@pytest.fixture
async def tokens(servers, server):
    async with httpx.AsyncClient(base_url=servers.url(server), timeout=None) as http:
        client = TokenClient(http)
        client.api = await detect(client.send, append_only=True)
        yield client


@cases(reasoning="chat: stop string", sglang="chat: tools")
async def test_a_reply_continues_from_every_token(tokens, call):
    def content(written):
        [message] = api_of(call.path).messages(json.loads(written.reply.body))
        calls = [one["arguments"] for one in message["tool_calls"]]
        return message["reasoning"], message["text"], calls, written.finish_reason

    rendered = await tokens.render(call)
    ids, uncut = await tokens.finish(rendered)
    assert rendered.can_continue
    rests = [tokens.finish(await tokens.render(call), ids[:cut]) for cut in range(1, len(ids))]
    for cut, (continued, written) in enumerate(await asyncio.gather(*rests), 1):
        assert (continued, content(written)) == (ids, content(uncut)), cut


@pytest.mark.parametrize(
    "changes",
    [{"seed": 0}, {"presence_penalty": 1}, {"frequency_penalty": 1}, {"tool_choice": "required"}],
    ids=str,
)
@cases(reasoning="chat: tools")
async def test_sampling_with_state_is_not_continued(tokens, call, changes):
    assert not (await tokens.render(call, **changes)).can_continue


@cases(reasoning=r"\w+: (tools|plain|stop string)", sglang="chat: (tools|plain)")
async def test_a_prompt_is_the_previous_tokens_and_the_new_messages(tokens, call):
    role = "tool" if call.variant == "tools" else "user"
    previous, history = await tokens.first_turn(call)
    changes, length = {api_of(call.path).prompt: history}, len(previous.ids)
    fresh = (await tokens.render(call, **changes)).prompt_ids
    appended = (await tokens.render(call, previous, **changes)).prompt_ids
    assert appended[:length] == previous.ids != fresh[:length]
    new = await tokens.text(appended[length - (call.variant != "stop string") :])
    assert new.startswith(f"<|im_end|>\n<|im_start|>{role}\nSunny<|im_end|>")
    assert (await tokens.text(fresh)).endswith(new)


@pytest.mark.parametrize("word", ["Weather", "I use", "days", "forecast"])
@cases(reasoning="chat: tools")
async def test_a_rewritten_history_starts_a_new_sequence(tokens, call, word):
    previous, history = await tokens.first_turn(call)
    rewritten = json.loads(json.dumps(history).replace(word, "other"))
    fresh = await tokens.render(call, messages=rewritten)
    assert (await tokens.render(call, previous, messages=rewritten)).prompt_ids == fresh.prompt_ids
