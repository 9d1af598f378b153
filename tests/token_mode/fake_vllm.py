"""A fake vLLM with the routes that token mode uses."""

import asyncio
import itertools
import json

import httpx

from quiesce.models.apis import sse
from quiesce.servers.policy.tokens.routes import CHAT
from tests.token_mode.model import paused_stream

GENERATE = "/inference/v1/generate"


def stream_of(*events):
    content = b"".join(map(sse.event_of, [*events, "[DONE]"]))
    return httpx.Response(200, headers={"content-type": "text/event-stream"}, content=content)


class Vllm(httpx.AsyncBaseTransport):
    """A fake vLLM without parsers, whose tokens are characters. No two generations are equal."""

    def __init__(self, fault=""):
        self.fault = fault
        self.generations = 0
        self.is_down = False

    async def handle_async_request(self, request):
        await asyncio.sleep(0.01)
        if self.is_down:
            raise httpx.ConnectError("refused")
        path, body = request.url.path, json.loads(request.content or "{}")
        if path in (CHAT, GENERATE) and self.fault == "paused":
            return paused_stream()
        if path == CHAT and self.fault == "never streams" and body.get("stream"):
            return paused_stream()
        if path == CHAT and self.fault == "pausing":
            self.fault = "paused"
        if path == GENERATE and self.fault in ("no backend", "pausing"):
            return httpx.Response(503)
        if path == GENERATE and self.fault == "hangs":
            await asyncio.Event().wait()
        if path in (CHAT, GENERATE):
            return self._direct(body) if path == CHAT else self._from_tokens(body)
        reply = self._route(path, body)
        return httpx.Response(200 if reply else 404, json=reply)

    def _route(self, path, body):
        if path == "/v1/models":
            return {"data": [{"id": "demo", "owned_by": "vllm", "max_model_len": 999}]}
        if path == "/reset_prefix_cache":
            return {"success": True}
        if path == "/tokenize":
            return {"tokens": list(map(ord, body["prompt"]))}
        if path == f"{CHAT}/render":
            ids = self._prompt(body) + [0] * (self.fault == "prompt")
            sampling = {name: body[name] for name in ("stop", "max_tokens", "seed") if name in body}
            rendered = {"token_ids": ids, "sampling_params": sampling}
            return rendered | {"stream": body.get("stream"), "request_id": "a"}
        if not path.endswith("/derender"):
            return None
        given = body.get("generate_response") or body.get("generate_chunk")
        text = "".join(
            map(chr, (given or body["generate_responses"][0])["choices"][0]["token_ids"])
        )
        message = {"content": text.upper() if self.fault == "text" else text}
        choices = [{"index": 0, "text": text, "message": message, "delta": message}]
        return {"choices": choices, "chunk": {"choices": choices}, "stream_state": {}}

    def _prompt(self, body):
        return [ord(char) for one in body["messages"] for char in f"{one['content']}$"]

    def _generate(self, sampling):
        self.generations += 1
        words = itertools.cycle(f"n{self.generations}x is a word")
        text = "".join(itertools.islice(words, sampling["max_tokens"]))
        stop = next((stop for stop in sampling.get("stop", ()) if stop in text), None)
        text = text.partition(stop)[0] if stop else text
        ids = list(map(ord, text + (stop or "")))
        return text, {
            "index": 0,
            "token_ids": ids,
            "logprobs": {"content": [{"logprob": -1.0}] * len(ids)},
            "finish_reason": "stop" if stop else "length",
            "stop_reason": stop,
        }

    def _direct(self, body):
        text, choice = self._generate(body)
        head = {"prompt_token_ids": self._prompt(body)}
        if body.get("stream"):
            return stream_of(head | {"choices": [choice | {"delta": {"content": text}}]})
        choices = [choice | {"message": {"role": "assistant", "content": text}}]
        return httpx.Response(200, json=head | {"choices": choices})

    def _from_tokens(self, body):
        _, choice = self._generate(body["sampling_params"])
        if self.fault == "stop reason":
            del choice["stop_reason"]
        return stream_of({"choices": [choice]})
