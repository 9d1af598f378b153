"""Turns a job's rollouts into the fields of verl's `AgentLoopOutput`."""

from __future__ import annotations

import json
from collections.abc import Mapping
from typing import Any

from quiesce.integrations.verl.settings import Settings
from quiesce.jobs.errors import JobError
from quiesce.jobs.results import Rollout, has_reward
from quiesce.participants.controller.trajectory import Trajectory
from quiesce.participants.gym.protocol.ends import LEFT_OUT
from quiesce.util.json_values import finite
from quiesce.util.logs import logger

log = logger("quiesce.job")

Output = dict[str, Any]
# Under this key, the last output has the fields to score in its place, if it has been cut.
UNCUT = "uncut"


def outputs_of(rollout: Rollout, settings: Settings, oldest_version: int) -> list[Output]:
    """Return one output for each sequence, or none if the rollout cannot be trained on.

    Args:
        oldest_version: The weights with which its group began. It stands for unknown versions.

    Raises:
        JobError: The rollout has images.
        ValueError: The model server has returned no token ids or no logprobs, or the reward of a
            failure has to be chosen.
    """
    if rollout.end == "lost":
        return _left_out(rollout, f"it ended with {rollout.end} ({rollout.error})")
    result = json.loads(rollout.packed_row["result"])
    if rollout.end == LEFT_OUT:
        return _left_out(rollout, f"its agent has asked for that ({result[LEFT_OUT]})")
    reward = rollout.reward if rollout.error is not None or has_reward(result) else None
    # verl takes the last output for the end of the rollout.
    sequences = sorted(rollout.trajectories, key=lambda sequence: sequence.calls[-1])
    if any(sequence.images for sequence in sequences):
        raise JobError(
            f"{rollout.id} has sent images to the model, and quiesce.verl gives verl only text. "
            "Use one of verl's own agent loops for this task."
        )
    lengths = [_fitting_length(sequence, settings) for sequence in sequences]
    if not any(lengths):
        if sequences:
            return _left_out(rollout, "its prompt exceeds verl's length limits")
        return _left_out(rollout, f"the model has sampled no token ({rollout.error or 'no error'})")
    is_truncated = any(any(one.mask[n:]) for one, n in zip(sequences, lengths, strict=True))
    if is_truncated:
        log.warning(
            "%s exceeds verl's length limits, so its last tokens are not trained on. Raise "
            "data.max_response_length, or make the agent stop sooner.",
            rollout.id,
        )
    extra_fields = {
        "rollout": rollout.id,
        "end": rollout.end,
        "result": result,
        "truncated": is_truncated,
        "reward_extra_info": _metrics(result),
    }
    if rollout.error is not None and settings.filter_metric:  # verl raises if a rollout lacks it.
        extra_fields["reward_extra_info"] = {settings.filter_metric: reward}
    outputs: list[Output] = [
        {
            "prompt_ids": sequence.prompt_ids,
            "response_ids": sequence.completion_ids[:length],
            "response_mask": sequence.mask[:length],
            "response_logprobs": sequence.logprobs[:length],
            "reward_score": reward,
            "num_turns": 2 * rollout.turns,  # verl counts the user's turns too
            "metrics": {},
            "extra_fields": extra_fields | _versions(sequence, length, oldest_version),
        }
        for sequence, length in zip(sequences, lengths, strict=True)
        if length
    ]
    if reward is None and is_truncated:
        outputs[-1][UNCUT] = {
            "prompt_ids": sequences[-1].prompt_ids,
            "response_ids": sequences[-1].completion_ids,
            "response_mask": sequences[-1].mask,
            "response_logprobs": sequences[-1].logprobs,
        }
    return outputs


def _left_out(rollout: Rollout, why: str) -> list[Output]:
    log.warning("%s is left out, and its group is reported to verl as failed: %s.", rollout.id, why)
    return []


def _fitting_length(sequence: Trajectory, settings: Settings) -> int:
    """Return how much of the completion fits verl's limits and ends with a sampled token.

    A prompt is never cut, because its tokens would then be trained on in another context. One that
    is too long uses up room of the response instead.
    """
    excess = max(0, len(sequence.prompt_ids) - settings.prompt_length)
    length = max(0, min(len(sequence.mask), settings.response_length - excess))
    while length and not sequence.mask[length - 1]:
        length -= 1
    return length


def _versions(sequence: Trajectory, length: int, oldest_version: int) -> dict[str, int]:
    versions = [oldest_version if v < 0 else v for v in set(sequence.policy_versions[:length])]
    return {"min_global_steps": min(versions), "max_global_steps": max(versions)}


def _metrics(result: object) -> dict[str, float]:
    """Return the other numbers in an agent's result, which verl reports and can filter by."""
    items = result.items() if isinstance(result, Mapping) else ()
    return {
        name: float(value)
        for name, value in items
        if name != "reward" and (isinstance(value, bool) or finite(value) is not None)
    }
