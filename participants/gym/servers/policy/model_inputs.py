"""Extracts what a trainer's forward pass needs besides token ids: images and `keep_fields`."""

from __future__ import annotations

import hashlib
import json
from array import array
from collections.abc import Iterable, Mapping, Sequence
from typing import Any

from quiesce.participants.gym.protocol.loose_json import mapping

# The types of content parts that a chat template replaces with placeholder tokens.
_PART_TYPES = frozenset(
    {
        "image", "image_url", "image_embeds", "input_image", "computer_screenshot",
        "video", "video_url", "input_video", "audio", "audio_url", "input_audio",
    }
)  # fmt: skip
_SGLANG_FIELDS = ("image_data", "video_data", "audio_data")
# The keys under which a message or a tool result nests more parts. Tool arguments are not searched.
NESTED = ("content", "output")
_SOURCES = ("request", "reply")


def images_in(request: Mapping[str, Any], prompt_field: str) -> list[Any]:
    """Return a request's images, videos and audio clips, in order and unmodified."""
    images = _parts_in([request.get(prompt_field)])
    for value in filter(None, map(request.get, _SGLANG_FIELDS)):
        images += value if isinstance(value, list) else [value]
    return images


def _parts_in(values: list[Any]) -> list[Any]:
    """Return the image, video and audio parts in these values, including nested ones."""
    parts = []
    for value in values:
        if isinstance(value, list):
            parts += _parts_in(value)
        elif isinstance(value, dict):
            if isinstance(kind := value.get("type"), str) and kind in _PART_TYPES:
                parts.append(value)
                continue
            for name in NESTED:
                if isinstance(nested := value.get(name), (list, dict)):
                    parts += _parts_in([nested])
    return parts


def image_id(image: Any) -> str:
    """Return a digest of an image's JSON, which identifies it across calls."""
    return hashlib.sha256(json.dumps(image, sort_keys=True).encode()).hexdigest()[:32]


def checked_paths(paths: Iterable[str]) -> tuple[str, ...]:
    """Validate `keep_fields`. Raises ValueError."""
    listed = (paths,) if isinstance(paths, str) else tuple(paths)
    for path in listed:
        source, *keys = str(path).split(".")
        if source not in _SOURCES or not keys or not all(keys):
            raise ValueError(
                f"keep_fields has {path!r:.80}. Each field must begin with 'request.' or 'reply.', "
                "as in 'request.temperature' or 'reply.choices.0.hidden_states'"
            )
    return listed


def named_fields(
    paths: Iterable[str], request: Any, reply: Any, events: Sequence[Any] | None
) -> dict[str, Any]:
    """Return the value at each path, or None where there is none.

    A field of a streamed reply is the list of its values in the events that have it.
    """
    found = {}
    for path in paths:
        source, *keys = path.split(".")
        if source == "request" or events is None:
            found[path] = _value_at(request if source == "request" else reply, keys)
        else:
            values = (_value_at(event, keys) for event in events)
            found[path] = [value for value in values if value is not None]
    return found


def _value_at(value: Any, keys: Sequence[str]) -> Any:
    """Follow these keys and list indices into a JSON value. Return None if one is missing."""
    for key in keys:
        if isinstance(value, list | array) and key.isdecimal():
            value = value[int(key)] if int(key) < len(value) else None
        else:
            value = mapping(value).get(key)
    return value
