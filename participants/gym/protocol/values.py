"""How a user's value becomes JSON: a task, a loop's result, a step's result, a training row (W39).

These go one way, so an array may arrive as a list. Saved state has to come back as it was, and has
the stricter rule of `strict.encoded` (S12).
"""

from __future__ import annotations

import dataclasses
import json
from collections import UserString
from collections.abc import Sequence
from contextlib import suppress
from enum import Enum
from pathlib import PurePath
from types import NoneType
from typing import Any

import attrs

from quiesce.fsm.ports import strict
from quiesce.fsm.ports.outcome import BadValue
from quiesce.storage.format.jsontext import strict_loads

_SCALARS = frozenset({str, int, float, bool, NoneType})
_TIMES = ("M", "m")  # kinds of numpy's dtypes, of which `tolist` may make bare nanoseconds


def as_json(value: Any, name: str, where: str = "") -> Any:
    """A value as its receiver reads it. Raises `BadValue` with the path of keys to what JSON has no
    form for. name: what the value is; the path begins with it. where: how the error begins."""
    where, message = where or f"the {name} is not JSON", {name: value}  # as deep as it is sent
    try:
        message = to_builtins(message)
        text = json.dumps(message, allow_nan=False).encode()
        read = strict_loads(text)
        if strict.is_too_deep(read, text):
            raise ValueError("nested too deeply")
    except Exception as error:  # its members may be of somebody's classes
        raise _refusal(message, where, error) from error
    return read[name]


def dumps(value: Any, name: str) -> str:
    """The JSON text of what only Python reads: NaN and the infinities are kept. Otherwise as
    `as_json`."""
    try:
        return json.dumps(to_builtins(value))
    except (TypeError, ValueError, RecursionError):
        return json.dumps(as_json(value, name))


def to_builtins(value: Any) -> Any:
    """Python's own types for all that means a number, a text, a list or a mapping; the rest stays
    as it is. Libraries are known by their methods, so that none has to be imported."""
    if type(value) in _SCALARS or isinstance(value, bytes | bytearray | memoryview | type):
        return value
    if isinstance(value, Enum):
        return to_builtins(value.value)
    if isinstance(value, PurePath | UserString):
        return str(value)
    if hasattr(value, "keys") and hasattr(value, "__getitem__"):  # what `dict` takes for a mapping
        members = dict(value)
        made = dict(zip(map(_key, members), map(to_builtins, members.values()), strict=True))
        return made if len(made) == len(members) else members
    if hasattr(value, "tolist"):  # arrays and scalars of numpy, torch, jax, arrow
        is_time = getattr(getattr(value, "dtype", None), "kind", None) in _TIMES
        listed = value if is_time else value.tolist()
        return value if type(listed) is type(value) else to_builtins(listed)
    if isinstance(value, Sequence) and not isinstance(value, str):
        flat = _SCALARS.issuperset(map(type, value))  # token ids: no call for each
        return list(value if flat else map(to_builtins, value))
    if attrs.has(type(value)):
        return to_builtins(attrs.asdict(value, recurse=False))
    if dataclasses.is_dataclass(value):
        return {f.name: to_builtins(getattr(value, f.name)) for f in dataclasses.fields(value)}
    return value


def _refusal(message: Any, where: str, error: Exception) -> BadValue:
    """By key, unless looking for the key fails too."""
    with suppress(Exception):
        try:
            strict.encoded(message, where)
        except BadValue as by_key:
            return by_key
    return BadValue(where, repr(error))


def _key(key: Any) -> Any:
    made = to_builtins(key)
    return made if type(made) in _SCALARS else key
