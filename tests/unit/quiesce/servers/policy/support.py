"""Policy servers in front of scripted models."""

from __future__ import annotations

import asyncio
import json
from typing import Any

import httpx

from quiesce.participants.gym.protocol import wire
from tests.gym_world import GymHarness
from tests.streaming import DONE, PATH, chunk, stripped

URL = f"http://policy{PATH}"
PLAIN, STREAMED = {"messages": ["hi"]}, {"messages": ["hi"], "stream": True}


def ask(text: str = "hello") -> dict[str, Any]:
    return {"messages": [{"role": "user", "content": text}]}


def mark(call: int, *, run: str = "1.0", lineage: int = 0, after: int | None = None) -> Any:
    headers = {
        wire.ROLLOUT: "p7_g2",
        wire.RUN: run,
        wire.LINEAGE: str(lineage),
        wire.CALL: f"call-{call}",
    }
    return headers if after is None else headers | {wire.AFTER: f"call-{after}"}


class Policy:
    def __init__(self, root: Any) -> None:
        self.world = GymHarness(root)
        self.server, self.upstream = self.world.policy, self.world.upstream
        self.rows, self.client = self.world.sink.rows, self.world.clients["policy"]

    async def call(self, number: int, text: str = "hello", **marks: Any) -> httpx.Response:
        return await self.client.post(PATH, json=ask(text), headers=mark(number, **marks))

    def start(self, number: int, **marks: Any) -> asyncio.Task[httpx.Response]:
        return asyncio.create_task(self.call(number, **marks))

    async def control(self, operation: str, message: Any) -> wire.Report:
        return await self.world.ask("policy", operation, message)


def stream(*pieces, kind="text/event-stream", framed=True):
    """Build a streamed response. Each piece is bytes, an error to raise, or an event to await."""

    async def body():
        for piece in pieces:
            if isinstance(piece, Exception):
                raise piece
            yield await piece.wait() if isinstance(piece, asyncio.Event) else piece

    response = httpx.Response(200, headers={"content-type": kind}, content=body())
    if not framed:
        del response.headers["transfer-encoding"]
    return response


def generation(asked):
    """Return a successful response, which includes tokens only if the request asked for them."""
    if asked.get("stream"):
        return stream(chunk("hi", 7) if asked.get("logprobs") else stripped("hi"), DONE)
    tokens = {"content": [{"id": 7, "logprob": -0.5}]} if asked.get("logprobs") else None
    return httpx.Response(200, json={"choices": [{"text": "hi", "logprobs": tokens}]})


def after(*first):
    """Return a model that gives these responses first, and successful ones afterwards."""
    left = list(first)
    return lambda asked: left.pop(0) if left else generation(asked)


class TransparencyHarness:
    """Gym servers in front of `model`, which maps a request's JSON to a response or an error."""

    def __init__(self, root, model, **options):
        self.requests, self._model = [], model
        self.world = GymHarness(root, lambda task, http: self._loop(http), policy=options)
        self.world.policy._upstream._transport = httpx.MockTransport(self._answer)

    def _answer(self, request):
        self.requests.append(request)
        answer = self._model(json.loads(request.content or b"{}"))
        if isinstance(answer, Exception):
            raise answer
        return answer

    async def play(self, loop):
        self._loop = loop
        reply = await self.world.run()
        assert reply.end in ("result", "model_server"), reply.error
        assert (reply.rows, reply.turns) == (tuple(self.world.sink.rows), len(reply.rows))
        return reply.result

    async def hears(self, *bodies, url=URL, **options):
        heard = []

        async def loop(http):
            heard.extend([await http.post(url, json=body, **options) for body in bodies])

        await self.play(loop)
        return heard

    @property
    def calls(self):
        """The requests that the model has received, without probes."""
        return [sent for sent in self.requests if b"Say OK." not in sent.content]

    def column(self, name="token_ids"):
        return [row[name] for row in self.world.sink.rows.values()]
