"""JSON that others wrote, read loosely: what is something else than expected is empty, no error."""

from __future__ import annotations

import json
import sys
from collections.abc import Mapping
from typing import Any

import msgspec

from quiesce.fsm.ports.strict import is_shallow, is_too_deep


def json_of(body: bytes) -> Any:
    """None for what is not JSON, or is nested too deeply to be looked into by recursion."""
    try:
        value = _loads(body)
    except (ValueError, RecursionError):
        return None
    if is_shallow(value):
        return value
    return None if is_too_deep(value, body) else value


def _loads(body: bytes) -> Any:
    """msgspec is faster, but refuses NaN, lone surrogates and other encodings than UTF-8."""
    try:
        return msgspec.json.decode(body)
    except ValueError:
        return json.loads(body)


def mapping(value: Any) -> Mapping[str, Any]:
    return value if isinstance(value, dict) else {}


def mappings(value: Any) -> list[dict[str, Any]]:
    """The objects of a JSON list; none of what is something else."""
    return [item for item in value if isinstance(item, dict)] if isinstance(value, list) else []


def finite(value: Any) -> float | None:
    """None for what is no finite number, and for a bool."""
    is_number = isinstance(value, int | float) and not isinstance(value, bool)
    return float(value) if is_number and abs(value) <= sys.float_info.max else None
