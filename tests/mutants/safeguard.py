"""The Safeguard record, and the check that a record still matches the source tree."""

from __future__ import annotations

import ast
from dataclasses import dataclass
from functools import cache
from pathlib import Path


@dataclass(frozen=True)  # CI reads the rows before it has an environment with attrs.
class Safeguard:
    """A place in the source that a guarantee depends on, and the test that fails without it.

    line: Text that occurs exactly once in `file`. Keep it short, so that it is easy to find again.
    without: The text that replaces `line` to remove the safeguard.
    protects: The behaviour that depends on the safeguard.
    test: The node id of that test. An id without parameters covers all of the test's cases.
    """

    file: str
    line: str
    without: str
    protects: str
    test: str


def problem_of(safeguard: Safeguard, root: Path) -> str:
    """Return why the safeguard does not match the tree at `root`, or "" if it matches."""
    source = root / safeguard.file
    if not source.is_file():
        return f"{safeguard.file} is not there: name the file that has the safeguard now"
    if count := source.read_text(encoding="utf-8").count(safeguard.line) - 1:
        found = "does not stand in" if count < 0 else f"stands {count + 1} times in"
        return f"{safeguard.line!r} {found} {safeguard.file}: quote what stands there once"
    path, _, name = safeguard.test.partition("::")
    if name.partition("[")[0] not in _functions(root / path):
        return f"there is no test {safeguard.test}: name the one that fails without the safeguard"
    return ""


def apply(safeguard: Safeguard, root: Path) -> None:
    """Remove the safeguard from the source tree at `root`."""
    source = root / safeguard.file
    text = source.read_text(encoding="utf-8")
    source.unlink()  # The file is a hard link, shared with the other copies of the tree.
    source.write_text(text.replace(safeguard.line, safeguard.without), encoding="utf-8")


@cache
def _functions(path: Path) -> set[str]:
    if not path.is_file():
        return set()
    tree = ast.parse(path.read_text(encoding="utf-8"))
    functions = ast.FunctionDef | ast.AsyncFunctionDef
    return {node.name for node in tree.body if isinstance(node, functions)}
