"""Reads JSON from third parties leniently, and converts users' values to JSON strictly."""

from __future__ import annotations

import dataclasses
import gc
import json
import sys
from collections import UserString
from collections.abc import Mapping, Sequence
from contextlib import suppress
from enum import Enum
from itertools import chain
from pathlib import PurePath
from types import NoneType
from typing import Any

import attrs
import msgspec

from quiesce.util import strict
from quiesce.util.errors import BadValue
from quiesce.util.jsontext import strict_loads
from quiesce.util.strict import is_shallow, is_too_deep

_SCALARS = frozenset({str, int, float, bool, NoneType})
_TIMES = ("M", "m")  # numpy's time dtypes, which `tolist` may turn into bare nanoseconds


# -- lenient readers, for which an unexpected value is empty -------------------------------------


def json_of(body: bytes) -> Any:
    """Parse JSON, or return None if it is invalid or too deeply nested for recursive code."""
    try:
        value = _loads(body)
    except (ValueError, RecursionError):
        return None
    if is_shallow(value):
        return value
    return None if is_too_deep(value, body) else value


def _loads(body: bytes) -> Any:
    """Parse with msgspec for speed, or with `json` for NaN, lone surrogates and non-UTF-8."""
    try:
        return msgspec.json.decode(body)
    except ValueError:
        return json.loads(body)


def mapping(value: Any) -> Mapping[str, Any]:
    """Return the value if it is a JSON object, and otherwise an empty dict."""
    return value if isinstance(value, dict) else {}


def mappings(value: Any) -> list[dict[str, Any]]:
    """Return the objects in a JSON list, or an empty list if the value is not a list."""
    return [item for item in value if isinstance(item, dict)] if isinstance(value, list) else []


def finite(value: Any) -> float | None:
    """Return the value as a float, or None if it is a bool or not a finite number."""
    is_number = isinstance(value, int | float) and not isinstance(value, bool)
    return float(value) if is_number and abs(value) <= sys.float_info.max else None


# -- users' values as JSON (W39) -----------------------------------------------------------------
# The conversion is one-way, so an array becomes a list. `values` builds on it to give back equal
# tasks and results. Saved state follows the stricter rules of `strict.encoded` (S12).


def as_json(value: Any, name: str, where: str = "") -> Any:
    """Return the value as its receiver will read it after a round trip through JSON.

    Args:
        name: What the value is, such as "task". The path in an error begins with it.
        where: The start of the error message.

    Raises:
        BadValue: Part of the value has no JSON form. The error has the path of keys to it.
    """
    # Wrap the value, so that it is nested as deeply as in the message that carries it.
    where, message = where or f"the {name} is not JSON", {name: value}
    try:
        message = message if is_json(value) else to_builtins(message)
        text = json.dumps(message, allow_nan=False).encode()
        read = strict_loads(text)
        if strict.is_too_deep(read, text):
            raise ValueError("nested too deeply")
    except Exception as error:  # the user's classes may raise anything
        raise _refusal(message, where, error) from error
    return read[name]


def dumps(value: Any, name: str) -> str:
    """Return JSON text for a Python reader. Like `as_json`, but NaN and infinities are allowed."""
    try:
        return json.dumps(to_builtins(value))
    except (TypeError, ValueError, RecursionError):
        return json.dumps(as_json(value, name))


def is_json(value: Any, *, may_share: bool = True) -> bool:
    """Return quickly whether a value has only JSON's own types, and is not nested too deeply.

    Args:
        may_share: Whether one list or dict may occur in several places.
    """
    level = [value]
    seen = set[int]()
    for _ in range(strict.MAX_NESTING):
        if _SCALARS.issuperset(map(type, level)):
            return True
        containers = [item for item in level if type(item) not in _SCALARS]
        distinct = {id(item): item for item in containers}
        if not may_share:
            if len(distinct) < len(containers) or not seen.isdisjoint(distinct):
                return False
            seen.update(distinct)
        keys = chain.from_iterable(item for item in containers if type(item) is dict)
        if not ({dict, list}.issuperset(map(type, containers)) and {str} >= {*map(type, keys)}):
            return False
        level = gc.get_referents(*distinct.values())  # This lists a whole level's members in C.
    return False


def to_builtins(value: Any) -> Any:
    """Convert everything like a number, string, list or mapping to the built-in type.

    Other values are returned unchanged. Types of libraries are recognized by their methods, so that
    no library has to be imported.
    """
    if type(value) in _SCALARS or isinstance(value, bytes | bytearray | memoryview | type):
        return value
    if isinstance(value, Enum):
        return to_builtins(value.value)
    if isinstance(value, PurePath | UserString):
        return str(value)
    # what `dict()` accepts as a mapping
    if hasattr(value, "keys") and hasattr(value, "__getitem__"):
        members = dict(value)
        converted = dict(
            zip(map(json_key, members), map(to_builtins, members.values()), strict=True)
        )
        return converted if len(converted) == len(members) else members
    if hasattr(value, "tolist"):  # arrays and scalars of numpy, torch, jax, arrow
        is_time = getattr(getattr(value, "dtype", None), "kind", None) in _TIMES
        listed = value if is_time else value.tolist()
        return value if type(listed) is type(value) else to_builtins(listed)
    if isinstance(value, Sequence) and not isinstance(value, str):
        flat = _SCALARS.issuperset(map(type, value))  # a fast path for token ids
        return list(value if flat else map(to_builtins, value))
    if attrs.has(type(value)):
        return to_builtins(attrs.asdict(value, recurse=False))
    if dataclasses.is_dataclass(value):
        return {f.name: to_builtins(getattr(value, f.name)) for f in dataclasses.fields(value)}
    return value


def _refusal(message: Any, where: str, error: Exception) -> BadValue:
    """Return an error that names the bad key, or a general one if the key cannot be found."""
    with suppress(Exception):
        try:
            strict.encoded(message, where)
        except BadValue as by_key:
            return by_key
    return BadValue(where, repr(error))


def json_key(key: Any) -> Any:
    """Convert a mapping's key to a built-in scalar if possible, or else return it unchanged."""
    converted = to_builtins(key)
    return converted if type(converted) in _SCALARS else key
