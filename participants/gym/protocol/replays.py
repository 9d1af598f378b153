"""How a job has finished rollouts replayed, to see whether its agent still does the same (W99)."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from attrs import frozen

from quiesce.participants.gym.protocol import wire
from quiesce.util.jsontext import digest_of

ROUTE = "/ng-control/v1/replay"
REQUEST = "request"  # begins the outcome of a replay that makes other calls than its journal has


@frozen
class FinishedGroups:
    """The finished members of each group that is to be replayed, all at once."""

    groups: tuple[tuple[wire.Partner, ...], ...]


@frozen
class Outcomes:
    """How each replay has ended, unless it has stalled or was about to have an effect."""

    by_rollout: dict[str, str]


def outcome_of(result: Any, error: str | None) -> str:
    """Describe an ending by its reward, because its other details may differ in each process."""
    if error is not None:
        return "error"
    has_reward = isinstance(result, Mapping) and "reward" in result
    return digest_of(result["reward"] if has_reward else result)


def outcome_of_new_call(kind: tuple[str, str, str, str]) -> str:
    """Describe a replay that has ended at a call with this server, method, route and digest."""
    return f"{REQUEST} {digest_of(' '.join(kind))}"


def describe_difference(rollout_id: str, outcome: str) -> str:
    """Describe an outcome that differs from the logged one."""
    what = "sends other requests" if outcome.startswith(REQUEST) else "gets another reward"
    return f"{rollout_id} {what}"
