"""Parses the source code, for tests that check rules about it."""

from __future__ import annotations

import ast
from functools import cache

from quiesce.fsm.running.gc_control import bulk_allocation
from tests.fresh import REPOSITORY

TOPS = ("fsm", "storage", "participants", "quiesce")


@cache
@bulk_allocation()
def sources(folder: str) -> list[tuple[str, ast.Module]]:
    """Parse the modules in `folder`, skipping symlinks (`quiesce/fsm` is a link to `fsm`)."""
    found = []
    for path in sorted((REPOSITORY / folder).rglob("*.py")):
        if not any(parent.is_symlink() for parent in path.parents):
            name = path.relative_to(REPOSITORY).with_suffix("").as_posix()
            found.append((name, ast.parse(path.read_text())))
    return found
