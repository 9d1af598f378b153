"""The performance pages show the stored reference run."""

from __future__ import annotations

import shlex
from pathlib import Path

import pytest

from benchmarks import __main__ as runner
from benchmarks import pages
from benchmarks.goals import GOALS, HEADLINES
from benchmarks.report import Report
from benchmarks.tables import LAYOUTS, Table
from quiesce import cli
from tests.docs.snippets import commands, prints_as_said, snippets


@pytest.mark.parametrize("page", pages.PAGES, ids=lambda page: page.name)
def test_a_page_matches_the_reference_run(page: Path) -> None:
    text = page.read_text(encoding="utf-8")
    assert pages.reference().machine in text
    assert text == pages.rendered(page), "run `python -m benchmarks.pages`"


def test_the_reference_run_covers_every_table_headline_and_goal() -> None:
    tables = pages.reference().tables
    assert {table.kind for table in tables} == set(LAYOUTS)
    assert [name for name, *_, figure in (*HEADLINES, *GOALS) if figure.value(tables) is None] == []


def test_results_survive_being_stored() -> None:
    assert Report.from_json(pages.reference().to_json()) == pages.reference()


@pytest.mark.parametrize(("save_ms", "result"), [(5.0, "met"), (5.1, "**missed**")])
def test_a_partial_run_judges_only_the_goals_that_it_measured(save_ms: float, result: str) -> None:
    blocks = Report("a laptop", [Table("engine", rows=[(8, save_ms, 1.0, 0.1)])]).markdown()
    _header, _rule, goal = blocks["goals"].splitlines()
    assert goal.endswith(f"| {save_ms:g} ms | {result} |")
    assert blocks["headlines"] == ""


@pytest.mark.parametrize("options", ["", "--full --only engine", "--full --rollouts 16"])
def test_a_partial_run_cannot_replace_the_reference(
    options: str, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr(runner, "has_transfer_queue", lambda: True)
    monkeypatch.setattr(runner, "measured", lambda _: pytest.fail("the run started"))
    monkeypatch.setattr("sys.argv", ["benchmarks", "--record", *options.split()])
    with pytest.raises(SystemExit):
        runner.main()
    assert "needs a complete run" in capsys.readouterr().err


def test_the_plan_example_matches_the_command(capsys: pytest.CaptureFixture[str]) -> None:
    (block,) = snippets(pages.PAGES[0])
    (command,) = commands(block)
    assert cli.main(shlex.split(command.line)[1:]) == 0
    assert prints_as_said(capsys.readouterr().out, command.prints)
