"""The performance pages show the stored reference run."""

from __future__ import annotations

import shlex
import shutil
from pathlib import Path

import pytest

from benchmarks import __main__ as runner
from benchmarks import pages
from benchmarks.goals import GOALS, HEADLINES
from benchmarks.report import Report, Section
from benchmarks.tables import LAYOUTS, Table
from quiesce import cli
from tests.docs.snippets import commands, prints_as_said, snippets


@pytest.mark.parametrize("page", pages.PAGES, ids=lambda page: page.name)
def test_a_page_matches_the_reference_run(page: Path) -> None:
    text = page.read_text(encoding="utf-8")
    assert "<!-- benchmarks:" in text
    assert page.name == "README.md" or pages.reference().sections["job"].machine in text
    assert text == pages.rendered(page), "run `python -m benchmarks.pages`"


def test_the_reference_run_covers_every_section_table_and_goal() -> None:
    assert list(pages.reference().sections) == list(runner.sections_of(**runner.SIZES))
    tables = pages.reference().tables
    assert {table.kind for table in tables} == set(LAYOUTS)
    assert [name for name, *_, figure in (*HEADLINES, *GOALS) if figure.value(tables) is None] == []


def test_results_survive_being_stored() -> None:
    assert Report.from_json(pages.reference().to_json()) == pages.reference()


def long_turn_of(policy_ms: float) -> Report:
    table = Table("long turn", {"turns": 10}, [(100_000, policy_ms, 1.0, 1.0, 9.0, 0.3)])
    return Report({"long-turn": Section("a laptop", [table])})


@pytest.mark.parametrize(("policy_ms", "verdict"), [(5.0, "met"), (5.1, "**missed**")])
def test_a_partial_run_judges_only_what_it_measured(policy_ms: float, verdict: str) -> None:
    blocks = long_turn_of(policy_ms).markdown()
    _header, _rule, target = blocks["targets"].splitlines()
    assert target.endswith(f"| {policy_ms:g} ms | {verdict} |")
    assert blocks["ratios"] == blocks["goals"] == ""


def test_recording_a_section_keeps_the_others(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    before, report = pages.reference().sections, long_turn_of(4.25)
    monkeypatch.setattr(pages, "REFERENCE", Path(shutil.copy(pages.REFERENCE, tmp_path)))
    monkeypatch.setattr(pages, "PAGES", [Path(shutil.copy(pages.PAGES[0], tmp_path))])
    pages.record(report, order=list(before))
    assert pages.reference().sections == {**before, **report.sections}
    assert "| 4.25 ms | met |" in pages.PAGES[0].read_text(encoding="utf-8")


@pytest.mark.parametrize("options", ["--rollouts 16", "--only job --turns 10", "--time-scale 0.1"])
def test_a_smaller_run_cannot_be_recorded(options: str, capsys: pytest.CaptureFixture[str]) -> None:
    with pytest.raises(SystemExit):
        runner.parsed(["--record", *options.split()])
    assert "needs the default sizes" in capsys.readouterr().err


def test_the_plan_example_matches_the_command(capsys: pytest.CaptureFixture[str]) -> None:
    (block,) = snippets(pages.PAGES[0])
    (command,) = commands(block)
    assert cli.main(shlex.split(command.line)[1:]) == 0
    assert prints_as_said(capsys.readouterr().out, command.prints)
