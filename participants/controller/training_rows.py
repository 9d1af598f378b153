"""Pure functions that build a training row from token-capture rows."""

from __future__ import annotations

import hashlib
import json
from array import array
from collections.abc import Iterable, Mapping, Sequence
from operator import methodcaller
from typing import Any

from quiesce.participants.data_plane.joining import join_calls
from quiesce.participants.data_plane.plane import Row, owner_of
from quiesce.participants.gym.protocol.weights import UNKNOWN_VERSION
from quiesce.participants.gym.protocol.wire import RESUMPTIONS, RunReply
from quiesce.storage.journal.tagged_values import untagged
from quiesce.util.errors import BadValue
from quiesce.util.json_values import as_json, finite

PICKLE = "result_pickle"
_FEW_ROLLOUTS = 64

Rollbacks = Sequence[Sequence[int]]
PACKED_ASSEMBLERS: list[object] = []
JOINING_ASSEMBLERS: list[object] = []


def owner(capture_row: str) -> str:
    """Return the rollout id in a key such as `p7_g2/call-0`, or raise ValueError."""
    if not (rollout_id := owner_of(capture_row)):
        raise ValueError(f"{capture_row!r} is not the key of a token-capture row")
    return rollout_id


def keys_by_rollout(
    capture_rows: Iterable[str], rollouts: Iterable[str]
) -> dict[str, tuple[str, ...]]:
    """Group keys such as `p7_g2/call-0` by these rollouts, and ignore those of others."""
    found: dict[str, list[str]] = {rollout_id: [] for rollout_id in rollouts}
    if len(found) <= _FEW_ROLLOUTS:  # A large job has 100,000 keys, and `owner_of` is slow.
        capture_rows = filter(methodcaller("startswith", tuple(found)), capture_rows)
    for key in capture_rows:
        if (own_keys := found.get(owner_of(key))) is not None:
            own_keys.append(key)
    return {rollout_id: tuple(keys) for rollout_id, keys in found.items()}


def digest(value: Any) -> str:
    """Return the SHA-256 of the value's canonical JSON, in hex."""
    text = json.dumps(value, sort_keys=True, separators=(",", ":"), allow_nan=False)
    return hashlib.sha256(text.encode()).hexdigest()


def digest_by_value(value: Any, name: str) -> str:
    """Return the SHA-256 of a value, after converting types that `json` rejects to JSON data.

    Raises:
        BadValue: The value cannot be converted. The message calls it `name`.
    """
    try:
        return digest(value)
    except TypeError:
        return digest(as_json(value, name))


def takes_packed_rows[F](function: F) -> F:
    """Decorate an `assemble` function that accepts token ids as arrays instead of lists."""
    PACKED_ASSEMBLERS.append(function)
    return function


def only_joins_calls[F](function: F) -> F:
    """Decorate an `assemble` function that only passes its calls to `join_calls`."""
    JOINING_ASSEMBLERS.append(function)
    return takes_packed_rows(function)


@only_joins_calls
def assemble(calls: Sequence[Row], reply: RunReply) -> dict[str, Any]:
    """Return the training row of a rollout, with the columns that docs/reference/rows.md lists.

    Lists are concatenated in the order of the calls. Numbers become a list, and texts a JSON list,
    with one item for each call.

    Args:
        calls: The token ids and logprobs of the rollout, as one row for each model call.
        reply: The end of its last run.

    Raises:
        ValueError: The calls have different columns, or the result has no numeric `reward`.
    """
    row = join_calls(calls, reply.rollout_id)
    row |= {f"{kind}_at": list(reply.resumptions.get(kind, ())) for kind in RESUMPTIONS}
    if reply.other_models or "model" in row:
        row["other_models"] = json.dumps(reply.other_models)
    return row | {"reward": reward(reply), "turns": reply.turns} | result_columns(reply)


def result_columns(reply: RunReply) -> dict[str, str]:
    """Return the result as JSON, and the pickle of what JSON has changed, if anything."""
    columns = {"result": json.dumps(untagged(reply.result))}
    if reply.result_pickle and reply.result is not None:
        columns[PICKLE] = reply.result_pickle
    return columns


def with_rolled_back(row: Row, rollbacks: Rollbacks) -> dict[str, Any]:
    """Return a copy of the row that marks model calls made with discarded weights.

    A restore discards weights that are newer than its checkpoint. The column `rolled_back` is 1 for
    each call that may have used such weights. A row without policy versions gets no such column.

    Args:
        row: A training row.
        rollbacks: Each restore's number (incarnation), and its checkpoint's weights version.
    """
    versions = row.get("policy_version")
    if not isinstance(versions, list | array) or "choice_lengths" not in row:
        return dict(row)
    incarnations = row.get("incarnation") or [0] * len(versions)
    calls = zip(versions, incarnations, strict=True)
    return {**row, "rolled_back": [int(is_rolled_back(*call, rollbacks)) for call in calls]}


def is_rolled_back(label: int, incarnation: int, rollbacks: Rollbacks) -> bool:
    """Return whether a call with this policy version may have used weights that were lost."""
    return any(
        incarnation < restore and _may_exceed(label, version) for restore, version in rollbacks
    )


def _may_exceed(label: int, version: int) -> bool:
    """Return whether the policy version `label` is newer than `version`, or is unknown."""
    return label > version or label == UNKNOWN_VERSION


def reward(reply: RunReply) -> float:
    """Return the result's reward. A failure is never treated as a reward of 0.

    Raises:
        ValueError: The reward is None or a string, which may be a temporary failure of a grader.
        BadValue: The reward is anything else that is not a finite number (W39).
    """
    value: Any = reply.result.get("reward") if isinstance(reply.result, Mapping) else None
    if (number := finite(value)) is not None:
        return number
    why = f"the result has no numeric `reward`: {value!r:.80}. Return one finite float"
    if isinstance(value, str | None):
        raise ValueError(f"{reply.rollout_id}: {why}")
    raise BadValue(reply.rollout_id, why)
