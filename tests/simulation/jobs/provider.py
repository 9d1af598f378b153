"""The servers of the policy and the judge, which record all that they are asked.

A reply's text and duration follow from the request, so they are the same with and without quiesce.
Its id and its logprobs identify the generation. A token is a byte.
"""

from __future__ import annotations

import asyncio
import json
import math
import zlib

from attrs import define
from starlette.applications import Starlette
from starlette.responses import JSONResponse, Response
from starlette.routing import Route

from quiesce.participants.rollouts.model_apis.sse import event_of
from tests.simulation.model import MODEL_S, logprob_of
from tests.simulation.story import Story, now_s

BAD_TASK = "task1"
# The policy server adds fields with these prefixes to a request, to capture its tokens.
CAPTURE_FIELDS = ("logprobs", "return_")
ERRORS = {
    "overflow": (400, "context_length_exceeded", "The prompt exceeds the maximum context length."),
    "oversized": (429, "rate_limit_exceeded", "Request too large for your tokens per minute."),
    "rate_limit": (429, "rate_limit_exceeded", "Rate limit reached."),
    "no_credit": (400, "invalid_request_error", "Your credit balance is too low."),
    "outage": (503, "server_error", "The server is restarting."),
    "overload": (503, "server_error", "The server is overloaded."),
}


@define
class Completion:
    """One generated reply.

    Attributes:
        caller: The task's name and the rollout's position in its group, such as "task3.1".
        request: The body of its request as JSON, without `CAPTURE_FIELDS`.
        versions: The versions of the weights when it began and when it ended.
    """

    model: str
    caller: str
    request: str
    prompt: bytes
    text: str
    logprob: float
    versions: set[int]
    began_s: float
    ended_s: float = math.inf


class Provider:
    """Serves the models "policy" and "judge".

    Attributes:
        completions: By the id of their replies.
        failing: For a model, the key in `ERRORS` that it answers with, and until when.
    """

    def __init__(self, story: Story, bad_task: str) -> None:
        self._story = story
        self._bad_task = bad_task
        self.version = 0
        self.completions: dict[str, Completion] = {}
        self.failing: dict[str, tuple[str, float]] = {}
        routes = [
            Route("/v1/chat/completions", self._chat, methods=["POST"]),
            Route("/v1/models", JSONResponse({"data": [{"id": "policy", "owned_by": "vllm"}]})),
            Route("/reset_prefix_cache", JSONResponse({"success": True})),
        ]
        self.app = Starlette(routes=routes)

    async def _chat(self, request) -> Response:
        body = await request.json()
        caller = body["messages"][0]["content"]
        flaw = self._bad_task if caller.startswith(f"{BAD_TASK}.") else "none"
        error, until_s = self.failing.get(body["model"], ("", 0))
        # An overloaded judge fails a rollout's first question, and answers its second.
        is_spared = error == "overload" and "concise" in body["messages"][-1]["content"]
        if now_s() < until_s and not is_spared:
            wait = {"retry-after": str(math.ceil(until_s - now_s()))}
            return _error(error, wait if error == "rate_limit" else {})
        if flaw == "oversized" or (flaw == "overflow" and len(body["messages"]) > 2):
            return _error(flaw, {})

        prompt = "".join(message["content"] for message in body["messages"]).encode()
        is_first = all(earlier.caller != caller for earlier in self.completions.values())
        number = len(self.completions) + 1
        completion = self.completions[f"reply{number}"] = Completion(
            model=body["model"],
            caller=caller,
            request=json.dumps(
                {k: body[k] for k in sorted(body) if not k.startswith(CAPTURE_FIELDS)}
            ),
            prompt=prompt,
            text="oops" if flaw == "malformed" and is_first else str(zlib.crc32(prompt) % 1000),
            logprob=logprob_of(number),
            versions={self.version},
            began_s=now_s(),
        )
        await asyncio.sleep(self._story.duration_s(MODEL_S, prompt))
        completion.versions.add(self.version)
        completion.ended_s = now_s()
        self._story.tell(f"the {body['model']} sends reply{number} to {prompt.decode()}")
        return _reply(f"reply{number}", completion, body)


def _error(kind: str, headers: dict[str, str]) -> Response:
    status, code, message = ERRORS[kind]
    error = {"type": code, "code": code, "message": message}
    return JSONResponse({"error": error}, status, headers)


def _reply(reply_id: str, completion: Completion, body: dict) -> Response:
    text = completion.text
    key = "delta" if body.get("stream") else "message"
    choice = {"index": 0, key: {"role": "assistant", "content": text}, "finish_reason": "stop"}
    usage = {"prompt_tokens": len(completion.prompt), "completion_tokens": len(text)}
    reply = {"id": reply_id, "choices": [choice], "usage": usage}
    if body.get("return_token_ids"):
        reply["prompt_token_ids"] = list(completion.prompt)
        choice["token_ids"] = list(text.encode())
    if body.get("logprobs"):
        logprobs = [{"token": token, "logprob": completion.logprob} for token in text]
        choice["logprobs"] = {"content": logprobs}
    if body.get("stream"):
        return Response(event_of(reply) + event_of("[DONE]"), media_type="text/event-stream")
    return JSONResponse(reply)
