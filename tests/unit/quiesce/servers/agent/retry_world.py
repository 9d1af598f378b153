"""An agent server whose model and tool fail as a test tells them to."""

from __future__ import annotations

import asyncio
import itertools
import json

import httpx
from starlette.responses import JSONResponse, Response
from starlette.routing import Route

from quiesce.participants.gym.protocol import wire
from quiesce.servers.agent.external import EpisodeRequest, ExternalEpisode
from tests.gym_world import GymHarness, code
from tests.harness.model import MockModel

CHAT = "/v1/chat/completions"
KEY = "sk-0123456789abcdefghij"
NO_CREDIT = (400, f"Your credit balance is too low for {KEY}.")


def failing(error_for):
    """Return a model's hook that fails a prompt with the status and message from `error_for`."""

    async def before(request):
        if (error := error_for(await prompt_of(request))) is None:
            return None
        status, message = error
        body = {"error": {"message": message}}
        if status == "stream":
            events = [{"choices": [{"index": 0, "delta": {"content": "a"}}]}, body]
            text = "".join(f"data: {json.dumps(event)}\n\n" for event in events)
            return Response(text, media_type="text/event-stream")
        return JSONResponse(body, status)

    return before


async def prompt_of(request):
    return (await request.json())["messages"][-1]["content"]


class World(GymHarness):
    """Its agent sends the prompts "a", "b" and "c" to a host, and returns their statuses."""

    def __init__(
        self,
        root,
        host,
        error_for,
        *,
        paths=(CHAT,) * 3,
        prompts="abc",
        raises=False,
        mode="stateless",
        waits_for_start=False,
        policy=None,
    ):
        self.error_for = error_for
        self.before = None  # may delay a prompt, or return a response in the model's place
        provider = MockModel(before=self._before)
        is_unsaved = host == "unsaved"  # as for a job's Tool(url=...)
        mode = "restart_only" if is_unsaved else mode
        agent = {
            "call_retries": True,
            "waits_for_start": waits_for_start,
            "unsaved_tools": frozenset({"tools"} if is_unsaved else ()),
        }
        tools = {"codec": None, "mode": mode, "agents_rerun": is_unsaved}
        policy = {"tokens": "given", **(policy or {})}
        super().__init__(root, self._loop, provider, policy, agent, **tools)
        self.host = "tools" if is_unsaved else host
        self.runs = itertools.count()
        self.paths = paths
        self.prompts = prompts
        self.raises = raises
        for path in (CHAT, "/search"):
            self.counter.app.router.routes.append(Route(path, provider.answer, methods=["POST"]))
        self.agent.gate.stateless = frozenset({"tools"} if mode == "stateless" else ())

    async def _before(self, request):
        response = self.before and await self.before(await prompt_of(request))
        return response or await failing(self.error_for)(request)

    def start(self, *_, **changes):
        return asyncio.create_task(self._follow(changes))

    async def _follow(self, changes):
        """Continue a withheld run, as the trainer does."""
        while True:
            response = await super().start(**changes | {"attempt_index": next(self.runs)})
            if response.is_success or code(response)[1] != wire.WITHHELD:
                return response
            changes["expect"] = "recovery"

    async def _loop(self, task, http):
        if self.host == "elsewhere":
            http = httpx.AsyncClient(transport=Network(self.upstream.app))
        async with asyncio.timeout(5):
            if self.host == "episode":
                return await ExternalEpisode(self._ask).result()
            return await self._ask(http)

    async def _ask(self, client):
        statuses = []
        headers = {"authorization": f"Bearer {KEY}"}
        for path, prompt in zip(self.paths, self.prompts, strict=False):
            body = json.dumps({"model": "m", "messages": [{"content": prompt}]}).encode()
            if self.host == "episode":
                request = EpisodeRequest("POST", path, headers, body, is_turn=False)
                statuses.append((await client.call_model(request)).status)
            else:
                url = f"http://{self.host}{path}"
                statuses.append((await client.post(url, content=body, headers=headers)).status_code)
            if self.raises and statuses[-1] != 200:
                raise ValueError(statuses)
        return statuses


class Network(httpx.AsyncHTTPTransport):
    def __init__(self, app):
        self.handle_async_request = httpx.ASGITransport(app).handle_async_request
