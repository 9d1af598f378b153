"""Turns the captured calls of a rollout into token sequences to train on."""

from __future__ import annotations

import contextlib
import functools
import itertools
import json
import math
import operator
from array import array
from collections.abc import Iterator, Mapping, Sequence
from itertools import accumulate, islice, pairwise, repeat
from typing import Any

from attrs import field, frozen

from quiesce.participants.controller.ledger import MASKED
from quiesce.participants.data_plane.packed import PROMPT
from quiesce.participants.data_plane.plane import Row
from quiesce.participants.data_plane.tokens import TokenSpans
from quiesce.participants.gym.protocol.wire import NONFINITE_LOGPROB
from quiesce.util.logs import logger

log = logger("quiesce.controller")


@frozen
class CapturedChoice:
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


def _generations_of(row: Row) -> Iterator[CapturedChoice]:
    """Yield a row's generations in the order of their calls.

    Raises:
        ValueError: The columns do not fit together.
    """
    row = {name: _to_list(value) if name != PROMPT else value for name, value in row.items()}
    turns = row["turns"]
    # Rows without counts, such as other servers write, have one prompt and one choice per call.
    choice_counts = row.get("choice_counts", [1] * turns)
    prompt_counts = row.get("prompt_counts", [1] * turns)
    lengths = row["choice_lengths"]
    if (sum(choice_counts), sum(prompt_counts)) != (len(lengths), len(row["prompt_lengths"])):
        raise ValueError(
            "a training row is inconsistent: its numbers of prompts and choices do not match the "
            f"model calls. The row has {len(row['prompt_lengths'])} prompts and {len(lengths)} "
            f"choices, but its calls account for {sum(prompt_counts)} and {sum(choice_counts)}"
        )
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
            yield CapturedChoice(call, [], None, None, [], [], None)
        for index, choice in enumerate(choices):
            yield CapturedChoice(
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
    """Return, for each generated token of the row, the version of the weights that sampled it.

    `ids[call][choice]` is the list of token ids in one completion of one model call.
    """
    if "span_versions" in row:
        spans = zip(row["span_versions"], row["span_lengths"], strict=True)
    else:
        lengths = (sum(map(len, choices)) for choices in ids)
        spans = zip(row.get("policy_version", ()), lengths, strict=False)
    return itertools.chain.from_iterable(repeat(int(version), length) for version, length in spans)


def _to_list(value: Any) -> Any:
    """Convert an array to a list, and return any other value unchanged."""
    return value.tolist() if hasattr(value, "tolist") else value


def _token_columns(row: Row) -> tuple[Sequence[int], Sequence[int]]:
    """Return the row's prompt ids and generated ids, both as arrays or both as lists.

    Callers compare slices of the two, and an array never equals a list.
    """
    prompts, generated = row[PROMPT], row["token_ids"]
    if isinstance(prompts, TokenSpans | array):
        with contextlib.suppress(TypeError, OverflowError):
            packed = prompts.toarray() if isinstance(prompts, TokenSpans) else prompts
            return packed, array(packed.typecode, generated)
    return list(_to_list(prompts)), list(generated)


def _split[T](values: Sequence[T], lengths: Sequence[int]) -> list[list[T]]:
    """Split the values into consecutive lists of these lengths."""
    return list(map(list, _slices(values, lengths)))


def _slices[T](values: Sequence[T], lengths: Sequence[int]) -> list[Sequence[T]]:
    """Split the values into slices of these lengths. Raise ValueError if they do not add up."""
    if sum(lengths) != len(values):
        raise ValueError(
            f"a column has {len(values)} values where {sum(lengths)} are expected from the row's "
            "length and count columns"
        )
    return [values[start:stop] for start, stop in pairwise(accumulate(lengths, initial=0))]


# Generations in which each prompt begins with the prompt and the ids of the previous one.
Chain = list[CapturedChoice]


@frozen
class Trajectory:
    """One sequence of tokens to train on.

    `logprobs`, `mask`, `policy_versions` and `calls` have one item for each of `completion_ids`.
    Only the first four attributes are compared.

    Attributes:
        prompt_ids: The prompt of the sequence's first model call.
        completion_ids: Everything after it, whether the model or the environment wrote it.
        logprobs: As the model server reported them, and 0.0 where the mask is 0.
        mask: 1 for a token that the model sampled and that can be trained on, otherwise 0.
        policy_versions: The version of the weights that generated the token, or -1 if that is
            unknown. A token of the environment has the version of the next sampled token. Empty
            for a row without versions.
        calls: The index of the model call that generated the token, or that read it first. Use it
            to look up the row's columns that have one item for each call.
        images: The images that the placeholder tokens stand for, in order and as they were sent.
        routed_experts: What the model server returned for each generation in the sequence, or None.
    """

    prompt_ids: list[int]
    completion_ids: list[int]
    logprobs: list[float]
    mask: list[int]
    policy_versions: list[int] = field(factory=list, eq=False)
    calls: list[int] = field(factory=list, eq=False)
    images: list[Any] = field(factory=list, eq=False, repr=False)
    routed_experts: list[Any] = field(factory=list, eq=False, repr=False)


@frozen
class Segment:
    """The tokens that one generation adds to a sequence: those that it has read, then its own.

    Attributes:
        read: How many tokens it has read that no earlier generation has.
        read_version: The version that those get, or None if the row has no versions.
        logprobs: One for each of its own tokens, as in `Trajectory`. So are `mask` and `versions`.
    """

    call: int
    read: int
    read_version: int | None
    logprobs: array[float]
    mask: bytes
    versions: array[int]


@frozen
class CompactTrajectory:
    """A `Trajectory` without a Python object for each token. `ids` begins with the prompt."""

    ids: Sequence[int]
    prompt_length: int
    segments: list[Segment]
    images: list[int]
    routed_experts: list[Any]

    def expanded(self, row: Mapping[str, Any]) -> Trajectory:
        logprobs, mask, versions, calls = list[float](), list[int](), list[int](), list[int]()
        for segment in self.segments:
            logprobs += itertools.chain(repeat(0.0, segment.read), segment.logprobs)
            mask += bytes(segment.read) + segment.mask
            calls += [segment.call] * (segment.read + len(segment.mask))
            if segment.read_version is not None:
                versions += itertools.chain(
                    repeat(segment.read_version, segment.read), segment.versions
                )
        images = json.loads(row["images"]) if self.images else []
        return Trajectory(
            prompt_ids=list(self.ids[: self.prompt_length]),
            completion_ids=list(self.ids[self.prompt_length :]),
            logprobs=logprobs,
            mask=mask,
            policy_versions=versions,
            calls=calls,
            images=[images[index] for index in self.images],
            routed_experts=self.routed_experts,
        )


def trajectories(row: Mapping[str, Any], *, need_logprobs: bool = True) -> list[Trajectory]:
    """Return the fewest sequences in which each sampled token is trained once, in its true context.

    Calls whose prompts extend each other share a sequence. A new one begins wherever the context
    changes: after dropped reasoning, retokenisation or a summary, and for sub-agents and `n=2`.
    A call without token ids or prompt ids is left out, with a warning.

    Args:
        row: A training row. A masked row has no sequences.
        need_logprobs: If True, a token without a finite logprob has mask 0. Pass False if the
            trainer computes logprobs itself: such a token then has mask 1 and the logprob NaN.

    Returns:
        The sequences, in the order of their first calls.

    Raises:
        ValueError: The rollout has calls, but none of them can be trained on.
    """
    return [each.expanded(row) for each in compact_trajectories(row, need_logprobs=need_logprobs)]


def compact_trajectories(row: Mapping[str, Any], *, need_logprobs: bool) -> list[CompactTrajectory]:
    """Return the sequences of `trajectories`, in the form from which batches are written."""
    if MASKED in row or not row["turns"]:
        return []
    chains = _chains(_usable_generations(row))
    sequences = [_merge_chain(each, row, need_logprobs=need_logprobs) for each in chains]
    if sequences and not len(row["logprobs"]) and need_logprobs:
        raise ValueError(
            f"{_rollout_name(row)}: the model server gave no logprobs. "
            "See docs/reference/model-servers.md, or pass "
            "need_logprobs=False if the trainer computes them"
        )
    return [sequence for sequence in sequences if any(1 in it.mask for it in sequence.segments)]


def trajectory(row: Mapping[str, Any]) -> Trajectory:
    """Return a rollout as one sequence. Most agents need `trajectories`, which takes any rollout.

    A token without a finite logprob has mask 0. If the row has no logprobs at all, they are NaN.

    Raises:
        ValueError: A prompt does not begin with everything before it, or no call has token ids.
    """
    generations = _usable_generations(row)
    for before, after in pairwise(generations):
        if not _extends(after, before):
            raise ValueError(
                f"{_rollout_name(row)}: call {after.call} does not continue the previous call's "
                "tokens. Use trajectories(row), which returns several sequences."
            )
    return _merge_chain(generations, row, need_logprobs=bool(len(row["logprobs"]))).expanded(row)


def _usable_generations(row: Mapping[str, Any]) -> list[CapturedChoice]:
    """Return the generations whose tokens and context are known, or raise ValueError if none."""
    try:
        generations = list(_generations_of(row)) if row["turns"] else []
    except ValueError as error:
        raise ValueError(f"{_rollout_name(row)}: {error}") from None
    usable = [
        generation
        for generation in generations
        if generation.ids is not None and generation.prompt_ids
    ]
    if not usable:
        raise ValueError(
            f"{_rollout_name(row)}: no call has both token ids and prompt ids. "
            "docs/reference/model-servers.md says which model servers give them"
        )
    if len(usable) < len(generations):
        _warn_once("A model call has no token ids or no prompt ids, so it is not trained on.")
    return usable


def _chains(generations: Sequence[CapturedChoice]) -> list[Chain]:
    """Group model outputs into the fewest chains that can each be trained as one sequence.

    In a chain, each prompt begins with the previous prompt and its output. An output that fits
    several chains joins the longest. That is optimal, because any later output that would have fit
    the longest chain also fits the shorter ones.
    """
    chains: list[Chain] = []
    for generation in sorted(
        (generation for generation in generations if generation.ids),
        key=lambda generation: len(generation.prompt_ids),
    ):
        chains.sort(key=lambda chain: _length(chain[-1]), reverse=True)
        if (chain := next((c for c in chains if _extends(generation, c[-1])), None)) is None:
            chains.append([generation])
        else:
            chain.append(generation)
    return sorted(chains, key=lambda chain: chain[0].call)


def _length(generation: CapturedChoice) -> int:
    """Return the number of tokens in the generation's prompt and output together."""
    return len(generation.prompt_ids) + len(generation.ids or ())


def _extends(later: CapturedChoice, earlier: CapturedChoice) -> bool:
    """Return whether the later prompt begins with the earlier prompt and its generated ids.

    Placeholder tokens are the same for every image, so the images must match too.
    """
    start = len(earlier.prompt_ids)
    return (
        later.prompt_ids[start : _length(earlier)] == earlier.ids
        and later.prompt_ids[:start] == earlier.prompt_ids
        and later.images[: len(earlier.images)] == earlier.images
    )


def _merge_chain(
    generations: Chain, row: Mapping[str, Any], *, need_logprobs: bool
) -> CompactTrajectory:
    """Merge generations that extend one another into one sequence with a loss mask."""
    prompt_length = end = len(generations[0].prompt_ids)
    segments = []
    for generation in generations:
        logprobs = generation.logprobs or [NONFINITE_LOGPROB] * len(generation.ids or ())
        mask = bytes(map(operator.gt, logprobs, repeat(NONFINITE_LOGPROB)))
        if 0 in mask:
            absent = 0.0 if need_logprobs else math.nan
            logprobs = [p if p > NONFINITE_LOGPROB else absent for p in logprobs]
            if need_logprobs:
                _warn_once("A sampled token has no finite logprob, so its mask is 0.")
            else:
                mask = bytes([1]) * len(mask)
        read_version = None
        if "policy_version" in row:
            read_version = (generation.versions or [int(row["policy_version"][generation.call])])[0]
        segment = Segment(
            call=generation.call,
            read=len(generation.prompt_ids) - end,
            read_version=read_version,
            logprobs=array("d", logprobs),
            mask=mask,
            versions=array("q", generation.versions),
        )
        segments.append(segment)
        end = _length(generation)
    last = generations[-1]
    ids: Any = last.prompt_ids[:]  # This is a list or an array.
    ids.extend(last.ids or ())
    experts = [generation.routed_experts for generation in generations]
    return CompactTrajectory(ids, prompt_length, segments, last.images, experts)


def _rollout_name(row: Mapping[str, Any]) -> str:
    """Return the row's rollout id for error messages, or "the row" if it has none."""
    return str(row.get("rollout", "the row"))


@functools.cache
def _warn_once(message: str) -> None:
    """Log a warning about missing token ids or logprobs, once for each distinct message."""
    log.warning(
        "%s To find the affected calls and tokens, see the training row's columns `missing` and "
        "`nonfinite_at`.",
        message,
    )
