"""A scripted stand-in for a vLLM server, whose responses depend only on the request.

Given a JSON schema with choices, it picks one for each property. If the prompt ends in a JSON list
of `[tool, arguments]`, it makes these calls, one per turn. At blackjack, it hits below 17.
Otherwise it repeats the last line of the prompt. The same conversation always gets the same
response, so that two runs can be compared turn by turn.
"""

from __future__ import annotations

import argparse
import asyncio
import hashlib
import json
import re
import zlib
from collections.abc import Mapping, Sequence
from typing import Any

from attrs import evolve
from starlette.applications import Starlette
from starlette.requests import Request
from starlette.responses import JSONResponse, Response
from starlette.routing import Route

from quiesce.models.apis import chat, responses
from quiesce.models.apis.api import Generation, ToolCall
from quiesce.models.apis.fields import MAX_ID
from quiesce.models.apis.sse import event_of

Body = Mapping[str, Any]

MODEL_NAME = "scripted"
HIT_BELOW = 17
_HAND = re.compile(r"Your hand: .* = (\d+)")
_RENDERED = ("role", "content", "tool_calls")  # the message fields that /tokenize includes


class Scripted:
    """The scripted model server, whose ASGI application is `app`.

    It serves POST /v1/chat/completions, /v1/responses and /tokenize, GET /calls (the number of
    model calls so far), GET /v1/models and GET /health. Only chat completions can stream.

    Args:
        seed: Varies the choices that the model makes.
        delay_s: How long each response takes.
    """

    def __init__(self, seed: int = 0, *, delay_s: float = 0.0) -> None:
        self.seed, self.delay_s, self.calls = seed, delay_s, 0
        self.app = Starlette(
            routes=[
                Route("/v1/chat/completions", self._complete, methods=["POST"]),
                Route("/v1/responses", self._respond, methods=["POST"]),
                Route("/tokenize", self._tokenize, methods=["POST"]),
                Route("/v1/models", self._models),
                Route("/calls", self._count),
                Route("/health", self._health),
            ]
        )

    async def _complete(self, request: Request) -> Response:
        """Handle POST /v1/chat/completions."""
        body = await request.json()
        generation = await self._generate(body, body["messages"])
        if body.get("stream"):
            generation = evolve(generation, include_usage=chat.includes_usage(body))
            events = b"".join(map(event_of, chat.events(generation)))
            return Response(events, media_type="text/event-stream")
        return JSONResponse(completion(generation))

    async def _respond(self, request: Request) -> JSONResponse:
        """Handle POST /v1/responses, and reply without logprobs."""
        body = await request.json()
        reply = responses.reply(await self._generate(body, body["input"]))
        for item in reply["output"]:
            for part in item.get("content", ()):
                # They were not requested, and stock agents cannot serialize them.
                del part["logprobs"]
        return JSONResponse(reply)

    async def _generate(self, body: Body, conversation: Sequence[Body]) -> Generation:
        """Count the call, and return the scripted output after the configured delay."""
        if "response_format" in body:
            schema = body["response_format"]["json_schema"]["schema"]["properties"]
            drawn = self.draw(body, {name: field["enum"] for name, field in schema.items()})
            output = generation_after(conversation, drawn)
        else:
            output = generation_after(conversation, answer(conversation))
        self.calls += 1
        await asyncio.sleep(self.delay_s)
        return output

    def draw(self, body: Body, choices: Mapping[str, Sequence[Any]]) -> str:
        """Return a JSON object with one value picked for each key of `choices`.

        The picks depend only on the server's seed and the request's seed and messages.
        """
        key = json.dumps([self.seed, body.get("seed"), body["messages"]], sort_keys=True)
        digest = hashlib.sha256(key.encode()).digest()
        picks = zip(choices.items(), digest, strict=False)
        return json.dumps({name: values[byte % len(values)] for (name, values), byte in picks})

    async def _tokenize(self, request: Request) -> JSONResponse:
        """Handle POST /tokenize, which returns made-up token ids for the messages."""
        messages = (await request.json())["messages"]
        text = json.dumps([[message.get(name) for name in _RENDERED] for message in messages])
        return JSONResponse({"tokens": Generation(0, "", text).ids})

    async def _models(self, _: Request) -> JSONResponse:
        """Handle GET /v1/models."""
        return JSONResponse({"object": "list", "data": [{"id": MODEL_NAME, "object": "model"}]})

    async def _count(self, _: Request) -> JSONResponse:
        """Handle GET /calls, which returns the number of model calls so far."""
        return JSONResponse({"calls": self.calls})

    async def _health(self, _: Request) -> JSONResponse:
        """Handle GET /health, which always reports "ok"."""
        return JSONResponse({"status": "ok"})


def generation_after(conversation: Sequence[Body], output: ToolCall | str) -> Generation:
    """Return `output` as the model's next reply, with the conversation's checksum as its id."""
    # The number is also the prompt's only token, so it must be a valid token id.
    number = zlib.crc32(json.dumps(conversation).encode()) % MAX_ID
    if isinstance(output, str):
        return Generation(number, MODEL_NAME, output)
    return Generation(number, MODEL_NAME, "", [output])


def completion(generation: Generation) -> dict[str, Any]:
    """Build a chat completion whose logprobs name tokens as `token_id:N`, as vLLM can."""
    reply = chat.reply(generation)
    tokens = reply["choices"][0]["logprobs"]["content"]
    for token, number in zip(tokens, generation.ids, strict=True):
        token["token"] = f"token_id:{number}"  # as vLLM does with return_tokens_as_token_ids
    return reply


def answer(conversation: Sequence[Body]) -> ToolCall | str:
    """Return the text or tool call that the script prescribes for this conversation."""
    prompts = [_text(message) for message in conversation if message.get("role") == "user"]
    if hand := _HAND.search(prompts[-1]):
        return f"<action>{'hit' if int(hand[1]) < HIT_BELOW else 'stand'}</action>"
    last_line = prompts[0].splitlines()[-1]
    if not last_line.startswith("[["):
        return last_line
    calls, answered = json.loads(last_line), sum(map(_is_result, conversation))
    if answered >= len(calls):
        return "done"
    tool, arguments = calls[answered]
    return ToolCall(tool, **arguments)


def _is_result(message: Body) -> bool:
    """Return whether a message is the result of a tool call."""
    return message.get("type") == "function_call_output" or message.get("role") == "tool"


def _text(message: Body) -> str:
    """Return a message's text, whether its content is a string or a list of parts."""
    content = message.get("content")
    if isinstance(content, str):
        return content
    return "".join(part.get("text", "") for part in content or ())


def main(arguments: list[str] | None = None) -> None:
    """Serve the scripted model on 127.0.0.1, at the port that the arguments give."""
    from quiesce.servers.serve import serve

    parser = argparse.ArgumentParser(prog="python -m quiesce.demo.scripted", description=__doc__)
    parser.add_argument("--port", type=int, required=True)
    parser.add_argument("--seed", type=int, default=0)
    parser.add_argument("--delay-s", type=float, default=0.0, help="seconds each answer takes")
    args = parser.parse_args(arguments)
    serve(Scripted(args.seed, delay_s=args.delay_s).app, "127.0.0.1", args.port)


if __name__ == "__main__":
    main()
