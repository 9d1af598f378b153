"""Sample model server replies in every format, with each server's way of reporting tokens.

Each sample states the row that is expected from it. The default is the token ids 11 and 12, with
the logprobs -0.25 and -0.5.
"""

from __future__ import annotations

import json
from collections.abc import Iterator
from typing import Any

from attrs import Factory, frozen

from quiesce.models.apis import APIS, api_of
from quiesce.models.apis.api import (
    DONE,
    Generation,
    ModelApi,
)
from quiesce.models.apis.sse import event_of

IDS, LOGPROBS = [11, 12], [-0.25, -0.5]
PROMPT = [1, 2, 3]
GENERATION = Generation(1, "policy", "Oh Hi!")


@frozen
class Sample:
    """A model server's reply, and the tokens that must be captured from it.

    reply: The body of a plain response, or the events of a streamed one.
    prompt: Whether the reply includes the prompt's token ids.
    choices: The number of choices, each of which has the same tokens.
    """

    name: str
    path: str
    reply: Any
    prompt: bool = True
    choices: int = 1
    streamed: bool = False
    ids: list[int] = IDS
    logprobs: list[float] = LOGPROBS
    prompt_ids: list[int] = PROMPT
    format: ModelApi = Factory(lambda self: api_of(self.path), takes_self=True)

    @property
    def body(self) -> bytes:
        if not self.streamed:
            return json.dumps(self.reply).encode()
        return b"".join(map(event_of, self.reply))

    @property
    def request(self) -> dict[str, Any]:
        messages = [{"role": "user", "content": "abc"}]
        options = {name: {} for name, ask in self.format.asks[0].items() if isinstance(ask, dict)}
        return {self.format.prompt: messages, **options} | (
            {"stream": True} if self.streamed else {}
        )


def _chat(**choice: Any) -> dict[str, Any]:
    message = {"role": "assistant", "content": "Hi!"}
    return {"index": 0, "message": message, "finish_reason": "stop", **choice}


def _delta(text: str, index: int = 0, **choice: Any) -> dict[str, Any]:
    return {"index": index, "delta": {"content": text}, "finish_reason": None, **choice}


def _logprobs(*tokens: dict[str, Any]) -> dict[str, Any]:
    pairs = zip(tokens, LOGPROBS, strict=True)
    return {"content": [{"token": "x", "logprob": logprob, **token} for token, logprob in pairs]}


_BARE = _logprobs({}, {})
_META = {
    "id": "1", "finish_reason": {"type": "stop"}, "completion_tokens": 2,
    "output_token_logprobs": [[-0.25, 11, None], [-0.5, 12, None]],
}  # fmt: skip
_TRAINED = {
    "prompt_token_ids": PROMPT,
    "generation_token_ids": IDS,
    "generation_log_probs": LOGPROBS,
}
_PART = {"type": "output_text", "text": "Hi!", "annotations": []}


def _message(part: dict[str, Any], **item: Any) -> dict[str, Any]:
    return {"type": "message", "role": "assistant", "content": [_PART | part], **item}


def _half(number: int) -> dict[str, Any]:
    """Return chat completion logprobs for just one of the two tokens."""
    return {"content": [_BARE["content"][number]]}


CHAT, TEXT = "/v1/chat/completions", "/v1/completions"
RESPONSES, MESSAGES = "/v1/responses", "/v1/messages"


def _examples(*, streamed: bool) -> Iterator[Sample]:
    for known in APIS:
        if known.always_streams and not streamed:
            continue
        reply = [*known.events(GENERATION)] if streamed else known.reply(GENERATION)
        yield Sample(
            f"{known.name}{', streamed' * streamed}",
            f"/v1{known.path}",
            reply,
            prompt="prompt_token_ids" in json.dumps(reply),
            streamed=streamed,
            ids=GENERATION.ids,
            logprobs=GENERATION.logprobs,
            prompt_ids=GENERATION.prompt_ids,
            format=known,
        )


PLAIN = (
    *_examples(streamed=False),
    Sample("chat, vLLM with --return-tokens-as-token-ids", CHAT, {
        "choices": [_chat(logprobs=_logprobs({"token": "token_id:11"}, {"token": "token_id:12"}))],
    }, prompt=False),
    Sample("chat, SGLang", CHAT, {
        "choices": [_chat(prompt_token_ids=PROMPT, meta_info=_META, logprobs=_BARE)],
    }),
    Sample("chat, SGLang, without meta_info", CHAT, {
        "choices": [_chat(prompt_token_ids=PROMPT, response_token_ids=IDS, logprobs=_BARE)],
    }),
    Sample("chat, vLLM behind LiteLLM", CHAT, {
        "prompt_token_ids": PROMPT,
        "choices": [_chat(provider_specific_fields={"token_ids": IDS}, logprobs=_BARE)],
    }),
    Sample("chat, llama.cpp", CHAT, {
        "choices": [_chat(logprobs=_logprobs({"id": 11}, {"id": 12}))],
    }, prompt=False),
    Sample("chat, NeMo Gym", CHAT, {
        "choices": [_chat(message={"role": "assistant", "content": "Hi!", **_TRAINED})],
    }),
    Sample("chat, NeMo Gym, ids as texts", CHAT, {
        "choices": [_chat(message={"content": "Hi!", **_TRAINED,
                                   "generation_token_ids": ["11", "12"]})],
    }),
    Sample("chat, three choices", CHAT, {
        "prompt_token_ids": PROMPT,
        "choices": [_chat(index=n, token_ids=IDS, logprobs=_BARE) for n in range(3)],
    }, choices=3),
    Sample("chat, below a prefix", "/ng-rollout/p7_g2/v1/chat/completions", {
        "prompt_token_ids": PROMPT, "choices": [_chat(token_ids=IDS, logprobs=_BARE)],
    }),
    Sample("completions, tokens as ids", TEXT, {"choices": [{
        "text": "Hi!",
        "logprobs": {"tokens": ["token_id:11", "token_id:12"], "token_logprobs": LOGPROBS},
    }]}, prompt=False),
    Sample("completions, llama.cpp", TEXT, {"choices": [{
        "text": "Hi!", "logprobs": _logprobs({"id": 11}, {"id": 12}),
    }]}, prompt=False),
    Sample("completions, SGLang, two choices", TEXT, {"choices": [
        {"index": n, "text": "Hi!", "meta_info": _META, "prompt_token_ids": PROMPT}
        for n in range(2)
    ]}, choices=2),
    Sample("responses, logprobs with ids", RESPONSES, {
        "output": [_message({"logprobs": _logprobs({"id": 11}, {"id": 12})["content"]})],
    }, prompt=False),
    Sample("responses, vLLM's raw messages", RESPONSES, {
        "output": [_message({"logprobs": _BARE["content"]})],
        "input_messages": [{"type": "raw_message_tokens", "message": "abc", "tokens": PROMPT}],
        "output_messages": [{"type": "raw_message_tokens", "message": "Hi!", "tokens": IDS}],
    }),
    Sample("responses, NeMo Gym", RESPONSES, {"output": [_message({}, **_TRAINED)]}),
    Sample("responses, NeMo Gym, a tool call", RESPONSES, {"output": [
        {"type": "reasoning", "summary": []},
        {"type": "function_call", "name": "add", "arguments": "{}", **_TRAINED},
    ]}),
    Sample("messages, NeMo Gym", MESSAGES, {
        "type": "message", "content": [{"type": "text", "text": "Hi!", **_TRAINED}],
        "stop_reason": "end_turn",
    }),
    Sample("generate, SGLang, two samples", "/generate", [
        {"text": "Hi!", "meta_info": _META}, {"text": "Hi!", "meta_info": _META},
    ], prompt=False, choices=2),
)  # fmt: skip

_END = {"choices": [_delta("", finish_reason="stop")]}
STREAMED = tuple(
    Sample(f"{name}, streamed", path, [*events], prompt=prompt, choices=choices, streamed=True)
    for name, path, prompt, choices, events in (
        ("chat, vLLM", CHAT, True, 1, [
            {"prompt_token_ids": PROMPT, "choices": [_delta("")]},
            {"choices": [_delta("H", token_ids=[11], logprobs=_half(0))]},
            {"choices": [_delta("i!", token_ids=[12], logprobs=_half(1))]},
            _END, {"choices": [], "usage": {"completion_tokens": 2}}, DONE,
        ]),
        ("chat, no last event", CHAT, False, 1, [
            {"choices": [_delta("H", token_ids=[11], logprobs=_half(0))]},
            {"choices": [_delta("i!", token_ids=[12], logprobs=_half(1), finish_reason="stop")]},
        ]),
        ("chat, llama.cpp", CHAT, False, 1, [
            {"choices": [_delta("Hi!", logprobs=_logprobs({"id": 11}, {"id": 12}))]}, _END, DONE,
        ]),
        ("chat, SGLang, meta_info at the end", CHAT, True, 1, [
            {"choices": [_delta("Hi!", prompt_token_ids=PROMPT)]},
            {"choices": [_delta("", finish_reason="stop", meta_info=_META)]}, DONE,
        ]),
        ("chat, SGLang, ids in sglext", CHAT, True, 2, [
            {"choices": [_delta("Hi!", n, logprobs=_BARE) for n in range(2)]},
            {"choices": [], "sglext": {"input_ids": PROMPT, "output_ids": [IDS, IDS]}}, DONE,
        ]),
        ("chat, two choices in turn", CHAT, True, 2, [
            {"prompt_token_ids": PROMPT, "choices": [_delta("", 1), _delta("", 0)]},
            {"choices": [_delta("H", 1, token_ids=[11], logprobs=_half(0))]},
            {"choices": [_delta("Hi!", 0, token_ids=IDS, logprobs=_BARE)]},
            {"choices": [_delta("i!", 1, token_ids=[12], logprobs=_half(1))]}, DONE,
        ]),
        ("chat, NeMo Gym", CHAT, True, 1, [
            {"choices": [{"index": 0, "delta": {"content": "Hi!", **_TRAINED}}]}, DONE,
        ]),
        ("completions, vLLM", TEXT, True, 1, [
            {"choices": [{
                "index": 0, "text": text, "token_ids": [IDS[n]],
                "prompt_token_ids": None if n else PROMPT,
                "logprobs": {"tokens": [text], "token_logprobs": [LOGPROBS[n]]},
            }]} for n, text in enumerate(("H", "i!"))
        ] + [DONE]),
        ("responses, NeMo Gym, everything at the end", RESPONSES, True, 1, [
            {"type": "response.created", "response": {"output": []}},
            {"type": "response.output_text.delta", "delta": "Hi!", "logprobs": []},
            {"type": "response.completed", "response": {"output": [_message({}, **_TRAINED)]}},
        ]),
        ("responses, logprobs in the deltas", RESPONSES, False, 1, [
            {"type": "response.created", "response": {"output": []}},
            {"type": "response.output_text.delta", "delta": "H",
             "logprobs": [{"token_id": 11, "logprob": -0.25}]},
            {"type": "response.output_text.delta", "delta": "i!",
             "logprobs": [{"token_id": 12, "logprob": -0.5}]},
            {"type": "response.completed", "response": {"output": [_message({})]}}, DONE,
        ]),
        ("messages, ids with the deltas", MESSAGES, True, 1, [
            {"type": "message_start", "message": {"content": [], "prompt_token_ids": PROMPT}},
            {"type": "content_block_start", "index": 0, "content_block": {"type": "text"}},
            {"type": "content_block_delta", "index": 0, "token_ids": IDS, "logprobs": _BARE,
             "delta": {"type": "text_delta", "text": "Hi!"}},
            {"type": "content_block_stop", "index": 0},
            {"type": "message_delta", "delta": {"stop_reason": "end_turn"}},
            {"type": "message_stop"},
        ]),
        ("messages, NeMo Gym", MESSAGES, True, 1, [
            {"type": "message_start", "message": {"content": []}},
            {"type": "content_block_start", "index": 0,
             "content_block": {"type": "text", "text": "", **_TRAINED}},
            {"type": "content_block_delta", "index": 0,
             "delta": {"type": "text_delta", "text": "Hi!"}},
            {"type": "message_delta", "delta": {"stop_reason": "end_turn"}},
            {"type": "message_stop"},
        ]),
        ("generate, SGLang", "/generate", False, 1, [
            {"text": "H", "output_ids": [11],
             "meta_info": {"output_token_logprobs": [[-0.25, 11, None]]}},
            {"text": "Hi!", "output_ids": IDS, "meta_info": _META}, DONE,
        ]),
        ("generate, SGLang, only what is new", "/generate", False, 1, [
            {"text": "H", "output_ids": [11],
             "meta_info": {"output_token_logprobs": [[-0.25, 11, None]]}},
            {"text": "i!", "output_ids": [12],
             "meta_info": {"output_token_logprobs": [[-0.5, 12, None]]}}, DONE,
        ]),
    )
)  # fmt: skip
ALL = (*PLAIN, *_examples(streamed=True), *STREAMED)
