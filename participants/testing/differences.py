"""Where two values differ, for people. Whoever tests a participant needs this and no server."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from itertools import zip_longest
from typing import Any

SHOWN_CHARS = 120
Place = tuple[Any, ...]  # names and positions, from the outside in


def difference(one: Any, other: Any, path: str = "") -> str:
    """The first place where two JSON values differ, and both values there; "" if none does."""
    found = first_place(one, other)
    if found is None:
        return ""
    place, one, other = found
    path += "".join(f"[{name!r}]" for name in place)
    return f"{path or 'it'} is {_short(one)}, not {_short(other)}"


def first_place(one: Any, other: Any, place: Place = ()) -> tuple[Place, Any, Any] | None:
    """As `difference`, for programs. What is missing counts as None."""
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
    """The first position at which two sequences differ, with what each has there."""
    pairs = enumerate(zip_longest(ones, others))
    return next(((at, one, other) for at, (one, other) in pairs if one != other), None)


def _short(value: Any) -> str:
    text = repr(value)
    return text if len(text) <= SHOWN_CHARS else f"{text[:SHOWN_CHARS]}..."
