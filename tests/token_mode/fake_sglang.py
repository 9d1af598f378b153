"""A fake SGLang for jobs, which never samples a token twice and records each token's origin.

A sampled token reads as a letter, which the tokenizer turns into another id. So only append-only
prompts keep a conversation in one sequence.
"""

import asyncio
import json
import math

from starlette.applications import Starlette
from starlette.responses import JSONResponse, StreamingResponse
from starlette.routing import Route

from quiesce.models.apis import sse
from quiesce.servers.policy.tokens.proof import QUESTION
from tests.token_mode.model import Sampled

END, USER, ASSISTANT = 256, 257, 258
FIRST = 1000  # the id of the first sampled token
GROUP = 4  # tokens in each event


def text_of(ids):
    return "".join(chr(97 + n % 26 if n >= FIRST else n) for n in ids if not END <= n < FIRST)


def prompt_of(messages):
    ids = []
    for message in messages:
        role = ASSISTANT if message["role"] == "assistant" else USER
        ids += [role, *message["content"].encode(), END]
    return [*ids, ASSISTANT]


class Sglang:
    """A token's logprob is minus its id.

    Attributes:
        sampled: The origin of each token, by its id. Replies to `QUESTION` are not sampled.
        limit: A generation waits once its conversation has this many sampled tokens.
        open: An object for each generation whose client is still connected.
    """

    def __init__(self):
        self.sampled = {}
        self.limit = math.inf
        self.version = 0
        self.open = set()
        model = {"id": "policy", "owned_by": "sglang", "max_model_len": 4096}
        settings = {
            "sampling_defaults": "openai",
            "incremental_streaming_output": True,
            "allow_auto_truncate": False,
        }
        routes = {
            "/v1/models": JSONResponse({"data": [model]}),
            "/server_info": JSONResponse(settings),
            "/flush_cache": JSONResponse({}),
            "/v1/chat/completions": self._chat,
            "/tokenize": self._tokenize,
            "/detokenize": self._detokenize,
            "/generate": self._generate,
        }
        self.app = Starlette(routes=[Route(*r, methods=["GET", "POST"]) for r in routes.items()])

    async def _tokenize(self, request):
        body = await request.json()
        ids = [*body["prompt"].encode()] if "prompt" in body else prompt_of(body["messages"])
        return JSONResponse({"tokens": ids})

    async def _detokenize(self, request):
        return JSONResponse({"text": text_of((await request.json())["tokens"])})

    async def _chat(self, request):
        """Answer the start-up check."""
        body = await request.json()
        ids = [97] * body["max_tokens"]
        message = {"role": "assistant", "content": text_of(ids)}
        choice = {"message": message, "finish_reason": "length", "token_ids": ids}
        usage = {"prompt_tokens": len(prompt_of(body["messages"])), "completion_tokens": len(ids)}
        return JSONResponse({"choices": [choice], "usage": usage})

    async def _generate(self, request):
        body = await request.json()
        events = self._events(body["input_ids"], body["sampling_params"]["max_new_tokens"])
        response = StreamingResponse(events, media_type="text/event-stream")

        async def respond(*asgi):
            self.open.add(response)
            try:
                await response(*asgi)
            finally:
                self.open.remove(response)

        return respond

    async def _events(self, context, count):
        is_check = context == prompt_of(QUESTION)
        for length in range(GROUP, count + 1, GROUP):
            while not is_check and _reply_tokens(context) >= self.limit:  # noqa: ASYNC110
                await asyncio.sleep(0.01)
            ids = [97 if is_check else self._sample(context) for _ in range(GROUP)]
            meta = {
                "output_token_logprobs": [[-token, token, None] for token in ids],
                "completion_tokens": length,
                "finish_reason": {"type": "length"} if length == count else None,
            }
            yield f"data: {json.dumps({'meta_info': meta})}\n\n"
        yield sse.event_of("[DONE]")

    def _sample(self, context):
        token = FIRST + len(self.sampled)
        self.sampled[token] = Sampled(list(context), self.version, "")
        context.append(token)
        return token


def _reply_tokens(context):
    """Count the tokens of all replies. The agent writes only digits."""
    return sum(map(str.isalpha, text_of(context)))
