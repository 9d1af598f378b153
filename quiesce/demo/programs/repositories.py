"""The repositories to repair, and the commands by which the scripted policy does it."""

from __future__ import annotations

import random
import re
import shlex
from pathlib import Path

from attrs import frozen

TESTS = "python3 -m unittest"


@frozen
class Bug:
    """A bug in `function`, fixed by replacing `wrong` with `right`. `check` is its test's body."""

    function: str
    wrong: str
    right: str
    check: str


@frozen
class Repository:
    """One module, and one failing test for each of its bugs."""

    name: str
    source: str
    bugs: tuple[Bug, ...]

    @property
    def task(self) -> str:
        """The instruction that the coding agent gets."""
        return f"The tests of {self.name}.py fail. Fix it, and note each fix in CHANGES.md."

    def write(self, folder: Path) -> None:
        """Write the buggy module, its tests and an empty change log to `folder`."""
        names = ", ".join(bug.function for bug in self.bugs)
        tests = f"import unittest\n\nfrom {self.name} import {names}\n\n\n"
        tests += "class Tests(unittest.TestCase):\n"
        tests += "\n".join(
            f"    def test_{bug.function}(self):\n        self.{bug.check}\n" for bug in self.bugs
        )
        folder.mkdir(parents=True, exist_ok=True)
        (folder / f"{self.name}.py").write_text(self.source, encoding="utf-8")
        (folder / f"test_{self.name}.py").write_text(tests, encoding="utf-8")
        (folder / "CHANGES.md").write_text("# Changes\n", encoding="utf-8")

    def repair(self, seed: str) -> list[str]:
        """Return the commands that fix the bugs, one per turn, in an order set by the seed."""
        commands = ["ls", TESTS, f"cat {self.name}.py"]
        for bug in random.Random(seed).sample(self.bugs, len(self.bugs)):
            edit = shlex.quote(f"s|{_literal(bug.wrong)}|{bug.right}|")
            commands += [
                f"grep -n -A1 test_{bug.function} test_{self.name}.py",
                f"sed -i {edit} {self.name}.py && echo '- Fix {bug.function}' >> CHANGES.md",
                TESTS,
            ]
        return [*commands, "cat CHANGES.md"]


def _literal(text: str) -> str:
    """Escape text for use in a sed pattern."""
    return re.sub(r"[][.*^$\\]", r"\\\g<0>", text)


_SERIES = """\
def median(values):
    ordered = list(values)
    return (ordered[len(ordered) // 2] + ordered[(len(ordered) - 1) // 2]) / 2


def windows(values, size):
    return [values[at : at + size] for at in range(len(values) - size)]


def mean(values):
    return sum(values) // len(values)
"""
_DATES = """\
def is_leap(year):
    return year % 4 == 0 and year % 100 != 0


def quarter(month):
    return month // 3 + 1


def clock(minutes):
    return f"{minutes // 60}:{minutes % 60}"
"""
_ALL = (
    Repository(
        "series",
        _SERIES,
        (
            Bug("median", "list(values)", "sorted(values)", "assertEqual(median([9, 1, 4]), 4)"),
            Bug("windows", "- size)", "- size + 1)", "assertEqual(windows('ab', 1), ['a', 'b'])"),
            Bug("mean", "sum(values) //", "sum(values) /", "assertEqual(mean([1, 2]), 1.5)"),
        ),
    ),
    Repository(
        "dates",
        _DATES,
        (
            Bug("is_leap", "!= 0", "!= 0 or year % 400 == 0", "assertTrue(is_leap(2000))"),
            Bug("quarter", "month // 3", "(month - 1) // 3", "assertEqual(quarter(12), 4)"),
            Bug("clock", "% 60}", "% 60:02}", "assertEqual(clock(65), '1:05')"),
        ),
    ),
)  # fmt: skip
REPOSITORIES = {repository.name: repository for repository in _ALL}
