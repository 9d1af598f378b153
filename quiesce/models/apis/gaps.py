"""Detects replies that omit some of their tokens but look complete.

llama.cpp, and LiteLLM in streams, omit tokens that add no text. Those are all but the last token of
a multi-token character, and the tokens that a tool-call or reasoning parser holds back.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from quiesce.models.apis import fields
from quiesce.util.json_values import mapping, mappings

PARSED = ("tool_calls", "reasoning_content")  # message fields that a parser fills
HINT = (
    "llama.cpp, and LiteLLM in streams, leave out tokens that add no text. Do not stream through "
    "LiteLLM, or put the policy server directly in front of vLLM or SGLang"
)


def has_gaps(reply: Any, headers: Mapping[str, str]) -> bool:
    """Return whether a chat or completions reply may omit some of the generated tokens.

    For a stream, merge its events into one reply first.
    """
    top, streamed = mapping(reply), "event-stream" in headers.get("content-type", "")
    choices = mappings(top.get("choices"))
    if generated := mapping(top.get("timings")).get("predicted_n"):  # llama.cpp; counts one choice
        choices = choices[:1]
    elif streamed and "x-litellm-call-id" in headers:
        generated = mapping(top.get("usage")).get("completion_tokens")
    else:
        return False
    reported = sum(_reported_tokens(choice, streamed) for choice in choices)
    # A shortfall alone proves no gap, because the tokens of a stop string are cut off with it.
    return (not generated or reported < generated) and any(
        _may_lack(choice, streamed) for choice in choices
    )


def _reported_tokens(choice: Mapping[str, Any], streamed: bool) -> int:
    """Count the tokens in a choice's logprobs.

    Add one for the end-of-text token that llama.cpp's chat streams always omit, so that its absence
    is not mistaken for lost tokens.
    """
    ended = choice.get("finish_reason") != "length"
    unreported = streamed and ended and not (choice.get("token_ids") or choice.get("text"))
    return len(fields.tokens_of(choice.get("logprobs"))) + unreported


def _may_lack(choice: Mapping[str, Any], streamed: bool) -> bool:
    """Return whether the server may have left tokens out of this choice's logprobs.

    Some servers do so for non-ASCII characters, and for streamed tool calls or reasoning.
    """
    tokens, message = fields.tokens_of(choice.get("logprobs")), mapping(choice.get("message"))
    text = fields.text(tokens, "token") + fields.text([message], "content")
    held_back = streamed and any(map(message.get, PARSED))
    return bool(tokens) and (held_back or not text.isascii())
