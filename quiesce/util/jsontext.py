"""Strict JSON for snapshots, with no NaN, no duplicate keys and one encoding per value."""

from __future__ import annotations

import hashlib
import itertools
import json
import math
from collections import Counter
from collections.abc import Callable
from typing import Any

import msgspec

from quiesce.util.logs import plain
from quiesce.util.strict import encoded

MAX_NAMED = 10  # duplicate keys to list in an error message


def round_trip(value: Any) -> Any:
    """Return the value as it would be after a round trip through JSON.

    Keys become strings, which sort differently from numbers. Raises like `canonical`, and also
    raises ValueError if two keys become the same string.
    """
    return strict_loads(json.dumps(value, allow_nan=False).encode())


def canonical(value: Any) -> bytes:
    """Encode a parsed JSON value for hashing, with sorted keys and no spaces.

    Raises ValueError for NaN and infinities, and TypeError for a type that JSON lacks.
    """
    return json.dumps(value, sort_keys=True, separators=(",", ":"), allow_nan=False).encode()


def line(value: Any, where: str) -> bytes:
    """Encode a value as one line of a JSONL file.

    Raises `BadValue`, with the file name `where` in its message, if JSON cannot store the value
    without loss (S12).
    """
    return encoded(value, where).encode() + b"\n"


def appender(append: Callable[[bytes], object], name: str) -> Callable[[Any], None]:
    """Return a function that encodes a record as a line of JSON, and passes it to `append`.

    That function raises `BadValue`, naming the file `name` and the line, if JSON would lose
    information.
    """
    numbers = itertools.count(1)

    def write(record: Any) -> None:
        append(line(record, f"{name}:{next(numbers)}"))

    return write


_DECODE = msgspec.json.Decoder().decode


def loads(data: bytes | str) -> Any:
    """Parse JSON that quiesce wrote, about three times as fast as `json.loads`.

    Use `strict_loads` for untrusted input.
    """
    try:
        return _DECODE(data)
    except (msgspec.DecodeError, ValueError, RecursionError):  # such as a lone surrogate
        return json.loads(data)


def strict_loads(data: bytes) -> Any:
    """Parse untrusted JSON.

    Raises ValueError for invalid JSON, NaN, infinities, duplicate keys or excessive nesting.
    """
    try:
        return json.loads(
            data,
            parse_constant=_reject_nan_or_infinity,
            parse_float=_parse_finite_float,
            object_pairs_hook=_reject_duplicate_keys,
        )
    except RecursionError:
        raise ValueError("the JSON is nested too deeply") from None


def _reject_nan_or_infinity(text: str) -> Any:
    raise ValueError(f"{text} is not JSON")


def _parse_finite_float(text: str) -> float:
    number = float(text)
    if math.isinf(number):  # 1e999 parses as infinity, which JSON cannot encode again.
        raise ValueError(f"{text[:32]} is too large for a number")
    return number


def _reject_duplicate_keys(pairs: list[tuple[str, Any]]) -> dict[str, Any]:
    result = dict(pairs)
    if len(result) != len(pairs):
        counts = Counter(name for name, _ in pairs)
        repeated = sorted(name for name, count in counts.items() if count > 1)
        raise ValueError(
            plain(f"a JSON object has the same key twice: {', '.join(repeated[:MAX_NAMED])}")
        )
    return result


def digest_of(value: Any) -> str:
    """Return the SHA-256 of a JSON value. Raises ValueError or TypeError for other values."""
    return hashlib.sha256(canonical(value)).hexdigest()
