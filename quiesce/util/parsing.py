"""Parses numbers and durations as people write them, and suggests fixes for misspelled names."""

from __future__ import annotations

import difflib
import math
import re
from collections.abc import Iterable
from typing import Any, get_args

_UNITS_S = {
    spelling: unit_s
    for unit_s, spellings in {
        0.001: "ms msec msecs millisecond milliseconds",
        1: "s sec secs second seconds",
        60: "m min mins minute minutes",
        3600: "h hr hrs hour hours",
        86_400: "d day days",
        604_800: "w wk wks week weeks",
    }.items()
    for spelling in spellings.split()
}
_TERM = r"([0-9]+(?:\.[0-9]*)?|\.[0-9]+)\s*([a-zA-Z]+)\s*"
_SLURM = re.compile(r"(?:([0-9]+)-)?([0-9]+):([0-5][0-9]):([0-5][0-9])")


def number(text: str) -> float | None:
    """Parse a finite number such as "600", "1e3" or "1_000", or return None."""
    try:
        found = float(text)
    except ValueError:
        return None
    return found if math.isfinite(found) else None


def duration_s(text: str) -> float | None:
    """Parse a duration such as "500ms", "7 days", "1h30m" or "00:10:00" into seconds.

    Return None for anything else, including ambiguous forms such as "1M" (minute or month), "1:30"
    and "1,500s".
    """
    text = text.strip()
    if clock := _SLURM.fullmatch(text):
        terms = list(zip(clock.groups("0"), "dhms", strict=True))
    elif re.fullmatch(f"(?:{_TERM})+", text):
        terms = re.findall(_TERM, text)
    else:
        return None
    if any(unit == "M" or unit.lower() not in _UNITS_S for _, unit in terms):
        return None
    total_s = sum(float(count) * _UNITS_S[unit.lower()] for count, unit in terms)
    return total_s if math.isfinite(total_s) else None


def size_bytes(text: str) -> float | None:
    """Parse a size such as "1e9", "500 MB", "20G" or "1.5TiB" into bytes, or return None."""
    found = re.fullmatch(r"(.*?)(?:([kmgtp])(i?))?b?", text.strip().lower())
    if found is None or (count := number(found[1])) is None:
        return None
    return count * math.pow(1024 if found[3] else 1000, " kmgtp".index(found[2] or " "))


def format_size(size_bytes: float) -> str:
    """Format a size in decimal units, as `df -H` does."""
    size_bytes = min(size_bytes, 10**18)  # a manifest may claim any size
    for unit in ("B", "kB", "MB", "GB"):
        if size_bytes < 999.5:
            return f"{size_bytes:.3g} {unit}"
        size_bytes /= 1000
    return f"{size_bytes:.1f} TB"


def nearest(typed: str, names: Iterable[str]) -> str | None:
    """Return the name that `typed` most likely misspells or abbreviates, or None."""
    typed, names = typed.strip().lower(), list(names)
    containing = [name for name in names if len(typed) > 2 and typed in name]
    close = difflib.get_close_matches(typed, containing or names, 1, 0 if containing else 0.6)
    return close[0] if close else None


def suggestion(typed: object, names: Iterable[str]) -> str:
    """Return " (did you mean 'x'?)" to append to a message, or "" if no name is close."""
    meant = nearest(str(typed), names)
    return "" if meant is None else f" (did you mean {meant!r}?)"


def check_choice(name: str, value: object, literal: Any) -> None:
    """Raise ValueError unless `value` is one of the values of a `Literal` type."""
    choices = get_args(literal)
    if value not in choices:
        listed = f"{', '.join(map(repr, choices[:-1]))} or {choices[-1]!r}"
        raise ValueError(f"{name} must be {listed}, not {value!r:.80}{suggestion(value, choices)}")
