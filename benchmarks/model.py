"""The scripted model of the reference job. It runs in the process that measures, so its CPU time
and memory do not count towards any result."""

from __future__ import annotations

import asyncio
import random
import time
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager

import msgspec
from attrs import frozen
from starlette.requests import ClientDisconnect, Request
from starlette.responses import Response
from starlette.types import Receive, Scope, Send

from benchmarks.workload import CHARS_PER_TOKEN, CHAT, GENERATED_TOKENS, Script, Shape
from quiesce.servers.http.listening import serving

NEVER = 1 << 30  # a turn that no rollout reaches


@frozen
class Call:
    rollout: int
    turn: int
    at_s: float


class Model:
    """Replies as vLLM does. Calls from a chosen turn on are held until they are released.

    Attributes:
        url: Its base URL, while it is served.
        call_s: How long a call takes on average.
        calls: Every call that has arrived since the last `hang_up`.
    """

    def __init__(self, shape: Shape) -> None:
        self.url, self.call_s, self.calls = "", 0.0, list[Call]()
        self._shape, self._held_from = shape, 0
        self._held: list[tuple[int, asyncio.Event]] = []
        self._arrived = asyncio.Event()
        self._contexts: dict[int, tuple[int, bytes]] = {}  # by rollout: turns encoded, their ids

    @asynccontextmanager
    async def served(self) -> AsyncIterator[None]:
        async with serving(self, 0) as self.url:
            try:
                yield
            finally:
                self.hang_up()

    def hold_from(self, turn: int) -> None:
        """Answer the calls of earlier turns, and hold the others. Turns count from 0."""
        self._held_from = turn
        for held in [held for held in self._held if held[0] < turn]:
            self._release(held)

    async def until_held(self, count: int) -> None:
        await self._until(lambda: len(self._held) >= count)

    async def until_called(self, count: int) -> None:
        await self._until(lambda: len(self.calls) >= count)

    @asynccontextmanager
    async def trickling(self, call_s: float) -> AsyncIterator[None]:
        """Answer the held calls one by one, at the rate of a model whose calls take this long."""

        async def trickle(calls: list[tuple[int, asyncio.Event]]) -> None:
            for held in calls:
                await asyncio.sleep(call_s / len(calls))
                self._release(held)

        task = asyncio.create_task(trickle(self._held.copy()))
        try:
            yield
        finally:
            task.cancel()

    def hang_up(self) -> None:
        """Forget the calls of a job that has been killed."""
        for held in self._held.copy():
            self._release(held)
        self.calls = []

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        if scope["path"] != CHAT:
            await Response(status_code=404)(scope, receive, send)
            return
        try:
            request = msgspec.json.decode(await Request(scope, receive).body())
        except ClientDisconnect:
            return
        rollout, turn = request["seed"], len(request["messages"]) // 2
        self.calls.append(Call(rollout, turn, time.monotonic()))
        self._arrived.set()
        await self.until_answered(rollout, turn, receive)
        body = self.reply(rollout, turn, with_ids=request.get("return_token_ids", False))
        await Response(body, media_type="application/json")(scope, receive, send)

    async def until_answered(self, rollout: int, turn: int, _receive: Receive, /) -> None:
        """Wait until the call is released and generated. A subclass may watch the caller leave."""
        if turn >= self._held_from:
            self._held.append((turn, released := asyncio.Event()))
            await released.wait()
        await self.generate(rollout, turn)

    async def generate(self, rollout: int, turn: int) -> None:
        """Wait for as long as this call takes."""
        if self.call_s:
            await asyncio.sleep(self.call_s * random.Random(f"{rollout} {turn}").uniform(0.5, 1.5))

    def reply(self, rollout: int, turn: int, *, with_ids: bool) -> bytes:
        script = Script(self._shape, rollout)
        message = script.reply(turn)
        choice = {"index": 0, "message": message, "logprobs": None, "finish_reason": "stop"}
        prompt_tokens = (turn + 1) * self._shape.observed_tokens + turn * GENERATED_TOKENS
        usage = {"prompt_tokens": prompt_tokens, "completion_tokens": GENERATED_TOKENS}
        reply = {
            "id": f"chatcmpl-{rollout}-{turn}", "object": "chat.completion", "model": "scripted",
            "choices": [choice], "usage": usage,
        }  # fmt: skip
        if with_ids:
            choice["logprobs"] = {"content": _logprobs(message["content"], script.logprobs(turn))}
            choice["token_ids"] = script.generated_ids(turn)
            reply["prompt_token_ids"] = msgspec.Raw(self._prompt_ids(script, turn))
        return msgspec.json.encode(reply)

    def _prompt_ids(self, script: Script, turn: int) -> bytes:
        """Return the prompt's token ids as JSON. Only new ids are encoded, to save CPU time."""
        done, context = self._contexts.get(script.number, (0, b""))
        if done > turn:
            done, context = 0, b""
        for earlier in range(done, turn):
            ids = script.observed_ids(earlier) + script.generated_ids(earlier)
            context += msgspec.json.encode(ids)[1:-1] + b","
        self._contexts[script.number] = turn, context
        return b"[" + context + msgspec.json.encode(script.observed_ids(turn))[1:]

    def _release(self, held: tuple[int, asyncio.Event]) -> None:
        self._held.remove(held)
        held[1].set()

    async def _until(self, condition: Callable[[], bool]) -> None:
        while not condition():
            self._arrived.clear()
            await self._arrived.wait()


def _logprobs(text: str, logprobs: list[float]) -> list[dict[str, object]]:
    tokens = [text[at : at + CHARS_PER_TOKEN] for at in range(0, len(text), CHARS_PER_TOKEN)]
    return [
        {"token": token, "logprob": logprob, "bytes": list(token.encode()), "top_logprobs": []}
        for token, logprob in zip(tokens, logprobs, strict=True)
    ]
