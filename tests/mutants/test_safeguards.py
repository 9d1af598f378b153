"""The list of safeguards matches the source tree, and the runner reports surviving mutants."""

from __future__ import annotations

from collections import Counter
from pathlib import Path

import pytest

from tests.mutants.__main__ import ROOT, judge, report
from tests.mutants.safeguard import Safeguard, problem_of
from tests.mutants.safeguards import SAFEGUARDS


def test_every_line_occurs_once_in_its_file_and_every_test_exists() -> None:
    assert [problem for row in SAFEGUARDS if (problem := problem_of(row, ROOT))] == []


def test_every_safeguard_is_listed_once() -> None:
    rows = Counter((row.file, row.line, row.without) for row in SAFEGUARDS)
    assert [row for row, count in rows.items() if count > 1] == []


RULE = "def allowed(number):\n    return number > 0 and number < 10\n"
TEST = "from rule import allowed\n\ndef test_it():\n    assert allowed(1) and not allowed(-1)\n"


def safeguard(line: str, without: str, test: str = "test_it") -> Safeguard:
    return Safeguard("rule.py", line, without, "numbers are small", f"test_rule.py::{test}")


@pytest.fixture
def tree(tmp_path: Path) -> Path:
    folder = tmp_path / "tree"
    folder.mkdir()
    (folder / "rule.py").write_text(RULE)
    (folder / "test_rule.py").write_text(TEST)
    return folder


def test_surviving_mutants_and_tests_that_cannot_run_are_failures(
    tree: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    held, unheld = safeguard("number > 0", "True"), safeguard("number < 10", "True")
    verdicts = list(judge([held, unheld, safeguard("number < 10", "(")], tree))
    assert [verdict.problem.partition(":")[0] for verdict in verdicts] == [
        "",
        "it passes all the same",
        "it did not run (exit code 4)",
    ]
    assert (tree / "rule.py").read_text() == RULE
    assert (report(verdicts[:1]), report(verdicts)) == (0, 1)
    assert "1 killed, 2 survived" in capsys.readouterr().out
    report([verdicts[1], verdicts[0]])
    assert capsys.readouterr().out.splitlines()[-2].startswith("rule.py without 'number < 10'")


@pytest.mark.parametrize(
    ("row", "words"),
    [
        (safeguard("number > 0", ""), ""),
        (safeguard("number > 1", ""), "does not stand in rule.py"),
        (safeguard("number", ""), "stands 3 times in rule.py"),
        (safeguard("number > 0", "", "test_that"), "there is no test test_rule.py::test_that"),
        (Safeguard("rules.py", "", "", "", ""), "rules.py is not there"),
    ],
)
def test_a_row_that_does_not_match_the_source_is_reported(
    tree: Path, row: Safeguard, words: str
) -> None:
    problem = problem_of(row, tree)
    assert words in problem
    assert bool(words) == bool(problem)
