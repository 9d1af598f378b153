"""Serves the policy as vLLM would: chat completions with token ids and logprobs.

python model_server.py
"""

import asyncio

import numpy as np
import uvicorn
from policy import GUESSES, VOCABULARY, forward, initial_weights
from starlette.applications import Starlette
from starlette.responses import JSONResponse
from starlette.routing import Route


class ModelServer:
    def __init__(self, delay_s):
        self.delay_s = delay_s
        self.weights = initial_weights()
        self.app = Starlette(
            routes=[
                Route("/v1/chat/completions", self.complete, methods=["POST"]),
                Route("/v1/weights", self.load_weights, methods=["PUT"]),
            ]
        )

    async def load_weights(self, request):
        self.weights = {name: np.array(values) for name, values in (await request.json()).items()}
        return JSONResponse({})

    async def complete(self, request):
        body = await request.json()
        prompt = [VOCABULARY.index(message["content"]) for message in body["messages"]]
        token, logprob = await self.sample(prompt, body["seed"])
        choice = {
            "index": 0,
            "message": {"role": "assistant", "content": GUESSES[token]},
            "token_ids": [token],
            "logprobs": {"content": [{"token": GUESSES[token], "logprob": logprob}]},
            "finish_reason": "stop",
        }
        return JSONResponse({"model": "policy", "prompt_token_ids": prompt, "choices": [choice]})

    async def sample(self, prompt, seed):
        await asyncio.sleep(self.delay_s)  # A real model takes its time.
        context = prompt[-2:]
        _, probabilities = forward(self.weights, context[0], context[-1])
        token = int(np.random.default_rng([seed, *prompt]).choice(len(GUESSES), p=probabilities))
        return token, float(np.log(probabilities[token]))


if __name__ == "__main__":
    uvicorn.run(ModelServer(delay_s=0.1).app, port=8000, log_level="warning")
