"""The test requests: each variant of each API, streamed or not, and calls that generate nothing."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

from attrs import frozen

from tests.model_servers.servers import CONTEXT_TOKENS, MODEL

PROMPT, TOO_LONG = "Look left.", "word " * (CONTEXT_TOKENS + 1)
FEW_TOKENS, CALL_TOKENS = 8, 64
NOTHING = "no generation"
SCHEMA = {
    "type": "object",
    "properties": {"where": {"type": "string", "enum": ["left"]}},
    "required": ["where"],
    "additionalProperties": False,
    "const": {"where": "left"},  # Random weights would fill any gap with white space.
}
TOOL = {"name": "look", "description": "Look."}


@frozen
class Call:
    """One request to a model server. `body` is None for a GET."""

    api: str
    variant: str
    path: str
    body: dict[str, Any] | None = None
    streamed: bool = False

    @property
    def kind(self) -> str:
        return self.api + ", streamed" * self.streamed

    @property
    def name(self) -> str:
        return f"{self.kind}: {self.variant}"


def variants_of(
    api: str, path: str, plain: dict[str, Any], variants: dict[str, Any], stream_path: str = ""
) -> Iterator[Call]:
    """Yield each variant, streamed and not. `variants` maps a name to its changes to `plain`."""
    for variant, changes in {"plain": {}, **variants}.items():
        body = plain | changes
        yield Call(api, variant, path, body)
        streamed = body if stream_path else body | {"stream": True}
        yield Call(api, variant, stream_path or path, streamed, streamed=True)


def _says(text: str) -> dict[str, Any]:
    return {"messages": [{"role": "user", "content": text}]}


_GREEDY = {"model": MODEL, "temperature": 0}
_SHORT = _GREEDY | {"max_tokens": FEW_TOKENS}
_RESPONSE = _GREEDY | {"input": PROMPT, "max_output_tokens": 16}
_WRONG = {"unknown model": {"model": "nobody"}, "bad parameter": {"temperature": "hot"}}

COMMON = (
    *variants_of("chat", "/v1/chat/completions", _SHORT | _says(PROMPT), {
        "tools": {
            "tools": [{"type": "function", "function": TOOL | {"parameters": SCHEMA}}],
            "tool_choice": {"type": "function", "function": {"name": "look"}},
            "max_tokens": CALL_TOKENS,
        },
        "own logprobs": {"logprobs": True, "top_logprobs": 1},
        "own ids": {"return_token_ids": True},
        "echo": {"echo": True},
        # Force an emoji in vLLM's and llama.cpp's syntax. SGLang's script returns one anyway.
        "emoji": {"structured_outputs": {"choice": ["a🦀"]}, "grammar": 'root ::= "a🦀"'},
        "top_logprobs alone": {"top_logprobs": 1},
        "routed experts": {"return_routed_experts": True},
        "usage": {"stream_options": {"include_usage": True, "continuous_usage_stats": True}},
        "too long": _says(TOO_LONG), **_WRONG,
    }),
    *variants_of("completions", "/v1/completions", _SHORT | {"prompt": PROMPT}, {
        "own logprobs": {"logprobs": 1},
        "own ids": {"return_token_ids": True},
        "echo": {"echo": True},
        "too long": {"prompt": TOO_LONG}, **_WRONG,
    }),
    *variants_of("responses", "/v1/responses", _RESPONSE, {
        "tools": {
            "tools": [TOOL | {"type": "function", "parameters": SCHEMA}],
            "tool_choice": {"type": "function", "name": "look"}, "max_output_tokens": CALL_TOKENS,
        },
        "own logprobs": {"include": ["message.output_text.logprobs"]},
        "too long": {"input": TOO_LONG}, **_WRONG,
    }),
    *variants_of("messages", "/v1/messages", _SHORT | _says(PROMPT), {
        "tools": {
            "tools": [TOOL | {"input_schema": SCHEMA}],
            "tool_choice": {"type": "tool", "name": "look"}, "max_tokens": CALL_TOKENS,
        },
        "too long": _says(TOO_LONG), **_WRONG,
    }),
    Call("chat", "two choices", "/v1/chat/completions", {
        **_SHORT, **_says(PROMPT), "n": 2, "temperature": 1, "seed": 1,
    }),
    Call(NOTHING, "models", "/v1/models"),
    Call(NOTHING, "tokenize", "/tokenize", {"model": MODEL, "prompt": PROMPT, "content": PROMPT}),
    Call(NOTHING, "count tokens", "/v1/messages/count_tokens", {"model": MODEL, **_says(PROMPT)}),
    Call(NOTHING, "embeddings", "/v1/embeddings", {"model": MODEL, "input": PROMPT}),
)  # fmt: skip
HEALTH = Call(NOTHING, "health", "/health")

# Each server's own API.
_SAMPLING = {"temperature": 0, "max_tokens": FEW_TOKENS}
VLLM = tuple(variants_of(
    "generate", "/inference/v1/generate", {"token_ids": [11, 12], "sampling_params": _SAMPLING}, {
        "own logprobs": {"sampling_params": _SAMPLING | {"logprobs": 1}},
        "too long": {"token_ids": [11] * (CONTEXT_TOKENS + 1)},
        "bad parameter": {"sampling_params": {"temperature": -1}},
    },
))  # fmt: skip
SGLANG = tuple(variants_of("generate", "/generate", {"text": PROMPT}, {
    "own logprobs": {"return_logprob": True},
    "too long": {"text": TOO_LONG},
    "bad parameter": {"sampling_params": {"temperature": -1}},
}))  # fmt: skip
LLAMA = tuple(variants_of("generate", "/completion", _SHORT | {"prompt": PROMPT}, {
    "own logprobs": {"n_probs": 1},
    "too long": {"prompt": TOO_LONG},
    "bad parameter": {"grammar": "no grammar"},
}))  # fmt: skip
TGI = tuple(variants_of("generate", "/generate", {"inputs": PROMPT, "parameters": {}}, {
    "own logprobs": {"parameters": {"details": True}},
    "too long": {"inputs": TOO_LONG},
    "bad parameter": {"parameters": {"temperature": -1}},
}, stream_path="/generate_stream"))  # fmt: skip

CALLS = {
    "vllm": (HEALTH, *COMMON, *VLLM),
    "litellm": (Call(NOTHING, "health", "/health/liveliness"), *COMMON),
    "sglang": (HEALTH, *COMMON, *SGLANG),
    "llama.cpp": (HEALTH, *COMMON, *LLAMA),
    "tgi": (HEALTH, *TGI),
}
