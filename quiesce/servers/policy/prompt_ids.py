"""Reads and writes JSON that repeats a prompt's token ids, and parses only the ids that are new.

Each long array of prompt ids is cut out of the text, and compared with those of the rollout's
earlier calls. In the parsed value it is an `array` instead of a list, and must not be mutated.
Unusual input is parsed in full.
"""

from __future__ import annotations

import json
import re
import secrets
from array import array
from collections.abc import Mapping
from typing import Annotated, Any, NamedTuple

import msgspec

from quiesce.models.apis.fields import MAX_ID
from quiesce.participants.data_plane.tokens import TOKEN_TYPE, shared_bytes
from quiesce.servers.http.reply_cache import id_array_spans
from quiesce.servers.policy.long_strings import LongStrings
from quiesce.util.json_values import json_of

MAX_PROMPTS = 3  # cached prompts per rollout, so that it can interleave conversations
_KEY = re.compile(rb'"(\w+)"\s*:\s*\Z')
_KEY_BYTES = 64
_MARK = f"ids-{secrets.token_hex(16)}-"  # Random, so that no other string begins with it.
_DECODE_IDS = msgspec.json.Decoder(list[Annotated[int, msgspec.Meta(ge=0, lt=MAX_ID)]]).decode


class PromptIdKeys(NamedTuple):
    """The keys whose values may be prompt ids, and the keys of the objects that may have them."""

    keys: tuple[str, ...]
    parents: tuple[str, ...] = ()


IN_REQUEST = PromptIdKeys(("prompt_token_ids", "input_ids", "token_ids", "prompt"))
IN_REPLY = PromptIdKeys(
    ("prompt_token_ids", "input_ids", "tokens"),
    (
        "choices", "message", "delta", "provider_specific_fields", "sglext", "meta_info",
        "response", "output", "item", "content", "content_block", "input_messages",
        "output_messages",
    ),
)  # fmt: skip


class _Prompt(NamedTuple):
    text: bytes
    ids: array[int]


class Shortened(NamedTuple):
    """JSON text with a placeholder in place of each array in `arrays`."""

    original: bytes
    text: bytes
    arrays: Mapping[str, array[int]]
    places: PromptIdKeys

    def parse(self) -> Any:
        """Return the parsed JSON, with prompt token ids as compact arrays, or None if invalid."""
        value = json_of(self.text)
        if not self.arrays or self._fill_in(value) == len(self.arrays):
            return value
        return json_of(self.original)

    def _fill_in(self, value: Any) -> int:
        """Replace the placeholders in `value` with their arrays, and return how many."""
        filled, pending = 0, [value]
        while pending:
            if isinstance(holder := pending.pop(), list):
                pending += holder
            elif isinstance(holder, dict):
                pending += filter(None, map(holder.get, self.places.parents))
                for key in self.places.keys:
                    if isinstance(mark := holder.get(key), str) and mark in self.arrays:
                        holder[key] = self.arrays[mark]
                        filled += 1
        return filled


class PromptParser:
    """Parses one rollout's prompt token ids, reusing its latest prompts. It is thread-safe."""

    def __init__(self) -> None:
        self._known: tuple[_Prompt, ...] = ()
        self._strings = LongStrings()

    def parse_request(self, body: bytes) -> Any:
        """Return a request's JSON, with prompt token ids as compact arrays, or None if invalid."""
        return self._strings.parse(body, lambda text: self.shorten(text, IN_REQUEST).parse())

    def shorten(self, text: bytes, places: PromptIdKeys) -> Shortened:
        """Replace the arrays of prompt ids in JSON `text` with placeholders, to parse it faster.

        `places` names the keys of those arrays. Only an array right after `key":` is replaced,
        which cannot be inside a string. So the result is valid JSON if and only if `text` is.
        """
        pieces, arrays, done = list[bytes](), dict[str, "array[int]"](), 0
        for start, end in id_array_spans(text):
            key = _KEY.search(text, max(0, start - _KEY_BYTES), start)
            if key and key[1].decode() in places.keys and (ids := self._parse(text[start:end])):
                mark = f"{_MARK}{len(arrays)}"
                pieces += text[done:start], f'"{mark}"'.encode()
                arrays[mark], done = ids, end
        return Shortened(text, b"".join([*pieces, text[done:]]) if done else text, arrays, places)

    def _parse(self, text: bytes) -> array[int] | None:
        """Parse an array of token ids, reusing a cached prefix. Return None for anything else."""
        matches = [(shared_bytes(known.text, text), known) for known in self._known]
        shared, base = max(matches, key=lambda match: match[0], default=(0, None))
        if base is not None and shared == len(text):
            return base.ids
        comma = text.rfind(b",", 0, shared)
        try:
            new_ids = _DECODE_IDS(b"[" + text[max(comma, 0) + 1 :])
        except ValueError:
            return None
        if not new_ids:  # The array is empty, or has a trailing comma.
            return None
        ids = array(TOKEN_TYPE, new_ids)
        if base is not None and comma >= 0:
            ids = base.ids + ids
            del ids[len(base.ids) - base.text.count(b",", comma) : len(base.ids)]
        # A prompt replaces those that it mostly repeats. Otherwise the oldest is evicted.
        others = [old for length, old in matches if 2 * length < len(old.text)]
        self._known = (*others, _Prompt(text, ids))[-MAX_PROMPTS:]
        return ids

    def dumps(self, value: Any, **options: Any) -> str:
        """Serialize like `json.dumps`, but reuse a cached prompt's text, without line breaks."""
        texts = list[str]()

        def written(ids: Any) -> Any:
            """Return a placeholder for a cached array of ids, or else the ids as a list."""
            text = next((known.text for known in self._known if known.ids is ids), None)
            if text is None:
                return ids.tolist()
            texts.append(text.replace(b"\n", b"").decode())
            return _MARK

        shortened = json.dumps(value, default=written, check_circular=False, **options)
        if not texts:
            return shortened
        pairs = zip(shortened.split(f'"{_MARK}"'), [*texts, ""], strict=True)
        return "".join([text for pair in pairs for text in pair])
