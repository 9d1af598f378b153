"""POST /v1/completions, whose prompt is text, token ids, or a batch of those.

Replies are read like those of chat completions.
"""

from __future__ import annotations

from typing import Any

from attrs import evolve

from quiesce.models.apis import chat
from quiesce.models.apis.api import Generation, as_single_event


def reply(generation: Generation) -> dict[str, Any]:
    """Build the text completion body for a scripted reply."""
    logprobs = {"tokens": generation.tokens, "token_logprobs": generation.logprobs}
    choice = {
        "index": 0,
        "text": generation.only_text,
        "finish_reason": "stop",
        "logprobs": logprobs,
        "token_ids": generation.ids,
    }
    return chat.head(generation, "text_completion") | {
        "id": f"cmpl-{generation.number}",
        "choices": [choice],
        "usage": chat.usage(generation),
    }


API = evolve(
    chat.API,
    name="completions",
    path="/completions",
    prompt="prompt",
    reply=reply,
    events=as_single_event(reply),
    # Here `logprobs` is the number of most probable tokens, and llama.cpp returns nothing for 0.
    asks=(chat.ALL_OPTIONS | {"logprobs": 1}, {"logprobs": 1}, {}),
    stream_asks=(),
    # With capture fields, vLLM would omit the echoed prompt, and compute its logprobs.
    clashes={"echo": frozenset(chat.ALL_OPTIONS)},
    brought=chat.BROUGHT,
)
