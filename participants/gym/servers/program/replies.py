"""Extracts tool calls, ids, text and usage from a reply of any API, streamed or not. No I/O.

The patterns cannot match inside generated text, because JSON escapes its quotes.
"""

from __future__ import annotations

import re

from quiesce.participants.gym.protocol.loose_json import json_of
from quiesce.participants.gym.protocol.reply import Reply

_CALLS_TOOLS = re.compile(
    rb'"tool_calls"\s*:\s*\[\s*\{|"type"\s*:\s*"(tool_use|(function|custom_tool|local_shell)_call)"'
)
_ID = re.compile(rb'"(?:call_)?id"\s*:\s*"([^"\\]+)"')
_GENERATED = re.compile(rb'"(?:completion|output|generated)_tokens"\s*:\s*(\d{1,12})')
_TEXT = re.compile(
    rb'"(?:text|content|thinking|reasoning|reasoning_content|arguments|partial_json)"'
    rb'\s*:\s*("(?:[^"\\]++|\\.)*+")'
)


def calls_tools(reply: Reply) -> bool:
    """Return whether the reply succeeded and contains a tool call."""
    return reply.good and _CALLS_TOOLS.search(reply.body) is not None


def ids_in(reply: Reply) -> set[str]:
    """Return the values of all `id` and `call_id` fields in the reply."""
    return {found.decode(errors="replace") for found in _ID.findall(reply.body)}


def text_in(reply: Reply) -> str:
    """Return all that the model wrote, with its reasoning and the arguments of its tool calls."""
    return "".join(json_of(found) or "" for found in _TEXT.findall(reply.body))


def generated_tokens(reply: Reply) -> int | None:
    """Return the count in the reply's last usage, or None if it reports no usage."""
    counts = _GENERATED.findall(reply.body)
    return int(counts[-1]) if counts else None
