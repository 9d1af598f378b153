"""A scripted model for tests, which needs no weights and no network."""

from __future__ import annotations

import asyncio
import inspect
import json
from collections.abc import Awaitable, Callable, Sequence
from contextvars import ContextVar
from typing import Any

import httpx

from quiesce.checks.in_process import read_body
from quiesce.models.apis.api import Action
from quiesce.models.apis.scripted import response_to
from quiesce.participants.gym.protocol import wire
from quiesce.servers.http.asgi import App
from quiesce.util.reply import call_number

Answer = Action | httpx.Response
Model = Sequence[Answer] | Callable[[dict[str, Any], int], Answer | Awaitable[Answer]]
MODELS = {"object": "list", "data": [{"id": "scripted", "object": "model"}]}

# The number of the call that the policy server is forwarding. Unlike the order of arrival, it is
# the same in every run.
CALL: ContextVar[int] = ContextVar("quiesce_model_call", default=0)


def numbered(policy: App, header: str = wire.CALL) -> App:
    """Wrap a policy server's app so that its in-process model can read the call's number."""

    async def passed_on(scope: Any, receive: Any, send: Any) -> None:
        """Store the call number from the request's header in `CALL`, then call the app."""
        for name, value in scope.get("headers", ()):
            if name == header.encode():
                CALL.set(call_number(value.decode()))
        await policy(scope, receive, send)

    return passed_on


class ScriptedModel:
    """A fake model server (ASGI) for one rollout. Wrap the policy server's app in `numbered`.

    Args:
        model: The replies in order, or a function of the request and the call's number, which
            starts at 1. A reply is a text, tool calls, a complete response of any API as a dict, or
            an `httpx.Response`, such as an error.
        hold_from: The number of the first call whose response waits until `open` is set.
    """

    def __init__(self, model: Model, *, hold_from: int | None = None) -> None:
        self._model, self._hold_from = model, hold_from
        self.asked, self.problem = 0, ""
        self.reached, self.open = asyncio.Event(), asyncio.Event()

    async def __call__(self, scope: Any, receive: Any, send: Any) -> None:
        """Serve one model request from the script, waiting for `open` if it is held back."""
        request = json.loads(await read_body(receive) or b"{}")
        number = CALL.get()
        self.asked = max(self.asked, number)
        # A call without a number, such as a VerifiersAgent's own, has no place in the script.
        lists_models = not number and scope["path"].endswith("/models")
        answer: Any = MODELS if lists_models else self.answer(request, number)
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
        """Return the scripted reply to call `number`, or an error if the script has run out."""
        if callable(self._model):
            return self._model(request, number)
        if number <= len(self._model):
            return self._model[number - 1]
        self.problem = f"model call {number}: the script has {len(self._model)} answers"
        return _error(self.problem)


def _reply(path: str, request: dict[str, Any], answer: Answer, number: int) -> httpx.Response:
    """Build the HTTP response. Raise ValueError for a scripted reply to an unsupported API."""
    if isinstance(answer, httpx.Response):
        return answer
    return response_to(path, request, answer, number)


def _error(problem: str) -> httpx.Response:
    """Return an error response that client libraries pass to the loop without retrying."""
    return httpx.Response(410, json={"error": {"message": problem, "type": "script"}})
