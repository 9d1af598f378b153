"""POST /generate and /generate_stream of Text Generation Inference, whose prompt is `inputs`."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Any

from attrs import evolve

from quiesce.models.apis import fields
from quiesce.models.apis.api import (
    LOGPROB,
    Generation,
    ModelApi,
    Output,
)
from quiesce.models.apis.content import (
    Message,
    message_of_choice,
)
from quiesce.models.sampling import NEUTRAL
from quiesce.util.json_values import mapping, mappings

TEXT = "generated_text"
_WARPERS = ("temperature", "top_p", "top_k")  # TGI samples if one is set, or else `do_sample`.


def outputs(reply: Any) -> list[Output]:
    """Return the tokens of the reply's single generation, from its `details`."""
    details = mapping(mapping(reply).get("details"))
    prompt_ids = fields.at(mappings(details.get("prefill")), "id")
    tokens = {"logprobs": details.get("tokens"), "prompt_token_ids": prompt_ids}
    return [fields.output([tokens], mapping(reply).get(TEXT))]


def finish_reasons(reply: Any) -> list[str]:
    return [fields.finish_reason(mapping(mapping(reply).get("details")).get("finish_reason"))]


def fold(events: Sequence[Any]) -> Any:
    """Merge a stream's events into the equivalent non-streamed reply."""
    details = {**mapping(fields.last(events, "details")), "tokens": fields.at(events, "token")}
    return {TEXT: fields.last(events, TEXT), "details": details}


def strip(reply: Any, names: frozenset[str], _first: Any) -> None:
    """Remove these fields from a reply or an event, in place."""
    fields.strip(reply, names)


def spell_sampling(parameters: dict[str, Any]) -> dict[str, Any]:
    """Leave out the values that TGI rejects: temperature 0, top_p 1 and top_k -1."""
    temperature = parameters.get("temperature")
    unset = [name for name in _WARPERS if temperature == 0 or parameters.get(name) == NEUTRAL[name]]
    spelled = {name: value for name, value in parameters.items() if name not in unset}
    return spelled if temperature is None else spelled | {"do_sample": temperature != 0}


def messages(reply: Any) -> list[Message]:
    """Return a readable message for each generated text in a TGI reply."""
    answers = mappings(reply if isinstance(reply, list) else [reply])
    return [message_of_choice({"text": answer[TEXT]}) for answer in answers if TEXT in answer]


def reply(generation: Generation) -> dict[str, Any]:
    """Build TGI's /generate body for a scripted reply."""
    tokens = [
        {"id": number, "text": text, "logprob": LOGPROB, "special": False}
        for number, text in zip(generation.ids, generation.tokens, strict=True)
    ]
    details = {"finish_reason": "eos_token", "generated_tokens": len(tokens), "prefill": []}
    return {TEXT: generation.only_text, "details": details | {"tokens": tokens}}


def events(generation: Generation) -> Iterator[dict[str, Any]]:
    """Yield one stream event for each token of a scripted reply."""
    details = reply(generation)["details"]
    tokens = details.pop("tokens")
    for count, token in enumerate(tokens, 1):
        text, end = (generation.text, details) if count == len(tokens) else (None, None)
        yield {"index": count, "token": token, TEXT: text, "details": end}


API = ModelApi(
    name="TGI's generate",
    path="/generate",
    prompt="inputs",
    outputs=outputs,
    fold=fold,
    reply_key=TEXT,
    owns_event=lambda event: "token" in event,
    fold_messages=fold,
    messages=messages,
    strip=strip,
    reply=reply,
    events=events,
    finish_reasons=finish_reasons,
    asks=({"parameters": {"details": True}}, {}),
    brought={"details": frozenset({"parameters:details", "parameters:decoder_input_details"})},
    stream_asks=({},),  # each event includes its token anyway
    hint="TGI gives them for a request that has `parameters`",
    is_last=lambda event: mapping(event).get(TEXT) is not None,
    sampling_field="parameters",
    sampling_names=frozenset({*_WARPERS, "repetition_penalty", "frequency_penalty"}),
    spell_sampling=spell_sampling,
)
STREAM = evolve(API, name="TGI's generate_stream", path="/generate_stream", always_streams=True)
