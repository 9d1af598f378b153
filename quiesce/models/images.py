"""Finds and identifies the images of a model request. Videos and audio clips count as images."""

from __future__ import annotations

import hashlib
import json
import re
from collections.abc import Iterator, Mapping, Sequence
from itertools import chain, islice
from typing import Any

import msgspec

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
MIN_IMAGE_CHARS = 4096  # A smaller image may be stored twice.
_BASE64 = re.compile("[A-Za-z0-9+/]{256}")
MAX_COMPARED = 32  # Comparing an image with more of them may take longer than hashing it.


def images_in(request: Mapping[str, Any], *prompt_fields: str) -> list[Any]:
    """Return a request's images, videos and audio clips, in order and unmodified."""
    images = _parts_in(list(map(request.get, prompt_fields)))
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


def may_have_image(text: str) -> bool:
    """Return whether a sample of the text looks like a large image in base64."""
    places = range(MIN_IMAGE_CHARS, len(text), MIN_IMAGE_CHARS)
    return any(_BASE64.match(text, at) for at in places)


def image_id(image: Any) -> str:
    """Return a digest of an image's JSON, which identifies it across calls."""
    return hashlib.sha256(image_json(image, sort_keys=True)).hexdigest()[:32]


def image_json(value: Any, *, sort_keys: bool = False) -> bytes:
    """Encode a parsed JSON value exactly as `json.dumps` does, but faster if it has long texts."""
    return b"".join(_json_pieces(value, sort_keys))


def _json_pieces(value: Any, sort_keys: bool) -> Iterator[bytes]:
    if isinstance(value, dict) and value:
        before = "{"
        for name in sorted(value) if sort_keys else value:
            yield f"{before}{json.dumps(name)}: ".encode()
            yield from _json_pieces(value[name], sort_keys)
            before = ", "
        yield b"}"
    elif isinstance(value, str) and value.isascii() and "\x7f" not in value:
        yield msgspec.json.encode(value)  # It would not escape the other characters.
    else:
        yield json.dumps(value, sort_keys=sort_keys).encode()


class ImageIds:
    """Computes the ids of one rollout's images, and hashes only new ones. It is thread-safe."""

    def __init__(self) -> None:
        self._known: dict[str, Any] = {}  # the images of the latest request that had any

    def of(self, images: Sequence[Any]) -> list[str]:
        """Return the `image_id` of each image of a request."""
        unseen = dict(self._known)  # in order, so that the first one usually matches
        seen: dict[str, Any] = {}
        ids = []
        for image in images:
            known = islice(chain(unseen.items(), seen.items()), MAX_COMPARED)
            name = next((name for name, old in known if old == image), "") or image_id(image)
            seen.setdefault(name, unseen.pop(name, image))
            ids.append(name)
        if seen:
            self._known = seen
        return ids
