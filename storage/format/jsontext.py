"""JSON as this package writes and reads it: no NaN, no key twice, one form per value."""

from __future__ import annotations

import itertools
import json
import math
from collections import Counter
from collections.abc import Callable
from typing import Any

import msgspec

from quiesce.fsm.ports.plain import plain
from quiesce.fsm.ports.strict import encoded

MAX_NAMED = 10  # keys in one message


def as_read(value: Any) -> Any:
    """A JSON-able value as it comes back: keys are texts, which sort otherwise than numbers.

    Raises as `canonical`; ValueError also for keys that are the same as texts.
    """
    return strict_loads(json.dumps(value, allow_nan=False).encode())


def canonical(value: Any) -> bytes:
    """The one byte form of what JSON gave, for digests: sorted keys, no spaces.

    Raises ValueError for NaN and infinities, TypeError for what JSON has no form for.
    """
    return json.dumps(value, sort_keys=True, separators=(",", ":"), allow_nan=False).encode()


def line(value: Any, where: str) -> bytes:
    """One record of a JSONL file. Raises `BadValue` for what JSON would lose (S12), with
    `where` it was to be written."""
    return encoded(value, where).encode() + b"\n"


def appender(append: Callable[[bytes], object], name: str) -> Callable[[Any], None]:
    """A function that appends one record to the file `name`. It raises as `line`."""
    numbers = itertools.count(1)

    def write(record: Any) -> None:
        append(line(record, f"{name}:{next(numbers)}"))

    return write


_DECODE = msgspec.json.Decoder().decode


def loads(data: bytes | str) -> Any:
    """As `json.loads`, in a third of the time: for many records, or long ones, of our own writing.
    `strict_loads` is for what somebody else wrote."""
    try:
        return _DECODE(data)
    except (msgspec.DecodeError, ValueError, RecursionError):  # half a surrogate pair, say
        return json.loads(data)


def strict_loads(data: bytes) -> Any:
    """What somebody else wrote. ValueError: no JSON, NaN, infinite, a key twice, too deep."""
    try:
        return json.loads(
            data,
            parse_constant=_no_constant,
            parse_float=_finite,
            object_pairs_hook=_no_repeats,
        )
    except RecursionError:
        raise ValueError("nested too deeply") from None


def _no_constant(text: str) -> Any:
    raise ValueError(f"{text} is not JSON")


def _finite(text: str) -> float:
    number = float(text)
    if math.isinf(number):  # 1e999: JSON could not say again what was read
        raise ValueError(f"{text[:32]} is too large for a number")
    return number


def _no_repeats(pairs: list[tuple[str, Any]]) -> dict[str, Any]:
    result = dict(pairs)
    if len(result) != len(pairs):
        counts = Counter(name for name, _ in pairs)
        repeated = sorted(name for name, count in counts.items() if count > 1)
        raise ValueError(plain(f"the same key twice: {', '.join(repeated[:MAX_NAMED])}"))
    return result
