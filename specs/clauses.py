"""The numbered clauses of the specs, and their index, made from the rows of `tests/mutants`."""

from __future__ import annotations

import re
from collections.abc import Iterable, Sequence
from pathlib import Path

from tests.mutants.safeguard import Safeguard
from tests.mutants.safeguards import SAFEGUARDS

HERE = Path(__file__).parent
CLAUSE = re.compile(r"^(?:- )?\*\*([A-Z][0-9.]+)\*\*", re.MULTILINE)


def by_spec() -> dict[str, list[str]]:
    """The clauses of each spec that has any, in numerical order."""
    return {
        path.name: sorted(found, key=lambda clause: (clause[0], *map(int, clause[1:].split("."))))
        for path in sorted(HERE.glob("*.md"))
        if (found := CLAUSE.findall(path.read_text(encoding="utf-8")))
    }


def index(safeguards: Sequence[Safeguard]) -> str:
    """A Markdown table for each spec."""
    return "\n".join(
        _table(spec, (row for clause in clauses for row in safeguards if row.clause == clause))
        for spec, clauses in by_spec().items()
    )


def _table(spec: str, rows: Iterable[Safeguard]) -> str:
    lines = [f"## [{spec}]({spec})", "", "| clause | line | test |", "| --- | --- | --- |"]
    for row in rows:
        file, _, test = row.test.partition("::")
        line = " ".join(row.line.split()).replace("|", r"\|")
        code = f"`` {line} ``" if "`" in line else f"`{line}`"
        source = f"[{Path(row.file).name}](../{row.file})"
        lines.append(f"| {row.protects} | {source}: {code} | [{test}](../{file}) |")
    return "\n".join(lines) + "\n"


if __name__ == "__main__":
    print(index(SAFEGUARDS))
