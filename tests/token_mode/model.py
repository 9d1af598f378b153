"""Fake model servers that never sample the same token twice and record each token's origin."""

import asyncio
import json
from array import array
from typing import NamedTuple

import httpx
from attrs import frozen

from quiesce.models.apis import sse
from quiesce.models.apis.api import VersionSpan
from quiesce.servers.policy.tokens.interface import (
    TokenChunk,
    Unsupported,
    WrittenReply,
)
from quiesce.servers.policy.tokens.routes import json_reply, post
from quiesce.util.reply import Reply, as_unparsable

LENGTH = 20  # A reply has this many tokens, generated at one per second.


class Sampled(NamedTuple):
    context: list[int]
    version: int
    host: str


def paused_stream():
    event = sse.event_of({"error": {"message": "Generation is paused.", "code": 503}})
    return httpx.Response(200, headers={"content-type": "text/event-stream"}, content=event)


class Models(httpx.AsyncBaseTransport):
    """Fake model servers. A token's id is its index in `sampled`, and its logprob is minus that id.

    Attributes:
        faults: Maps a token id to the way in which the stream ends after that token.
        statuses: The HTTP statuses of the next responses.
        stale: Maps a host to the policy version that it serves instead of `version`.
        reports_versions: Whether a request's last event has its version, as with vLLM.
        unparsable: Maps a token id to the status with which the parser fails on it.
        turns_away: How many more generations begin with the error of a paused vLLM.
        paused: The hosts that were told to pause. A pause of any host stops them all.
    """

    def __init__(self):
        self.sampled, self.faults, self.statuses, self.down = [], {}, [], set()
        self.version, self.template, self.has_token_routes = 0, [7], True
        self.stale, self.resets, self.running = {}, [], asyncio.Event()
        self.reports_versions, self.paused = False, set()
        self.unparsable = {}
        self.turns_away = 0
        self.running.set()

    async def handle_async_request(self, request):
        host, path, body = request.url.host, request.url.path, json.loads(request.content or "{}")
        if host in self.down:
            raise httpx.ConnectError("refused")
        if self.statuses:
            return httpx.Response(self.statuses.pop(0))
        if path == "/render" and self.has_token_routes:
            return httpx.Response(200, json=self.template)
        if path == "/tokenize":
            return httpx.Response(200, json={"host": host})
        if path == "/parse":
            status = max(self.unparsable.get(token, 200) for token in body["ids"])
            return httpx.Response(status, json={})
        if self.turns_away and path in ("/generate", "/v1/chat/completions"):
            self.turns_away -= 1
            return paused_stream()
        if path == "/generate":
            headers = {"content-type": "text/event-stream"}
            return httpx.Response(200, headers=headers, content=self._events(host, **body))
        if path == "/v1/chat/completions":
            return await self._chat(host)
        if path in ("/pause", "/resume"):
            self.paused = self.paused | {host} if path == "/pause" else self.paused - {host}
        actions = {
            "/pause": self.running.clear,
            "/resume": self.running.set,
            "/reset_prefix_cache": lambda: self.resets.append(host),
        }
        actions.get(path, lambda: None)()
        return httpx.Response(200 if path in actions else 404)

    async def _sample(self, host, context):
        await asyncio.sleep(1)
        await self.running.wait()
        if host in self.down:
            raise httpx.ReadError("reset")
        self.sampled.append(Sampled(list(context), self.stale.get(host, self.version), host))
        context.append(len(self.sampled) - 1)
        return context[-1]

    async def _events(self, host, context, count):
        assert count > 0
        for _ in range(count):
            token = await self._sample(host, context)
            yield sse.event_of({"ids": [token], "logprobs": [-token]})
            if (fault := self.faults.get(token)) == "reset":
                raise httpx.ReadError("reset")
            if fault is not None:
                yield sse.event_of({"finish_reason": fault})
                return
        versions = [(str(self.sampled[token].version), count)] * self.reports_versions
        yield sse.event_of({"finish_reason": "length", "versions": versions}) + sse.event_of(
            "[DONE]"
        )

    async def _chat(self, host):
        context = list(self.template)
        ids = [await self._sample(host, context) for _ in range(LENGTH)]
        logprobs = [{"token": f"token_id:{token}", "logprob": -token} for token in ids]
        choice = {"message": {"content": json.dumps(ids)}, "logprobs": {"content": logprobs}}
        return httpx.Response(200, json={"choices": [choice], "prompt_token_ids": self.template})


async def detect(send, *, append_only):
    if not (await send("/render")).is_success:
        raise Unsupported("it has no token routes")
    return ModelsApi(append_only)


@frozen
class ModelsApi:
    append_only: bool

    async def prove(self, send):
        return self

    async def render(self, send, path, request, previous):
        response = await send("/render")
        if "n" in request.options or not response.is_success:
            raise Unsupported("it cannot be rendered")
        ids = array("i", [*(previous.ids if previous else ()), *response.json()])
        return ModelsCall(ids, "grammar" not in request.options, "memo" * self.append_only)


@frozen
class ModelsCall:
    prompt_ids: array
    can_continue: bool
    memo: str
    max_tokens: int = LENGTH

    def generate_request(self, prefix):
        body = {"context": [*self.prompt_ids, *prefix], "count": LENGTH - len(prefix)}
        return "/generate", json.dumps(body).encode()

    def parse_event(self, data):
        event = json.loads(data)
        if "error" in event:
            return TokenChunk(finish_reason="error")
        versions = tuple(VersionSpan(*span) for span in event.pop("versions", ()))
        return TokenChunk(**event, versions=versions)

    def live_reply(self):
        return None

    async def write_reply(self, send, generated):
        await post(send, "/parse", {"ids": generated.ids}, dict)
        body = json.dumps({"choices": [{"message": {"content": json.dumps(generated.ids)}}]})
        reply = Reply(200, (("content-type", "application/json"),), body.encode())
        return WrittenReply(reply, len(generated.ids), generated.finish_reason, 1, self.memo)

    async def write_unparsable(self, send, generated, failure):
        reply = as_unparsable(json_reply({"ids": generated.ids}, failure.status))
        return WrittenReply(reply, len(generated.ids), "error", 0)
