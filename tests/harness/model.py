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
ANY_PATH = "/{path:path}"


def choice(text: str, token: int = 7) -> Json:
    """Return the choice of a chat completion that has one token."""
    tokens = [{"token": f"token_id:{token}", "logprob": -0.5}]
    return {"message": {"content": text}, "logprobs": {"content": tokens}}


def echo(body: Json) -> Json:
    return choice(f"reply to {body['messages'][-1]['content']}")


class MockModel:
    """Serves chat completions as the ASGI app `app`. A test may replace `reply` and `before`.

    Args:
        reply: Maps the body of a request to the choice of its response, or to a whole response.
        before: Is awaited with each request first. It may delay the call, or return a response to
            send instead.
        delay_s: How long each call takes after that.
        path: The route, which may be `ANY_PATH`.

    Attributes:
        received: The bodies of all requests.
        asked: Those that have passed `before` and the delay.
        open: They then wait while this event is clear.
        fail: The error statuses for the next calls.
    """

    def __init__(
        self,
        reply: Callable[[Json], Json | Response] = echo,
        before: Callable[[Request], Awaitable[Response | None]] | None = None,
        delay_s: float = 0,
        path: str = "/v1/chat/completions",
    ) -> None:
        self.reply = reply
        self.before = before
        self._delay_s = delay_s
        self.received: list[Json] = []
        self.asked: list[Json] = []
        self.open = asyncio.Event()
        self.open.set()
        self.fail: list[int] = []
        self.app = Starlette(routes=[Route(path, self.answer, methods=["POST"])])

    @property
    def prompts(self) -> list[Any]:
        """The content of each received request's last message."""
        return [body["messages"][-1]["content"] for body in self.received]

    async def answer(self, request: Request) -> Response:
        body = await request.json()
        self.received.append(body)
        if self.before and (response := await self.before(request)):
            return response
        if self._delay_s:
            await asyncio.sleep(self._delay_s)
        self.asked.append(body)
        await self.open.wait()
        if self.fail:
            return JSONResponse({"error": "as told"}, self.fail.pop(0))
        reply = self.reply(body)
        return reply if isinstance(reply, Response) else JSONResponse({"choices": [reply]})
