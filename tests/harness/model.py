"""The shared mock models. Configure one instead of writing another."""

from __future__ import annotations

import asyncio
import itertools
import json
from collections.abc import Awaitable, Callable
from typing import Any

from starlette.applications import Starlette
from starlette.requests import Request
from starlette.responses import JSONResponse, Response
from starlette.routing import Route

Json = dict[str, Any]
ANY_PATH = "/{path:path}"
TOKENS = 10  # The length of a ModelServer's reply.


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


class ModelServer:
    """A fake model server with vLLM's routes that generates one token per second.

    Each token's id is the version of the weights that generated it.

    Attributes:
        reports_versions: Whether it reports the versions of its tokens, as SGLang does.
        stale: Whether its cache holds prefixes that other weights computed.
        statuses: By route, the statuses that its next calls get instead of doing their work.
        received: The requests to all routes that are not missing.
        requests: The bodies of the generations, of which `generating` are in flight.
    """

    def __init__(self, weights=0, missing_routes=()):
        self.weights = weights
        self.missing_routes = set(missing_routes)
        self.reports_versions = False
        self.models = ["base"]
        self.statuses = {}
        self.received = []
        self.requests = []
        self.generating = 0
        self.running = asyncio.Event()
        self.running.set()
        self._aborts = 0
        self._cached = set()

    @property
    def routes(self):
        return [request.url.path for request in self.received]

    @property
    def stale(self):
        return bool(self._cached - {self.weights})

    def abort(self):
        self._aborts += 1

    async def app(self, scope, receive, send):
        response = await self._respond(Request(scope, receive))
        await response(scope, receive, send)

    async def _respond(self, request):
        path = request.url.path
        body = json.loads(await request.body() or "{}")
        if path in self.missing_routes:
            return Response(status_code=404)
        self.received.append(request)
        if self.statuses.get(path):
            return Response(status_code=self.statuses[path].pop(0))
        reply = {"success": True}
        if "Say OK." in str(body):  # A probe is short.
            await self.running.wait()
            reply = {"choices": [{"message": {"content": "OK"}}]}
        elif path in ("/v1/chat/completions", "/v1/messages"):
            reply = await self._generate(body, path)
        elif path.endswith(("/pause", "/pause_generation")):
            # In any other mode, vLLM and SGLang abort the generations.
            assert {**request.query_params, **body}["mode"] in ("keep", "retract", "in_place")
            self.running.clear()
        elif path.endswith(("/resume", "/continue_generation")):
            self.running.set()
        elif path in ("/reset_prefix_cache", "/flush_cache"):
            self._cached.clear()
        elif path == "/is_paused":
            reply = {"is_paused": not self.running.is_set()}
        elif path == "/v1/models":
            reply = {"data": [{"id": name, "owned_by": "vllm"} for name in self.models]}
        else:
            self.received.pop()
            return Response(status_code=404)
        return JSONResponse(reply)

    async def _generate(self, request, path):
        self.requests.append(request)
        self.generating += 1
        aborts, ids = self._aborts, []
        while len(ids) < TOKENS and aborts == self._aborts:
            await asyncio.sleep(1)
            if self.running.is_set():
                ids.append(self.weights)
                self._cached.add(self.weights)
        self.generating -= 1
        text = "x" * len(ids)
        tokens = {"token_ids": ids, "logprobs": [-0.5] * len(ids)}
        match request:
            case {"messages": [{"content": list(prompt)}, *_]}:
                tokens["prompt_token_ids"] = prompt
        if path == "/v1/messages":  # Like SGLang, do not report an abort on this route.
            return {"content": [{"text": text}], "stop_reason": "end_turn", **tokens}
        if self.reports_versions:
            tokens["weight_versions"] = spans_of(ids)
        reason = "stop" if len(ids) == TOKENS else "abort"
        return {"choices": [{"message": {"content": text}, "finish_reason": reason, **tokens}]}


def spans_of(versions):
    spans, start = [], 0
    for version, same in itertools.groupby(versions):
        end = start + len(list(same))
        spans.append({"version": str(version), "start": start, "end": end})
        start = end
    return spans
