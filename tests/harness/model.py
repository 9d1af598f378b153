"""The model for servers in the test's own event loop. Configure it instead of writing another."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from typing import Any

from starlette.applications import Starlette
from starlette.requests import Request
from starlette.responses import JSONResponse, Response
from starlette.routing import Route

Json = dict[str, Any]


def choice(text: str, token: int = 7) -> Json:
    """Return the choice of a chat completion that has one token."""
    tokens = [{"token": f"token_id:{token}", "logprob": -0.5}]
    return {"message": {"content": text}, "logprobs": {"content": tokens}}


def echo(body: Json) -> Json:
    return choice(f"reply to {body['messages'][-1]['content']}")


class MockModel:
    """Serves chat completions as the ASGI app `app`.

    Args:
        reply: Maps the body of a request to the choice of its response.
        before: Is awaited with each request first. It may delay the call, or return a response to
            send instead.

    Attributes:
        asked: The bodies of the requests that `before` has let pass.
        open: Those requests wait while this event is clear.
        fail: The error statuses for the next calls.
    """

    def __init__(
        self,
        reply: Callable[[Json], Json] = echo,
        before: Callable[[Request], Awaitable[Response | None]] | None = None,
    ) -> None:
        self._reply = reply
        self._before = before
        self.asked: list[Json] = []
        self.open = asyncio.Event()
        self.open.set()
        self.fail: list[int] = []
        self.app = Starlette(routes=[Route("/v1/chat/completions", self.answer, methods=["POST"])])

    async def answer(self, request: Request) -> Response:
        body = await request.json()
        if self._before and (response := await self._before(request)):
            return response
        self.asked.append(body)
        await self.open.wait()
        if self.fail:
            return JSONResponse({"error": "as told"}, self.fail.pop(0))
        return JSONResponse({"choices": [self._reply(body)]})
