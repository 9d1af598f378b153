"""The pages on failures: each problem is caused, shows up and is fixed as described."""

from __future__ import annotations

import re
from pathlib import Path

import pytest

from quiesce import AbortReason, SkipReason
from tests.docs import nights
from tests.docs.troubles import TROUBLES, Night
from tests.harness.processes import run

DOCS = Path(__file__).parents[2] / "docs"
PAGES = [DOCS / "reference" / "failures.md", DOCS / "parts" / "operations.md"]
SECTIONS = {name: text for page in PAGES for name, text in nights.sections(page).items()}
NIGHTS: dict[str, nights.Night] = {
    "A save hangs": nights.hanging,
    "Saves keep failing": nights.aborting,
    "The disk is full": nights.quiet,
    "A snapshot is refused": nights.damaged,
    "The folder is in use": nights.hanging,
    "Copy or move a root": nights.quiet,
}


@pytest.mark.parametrize("section", NIGHTS)
def test_the_commands_of_a_section_work_in_its_situation(section: str, tmp_path: Path) -> None:
    page = tmp_path / "page.md"
    page.write_text(SECTIONS[section], encoding="utf-8")
    nights.play_during(NIGHTS[section], page, tmp_path)


def test_every_section_with_commands_has_a_situation() -> None:
    assert {name for name, text in SECTIONS.items() if "```console" in text} == set(NIGHTS)


LINES = {
    trouble: (where, line)
    for where, line, trouble in re.findall(
        r"^\| ([^|]+) \| `([^|]+)` \| ([^|]+) \|",
        SECTIONS["Common messages"],
        re.MULTILINE,
    )
}


@pytest.mark.parametrize("name", TROUBLES)
def test_each_problem_gives_the_documented_message_and_its_fix_works(
    name: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    trouble = TROUBLES[name]

    async def main() -> None:
        night = Night(tmp_path / "root", monkeypatch, caplog, trouble.drain)
        await night.begin()
        await trouble.plant(night)
        await night.says(*LINES[name], trouble.within_s)
        await trouble.cure(night)
        await night.goes_on()

    run(main(), seed=1)


def test_every_documented_message_has_a_planted_problem() -> None:
    assert LINES.keys() == TROUBLES.keys()


def test_every_abort_and_skip_reason_is_documented() -> None:
    named = set(re.findall(r"`([a-z_]+)`", "".join(SECTIONS.values())))
    assert {reason.name.lower() for reason in (*AbortReason, *SkipReason)} <= named
