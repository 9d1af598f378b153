"""llama.cpp's server with the demo's model, and tools. Arguments: port, context, chat template."""

import signal
import sys
from pathlib import Path

import xllamacpp

from quiesce.demo import llm

if __name__ == "__main__":
    port, context_tokens, template = sys.argv[1:]
    settings = llm.parameters(int(port), llm.weights())
    settings.n_ctx, settings.offline = int(context_tokens), True
    settings.use_jinja, settings.chat_template = True, Path(template).read_text()
    settings.cache_prompt = False  # Replies would differ, as they report the cached prompt length.
    server = xllamacpp.Server(settings)
    signal.pause()
