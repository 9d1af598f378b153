"""Turns the captured calls of a rollout into token sequences to train on (T2)."""

from __future__ import annotations

import functools
import json
import math
from collections.abc import Mapping, Sequence
from itertools import pairwise
from typing import Any

from attrs import field, frozen

from quiesce.fsm.ports.logs import logger
from quiesce.participants.controller.generations import Generation, generations_of
from quiesce.participants.controller.rollout import MASKED
from quiesce.participants.gym.protocol.wire import NONFINITE_LOGPROB

log = logger("quiesce.controller")

# Generations in which each prompt begins with the prompt and the ids of the previous one.
Chain = list[Generation]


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
    if MASKED in row or not row["turns"]:
        return []
    chains = _chains(_usable(row))
    made = [_joined(chain, row, need_logprobs=need_logprobs) for chain in chains]
    if made and not len(row["logprobs"]) and need_logprobs:
        raise ValueError(
            f"{_name(row)}: the model server gave no logprobs. "
            "See docs/reference/model-servers.md, or pass "
            "need_logprobs=False if the trainer computes them"
        )
    return [sequence for sequence in made if any(sequence.mask)]


def trajectory(row: Mapping[str, Any]) -> Trajectory:
    """Return a rollout as one sequence. Most agents need `trajectories`, which takes any rollout.

    A token without a finite logprob has mask 0. If the row has no logprobs at all, they are NaN.

    Raises:
        ValueError: A prompt does not begin with everything before it, or no call has token ids.
    """
    generations = _usable(row)
    for before, after in pairwise(generations):
        if not _extends(after, before):
            raise ValueError(
                f"{_name(row)}: call {after.call} does not go on where the last ended. Use "
                "trajectories(row), which returns several sequences"
            )
    return _joined(generations, row, need_logprobs=bool(len(row["logprobs"])))


def _usable(row: Mapping[str, Any]) -> list[Generation]:
    """Return the generations whose tokens and context are known, or raise ValueError if none."""
    try:
        generations = list(generations_of(row)) if row["turns"] else []
    except ValueError as error:
        raise ValueError(f"{_name(row)}: {error}") from None
    usable = [one for one in generations if one.ids is not None and one.prompt_ids]
    if not usable:
        raise ValueError(
            f"{_name(row)}: no call has both token ids and prompt ids. "
            "docs/reference/model-servers.md says which model servers give them"
        )
    if len(usable) < len(generations):
        _warn_once("A model call has no token ids or no prompt ids, so it is not trained on.")
    return usable


def _chains(generations: Sequence[Generation]) -> list[Chain]:
    """Cover the generations with as few chains as possible.

    Each one joins the longest chain that it extends. That is optimal, because whatever could have
    extended that chain later also extends the shorter ones that remain.
    """
    chains: list[Chain] = []
    for one in sorted((one for one in generations if one.ids), key=lambda one: len(one.prompt_ids)):
        chains.sort(key=lambda chain: _length(chain[-1]), reverse=True)
        if (chain := next((c for c in chains if _extends(one, c[-1])), None)) is None:
            chains.append([one])
        else:
            chain.append(one)
    return sorted(chains, key=lambda chain: chain[0].call)


def _length(generation: Generation) -> int:
    """Return the number of tokens in the generation's prompt and output together."""
    return len(generation.prompt_ids) + len(generation.ids or ())


def _extends(later: Generation, earlier: Generation) -> bool:
    """Return whether the later prompt begins with the earlier prompt and its generated ids.

    Placeholder tokens are the same for every image, so the images must match too.
    """
    start = len(earlier.prompt_ids)
    return (
        later.prompt_ids[start : _length(earlier)] == earlier.ids
        and later.prompt_ids[:start] == earlier.prompt_ids
        and later.images[: len(earlier.images)] == earlier.images
    )


def _joined(chain: Chain, row: Mapping[str, Any], *, need_logprobs: bool) -> Trajectory:
    """Merge generations that extend one another into one sequence with a loss mask."""
    start = end = len(chain[0].prompt_ids)
    logprobs, mask, versions, calls = list[float](), list[int](), list[int](), list[int]()
    for one in chain:
        written, ids = len(one.prompt_ids) - end, one.ids or []
        given = one.logprobs or [NONFINITE_LOGPROB] * len(ids)
        trained = [logprob > NONFINITE_LOGPROB or not need_logprobs for logprob in given]
        if not all(trained):
            _warn_once("A sampled token has no finite logprob, so its mask is 0.")
        absent = 0.0 if need_logprobs else math.nan
        logprobs += [0.0] * written + [p if p > NONFINITE_LOGPROB else absent for p in given]
        mask += [0] * written + list(map(int, trained))
        calls += [one.call] * (written + len(ids))
        if "policy_version" in row:
            first = one.versions[0] if one.versions else int(row["policy_version"][one.call])
            versions += [first] * written + one.versions
        end = _length(one)
    last, images = chain[-1], json.loads(row["images"]) if chain[-1].images else []
    return Trajectory(
        prompt_ids=list(last.prompt_ids[:start]),
        completion_ids=[*last.prompt_ids[start:], *(last.ids or ())],
        logprobs=logprobs,
        mask=mask,
        policy_versions=versions,
        calls=calls,
        images=[images[index] for index in last.images],
        routed_experts=[one.routed_experts for one in chain],
    )


def _name(row: Mapping[str, Any]) -> str:
    """Return the row's rollout id for error messages, or "the row" if it has none."""
    return str(row.get("rollout", "the row"))


@functools.cache
def _warn_once(message: str) -> None:
    log.warning("%s The columns `missing` and `nonfinite_at` say where this happens.", message)
