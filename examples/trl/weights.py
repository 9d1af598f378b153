"""Serves completions from the weights that are being trained, in place of a vLLM server.

A sample depends only on the weights, the prompt and the request's `seed`. Requests run one at a
time, because other requests in the same batch could change the last bits of a logit.
"""

import json
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any

import torch


def complete(model: Any, tokenizer: Any, request: dict[str, Any]) -> dict[str, Any]:
    """Return the reply to POST /v1/completions, with token ids as in vLLM's `return_token_ids`."""
    prompt, allowed = request["prompt"], torch.tensor(request["allowed_token_ids"])
    generator = torch.Generator().manual_seed(request["seed"])
    generated: list[int] = []
    logprobs: list[float] = []
    with torch.no_grad():
        for _ in range(request["max_tokens"]):
            logits = model(torch.tensor([prompt + generated]), logits_to_keep=1).logits[0, -1]
            logits = logits.log_softmax(-1)
            picked = torch.multinomial(logits[allowed].softmax(-1), 1, generator=generator)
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
            request = json.loads(self.rfile.read(int(self.headers["content-length"])))
            with one_at_a_time:
                body = json.dumps(complete(model, tokenizer, request)).encode()
            self.send_response(200)
            self.send_header("content-type", "application/json")
            self.send_header("content-length", str(len(body)))
            self.end_headers()
            self.wfile.write(body)

        def log_message(self, *_: Any) -> None:
            """Log nothing. The default would print a line for each turn."""

    with ThreadingHTTPServer(("127.0.0.1", 0), Handler) as server:
        thread = threading.Thread(target=server.serve_forever, daemon=True)
        thread.start()
        try:
            yield f"http://127.0.0.1:{server.server_port}"
        finally:
            server.shutdown()
            thread.join()
