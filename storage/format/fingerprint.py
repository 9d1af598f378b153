"""Hashes and compares topologies, which must be equal at save and at restore."""

from __future__ import annotations

import hashlib
from collections.abc import Iterator, Mapping
from typing import Any

from quiesce.storage.format.jsontext import as_read, canonical

_AT_MOST = 5  # differences to list; the rest are only counted


def fingerprint(topology: Mapping[str, Any]) -> str:
    """Return the hex SHA-256 of the topology's canonical JSON, which ignores key order.

    Raises ValueError or TypeError for a value that JSON cannot represent.
    """
    return hashlib.sha256(canonical(as_read(topology))).hexdigest()


def difference(saved: Mapping[str, Any], now: Mapping[str, Any]) -> str:
    """Describe how two topologies differ, or return "" if they are equal."""
    found = list(_differences(as_read(saved), as_read(now), ""))
    if not found:
        return ""
    more = f"; and {len(found) - _AT_MOST} more" if len(found) > _AT_MOST else ""
    return "; ".join(found[:_AT_MOST]) + more


def _differences(saved: Any, now: Any, path: str) -> Iterator[str]:
    """Yield a message for each nested value that differs, with its dotted key below `path`."""
    if isinstance(saved, Mapping) and isinstance(now, Mapping):
        for key in sorted(saved.keys() | now.keys()):
            below = f"{path}.{key}" if path else str(key)
            if key not in now:
                yield f"{below} was {saved[key]!r}, is now absent"
            elif key not in saved:
                yield f"{below} was absent, is now {now[key]!r}"
            else:
                yield from _differences(saved[key], now[key], below)
    elif canonical(saved) != canonical(now):
        yield f"{path} was {saved!r}, is now {now!r}"
