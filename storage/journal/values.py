"""Carries the users' tasks and results between processes, and gives back equal values (W39).

A value travels as its *plain form*, which is JSON. Digests, reading commands and result files use
only that. What the plain form changes travels beside it as a pickle, which is loaded only to hand
the value to the user's code. So plain JSON has no pickle, and no data can pose as one.
"""

from __future__ import annotations

import base64
import json
import math
from collections.abc import Callable, Mapping
from contextlib import suppress
from datetime import UTC, date, datetime, time, timedelta
from decimal import Decimal
from numbers import Real
from types import NoneType
from typing import Any
from uuid import UUID

from quiesce.storage.journal import pickling
from quiesce.storage.journal.inert_pickle import json_of_pickle
from quiesce.storage.journal.tagged_values import (
    TAG,
    is_tagged,
    keeps_its_type,
    tag_float,
    tag_scalar,
    untagged,
)
from quiesce.storage.upgrade import moved
from quiesce.util.errors import BadValue
from quiesce.util.json_values import as_json, is_json, json_key, to_builtins
from quiesce.util.jsontext import digest_of

MAX_DEPTH = 200  # The plain form leaves out what lies deeper.
MAX_INT_BITS = 14_000  # Python refuses to write a longer number in decimal.

Leaf = Callable[[Any, str], Any]  # gives the plain form of what JSON lacks, at this path


class EncodedTask(dict[str, Any]):
    """A task in the form in which it is sent and stored, which is not to be encoded again."""


# -- tasks ---------------------------------------------------------------------------------------


def encode_task(task: Any, where: str = "") -> Any:
    """Return a task's plain form, with the pickle of the fields that this changes under `TAG`.

    Raises:
        BadValue: A field has no pickle. The message begins with `where`.
    """
    if type(task) is EncodedTask:
        return task
    if (copy := _json_copy(task)) is not None:
        return EncodedTask(copy) if type(copy) is dict else copy
    plain = plain_task(task, where)
    if type(plain) is not dict:
        return plain
    fields = dict(task) if hasattr(task, "keys") else {n: getattr(task, n, plain[n]) for n in plain}
    if changed := _changed_fields(fields, plain, keeps_its_type):
        plain[TAG] = _pickled(changed, lambda it: pickling.dumps(it, defines_classes=True))
    return EncodedTask(plain)


def plain_task(task: Any, where: str = "") -> Any:
    """Return the plain form of a user's task. Raises like `encode_task`."""

    def leaf(value: Any, path: str) -> Any:
        if (tagged := tag_scalar(value)) is not value:
            return tagged
        if (body := pickling.dumps(value, defines_classes=True)) is None:
            raise BadValue(
                f"{where or 'the task cannot be sent'}: {path}",
                f"It is a {type(value).__name__}, which a worker cannot get from a pickle",
            )
        return json_of_pickle(body)

    if type(task) is EncodedTask:
        return without_pickle(task)
    copy = _json_copy(task)
    return json.loads(json.dumps(_plain(task, leaf, "task"))) if copy is None else copy


def decode_task(encoded: Mapping[str, Any]) -> dict[str, Any]:
    """Return a new copy of the user's task. This may load a pickle."""
    fields = {name: untagged(value) for name, value in without_pickle(encoded).items()}
    return _with_fields(fields, _unpickled(encoded[TAG])) if _has_pickle(encoded) else fields


def without_pickle(encoded: Any) -> Any:
    """Return the plain form of an encoded task."""
    if not _has_pickle(encoded):
        return encoded
    return {name: value for name, value in encoded.items() if name != TAG}


def task_digest(encoded: Mapping[str, Any]) -> str:
    """Return the digest of an encoded task. Equal values may have different pickles."""
    return digest_of(without_pickle(encoded))


def _has_pickle(encoded: Any) -> bool:
    return isinstance(encoded, dict) and isinstance(encoded.get(TAG), str)


# -- results -------------------------------------------------------------------------------------


def encode_result(result: Any, where: str) -> tuple[Any, str]:
    """Return a result's plain form, and the pickle of what this changes, or "".

    A part that has no pickle, or whose pickle may hold a key, is replaced by its plain form.

    Raises:
        BadValue: Its reward is NaN or infinite. The message begins with `where`.
    """
    if result is None or (copy := _json_copy(result)) is not None:
        return result if result is None else copy, ""
    plain = plain_result(result)
    if isinstance(number := to_builtins(getattr(result, "reward", None)), int | Real | Decimal):
        if type(plain) is not dict:  # It has no pickle, so it is stored field by field.
            return encode_result(
                {**getattr(result, "__dict__", {}), "reward": float(number)}, where
            )
        # The object itself stays as it is.
        plain["reward"] = number if type(number) is int else plain_result(float(number))
    if type(plain) is dict and is_tagged(reward := plain.get("reward")):
        as_json({"reward": untagged(reward)}, "result", where)
    if type(result) is not dict:
        return plain, "" if _is_unchanged(result, _is_float) else _pickled([result], _safe_pickle)
    changed = _changed_fields(result, plain, _is_float)
    return plain, _pickled(changed, _safe_pickle) if changed else ""


def plain_result(result: Any) -> Any:
    """Return any value as JSON data, in which only NaN and the infinities are tagged."""
    return json.loads(json.dumps(_plain(result, _result_leaf, "")))


def decode_result(plain: Any, pickled: str) -> Any:
    """Return what the agent has returned, or else `plain`, which has no tags, if that fails."""
    if pickled:
        with suppress(Exception):  # This process may lack a class, and loading runs user code.
            changed = _unpickled(pickled)
            return changed[0] if type(changed) is list else _with_fields(plain, changed)
    return plain


def _result_leaf(value: Any, _: str) -> Any:
    if isinstance(value, float):
        return tag_float(value)
    if type(value).__module__ == "numpy" and hasattr(value, "astype"):  # its dates, above all
        return value.astype(str).tolist()
    with suppress(ValueError, OverflowError):  # such as pandas' NaT
        if (text := _text_of(value)) is not None:
            return text
    outline = (body := _safe_pickle(value)) and json_of_pickle(body)
    return f"<{type(value).__name__}>" if outline is None else outline


def _safe_pickle(value: Any) -> bytes | None:
    body = pickling.dumps(value)
    return None if body is None or pickling.may_have_key(body) else body


def _is_float(value: Any) -> bool:
    return type(value) is float


# -- text for people and programs ----------------------------------------------------------------


def readable(value: Any) -> Any:
    """Return a value as JSON data without tags: dates in ISO 8601, bytes in base64, NaN as null."""

    def leaf(value: Any, path: str) -> Any:
        if isinstance(value, float):
            return None if math.isnan(value) else json.dumps(value)
        return _result_leaf(value, path)

    return value if _json_copy(value) is not None else _plain(value, leaf, "")


def as_text(value: Any) -> str:
    """Return a task's value for a command line, which may be the user's own or its plain form."""
    value = untagged(value)
    if isinstance(value, date | time):
        return value.isoformat()
    if isinstance(value, float):
        return repr(float(value))
    return text if isinstance(text := readable(value), str) else json.dumps(text)


def _text_of(value: Any) -> str | None:
    """Return the usual text for a value that JSON lacks, or None if it has none."""
    if isinstance(value, datetime) and value.utcoffset() is not None:
        return f"{_text_of(value.astimezone(UTC).replace(tzinfo=None))}Z"
    if isinstance(value, date | time):
        text = value.isoformat()
        return text.rstrip("0") if "." in text and not getattr(value, "tzinfo", None) else text
    if isinstance(value, timedelta):
        seconds = Decimal(abs(value) // timedelta(microseconds=1)) / 10**6
        return f"{'-' if value.days < 0 else ''}PT{seconds:f}S"
    if isinstance(value, bytes | bytearray | memoryview):
        return base64.b64encode(value).decode()
    if isinstance(value, Decimal):
        return format(value, "f" if abs(value.adjusted()) < MAX_DEPTH else "")
    return str(value) if isinstance(value, UUID) else None


# -- the two forms -------------------------------------------------------------------------------


def _json_copy(value: Any) -> Any:
    """Return a copy of a value that JSON does not change, and that has no tag. Otherwise None."""
    if is_json(value):
        with suppress(ValueError):  # A number is not finite, or too long.
            if TAG not in (text := json.dumps(value, allow_nan=False)):
                return json.loads(text)
    return None


def _plain(
    value: Any,
    leaf: Leaf,
    path: str,
    enclosing: Mapping[int, Any] = {},
    cyclic: dict[int, Any] | None = None,
) -> Any:
    """Return the plain form of any value. A dict keeps the number and the order of its items.

    Args:
        enclosing: The containers around the value, by their ids.
        cyclic: Those that lead to a cycle. Each is shown once, because a graph has too many paths.
    """
    cyclic = {} if cyclic is None else cyclic
    if id(value) in enclosing or id(value) in cyclic or len(enclosing) > MAX_DEPTH:
        cyclic.update(enclosing)
        return "..."
    if type(value) in (str, bool, NoneType):
        return value
    enclosing = {**enclosing, id(value): value}
    if type(value) not in (dict, list, tuple):
        with suppress(Exception):  # The user's classes may raise anything.
            value = to_builtins(value)
    if isinstance(value, int) and value.bit_length() > MAX_INT_BITS:
        return hex(value)
    if isinstance(value, str | int | NoneType) or (
        isinstance(value, float) and math.isfinite(value)
    ):
        return value
    if isinstance(value, list | tuple):
        if {int, float}.issuperset(map(type, value)) and (copy := _json_copy(list(value))):
            return copy  # This is much faster for an array.
        return [_plain(it, leaf, f"{path}[{n}]", enclosing, cyclic) for n, it in enumerate(value)]
    if isinstance(value, set | frozenset):
        return sorted((_plain(item, leaf, path, enclosing) for item in value), key=json.dumps)
    if not isinstance(value, dict):
        return leaf(value, path)
    members: dict[str, Any] = {}
    for key, item in value.items():
        name = json_key(key)
        if not isinstance(name, str):
            name = json.dumps(name if _is_float(name) else _plain(name, leaf, path, enclosing))
        is_reserved = name == TAG and (len(enclosing) == 1 or is_tagged(value))
        while name in members or (is_reserved and name == TAG):
            name += "_"
        members[name] = _plain(item, leaf, f"{path}.{name}", enclosing, cyclic)
    return members


def _is_unchanged(value: Any, is_kept: Callable[[Any], bool], depth: int = 0) -> bool:
    """Return whether the plain form gives this value back. `is_kept` knows that of its leaves."""
    kind = type(value)
    if kind in (str, bool, NoneType):
        return True
    if kind is int:
        return bool(value.bit_length() <= MAX_INT_BITS)
    if kind not in (dict, list):
        return is_kept(value)
    if depth >= MAX_DEPTH // 2 or (kind is dict and not all(map(_is_name, value))):
        return False
    items = value.values() if kind is dict else value
    return all(_is_unchanged(item, is_kept, depth + 1) for item in items)


def _is_name(key: Any) -> bool:
    return type(key) is str and key != TAG


def _changed_fields(
    fields: Mapping[Any, Any], plain: Mapping[str, Any], is_kept: Callable[[Any], bool]
) -> dict[str, tuple[Any, Any]]:
    """Return each key and value that the plain form changes, by the name that it has there."""
    return {
        name: (key, value)
        for name, (key, value) in zip(plain, fields.items(), strict=True)
        if not (type(key) is str and key == name and _is_unchanged(value, is_kept))
    }


def _with_fields(fields: Mapping[str, Any], changed: Mapping[str, Any]) -> dict[Any, Any]:
    return dict(changed.get(name) or (name, value) for name, value in fields.items())


def _pickled(value: Any, dumps: Callable[[Any], bytes | None]) -> str:
    """Return a pickle in base64, in which each part that has none is replaced by its plain form."""
    copies: dict[int, tuple[Any, Any]] = {}  # Each has its original, which keeps the id in use.

    def storable(part: Any, depth: int) -> Any:
        if id(part) not in copies:
            copies[id(part)] = part, "..."
            copies[id(part)] = part, copy_of(part, depth)
        return copies[id(part)][1]

    def copy_of(part: Any, depth: int) -> Any:
        if dumps(part) is not None:
            return part
        if depth >= MAX_DEPTH // 2:
            return "..."
        if type(part) in (list, tuple):
            return type(part)(storable(item, depth + 1) for item in part)
        if isinstance(part, Mapping):
            return {key: storable(item, depth + 1) for key, item in part.items()}
        return untagged(plain_result(part))

    return base64.b64encode(dumps(value) or dumps(storable(value, 0)) or b"").decode()


def _unpickled(text: str) -> Any:
    return moved.loads(base64.b64decode(text)) if text else {}
