"""An imitation of TGI's native API, because no package index has TGI. Arguments: port, context.

It was written from the OpenAPI document and the router's source of release 3.3.
"""

import json
import sys

import uvicorn
from starlette.applications import Starlette
from starlette.responses import JSONResponse, Response
from starlette.routing import Route

TOKENS = [
    {"id": 19556, "text": "Hello", "logprob": -0.25, "special": False},
    {"id": 665, "text": " there", "logprob": -0.5, "special": False},
    {"id": 2, "text": "<|im_end|>", "logprob": -0.125, "special": True},
]
TEXT = {"generated_text": "Hello there"}
DETAILS = {"finish_reason": "eos_token", "generated_tokens": len(TOKENS), "seed": None}


def refusal(asked):
    if asked["parameters"].get("temperature", 1) <= 0:
        words = "`temperature` must be strictly positive"
    elif (given := len(asked["inputs"].split())) > int(context_tokens):
        words = f"`inputs` must have less than {context_tokens} tokens. Given: {given}"
    else:
        return None
    return {"error": f"Input validation error: {words}", "error_type": "validation"}


async def generate(request):
    asked = await request.json()
    if error := refusal(asked):
        return JSONResponse(error, 422)
    details = {"details": DETAILS | {"prefill": [], "tokens": TOKENS}}
    return JSONResponse(TEXT | details if asked["parameters"].get("details") else TEXT)


async def generate_stream(request):
    asked = await request.json()
    events = [
        {"index": count, "token": token, "generated_text": None, "details": None}
        for count, token in enumerate(TOKENS, 1)
    ]
    events[-1] |= TEXT
    if asked["parameters"].get("details"):
        events[-1]["details"] = DETAILS | {"input_length": len(asked["inputs"].split())}
    if error := refusal(asked):
        events = [error]
    body = "".join(f"data: {json.dumps(event)}\n\n" for event in events)
    return Response(body, media_type="text/event-stream")


if __name__ == "__main__":
    port, context_tokens = sys.argv[1:]
    routes = [
        Route("/generate", generate, methods=["POST"]),
        Route("/generate_stream", generate_stream, methods=["POST"]),
        Route("/health", Response()),
    ]
    uvicorn.run(Starlette(routes=routes), host="127.0.0.1", port=int(port))
