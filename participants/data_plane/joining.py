"""Joins the capture rows of a rollout's model calls into the columns of its training row."""

from __future__ import annotations

import json
from collections.abc import Sequence
from itertools import accumulate
from typing import Any

from quiesce.participants.data_plane.packed import PACKED_TYPES, concatenate
from quiesce.participants.data_plane.plane import Row

_IMAGE_COLUMNS = ("image_ids", "new_images")  # in a capture row
_OBJECT_COLUMNS = ("fields", "sampling")  # Each call has a JSON object.


def join_calls(calls: Sequence[Row], rollout_id: str) -> dict[str, Any]:
    """Return the joined columns. Raises ValueError if the calls do not fit together."""
    if len({frozenset(call) for call in calls}) > 1:
        raise ValueError(
            f"{rollout_id}: cannot build a training row, because the token rows of its "
            "model calls have different columns"
        )
    columns = sorted(calls[0]) if calls else []
    plain = (name for name in columns if name not in _IMAGE_COLUMNS)
    row = {name: _join_column([call[name] for call in calls]) for name in plain}
    if "span_versions" in columns:
        row |= _per_call_columns(calls) | _image_columns(calls, rollout_id)
    return row


def _per_call_columns(calls: Sequence[Row]) -> dict[str, Any]:
    """Return per-call counts, and the columns that cannot be joined by concatenation."""
    logprob_counts = [len(call["logprobs"]) for call in calls]
    starts = accumulate(logprob_counts, initial=0)
    experts = (choice for call in calls for choice in json.loads(call["routed_experts"]))
    objects = {
        name: json.dumps([json.loads(call[name]) for call in calls])
        for name in _OBJECT_COLUMNS
        if name in calls[0]
    }
    return {
        "choice_counts": [len(call["choice_lengths"]) for call in calls],
        "prompt_counts": [len(call["prompt_lengths"]) for call in calls],
        "logprob_counts": logprob_counts,
        "nonfinite_at": [
            start + position
            for start, call in zip(starts, calls, strict=False)
            for position in call["nonfinite_at"]
        ],
        "routed_experts": json.dumps(list(experts)),
        **objects,
    }


def _image_columns(calls: Sequence[Row], rollout_id: str) -> dict[str, Any]:
    """Return the image columns, which store each image once and refer to it by index."""
    images = {
        name: image for call in calls for name, image in json.loads(call["new_images"]).items()
    }
    index = {name: number for number, name in enumerate(images)}
    of_calls = [call["image_ids"].split() for call in calls]
    if not all(name in index for names in of_calls for name in names):
        raise ValueError(
            f"{rollout_id}: cannot build a training row, because a prompt has an image that was "
            "not stored with any of the rollout's model calls"
        )
    return {
        "images": json.dumps(list(images.values())),
        "image_counts": list(map(len, of_calls)),
        "image_indices": [index[name] for names in of_calls for name in names],
    }


def _join_column(values: Sequence[Any]) -> Any:
    """Combine one column's values from all calls into the value for the training row."""
    if isinstance(values[0], str):
        return json.dumps(values)
    if isinstance(values[0], (list, tuple, *PACKED_TYPES)):
        return concatenate(values)
    return list(values)
