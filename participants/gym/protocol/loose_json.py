"""Lenient readers for third-party JSON. An unexpected value reads as empty instead of raising."""

from __future__ import annotations

import json
import sys
from collections.abc import Mapping
from typing import Any

import msgspec

from quiesce.fsm.ports.strict import is_shallow, is_too_deep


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
