"""docs/reference/cli.md agrees with the parser, and its examples work."""

from __future__ import annotations

import re
from pathlib import Path

import pytest

from quiesce import Preempted
from quiesce.cli import COMMANDS, command
from quiesce.cli.command import parser_of
from quiesce.cli.run import REPEATS_EFFECTS, SOME_FAILED
from quiesce.jobs.shared_settings import SHARED
from quiesce.query.locations import INTERRUPTED, OK, REFUSED, USAGE
from tests.docs import nights
from tests.fresh import REPOSITORY

PAGE = REPOSITORY / "docs" / "reference" / "cli.md"
SECTIONS = nights.sections(PAGE)
COMMON = SECTIONS["Common arguments"]


def options(text: str) -> set[str]:
    return set(re.findall(r"--(\w[\w-]*)", text))


@pytest.mark.parametrize("name", [each.name for each in COMMANDS if each.name != "demo"])
def test_a_command_has_a_section_with_exactly_its_options(name: str) -> None:
    """The demo is excluded because it has its own page."""
    [named] = [each for each in COMMANDS if each.name == name]
    shared = options(" ".join(SHARED)) if name == "run" else set()
    documented = options(SECTIONS[name]) | shared
    assert documented == set(parser_of(named).options()) - options(COMMON)


def test_the_exit_codes_are_listed() -> None:
    listed = list(map(int, re.findall(r"^\| (\d+) \|", COMMON, re.MULTILINE)))
    failures = [REFUSED, USAGE, SOME_FAILED, REPEATS_EFFECTS, INTERRUPTED]
    assert listed == [OK, *failures, Preempted(None).code]


def test_the_documented_durations_parse() -> None:
    examples = re.findall(r"`(\d[^`]*)`", COMMON.partition("### Durations")[2])
    assert min(map(command.age_s, examples)) > 0


def test_the_examples_work(tmp_path: Path) -> None:
    nights.play_during(nights.quiet, PAGE, tmp_path)
