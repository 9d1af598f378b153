"""SGLang's POST /generate, which returns one reply, or a list for several prompts or samples."""

from __future__ import annotations

from collections.abc import Sequence
from itertools import chain, pairwise
from typing import Any

from quiesce.models.apis import fields
from quiesce.models.apis.api import (
    Generation,
    ModelApi,
    Output,
    as_single_event,
)
from quiesce.models.apis.content import (
    Message,
    message_of_choice,
)
from quiesce.util.json_values import mapping, mappings

LOGPROB_OPTION = "return_logprob"
META_FIELDS = frozenset(
    {
        "output_token_logprobs", "input_token_logprobs", "output_top_logprobs",
        "input_top_logprobs", "output_token_ids_logprobs", "input_token_ids_logprobs",
        "output_token_logprobs_length",
    }
)  # fmt: skip


def outputs(reply: Any) -> list[Output]:
    """Return the tokens of each generation in the reply."""
    return [
        fields.output((answer, answer.get("meta_info")), answer.get("text"))
        for answer in _generations(reply)
    ]


def finish_reasons(reply: Any) -> list[str]:
    metas = fields.at(_generations(reply), "meta_info")
    return list(map(fields.finish_reason, fields.at(metas, "finish_reason")))


def _generations(reply: Any) -> list[dict[str, Any]]:
    """Return the reply's generations as a list, whether it has one or several."""
    answers = mappings(reply if isinstance(reply, list) else [reply])
    return [answer for answer in answers if "meta_info" in answer or "text" in answer]


def fold(events: Sequence[Any]) -> Any:
    """Merge a stream, whose events are cumulative or, with a server option, incremental."""
    return list(map(_folded, fields.by_index(mappings([*events]))))


def _folded(pieces: list[dict[str, Any]]) -> dict[str, Any]:
    """Merge the stream events of one generation into a complete one."""
    metas = fields.at(pieces, "meta_info")
    count = fields.last(metas, "completion_tokens")
    tokens = _merged(fields.at(metas, "output_token_logprobs"), count)
    return {
        "text": "".join(_merged(fields.at(pieces, "text"), None)),
        "output_ids": _merged(fields.at(pieces, "output_ids"), count) or None,
        "prompt_token_ids": fields.last(pieces, "prompt_token_ids"),
        "meta_info": {**mapping(metas[-1]), "output_token_logprobs": tokens or None},
    }


def _merged(values: list[Any], count: int | None) -> list[Any]:
    """Merge one field's values, after detecting whether they are cumulative or incremental.

    That differs by field and by SGLang release. `count` is the final number of items, if known.
    """
    parts = list(filter(None, values))
    grows = (
        parts
        and sum(map(len, parts)) != count
        and (len(parts[-1]) == count or len(parts[-1]) > len(parts[0]))
        and all(new[: len(old)] == old for old, new in pairwise(parts))
    )
    return list(parts[-1] if grows else chain.from_iterable(parts))


def strip(reply: Any, names: frozenset[str], _first: Any) -> None:
    """Remove these fields from each generation's `meta_info`, in place."""
    for found in mappings(reply if isinstance(reply, list) else [reply]):
        fields.strip(found.get("meta_info"), names)


def messages(reply: Any) -> list[Message]:
    """Return a readable message for each generation, or [] for another API's reply."""
    answers = mappings(reply if isinstance(reply, list) else [reply])
    are_ours = all(answer.keys() & {"text", "output_ids"} for answer in answers)
    return list(map(message_of_choice, answers)) if are_ours else []


def reply(generation: Generation) -> dict[str, Any]:
    """Build SGLang's /generate body for a scripted reply."""
    pairs = zip(generation.logprobs, generation.ids, strict=True)
    return {
        "text": generation.only_text,
        "output_ids": generation.ids,
        "meta_info": {
            "id": str(generation.number),
            "finish_reason": {"type": "stop"},
            "completion_tokens": len(generation.ids),
            "output_token_logprobs": [[logprob, number, None] for logprob, number in pairs],
        },
    }


API = ModelApi(
    name="generate",
    path="/generate",
    prompt="text",
    outputs=outputs,
    fold=fold,
    reply_key="text",
    owns_event=lambda event: "text" in event,
    fold_messages=fold,
    messages=messages,
    strip=strip,
    reply=reply,
    events=as_single_event(reply),
    finish_reasons=finish_reasons,
    asks=({LOGPROB_OPTION: True}, {}),
    brought=dict.fromkeys(META_FIELDS, frozenset({LOGPROB_OPTION})),
    hint="is it an SGLang server?",
    sampling_field="sampling_params",
)
