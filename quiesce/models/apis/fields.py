"""Finds token fields under the various names that servers use, and joins them across a stream."""

from __future__ import annotations

from array import array
from collections.abc import Container, Iterable, Mapping, Sequence
from typing import Any

from quiesce.models.apis.api import Output, VersionSpan
from quiesce.util.json_values import mapping, mappings

MAX_ID = 1 << 31  # larger than any vocabulary; ids below it fit every data plane's integers
TEXTS = ("content", "text", "parts")


def output(places: Iterable[Any], text: Any) -> Output:
    """Collect one generation's tokens from the objects of a reply, under any known name.

    If there are several lists of logprobs, one with an item for each token id is preferred.

    Args:
        places: The objects to search, in order of preference.
        text: The generated text, or the objects that contain it.
    """
    ids, logprobs, prompts = list[Any](), list[Any](), list[Any]()
    spans, experts = list[Any](), list[Any]()
    for place in filter(None, map(mapping, places)):
        # This runs at every turn, and a place has few of the names. So absent ones cost no call.
        meta = place.get("meta_info")
        for holder in (place, meta) if isinstance(meta, dict) else (place,):
            spans.append(holder.get("weight_versions"))
            experts.append(holder.get("routed_experts"))
        tokens = tokens_of(place["logprobs"]) if "logprobs" in place else []
        meta_ids, meta_logprobs = _meta_tokens(meta) if meta else (None, None)
        raw_ids, raw_prompt = None, None
        if "output_messages" in place or "input_messages" in place:  # vLLM's raw messages
            raw_ids = joined(mappings(place.get("output_messages")), "tokens")
            raw_prompt = joined(mappings(place.get("input_messages")), "tokens")
        ids += [
            place.get("token_ids"),
            place.get("generation_token_ids"),  # NeMo Gym
            place.get("response_token_ids"),  # SGLang's chat
            place.get("output_ids"),  # SGLang's /generate
            meta_ids,
            raw_ids,
            _complete(map(_id_of, tokens)) if tokens else None,
        ]
        logprobs += [
            place.get("generation_log_probs"),
            meta_logprobs,
            [token.get("logprob") for token in tokens],
        ]
        prompts += [place.get("prompt_token_ids"), raw_prompt]
    found = first_ids(ids)
    lists = [numbers for numbers in map(_logprobs, filter(None, logprobs)) if numbers is not None]
    fitting = [numbers for numbers in lists if found is not None and len(numbers) == len(found)]
    best = next(iter([*fitting, *lists]), None)
    versions = reported_spans(next(filter(None, spans), None), len(found or ()))
    routing = next(filter(None, experts), None)
    return Output(found, best, first_ids(prompts), text_length(text), versions, routing)


def finish_reason(value: Any) -> str:
    """Return a finish reason as a string. SGLang's own API sends an object with a `type`."""
    reason = mapping(value).get("type", value)
    return reason if isinstance(reason, str) else ""


def trained_outputs(items: Iterable[Mapping[str, Any]]) -> list[Output]:
    """Return an `Output` for each message or item in which NeMo Gym has put a generation."""
    return [
        output([item], item) for item in items if isinstance(item.get("generation_token_ids"), list)
    ]


def first_ids(candidates: Iterable[Any]) -> Sequence[int] | None:
    """Return the first candidate that is a list of token ids, preferring a non-empty one."""
    empty = None
    for candidate in candidates:
        ids = None if candidate is None else _ids(candidate)
        if ids:
            return ids
        if ids is not None:
            empty = ids
    return empty


def text_length(value: Any) -> int:
    """Count the characters in all `content`, `text` and `parts` fields below `value`."""
    length, pending = 0, [value]
    for item in pending:
        if isinstance(item, str):
            length += len(item)
        elif isinstance(item, dict):
            pending += filter(None, map(item.get, TEXTS))
        elif isinstance(item, list):
            pending += item
    return length


# -- spellings ---------------------------------------------------------------------------------


def tokens_of(logprobs: Any) -> list[dict[str, Any]]:
    """Normalize logprobs to a list with one object per token, each with a `logprob` key.

    The input may be such a list, an object with that list as `content`, bare numbers, or the two
    parallel lists of the completions API.
    """
    inside = mapping(logprobs)
    numbers, texts = inside.get("token_logprobs"), inside.get("tokens")
    if isinstance(numbers, list):
        if not isinstance(texts, list) or len(texts) != len(numbers):
            texts = [""] * len(numbers)
        pairs = zip(texts, numbers, strict=True)
        return [{"token": text, "logprob": number} for text, number in pairs]
    tokens = logprobs if isinstance(logprobs, list) else inside.get("content")
    bare = tokens if isinstance(tokens, list) else []
    return mappings(tokens) or [{"logprob": number} for number in bare]


def reported_spans(reported: Any, tokens: int) -> tuple[VersionSpan, ...]:
    """Read `weight_versions` of vLLM or SGLang. Spans that do not cover the tokens are ignored."""
    spans, covered = list[VersionSpan](), 0
    for span in mappings(reported):
        end = span.get("end")
        if span.get("start") != covered or type(end) is not int or end < covered:
            return ()
        spans.append(VersionSpan(str(span.get("version")), end - covered))
        covered = end
    return tuple(spans) if covered == tokens else ()


def _meta_tokens(meta: Any) -> tuple[list[Any] | None, list[Any] | None]:
    """Return the ids and logprobs in SGLang's meta_info, which has [logprob, id, text] triples."""
    triples = mapping(meta).get("output_token_logprobs")
    if not isinstance(triples, list) or not all(map(_is_triple, triples)):
        return None, None
    return [triple[1] for triple in triples], [triple[0] for triple in triples]


def _is_triple(value: Any) -> bool:
    """Return whether the value can be SGLang's [logprob, id, text]. The text may be missing."""
    return isinstance(value, list | tuple) and len(value) >= 2


def _ids(value: Any) -> Sequence[int] | None:
    """Return the value as token ids, or None. An `array` was already validated by the parser."""
    if not isinstance(value, list):
        return value if isinstance(value, array) else None
    if set(map(type, value)) == {int} and min(value) >= 0 and max(value) < MAX_ID:
        return value
    return _complete(map(_token_id, value))


def _complete(found: Iterable[int | None]) -> list[int] | None:
    """Return the ids as a list, or None if any is missing."""
    ids = []
    for number in found:
        if number is None:
            return None
        ids.append(number)
    return ids


def _token_id(value: Any) -> int | None:
    """Return the value as a token id, or None. Some servers write ids as strings."""
    if isinstance(value, str) and len(value) < 12 and value.isascii() and value.isdigit():
        value = int(value)
    return value if type(value) is int and 0 <= value < MAX_ID else None


def _id_of(token: Mapping[str, Any]) -> int | None:
    """Return a token's id from `token_id`, `id` (llama.cpp) or the text `token_id:123`.

    vLLM writes the last form with --return-tokens-as-token-ids.
    """
    for name in ("token_id", "id"):
        if type(token.get(name)) is int:
            return _token_id(token[name])
    mark, _, digits = str(token.get("token", "")).partition(":")
    return _token_id(digits) if mark == "token_id" else None


def _logprobs(value: Any) -> list[float | None] | None:
    """Return the list as floats, with None for other items, or None if it has no number."""
    if not isinstance(value, list) or not value:
        return None
    if set(map(type, value)) == {float}:
        return value
    numbers = [
        float(item) if type(item) in (int, float) else _float_in_text(item) for item in value
    ]
    return numbers if any(number is not None for number in numbers) else None


def _float_in_text(value: Any) -> float | None:
    """Parse a number in a string. Some servers write non-finite ones so, as JSON has none."""
    try:
        return float(value) if isinstance(value, str) else None
    except ValueError:
        return None


# -- streams -----------------------------------------------------------------------------------


def by_index(pieces: Iterable[dict[str, Any]]) -> list[list[dict[str, Any]]]:
    """Group the pieces of a stream by their `index`, in ascending order."""
    found: dict[int, list[dict[str, Any]]] = {}
    for piece in pieces:
        number = piece.get("index")
        found.setdefault(number if type(number) is int else 0, []).append(piece)
    return [found[number] for number in sorted(found)]


def merged(pieces: Sequence[Any]) -> dict[str, Any]:
    """Merge the token fields of a stream's pieces into one object.

    Incremental fields are concatenated. For the others, the last non-empty value counts.
    """
    grown = ("token_ids", "response_token_ids", "generation_token_ids", "generation_log_probs")
    once = ("prompt_token_ids", "meta_info", "weight_versions", "routed_experts")
    tokens = [token for logprobs in at(pieces, "logprobs") for token in tokens_of(logprobs)]
    present = set().union(*map(mapping, pieces))  # A stream has many pieces, and few of the names.
    return {
        **{name: joined(pieces, name) if name in present else None for name in grown},
        **{name: last(pieces, name) if name in present else None for name in once},
        "logprobs": tokens,
    }


def at(pieces: Iterable[Any], name: str) -> list[Any]:
    """Return each piece's value for this key, or None where it has none."""
    return [piece.get(name) if isinstance(piece, dict) else None for piece in pieces]


def last(pieces: Iterable[Any], name: str) -> Any:
    """Return the last non-empty value for this key, or None."""
    return next(filter(None, reversed(at(pieces, name))), None)


def joined(pieces: Iterable[Any], name: str) -> Sequence[Any] | None:
    """Concatenate the pieces' lists for this key, or return None if no piece has one."""
    lists = [found for found in at(pieces, name) if isinstance(found, list | array)]
    if len(lists) == 1:
        return lists[0]
    return [item for found in lists for item in found] if lists else None


def text(pieces: Iterable[Any], name: str) -> str:
    """Concatenate the pieces' strings for this key."""
    return "".join(found for found in at(pieces, name) if isinstance(found, str))


def strip(value: Any, names: frozenset[str], nullable: Container[str] = ()) -> None:
    """Delete the named fields from an object, or set them to null if they are `nullable`."""
    for name in names & mapping(value).keys():
        if name in nullable:
            value[name] = None
        else:
            del value[name]
