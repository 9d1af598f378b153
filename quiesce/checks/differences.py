"""Describes where two values differ.

It imports no server code, because the conformance suites must work without the server extra.
"""

from __future__ import annotations

import json
from collections.abc import Mapping, Sequence
from itertools import zip_longest
from typing import Any

SHOWN_CHARS = 120
Place = tuple[Any, ...]  # keys and indexes, outermost first


def difference(one: Any, other: Any, path: str = "") -> str:
    """Describe the first difference between two JSON values, or return "" if they are equal."""
    found = first_place(one, other)
    if found is None:
        return ""
    place, one, other = found
    path += "".join(f"[{name!r}]" for name in place)
    return f"{path or 'it'} is {_short_repr(one)}, not {_short_repr(other)}"


def first_place(one: Any, other: Any, place: Place = ()) -> tuple[Place, Any, Any] | None:
    """Return the path of the first difference and both values there. Missing values are None."""
    if isinstance(one, Mapping) and isinstance(other, Mapping):
        inner = [(name, one.get(name), other.get(name)) for name in {**one, **other}]
    elif isinstance(one, list) and isinstance(other, list):
        inner = [(at, *pair) for at, pair in enumerate(zip_longest(one, other))]
    else:
        return None if one == other else (place, one, other)
    return next(filter(None, (first_place(a, b, (*place, name)) for name, a, b in inner)), None)


def first_difference(
    ones: Sequence[Any], others: Sequence[Any]
) -> tuple[int, Any | None, Any | None] | None:
    """Return the first index at which two sequences differ and both items there, or None."""
    pairs = enumerate(zip_longest(ones, others))
    return next(((at, one, other) for at, (one, other) in pairs if one != other), None)


def json_or_text(body: bytes) -> Any:
    """Parse a body as JSON, or else decode it as text in which binary bodies stay distinct."""
    try:
        return json.loads(body)
    except ValueError:
        return body.decode(errors="backslashreplace")


def _short_repr(value: Any) -> str:
    """Return the value's repr, truncated for use in a message."""
    text = repr(value)
    return text if len(text) <= SHOWN_CHARS else f"{text[:SHOWN_CHARS]}..."
