"""The fake model. Each generation is one unique token, so a token identifies its origin."""

from __future__ import annotations

import asyncio
import json
from collections import defaultdict

from attrs import define
from starlette.responses import JSONResponse, Response, StreamingResponse

from quiesce.checks.in_process import read_body
from tests.simulation.story import Story, now_s

MODEL_S = 4.0
GIVEN = 900_000  # Tokens from here on are actions that the trainer gave to forks.


@define
class Generation:
    """The origin of a token.

    Attributes:
        context: The tokens that the model saw.
        versions: The policy versions at the start and at the end of the generation.
        server: The process of the policy server that requested it.
    """

    prompt: int
    context: list[int]
    versions: list[int]
    server: object
    began_s: float
    ended_s: float = float("inf")


def logprob_of(token: int) -> float:
    return -token / 1024


class Model:
    """One model server for each policy server. They all share their weights."""

    def __init__(self, story: Story) -> None:
        self.story, self.version = story, 0
        self.generations: dict[int, Generation] = {}
        self._unpaused = defaultdict(_set_event)

    async def generate(self, prompt, branch, context, server=None, name="") -> int:
        token = len(self.generations) + 1
        self.generations[token] = made = Generation(prompt, context, [], server, now_s())
        await self._unpaused[name].wait()
        made.versions.append(self.version)
        await asyncio.sleep(self.story.duration_s(MODEL_S, prompt, branch, len(context)))
        await self._unpaused[name].wait()
        made.versions.append(self.version)
        made.ended_s = now_s()
        return token

    def app(self, name: str, server: object):
        async def serve(scope, receive, send):
            response = await self._respond(name, server, scope["path"], await read_body(receive))
            await response({**scope, "asgi": {"spec_version": "2.4"}}, receive, send)

        return serve

    async def _respond(self, name, server, path, body) -> Response:
        if path in ("/pause", "/resume"):
            (self._unpaused[name].clear if path == "/pause" else self._unpaused[name].set)()
        if not path.endswith("/chat/completions"):
            return JSONResponse({"is_paused": not self._unpaused[name].is_set()})
        request = json.loads(body)
        prompt, branch = json.loads(request["messages"][0]["content"])
        context = [int(it["content"]) for it in request["messages"] if it["role"] == "assistant"]
        reply = {"id": "reply", "prompt_token_ids": [prompt, *context]}

        async def choice(key):
            token = await self.generate(prompt, branch, context, server, name)
            logprobs = {"content": [{"token": str(token), "logprob": logprob_of(token)}]}
            message = {"role": "assistant", "content": str(token)}
            return {"index": 0, key: message, "token_ids": [token], "logprobs": logprobs}

        async def events():
            yield _event(reply | {"choices": [{"index": 0, "delta": {"role": "assistant"}}]})
            yield _event({"choices": [await choice("delta")]})
            await asyncio.sleep(0.05)
            yield _event({"choices": [{"index": 0, "delta": {}, "finish_reason": "stop"}]})
            yield "data: [DONE]\n\n"

        if request.get("stream"):
            return StreamingResponse(events(), media_type="text/event-stream")
        return JSONResponse(
            reply | {"choices": [await choice("message") | {"finish_reason": "stop"}]}
        )


def _event(data) -> str:
    return f"data: {json.dumps(data)}\n\n"


def _set_event() -> asyncio.Event:
    event = asyncio.Event()
    event.set()
    return event
