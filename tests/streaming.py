"""A streaming model that a test scripts, and a client that collects its output."""

from __future__ import annotations

import asyncio
import json
from collections.abc import AsyncIterator
from typing import Any

import httpx

from quiesce.checks.in_process import read_body
from quiesce.participants.gym.protocol import wire
from tests.gym_world import GymHarness

PATH = "/v1/chat/completions"
DONE = b"data: [DONE]\n\n"
BODY = {"stream": True, "messages": [{"role": "user", "content": "go"}]}
MARKS = {wire.ROLLOUT: "p7_g2", wire.RUN: "1.0", wire.LINEAGE: "0", wire.CALL: "call-1"}


def chunk(text: str, number: int, **more: Any) -> bytes:
    logprobs = {"content": [{"token": text, "logprob": -0.5}]}
    choice = {"index": 0, "delta": {"content": text}, "token_ids": [number], "logprobs": logprobs}
    return b"data: " + json.dumps({"choices": [choice | more]}).encode() + b"\n\n"


class Model:
    """A fake upstream that streams the pieces that a test provides, when it provides them.

    Each call has one queue. Bytes are sent, "break" drops the connection, and None ends the reply.
    """

    def __init__(self) -> None:
        self.calls: list[asyncio.Queue[Any]] = []
        self.asked: list[Any] = []
        # Replies for future calls. A call without one waits for `say`.
        self.script: list[list[Any]] = []

    @property
    def app(self) -> Any:
        return self

    async def __call__(self, scope: Any, receive: Any, send: Any) -> None:
        body = await read_body(receive)
        self.asked.append(json.loads(body))
        pieces = asyncio.Queue[Any]()
        for piece in self.script.pop(0) if self.script else ():
            pieces.put_nowait(piece)
        self.calls.append(pieces)
        headers = [(b"content-type", b"text/event-stream; charset=utf-8")]
        await send({"type": "http.response.start", "status": 200, "headers": headers})
        while (piece := await pieces.get()) not in (None, "break"):
            await send({"type": "http.response.body", "body": piece, "more_body": True})
        if piece is None:
            await send({"type": "http.response.body", "body": b"", "more_body": False})

    def say(self, *pieces: Any, call: int = -1) -> None:
        for piece in pieces:
            self.calls[call].put_nowait(piece)

    def will_say(self, *words: str, end: Any = (DONE, None)) -> None:
        """Script the complete reply of the next call that has no script yet."""
        self.script.append([chunk(word, number) for number, word in enumerate(words)] + [*end])


class Listener:
    """Collects the stream that a loop or another caller of the policy server receives."""

    def __init__(self) -> None:
        self.heard = b""
        self.row: str | None = None
        self.error: Exception | None = None

    async def listen(self, client: httpx.AsyncClient, **marks: Any) -> None:
        try:
            async with client.stream("POST", PATH, json=BODY, headers=MARKS | marks) as answer:
                self.row = answer.headers.get(wire.ROW)
                async for piece in answer.aiter_bytes():
                    self.heard += piece
        except httpx.TransportError as error:
            self.error = error


def play(root: Any, main: Any, loop: Any = None, **options: Any) -> None:
    async def all_of_it() -> None:
        model = Model()
        world = GymHarness(root, *([loop] if loop else []), upstream=model, **options)
        await main(world, model)

    asyncio.run(all_of_it())


def stripped(text: str) -> bytes:
    """Return a chunk as a loop receives it if it did not request token ids."""
    choice = {"index": 0, "delta": {"content": text}, "logprobs": None}
    return b"data: " + json.dumps({"choices": [choice]}).encode() + b"\n\n"


async def words_of(answer: httpx.Response) -> AsyncIterator[str]:
    async for line in answer.aiter_lines():
        if line.startswith("data: {"):
            for choice in json.loads(line[6:])["choices"]:
                yield choice["delta"].get("content") or ""
