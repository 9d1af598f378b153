"""Splits the concatenated columns of a training row into the generations that they came from."""

from __future__ import annotations

import contextlib
import json
from array import array
from collections.abc import Iterator, Sequence
from itertools import accumulate, islice, pairwise
from typing import Any, TypeVar

from attrs import frozen

from quiesce.participants.data_plane.packed import PROMPT
from quiesce.participants.data_plane.plane import Row
from quiesce.participants.data_plane.tokens import TokenSpans

T = TypeVar("T")


@frozen
class Generation:
    """One choice of one model call.

    Attributes:
        call: The index of its call in the row.
        prompt_ids: Empty if the model server did not give them.
        ids: None if the model server did not give them.
        logprobs: One for each id, or None if the model server did not give them.
        versions: One for each id. Empty if the row has no versions.
        images: Indexes into the row's `images`, for the placeholders in the prompt.
        routed_experts: As the model server encoded them, or None.
    """

    call: int
    prompt_ids: Sequence[int]
    ids: Sequence[int] | None
    logprobs: list[float] | None
    versions: list[int]
    images: list[int]
    routed_experts: Any


def generations_of(row: Row) -> Iterator[Generation]:
    """Yield a row's generations in the order of their calls.

    Raises:
        ValueError: The columns do not fit together.
    """
    row = {name: _listed(value) if name != PROMPT else value for name, value in row.items()}
    turns = row["turns"]
    # Rows of earlier releases have no counts, so each of their calls must have one of each.
    choice_counts = row.get("choice_counts", [1] * turns)
    prompt_counts = row.get("prompt_counts", [1] * turns)
    lengths = row["choice_lengths"]
    if (sum(choice_counts), sum(prompt_counts)) != (len(lengths), len(row["prompt_lengths"])):
        raise ValueError("not one prompt and one choice for each of its calls")
    missing = [text.split() for text in json.loads(row.get("missing", "[]")) or [""] * turns]
    prompt_ids, generated = _token_columns(row)
    prompts = _split(_slices(prompt_ids, row["prompt_lengths"]), prompt_counts)
    ids = _split(_slices(generated, lengths), choice_counts)
    logprobs = _split(row["logprobs"], _logprob_counts(row, ids, missing))
    images = _split(row.get("image_indices", ()), row.get("image_counts", [0] * turns))
    versions, experts = _versions(row, ids), iter(json.loads(row.get("routed_experts", "[]")))
    for call, choices in enumerate(ids):
        has_ids, of_call = "token_ids" not in missing[call], iter(logprobs[call])
        has_logprobs = len(logprobs[call]) == sum(map(len, choices))
        if not choices:
            yield Generation(call, [], None, None, [], [], None)
        for index, choice in enumerate(choices):
            yield Generation(
                call=call,
                prompt_ids=prompts[call][index if len(prompts[call]) > 1 else 0],
                ids=choice if has_ids else None,
                logprobs=list(islice(of_call, len(choice))) if has_logprobs else None,
                versions=list(islice(versions, len(choice))),
                images=images[call],
                routed_experts=next(experts, None),
            )


def _logprob_counts(
    row: Row, ids: Sequence[Sequence[Sequence[int]]], missing: Sequence[Sequence[str]]
) -> Sequence[int]:
    """Return how many of the row's logprobs belong to each model call."""
    if "logprob_counts" in row:
        return list(row["logprob_counts"])
    if not len(row["logprobs"]):
        return [0] * len(ids)
    return [
        0 if "logprobs" in lacks else sum(map(len, choices))
        for choices, lacks in zip(ids, missing, strict=True)
    ]


def _versions(row: Row, ids: Sequence[Sequence[Sequence[int]]]) -> Iterator[int]:
    """Yield the version of each of the row's `token_ids`."""
    if "span_versions" in row:
        spans = zip(row["span_versions"], row["span_lengths"], strict=True)
    else:
        lengths = (sum(map(len, choices)) for choices in ids)
        spans = zip(row.get("policy_version", ()), lengths, strict=False)
    for version, length in spans:
        yield from [int(version)] * length


def _listed(value: Any) -> Any:
    """Convert an array to a list, and return any other value unchanged."""
    return value.tolist() if hasattr(value, "tolist") else value


def _token_columns(row: Row) -> tuple[Sequence[int], Sequence[int]]:
    """Return the prompts and the generated ids as one type, so that their slices compare equal."""
    prompts, generated = row[PROMPT], row["token_ids"]
    if isinstance(prompts, TokenSpans | array):
        with contextlib.suppress(TypeError, OverflowError):
            packed = prompts.toarray() if isinstance(prompts, TokenSpans) else prompts
            return packed, array(packed.typecode, generated)
    return list(_listed(prompts)), list(generated)


def _split(values: Sequence[T], lengths: Sequence[int]) -> list[list[T]]:
    """Split the values into consecutive lists of these lengths."""
    return list(map(list, _slices(values, lengths)))


def _slices(values: Sequence[T], lengths: Sequence[int]) -> list[Sequence[T]]:
    """Split the values into slices of these lengths. Raise ValueError if they do not add up."""
    if sum(lengths) != len(values):
        raise ValueError(f"a column has {len(values)} values where {sum(lengths)} are expected")
    return [values[start:stop] for start, stop in pairwise(accumulate(lengths, initial=0))]
