"""The comparison's tables and plot show the stored results, and its flags are checked."""

from __future__ import annotations

import json
import re
import shlex
import shutil
from pathlib import Path
from xml.etree import ElementTree

import pytest
from attrs import asdict

from benchmarks.comparison import pages
from benchmarks.comparison.__main__ import RIVALS, parsed
from benchmarks.comparison.evaluation import Evaluation
from benchmarks.comparison.figures import HEADLINES, blocks, outcomes, to_json
from benchmarks.comparison.gateways import Load
from benchmarks.comparison.scenario import Sample, Scenario
from benchmarks.comparison.training import CONTENDERS, DROPS, KEEPS, check
from requirements.lock import REPOSITORY, lines


def test_the_pages_and_the_plot_match_the_stored_results() -> None:
    for file, text in pages.generated().items():
        assert file.read_text(encoding="utf-8") == text, (
            "run `python -m benchmarks.comparison.pages`"
        )
    shown = "".join(page.read_text(encoding="utf-8") for page in pages.PAGES)
    assert set(re.findall(r"<!-- comparison:(\w+) -->", shown)) == set(blocks(pages.stored()))


def test_the_plot_has_every_figure_of_the_headline() -> None:
    texts = {element.text for element in ElementTree.parse(pages.PLOT).iter()}
    for one in outcomes(pages.stored()["training"]["rows"]):
        assert {figure.of(runs) for figure in HEADLINES for runs in (one.killed, one.calm)} <= texts


def test_the_stored_results_have_the_default_sizes_and_every_contender() -> None:
    results = pages.stored()
    for name, sizes in zip(RIVALS, (Scenario(), Evaluation(), Load()), strict=True):
        assert json.loads(json.dumps(asdict(sizes))).items() <= results[name]["setup"].items()
    names = [one.name for one in outcomes(results["training"]["rows"])]
    assert names == [contender.name for contender in CONTENDERS]


def test_the_stored_results_are_of_the_pinned_rivals() -> None:
    pins = lines(REPOSITORY / "requirements" / "compare.txt")
    for name, rivals in RIVALS.items():
        assert all(f"{one}=={pages.stored()[name]['setup'][one]}" in pins for one in rivals)


def test_recording_a_section_keeps_the_others(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    before = pages.stored()
    monkeypatch.setattr(pages, "RESULTS", Path(shutil.copy(pages.RESULTS, tmp_path)))
    monkeypatch.setattr(pages, "PAGES", [Path(shutil.copy(pages.PAGES[0], tmp_path))])
    monkeypatch.setattr(pages, "PLOT", tmp_path / "plot.svg")
    section = {**before["gateways"], "machine": "a laptop"}
    pages.record({"gateways": section})
    assert pages.RESULTS.read_text(encoding="utf-8") == to_json({**before, "gateways": section})
    assert "| `gateways` | a laptop |" in pages.PAGES[0].read_text(encoding="utf-8")


def test_the_example_of_other_sizes_is_accepted() -> None:
    (options,) = re.findall(r'ARGS="([^"]+)"', pages.PAGES[0].read_text(encoding="utf-8"))
    _, scenario = parsed(shlex.split(options.replace("\\\n", "")))
    assert scenario.kill_every_s == 3600


@pytest.mark.parametrize(
    "options",
    [
        "--steps 0",
        "--steps 1.5",
        "--tail 0.5",
        "--model-s -1",
        "--speedup 0",
        "--kill-every-s nan",
        "--train-s inf",
        "--turns 50",
        "--tool-s 100",
        "--record --kills 1",
        "--only gateways --kills 1",
        "--json no/such/folder.json",
    ],
)
def test_a_bad_flag_is_named_before_anything_runs(
    options: str, capsys: pytest.CaptureFixture[str]
) -> None:
    with pytest.raises(SystemExit):
        parsed(options.split())
    assert options.split(maxsplit=1)[0] in capsys.readouterr().err.splitlines()[-1]


def test_only_the_right_samples_pass_the_check() -> None:
    scenario = Scenario(steps=2, groups_per_step=1, group_size=1, max_staleness=0, turns=2)
    first, second, third = (scenario.script(number).expected_checksum() for number in range(3))
    begin = Sample(1, 0, 0, first)
    check(KEEPS, scenario, [begin, Sample(2, 1, 1, second)])
    check(DROPS, scenario, [begin, Sample(2, 2, 1, third)])
    for contender, rest in [
        (KEEPS, [Sample(2, 2, 1, third)]),  # a task is skipped
        (DROPS, []),
        (DROPS, [Sample(2, 0, 1, first)]),
        (DROPS, [Sample(2, 1, 0, second)]),
        (DROPS, [Sample(2, 1, 1, first)]),
    ]:
        with pytest.raises(RuntimeError):
            check(contender, scenario, [begin, *rest])
