"""Completions of the weights that are being trained: what a vLLM server does elsewhere.

Sampling is a function of the weights, the prompt and the request's `seed`: one request at a time,
so that no other one in the same batch changes the last bits of a logit.
"""

import json
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any

import torch


def complete(model: Any, tokenizer: Any, asked: dict[str, Any]) -> dict[str, Any]:
    """The reply to POST /v1/completions, with token ids as vLLM's `return_token_ids` has them."""
    prompt, allowed = asked["prompt"], torch.tensor(asked["allowed_token_ids"])
    chance = torch.Generator().manual_seed(asked["seed"])
    generated: list[int] = []
    logprobs: list[float] = []
    with torch.no_grad():
        for _ in range(asked["max_tokens"]):
            logits = model(torch.tensor([prompt + generated]), logits_to_keep=1).logits[0, -1]
            logits = logits.log_softmax(-1)
            picked = torch.multinomial(logits[allowed].softmax(-1), 1, generator=chance)
            generated.append(int(allowed[picked]))
            logprobs.append(float(logits[generated[-1]]))
    choice = {
        "index": 0,
        "text": tokenizer.decode(generated),
        "prompt_token_ids": prompt,
        "token_ids": generated,
        "logprobs": {"token_logprobs": logprobs},
        "finish_reason": "length",
    }
    return {"object": "text_completion", "choices": [choice]}


@contextmanager
def serving(model: Any, tokenizer: Any) -> Iterator[str]:
    """Serve the model from a thread of the trainer, on any free port, and yield its URL."""
    one_at_a_time = threading.Lock()

    class Handler(BaseHTTPRequestHandler):
        protocol_version, wbufsize, disable_nagle_algorithm = "HTTP/1.1", -1, True

        def do_POST(self) -> None:
            asked = json.loads(self.rfile.read(int(self.headers["content-length"])))
            with one_at_a_time:
                body = json.dumps(complete(model, tokenizer, asked)).encode()
            self.send_response(200)
            self.send_header("content-type", "application/json")
            self.send_header("content-length", str(len(body)))
            self.end_headers()
            self.wfile.write(body)

        def log_message(self, *_: Any) -> None:
            """Not a line for each turn."""

    with ThreadingHTTPServer(("127.0.0.1", 0), Handler) as server:
        thread = threading.Thread(target=server.serve_forever, daemon=True)
        thread.start()
        try:
            yield f"http://127.0.0.1:{server.server_port}"
        finally:
            server.shutdown()
            thread.join()
