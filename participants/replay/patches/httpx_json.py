"""Encodes the `json=` of a loop's httpx requests with msgspec, where that gives the same bytes.

A loop encodes its whole conversation in every turn, and for all turns again in a replay. With
screenshots, the standard library needs longer for that than the worker does for all the rest.
"""

from __future__ import annotations

import gc
from typing import Any

import httpx
import msgspec

from quiesce.participants.replay.context import calling_run
from quiesce.participants.replay.patches.replacing import replace

_PLAIN_TYPES = frozenset({dict, list, str, int, float, bool, type(None)})
_SAMPLE = {"b": ["é\n\x1f\x7f/", 0.5, 2.0], "a": None}


def install() -> None:
    """Patch httpx's encoder. Safe to repeat."""
    if hasattr(httpx._content, "encode_json"):
        replace((httpx._content, "encode_json", _encode_json))


def _encode_json(real: Any) -> Any:
    has_same_style = b"".join(real(_SAMPLE)[1]) == compact_json(_SAMPLE)

    def encode_json(json: Any) -> Any:
        if not has_same_style or calling_run() is None or (body := compact_json(json)) is None:
            return real(json)
        headers = {"Content-Length": str(len(body)), "Content-Type": "application/json"}
        return headers, httpx.ByteStream(body)

    return encode_json


def compact_json(value: Any) -> bytes | None:
    """Return what `json` writes without spaces and in UTF-8, or None if msgspec may differ."""
    try:
        body = msgspec.json.encode(value)
    except Exception:  # noqa: BLE001  # The caller gets the error of `json`, if there is one.
        return None
    level = [value]
    while level:
        types = set(map(type, level))
        if not types <= _PLAIN_TYPES:
            return None
        # The two spell exponents differently, and only `json` refuses NaN.
        floats = (item for item in level if type(item) is float) if float in types else ()
        if not all(number == 0 or 1e-4 <= abs(number) < 1e15 for number in floats):
            return None
        level = gc.get_referents(*level)  # This lists the members of a whole level in C.
    return body
