"""Finds the fields of a reply as loosely as servers write them, and joins those of a stream."""

from __future__ import annotations

from array import array
from collections.abc import Container, Iterable, Mapping, Sequence
from typing import Any

from quiesce.participants.gym.protocol.loose_json import mapping, mappings
from quiesce.participants.gym.servers.policy.formats.reply_format import Output, VersionSpan

MAX_ID = 1 << 31  # more than any vocabulary has, and a whole number in every data plane
TEXTS = ("content", "text", "parts")


def output(places: Iterable[Any], text: Any) -> Output:
    """The tokens that these objects of a reply have, under whatever name, best place first. Of
    logprobs, those that fit the ids come before others. text: what was generated."""
    ids, logprobs, prompts = list[Any](), list[Any](), list[Any]()
    spans, experts = list[Any](), list[Any]()
    for place in filter(None, map(mapping, places)):
        for holder in (place, mapping(place.get("meta_info"))):
            spans.append(holder.get("weight_versions"))
            experts.append(holder.get("routed_experts"))
        tokens = tokens_of(place.get("logprobs"))
        meta_ids, meta_logprobs = _of_meta(place.get("meta_info"))
        ids += [
            place.get("token_ids"),
            place.get("generation_token_ids"),  # NeMo Gym
            place.get("response_token_ids"),  # SGLang's chat
            place.get("output_ids"),  # SGLang's /generate
            meta_ids,
            joined(mappings(place.get("output_messages")), "tokens"),  # vLLM's raw messages
            _complete(map(_id_of, tokens)) or None,
        ]
        logprobs += [
            place.get("generation_log_probs"),
            meta_logprobs,
            [token.get("logprob") for token in tokens],
        ]
        raw_prompt = joined(mappings(place.get("input_messages")), "tokens")
        prompts += [place.get("prompt_token_ids"), raw_prompt]
    found = first_ids(ids)
    lists = [numbers for numbers in map(_logprobs, logprobs) if numbers is not None]
    fitting = [numbers for numbers in lists if found is not None and len(numbers) == len(found)]
    best = next(iter([*fitting, *lists]), None)
    versions = _version_spans(next(filter(None, spans), None), len(found or ()))
    routing = next(filter(None, experts), None)
    return Output(found, best, first_ids(prompts), text_length(text), versions, routing)


def finish_reason(value: Any) -> str:
    """SGLang's own API gives an object with a `type`, and the others give a text."""
    reason = mapping(value).get("type", value)
    return reason if isinstance(reason, str) else ""


def trained_outputs(items: Iterable[Mapping[str, Any]]) -> list[Output]:
    """Of the messages or output items into which NeMo Gym has put a generation each."""
    return [
        output([item], item) for item in items if isinstance(item.get("generation_token_ids"), list)
    ]


def first_ids(candidates: Iterable[Any]) -> Sequence[int] | None:
    """The first candidate that is a list of token ids; one that is not empty, if there is any."""
    empty = None
    for ids in map(_ids, filter(lambda candidate: candidate is not None, candidates)):
        if ids:
            return ids
        if ids is not None:
            empty = ids
    return empty


def text_length(value: Any) -> int:
    """Characters in all texts of the `content`, `text` and `parts` below `value`."""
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
    """An object with its `logprob` for each token, whether these are a list, the `content` of an
    object, bare numbers, or the two lists of completions."""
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


def _version_spans(reported: Any, tokens: int) -> tuple[VersionSpan, ...]:
    """Read `weight_versions` of vLLM or SGLang. Spans that do not cover the tokens are ignored."""
    spans, covered = list[VersionSpan](), 0
    for span in mappings(reported):
        end = span.get("end")
        if span.get("start") != covered or type(end) is not int or end < covered:
            return ()
        spans.append(VersionSpan(str(span.get("version")), end - covered))
        covered = end
    return tuple(spans) if covered == tokens else ()


def _of_meta(meta: Any) -> tuple[list[Any] | None, list[Any] | None]:
    """Ids and logprobs of SGLang's meta_info: [logprob, id, text] for each token."""
    triples = mapping(meta).get("output_token_logprobs")
    if not isinstance(triples, list) or not all(map(_is_triple, triples)):
        return None, None
    return [triple[1] for triple in triples], [triple[0] for triple in triples]


def _is_triple(value: Any) -> bool:
    return isinstance(value, list | tuple) and len(value) >= 2


def _ids(value: Any) -> Sequence[int] | None:
    """An array holds ids that were checked when they were parsed."""
    if not isinstance(value, list):
        return value if isinstance(value, array) else None
    if set(map(type, value)) == {int} and min(value) >= 0 and max(value) < MAX_ID:
        return value
    return _complete(map(_whole, value))


def _complete(found: Iterable[int | None]) -> list[int] | None:
    """All of them, or nothing where one is missing."""
    ids = []
    for number in found:
        if number is None:
            return None
        ids.append(number)
    return ids


def _whole(value: Any) -> int | None:
    """A token id; some servers write it as a text."""
    if isinstance(value, str) and len(value) < 12 and value.isascii() and value.isdigit():
        value = int(value)
    return value if type(value) is int and 0 <= value < MAX_ID else None


def _id_of(token: Mapping[str, Any]) -> int | None:
    """`token_id`, `id` (llama.cpp), or the text `token_id:123` (vLLM with
    --return-tokens-as-token-ids)."""
    for name in ("token_id", "id"):
        if type(token.get(name)) is int:
            return _whole(token[name])
    mark, _, digits = str(token.get("token", "")).partition(":")
    return _whole(digits) if mark == "token_id" else None


def _logprobs(value: Any) -> list[float | None] | None:
    """Numbers, and None where there is none."""
    if not isinstance(value, list) or not value:
        return None
    if set(map(type, value)) == {float}:
        return value
    numbers = [float(item) if type(item) in (int, float) else _spelled(item) for item in value]
    return numbers if any(number is not None for number in numbers) else None


def _spelled(value: Any) -> float | None:
    """JSON has no form for what is not finite, so that some servers write it as a text."""
    try:
        return float(value) if isinstance(value, str) else None
    except ValueError:
        return None


# -- streams -----------------------------------------------------------------------------------


def by_index(pieces: Iterable[dict[str, Any]]) -> list[list[dict[str, Any]]]:
    """The pieces of each choice, choices in the order of their index."""
    found: dict[int, list[dict[str, Any]]] = {}
    for piece in pieces:
        number = piece.get("index")
        found.setdefault(number if type(number) is int else 0, []).append(piece)
    return [found[number] for number in sorted(found)]


def whole(pieces: Sequence[Any]) -> dict[str, Any]:
    """One object with the tokens of all pieces: each has its own part of them, or all that there
    is to say."""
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
    """What each piece has of this name."""
    return [piece.get(name) if isinstance(piece, dict) else None for piece in pieces]


def last(pieces: Iterable[Any], name: str) -> Any:
    """Of the last piece that has something there."""
    return next(filter(None, reversed(at(pieces, name))), None)


def joined(pieces: Iterable[Any], name: str) -> Sequence[Any] | None:
    """The lists there, one after the other; None if no piece has one."""
    lists = [found for found in at(pieces, name) if isinstance(found, list | array)]
    if len(lists) == 1:
        return lists[0]
    return [item for found in lists for item in found] if lists else None


def text(pieces: Iterable[Any], name: str) -> str:
    return "".join(found for found in at(pieces, name) if isinstance(found, str))


def strip(value: Any, names: frozenset[str], nullable: Container[str] = ()) -> None:
    """Take fields out of one object; those that its server always writes become null."""
    for name in names & mapping(value).keys():
        if name in nullable:
            value[name] = None
        else:
            del value[name]
