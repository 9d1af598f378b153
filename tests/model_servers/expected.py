"""The expected capture for each call. docs/reference/model-servers.md says why some lack tokens."""

from __future__ import annotations

from fnmatch import fnmatchcase

from tests.model_servers.calls import NOTHING, Call

ALL, NO_PROMPT = "ids logprobs prompt", "ids logprobs"
MARKED, NO_ROW = "none, row marked", "no row"

# Each entry lists servers, a pattern of calls, and what their row contains. The first match wins.
CAPTURED = (
    ("", f"{NOTHING}: *", NO_ROW),
    # The server refuses the loop's own request.
    ("", "*: too long", NO_ROW),
    ("", "*: bad parameter", NO_ROW),
    ("vllm litellm", "*: unknown model", NO_ROW),
    ("vllm litellm", "chat: usage", NO_ROW),
    ("vllm litellm llama.cpp", "*: top_logprobs alone", NO_ROW),
    ("sglang", "responses*: unknown model", NO_ROW),
    ("sglang", "responses, streamed: own logprobs", NO_ROW),
    ("sglang", "chat, streamed: own ids", NO_ROW),
    ("llama.cpp", "chat: two choices", NO_ROW),
    # Requesting more token data would change the response.
    ("vllm", "completions, streamed: echo", "prompt"),
    ("", "completions*: echo", MARKED),
    ("sglang", "*: top_logprobs alone", "ids prompt"),
    # The server returns only some of the tokens.
    ("litellm", "chat, streamed: tools", MARKED),
    ("litellm", "chat, streamed: emoji", MARKED),
    ("llama.cpp", "*: emoji", MARKED),
    # The server provides no more token data than this.
    ("", "messages*", MARKED),
    ("vllm", "responses*: tools", "ids prompt"),
    ("litellm sglang", "responses*: tools", MARKED),
    ("sglang", "responses, streamed: *", MARKED),
    ("litellm sglang", "responses*", "logprobs"),
    ("litellm", "completions, streamed: *", MARKED),
    ("litellm", "chat, streamed: *", NO_PROMPT),
    ("llama.cpp", "chat, streamed: tools", MARKED),
    ("llama.cpp", "responses*", MARKED),
    ("llama.cpp", "generate*", MARKED),  # No known format uses this path.
    ("llama.cpp tgi", "*", NO_PROMPT),
    ("sglang", "generate*", NO_PROMPT),
    ("", "*", ALL),
)


def expected(server: str, call: Call) -> str:
    return next(
        captured
        for servers, calls, captured in CAPTURED
        if (not servers or server in servers.split()) and fnmatchcase(call.name, calls)
    )
