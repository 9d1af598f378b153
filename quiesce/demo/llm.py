"""A real language model on a CPU: SmolLM2-135M-Instruct behind an OpenAI-compatible server.

`xllamacpp` is llama.cpp with its server. Token ids and logprobs are in
`choices[0].logprobs.content[i]`, as `id` and `logprob`.
Runs as a process of its own: `python -m quiesce.demo.llm --port P`.
"""

from __future__ import annotations

import argparse
import signal
import sys
import threading
import time
from pathlib import Path
from typing import Any

from quiesce.demo.options import DEFAULT_LLM

CONTEXT_TOKENS = 1024  # a prompt of the demo has about 100


def weights(source: str = DEFAULT_LLM) -> Path:
    """Return the model's file for llama.cpp, or raise ValueError."""
    from quiesce.demo.llm_weights import model_file

    return model_file(source)


def parameters(port: int, model: Path) -> Any:
    """Return llama.cpp settings for loopback only, one thread and one request at a time."""
    import xllamacpp

    settings = xllamacpp.CommonParams()
    settings.model.path, settings.model_alias = str(model), {"smollm2-135m"}
    settings.hostnames, settings.port = ["127.0.0.1"], port
    settings.n_parallel, settings.n_ctx = 1, CONTEXT_TOKENS
    settings.cpuparams.n_threads = settings.cpuparams_batch.n_threads = 1
    # Without jinja, the grammar of response_format applies from the first token. With it, the model
    # may wrap its answer in a code fence, which doubles the length of a reply.
    settings.use_jinja = False
    settings.warmup, settings.verbosity = False, -1
    return settings


def main(arguments: list[str] | None = None) -> int:
    """Serve until SIGINT or SIGTERM, after printing `ready URL` with the actual port."""
    parser = argparse.ArgumentParser(prog="python -m quiesce.demo.llm", description=__doc__)
    parser.add_argument("--port", type=int, required=True, help="on 127.0.0.1; 0: any free one")
    parser.add_argument("--llm", default=DEFAULT_LLM, help="a name on Hugging Face, or a folder")
    given = parser.parse_args(arguments)
    import xllamacpp

    try:
        port, model = given.port, weights(given.llm)
    except ValueError as error:
        parser.error(str(error))
    try:
        server = xllamacpp.Server(parameters(port, model))
    except RuntimeError as error:
        print(
            f"no model server on 127.0.0.1:{port}; is the port in use? ({error})", file=sys.stderr
        )
        return 2
    stopping = threading.Event()
    for number in (signal.SIGINT, signal.SIGTERM):
        signal.signal(number, lambda *_: stopping.set())
    print(f"ready {server.listening_address}", flush=True)
    while not stopping.is_set():
        time.sleep(0.2)  # a signal that another thread receives would not end a wait
    return 0


if __name__ == "__main__":
    sys.exit(main())
