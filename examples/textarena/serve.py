"""Serve a Hugging Face model with transformers, for a machine without vLLM.

It has only the routes of vLLM that train.py needs, and generates one reply at a time. A chat may
set `temperature` and `max_tokens`, and cannot stream or call tools.
"""

import argparse
import threading

import torch
import uvicorn
from starlette.applications import Starlette
from starlette.concurrency import run_in_threadpool
from starlette.responses import JSONResponse
from starlette.routing import Route
from transformers import AutoModelForCausalLM, AutoTokenizer
from transformers.utils.logging import disable_progress_bar


class Server:
    def __init__(self, source):
        self.source = source
        self.tokenizer = AutoTokenizer.from_pretrained(source)
        self.model = AutoModelForCausalLM.from_pretrained(source, dtype=torch.float32)
        self.lock = threading.Lock()
        self.app = Starlette(
            routes=[
                Route("/health", self.models),
                Route("/v1/models", self.models),
                Route("/v1/chat/completions", self.route(self.chat), methods=["POST"]),
                Route("/collective_rpc", self.route(self.reload_weights), methods=["POST"]),
            ]
        )

    def route(self, function):
        """Return an endpoint that calls the function in a thread, one request at a time."""

        def call(body):
            with self.lock, torch.no_grad():
                return function(body)

        async def endpoint(request):
            return JSONResponse(await run_in_threadpool(call, await request.json()))

        return endpoint

    async def models(self, request):
        return JSONResponse({"object": "list", "data": [{"id": "policy", "root": self.source}]})

    def reload_weights(self, body):
        pushed = AutoModelForCausalLM.from_pretrained(body["kwargs"]["weights_path"])
        self.model.load_state_dict(pushed.state_dict())
        return {}

    def chat(self, body):
        prompt = self.tokenizer.apply_chat_template(body["messages"], add_generation_prompt=True)
        prompt_ids = prompt["input_ids"]
        ids, logprobs = self.sample(
            prompt_ids, body.get("temperature", 1.0), body.get("max_tokens", 256)
        )
        text = self.tokenizer.decode(ids, skip_special_tokens=True)
        tokens = [
            {"token": self.tokenizer.decode(token), "logprob": logprob}
            for token, logprob in zip(ids, logprobs, strict=True)
        ]
        choice = {
            "index": 0,
            "message": {"role": "assistant", "content": text},
            "token_ids": ids,
            "logprobs": {"content": tokens},
            "finish_reason": "stop" if ids[-1] == self.tokenizer.eos_token_id else "length",
        }
        return {"model": "policy", "prompt_token_ids": prompt_ids, "choices": [choice]}

    def sample(self, prompt_ids, temperature, max_tokens):
        """Return the ids of a reply, and the logprobs that they were sampled with."""
        ids, logprobs = [], []
        cache = None
        while len(ids) < max_tokens and self.tokenizer.eos_token_id not in ids:
            unseen = torch.tensor([ids[-1:] or prompt_ids])
            output = self.model(unseen, past_key_values=cache, logits_to_keep=1)
            cache = output.past_key_values
            scores = (output.logits[0, -1] / (temperature or 1.0)).log_softmax(0)
            token = int(torch.multinomial(scores.exp(), 1) if temperature else scores.argmax())
            ids.append(token)
            logprobs.append(float(scores[token]))
        return ids, logprobs


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--model", default="HuggingFaceTB/SmolLM2-135M-Instruct")
    parser.add_argument("--port", type=int, default=8000)
    args = parser.parse_args()
    disable_progress_bar()
    uvicorn.run(Server(args.model).app, port=args.port, log_level="warning")
