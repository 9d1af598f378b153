"""A model that says what an author tells it to: no weights, no network."""

from __future__ import annotations

import asyncio
import inspect
import json
from collections.abc import Awaitable, Callable, Sequence
from contextvars import ContextVar
from typing import Any

import httpx

from quiesce.participants.gym.protocol import wire
from quiesce.participants.gym.protocol.reply import call_number
from quiesce.participants.gym.servers.http.asgi import App
from quiesce.participants.gym.servers.policy.formats.reply_format import Action
from quiesce.participants.gym.servers.policy.formats.scripted import response_to
from quiesce.participants.testing.in_process import body_of

Answer = Action | httpx.Response
Model = Sequence[Answer] | Callable[[dict[str, Any], int], Answer | Awaitable[Answer]]

# Of the call that the policy server passes on: the same in each life, whenever it arrives.
CALL: ContextVar[int] = ContextVar("quiesce_model_call", default=0)


def numbered(policy: App) -> App:
    """A policy server that is in one process with its model, which learns the call's number."""

    async def passed_on(scope: Any, receive: Any, send: Any) -> None:
        for name, value in scope.get("headers", ()):
            if name == wire.CALL.encode():
                CALL.set(call_number(value.decode()))
        await policy(scope, receive, send)

    return passed_on


class ScriptedModel:
    """An ASGI app: the model server of one rollout, behind a policy server that is `numbered`.

    model: its answers in order, or a function of a request and of the number of the call, from 1.
    An answer is a text, calls of tools, a whole reply of whichever API (a dict), or an
    `httpx.Response`, such as an error. hold_from: this answer and later ones wait for `open`.
    """

    def __init__(self, model: Model, *, hold_from: int | None = None) -> None:
        self._model, self._hold_from = model, hold_from
        self.asked, self.problem = 0, ""
        self.reached, self.open = asyncio.Event(), asyncio.Event()

    async def __call__(self, scope: Any, receive: Any, send: Any) -> None:
        request = json.loads(await body_of(receive) or b"{}")
        number = CALL.get()
        self.asked = max(self.asked, number)
        answer = self.answer(request, number)
        if inspect.isawaitable(answer):
            answer = await answer
        if self._hold_from is not None and number >= self._hold_from:
            self.reached.set()
            await self.open.wait()
        try:
            reply = _reply(scope["path"], request, answer, number)
        except ValueError as problem:
            self.problem = str(problem)
            reply = _error(self.problem)
        headers = [(name.lower(), value) for name, value in reply.headers.raw]
        start = {"type": "http.response.start", "status": reply.status_code, "headers": headers}
        await send(start)
        await send({"type": "http.response.body", "body": reply.content, "more_body": False})

    def answer(self, request: dict[str, Any], number: int) -> Any:
        if callable(self._model):
            return self._model(request, number)
        if number <= len(self._model):
            return self._model[number - 1]
        self.problem = f"model call {number}: the script has {len(self._model)} answers"
        return _error(self.problem)


def _reply(path: str, request: dict[str, Any], answer: Answer, number: int) -> httpx.Response:
    """Raises ValueError for a text where the API is none that this model speaks."""
    if isinstance(answer, httpx.Response):
        return answer
    return response_to(path, request, answer, number)


def _error(problem: str) -> httpx.Response:
    """Client libraries do not try again after this one, and tell it to the loop."""
    return httpx.Response(410, json={"error": {"message": problem, "type": "script"}})
