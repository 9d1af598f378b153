"""Every clause of `specs/` has a safeguard, and every citation has a target."""

from __future__ import annotations

import re
from collections import Counter

from specs import clauses
from tests.fresh import REPOSITORY
from tests.mutants.safeguard import Safeguard
from tests.mutants.safeguards import SAFEGUARDS

STATED = [clause for found in clauses.by_spec().values() for clause in found]
FOLDERS = ("fsm", "participants", "storage", "quiesce", "tests", "specs", "docs")
# Allow at most two digits to exclude linter codes (F401), and exclude URL escapes (%A0).
CITATION = r"(?<![\w%])[ABCEFHLRSTUW][1-9][0-9]?(?:\.[0-9]+)?\b"


def dangling(pattern: str, targets: set[str]) -> list[str]:
    """Return the matches of `pattern` in code and pages that are not among `targets`."""
    return [
        f"{path.relative_to(REPOSITORY)}: {cited}"
        for folder in FOLDERS
        for path in (REPOSITORY / folder).rglob("*")
        if path.suffix in (".py", ".md")
        for cited in re.findall(pattern, path.read_text(encoding="utf-8"))
        if cited not in targets
    ]


def test_every_clause_has_a_safeguard() -> None:
    kept = {row.clause for row in SAFEGUARDS}
    assert [clause for clause in STATED if clause not in kept] == [], "add a row to tests/mutants"


def test_every_safeguard_names_a_clause() -> None:
    assert [row.protects for row in SAFEGUARDS if row.clause not in STATED] == []


def test_every_cited_clause_exists() -> None:
    """A comment may also cite a whole section, such as F4."""
    sections = {clause.partition(".")[0] for clause in STATED}
    assert dangling(CITATION, {*STATED, *sections}) == []


def test_every_cited_decision_exists() -> None:
    numbers = {path.name[:4] for path in (REPOSITORY / "specs" / "adr").iterdir()}
    assert dangling(r"adr/([0-9]{4})", numbers) == []


def test_clause_numbers_are_unique() -> None:
    """Two git branches that each add a clause would both take the next number."""
    assert len(STATED) > 100
    assert [number for number, times in Counter(STATED).items() if times > 1] == []


def test_the_index_keeps_a_quoted_line_in_one_cell() -> None:
    row = Safeguard("a/b.py", "x |\n    `y`", "", "S5: order", "t.py::test_it")
    cells = r"| S5: order | [b.py](../a/b.py): `` x \| `y` `` | [test_it](../t.py) |"
    assert cells in clauses.index([row]).splitlines()
