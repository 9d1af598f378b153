"""The model server of the archived jobs. Their folders hold its replies, so never change those."""

from __future__ import annotations

import asyncio
import json
import math
import uuid
import zlib

from starlette.applications import Starlette
from starlette.responses import JSONResponse, StreamingResponse
from starlette.routing import Route

from quiesce.demo.scripted import answer, completion, generation_after
from quiesce.servers.policy.tokens.proof import QUESTION

PARTIAL_TOKENS = 16


def reply_to(texts: list[str]) -> str:
    return str(zlib.crc32(" ".join(texts).encode())).ljust(PARTIAL_TOKENS, ".") + "over"


def tokens_of(texts: list[str]) -> list[int]:
    return list("".join(f"{text}\n" for text in texts).encode())


def logprob_of(token: int, version: int) -> float:
    """Return a logprob that reveals the weights, and is exact in 32 bits."""
    return -version - token / 256


def _text_of(content: str | list[dict[str, str]] | None) -> str:
    return content[0]["text"] if isinstance(content, list) else content or ""


class Model:
    """A fake model server whose tokens are bytes. It plays the manual as the scripted model does.

    A call is the list of its messages' texts, followed by the part of the reply that it came with.

    Attributes:
        max_turns: A call waits if its conversation already has this many replies.
        free_calls: This many calls are answered before any has to wait.
        held: The calls that wait. In token mode, each has got `PARTIAL_TOKENS` of its reply.
        sessions: The total of each session of a service that survives the job.
    """

    def __init__(self, *, token_mode: bool = False, free_calls: int = 0) -> None:
        self.max_turns = math.inf
        self.free_calls = free_calls
        self.answered: list[list[str]] = []
        self.held: list[list[str]] = []
        self.sessions: dict[str, int] = {}
        self._version = 0
        routes = {
            "/v1/chat/completions": self._chat,
            "/v1/weights": self._load_weights,
            "/v1/sessions": self._open_session,
            "/v1/sessions/{name}": self._add_to_session,
        }
        if token_mode:
            model = {"id": "policy", "owned_by": "sglang", "max_model_len": 4096}
            settings = {
                "sampling_defaults": "openai",
                "incremental_streaming_output": True,
                "allow_auto_truncate": False,
            }
            routes |= {
                "/v1/models": JSONResponse({"data": [model]}),
                "/server_info": JSONResponse(settings),
                "/flush_cache": JSONResponse({}),
                "/tokenize": self._tokenize,
                "/detokenize": self._detokenize,
                "/generate": self._generate,
            }
        self.app = Starlette(routes=[Route(*r, methods=["GET", "POST"]) for r in routes.items()])

    async def _admit(self, request, call) -> bool:
        """Wait until the call may be answered. Return False if its client has gone."""
        if call[0] == QUESTION[0]["content"]:  # Token mode's proof belongs to no rollout.
            return True
        self.held.append(call)
        try:
            while len(call) // 2 > self.max_turns and len(self.answered) >= self.free_calls:
                await asyncio.sleep(0.01)
                if await request.is_disconnected():
                    return False
        finally:
            self.held.remove(call)
        self.answered.append(call)
        return True

    async def _load_weights(self, request):
        self._version = await request.json()
        return JSONResponse({})

    async def _open_session(self, request):
        name = str(uuid.uuid4())
        self.sessions[name] = 0
        return JSONResponse(name)

    async def _add_to_session(self, request):
        name = request.path_params["name"]
        self.sessions[name] += await request.json()
        return JSONResponse(self.sessions[name])

    async def _chat(self, request):
        messages = (await request.json())["messages"]
        texts = [_text_of(message.get("content")) for message in messages]
        if not await self._admit(request, [*texts, ""]):
            return JSONResponse({}, 499)
        if texts[0].startswith(("Your hand", "[[")):
            return JSONResponse(completion(generation_after(messages, answer(messages))))
        prompt = tokens_of(texts)
        ids = list(reply_to(texts).encode())
        logprobs = [{"token": chr(n), "logprob": logprob_of(n, self._version)} for n in ids]
        choice = {
            "index": 0,
            "message": {"role": "assistant", "content": reply_to(texts)},
            "finish_reason": "stop",
            "token_ids": ids,
            "logprobs": {"content": logprobs},
        }
        usage = {"prompt_tokens": len(prompt), "completion_tokens": len(ids)}
        return JSONResponse({"choices": [choice], "prompt_token_ids": prompt, "usage": usage})

    async def _tokenize(self, request):
        body = await request.json()
        if "prompt" in body:
            return JSONResponse({"tokens": list(body["prompt"].encode())})
        return JSONResponse({"tokens": tokens_of([one["content"] for one in body["messages"]])})

    async def _detokenize(self, request):
        return JSONResponse({"text": bytes((await request.json())["tokens"]).decode()})

    async def _generate(self, request):
        call = bytes((await request.json())["input_ids"]).decode().split("\n")
        reply = reply_to(call[:-1]).encode()
        given = len(call[-1])

        def event(start, end, finish_reason):
            logprobs = [[logprob_of(n, self._version), n, None] for n in reply[start:end]]
            meta = {
                "output_token_logprobs": logprobs,
                "completion_tokens": end - given,
                "finish_reason": finish_reason,
            }
            return f"data: {json.dumps({'meta_info': meta})}\n\n"

        async def events():
            if given < PARTIAL_TOKENS:
                yield event(given, PARTIAL_TOKENS, None)
            if await self._admit(request, call):
                yield event(max(given, PARTIAL_TOKENS), len(reply), {"type": "stop"})
                yield "data: [DONE]\n\n"

        return StreamingResponse(events(), media_type="text/event-stream")
