"""Converts the file changes of checkpointed objects, as releases up to 0.4.0 stored them.

Such a change is a path, its mode or 0 if it was removed, its time, and a delta. The delta of a
folder is empty, and that of a symbolic link has its target.
"""

from __future__ import annotations

import stat
from collections.abc import Sequence
from typing import Any


def as_node(change: Sequence[Any]) -> Sequence[Any]:
    """Return a stored change as its path, its node, and the delta of its content."""
    if not isinstance(change[1], int):
        return change
    path, mode, mtime_ns, delta = change
    if not mode:
        return path, {"kind": "gone"}, None
    node = {"owner": [-1, -1], "mode": stat.S_IMODE(mode)}
    if stat.S_ISREG(mode):
        return path, node | {"kind": "file", "mtime_ns": mtime_ns}, delta
    if stat.S_ISDIR(mode):
        return path, node | {"kind": "dir"}, None
    return path, node | {"kind": "link"}, delta
