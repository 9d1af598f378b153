"""`quiesce report` gives true figures, as text, without keys. tests/report opens it in Chromium."""

from __future__ import annotations

import asyncio
import json
import math
import re
from collections.abc import Callable
from functools import partial
from pathlib import Path
from statistics import mean, stdev
from typing import Any

import pytest

from quiesce.cli import main
from quiesce.cli.masking import Masker
from quiesce.cli.report import folders, table
from quiesce.jobs.reporting.step_log import StepLog
from quiesce.jobs.results import Rollout
from quiesce.rollouts import read
from quiesce.run.settings import BatchSettings
from tests.released import kept, named, unpack
from tests.security.support import HARMFUL, harmful_in
from tests.unit.quiesce.cli.support import FAILED, KEY, MARKUP, Page, archive, unpacked, write_run

Reporter = Callable[..., Any]


@pytest.fixture
def page(tmp_path: Path) -> Path:
    return tmp_path / "report.html"


@pytest.fixture
def report(page: Path, capsys: pytest.CaptureFixture[str]) -> Reporter:
    def run(*arguments: object, code: int = 0) -> Any:
        assert main(["report", *map(str, arguments), "--out", str(page), "--json"]) == code
        printed = capsys.readouterr()
        return printed.err if code else json.loads(printed.out)

    return run


def test_the_figures_equal_the_summary(report: Reporter, tmp_path: Path) -> None:
    rewards = [(1, 0.3), (0, FAILED), (None, 1), (FAILED, FAILED), (0.7, 0.1)]
    run = write_run(tmp_path / "run", [({"n": n}, some) for n, some in enumerate(rewards)])
    summary = json.loads((run / "summary.json").read_text())
    [score] = report(run)["scores"]
    names = {"mean": "mean_reward", "error": "standard_error", "passes": "pass_at_k"}
    for name in score.keys() - {"details", "unfiltered"}:
        assert score[name] == summary[names.get(name, name)]
    assert score["mean"] == pytest.approx(0.31)
    assert (score["failed"], score["unscored"]) == (3, 1)


def test_a_failed_verifier_is_not_left_out(report: Reporter, page: Path, tmp_path: Path) -> None:
    result = json.dumps({"reward": 0, "verifier_error": "It crashed."})
    run = write_run(tmp_path / "run", [({"harbor_task": "a"}, (0, 0))], result=result)
    [score] = report(run)["scores"]
    assert (score["mean"], score["failed"], score["verifier_errors"]) == (0, 2, 2)
    assert "Included: 2 failed verifiers" in page.read_text()


def test_rewards_are_split_by_a_field(report: Reporter, tmp_path: Path) -> None:
    tasks = [
        ({"meta": {"level": 10}}, (1, 1)),
        ({"meta": {"level": 10}}, (0, FAILED)),
        ({"meta": {"level": 9}}, (None, 0.5)),
        ({"meta": "none"}, (0, 0)),
    ]
    run = write_run(tmp_path / "run", tasks)
    parts = report(run, "--by", "meta.level")["by"]["meta.level"]
    figures = ("mean", "error", "failed", "unscored")
    assert [(part["value"], *map(part["scores"][0].get, figures)) for part in parts] == [
        (9, 0.25, None, 0, 1),
        (10, 0.5, 0.5, 1, 0),
        (None, 0, None, 0, 0),
    ]
    assert "Choose from: meta" in report(run, "--by", "level", code=2)


def test_tasks_are_paired_by_their_contents(report: Reporter, tmp_path: Path) -> None:
    first = [({"n": n, "k": 0}, (n / 10, 0)) for n in range(6)]
    second = [({"k": 0, "n": n}, (n * n / 10, FAILED)) for n in (7, 6, 4, 3, 2, 1)]
    second.append(({"n": 5, "k": 0}, (FAILED, None)))
    facts = report(write_run(tmp_path / "a", first), write_run(tmp_path / "b", second))
    differences = [n * n / 20 - n / 20 for n in (1, 2, 3, 4)] + [-5 / 20]
    assert facts["difference"] == {
        "mean": pytest.approx(mean(differences)),
        "error": pytest.approx(stdev(differences) / math.sqrt(5)),
        "pairs": 5,
        "higher": 3,
        "lower": 1,
        "unscored": 0,
        "unpaired": [1, 2],
    }


def test_retries_win_no_comparison(report: Reporter, tmp_path: Path) -> None:
    first = write_run(tmp_path / "a", [({"n": n}, (1, 0)) for n in range(2)])
    second = write_run(tmp_path / "b", [({"n": 0}, (1, 1))])
    write_run(second, [({"n": 1}, (1, 1))], resampled=3, marks="any_mark")
    facts = report(first, second)
    assert facts["difference"]["mean"] == 0
    assert facts["difference"]["error"] == pytest.approx(facts["scores"][1]["error"])
    assert facts["scores"][1]["marks"] == {"any_mark": 0.5, "resampled": 0.5}
    BatchSettings(samples=2, failed_reward=-1).write(second)
    assert "--failed-reward" in report(first, second, code=2)


def test_harbor_tasks_are_paired_across_folders(report: Reporter, tmp_path: Path) -> None:
    first = [({"digest": digest, "harbor_task": "/a"}, (0, 0)) for digest in "xy"]
    second = [({"digest": d, "harbor_task": "/b", "sandbox": "gvisor"}, (1, 1)) for d in "yz"]
    facts = report(write_run(tmp_path / "a", first), write_run(tmp_path / "b", second))
    assert (facts["difference"]["pairs"], facts["difference"]["unpaired"]) == (1, [1, 1])


def test_a_part_passes_by_the_rule_of_its_run(report: Reporter, tmp_path: Path) -> None:
    run = write_run(tmp_path / "run", [({"n": 0}, (0.5, 0))])
    (run / "summary.json").write_text(json.dumps({"pass_reward": 0.5}))
    [part] = report(run, "--by", "n")["by"]["n"]
    assert part["scores"][0]["passes"] == {"1": 0.5, "2": 1}


def test_a_run_without_a_summary_passes_by_its_own_rule(report: Reporter, tmp_path: Path) -> None:
    run = write_run(tmp_path / "run", [({"n": 0}, (0, -1))])
    (run / "summary.json").unlink()
    BatchSettings(samples=2, pass_reward=0).write(run)
    assert report(run)["scores"][0]["passes"] == {"1": 0.5, "2": 1}


def test_tasks_beyond_the_room_keep_the_start_of_each_field(
    report: Reporter, tmp_path: Path, page: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(folders, "MAX_TASK_CHARS", 400)
    tasks = [({"text": f"{'a ' * 150}end{n}", "id": f"id{n}"}, (0, 0)) for n in range(2)]
    run = write_run(tmp_path / "run", tasks)
    report(run)
    assert {*re.findall(r"end\d|id\d", unpacked(page)["rows"])} == {"end0", "id0", "id1"}
    assert "In 1 task," in Page(page).text
    report(run, "--conversations", 0)
    assert re.findall(r"end\d|id\d", unpacked(page)["rows"]) == []


def test_a_mixed_score_gets_a_notice(report: Reporter, tmp_path: Path, page: Path) -> None:
    run = write_run(tmp_path / "run", [({"n": 0}, (0, 0))], model="small")
    assert report(run)["notices"] == []
    write_run(run, [({"n": 1}, (1, 1))], model="large")
    [notice] = report(run)["notices"]
    assert "model" in notice
    assert all(text in Page(page).text for text in (notice, "small", "large"))


def test_a_file_that_is_being_written_stays_as_it_is(report: Reporter, tmp_path: Path) -> None:
    run = write_run(tmp_path / "run", [({"n": 0}, (1, 1)), ({"n": 1}, (0, 0))])
    torn = (run / "results.jsonl").read_bytes()[:-9]
    (run / "results.jsonl").write_bytes(torn)
    assert report(run)["scores"][0]["mean"] == pytest.approx(2 / 3)
    assert "results.jsonl is damaged" in report(run)["notices"][0]
    assert (run / "results.jsonl").read_bytes() == torn
    (run / "results.jsonl").write_bytes(torn + b"\n{}\n")
    assert "line 5" in report(run, code=1)
    (run / "results.jsonl").unlink()
    assert report(run, "--by", "n")["scores"][0]["tasks"] == 0


@pytest.mark.parametrize("rewards", [(0, 0), (1e-300, 0), (-3e15, 1e200), (None, FAILED)])
def test_any_rewards_can_be_drawn(
    report: Reporter, tmp_path: Path, page: Path, rewards: Any
) -> None:
    run = write_run(tmp_path / "run", [({"n": n}, (one, one)) for n, one in enumerate(rewards)])
    report(run, run, "--by", "n")
    assert not re.search(r'="-?(nan|inf)', page.read_text())


def log_step(
    job: Path, step: int, name: str, reward: float, incarnation: int = 1, **options: bool
) -> None:
    """Record a step of one rollout."""
    job.mkdir(exist_ok=True)
    (job / "root.json").touch()
    row = {"rollout": name, "reward": reward, "result": "{}", "turns": 1}
    archive(job, name, f"start {incarnation}", incarnation, result={"reward": reward})
    with (log := StepLog(job)).opened():
        asyncio.run(log.add(step, [[Rollout.of(row, {})]], incarnation, **options))


def test_a_job_that_only_evaluates_is_scored_by_its_last_evaluation(
    report: Reporter, tmp_path: Path
) -> None:
    log = partial(log_step, tmp_path / "job", 0, is_evaluation=True)
    log("first", 0.2)
    log("first", 0.2, 2)
    log("second", 0.7, 2)
    facts = report(tmp_path / "job")
    assert facts["scores"][0]["mean"] == 0.7
    assert [part["scores"][0]["mean"] for part in facts["evaluations"]] == [0.2]


def test_a_step_that_cannot_be_logged_only_warns(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    (tmp_path / "steps.jsonl").mkdir()
    log_step(tmp_path, 1, "p0_g0", 1)
    assert [record.levelname for record in caplog.records] == ["WARNING"]


def test_a_step_that_is_played_again_replaces_the_later_ones(
    report: Reporter, tmp_path: Path, page: Path
) -> None:
    job = tmp_path / "job"
    log = partial(log_step, job)
    log(1, "p0_g0", 0.1)
    log(1, "eval", 0.9, is_evaluation=True)
    log(2, "p1_g0", 0.2)
    log(3, "p2_g0", 0.3)
    with (job / "steps.jsonl").open("a") as file:
        file.write('{"step": 4, "gro')
    log(2, "p1_g0", 0.5, 2)
    archive(job, "p0_g0", "start 3", 3, result={"reward": 0})
    facts = report(job, "--by", "step")
    means = {
        name: [(part["value"], part["scores"][0]["mean"]) for part in facts[name]]
        for name in ("steps", "evaluations")
    }
    assert means == {"steps": [(1, 0.1), (2, 0.5)], "evaluations": [(1, 0.9)]}
    assert facts["scores"][0]["mean"] == pytest.approx(0.3)
    assert "1 finished rollout" in facts["notices"][0]
    assert "start 3" not in str(unpacked(page))


def test_a_page_with_only_a_part_says_so(
    report: Reporter, tmp_path: Path, page: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(table, "MAX_ROWS", 10)
    run = write_run(
        tmp_path / "run", [({"n": n}, (1, FAILED if n == 3 else 1)) for n in range(201)]
    )
    for name in (f"p{n}_g{sample}" for n in range(5) for sample in range(2)):
        archive(run, name, "Hello")
    assert report(run, "--conversations", 2, "--by", "n")["scores"][0]["rollouts"] == 402
    assert all(part in Page(page).text for part in ("10 of 402", "2 of 402", "of 201 values"))
    assert "<title>p3_g1</title>" in unpacked(page)["conversation-0"]


def test_recorded_text_stays_text(report: Reporter, tmp_path: Path, page: Path) -> None:
    text = f"\"'>{MARKUP}{''.join(HARMFUL.values())}"
    encodable = text.replace("\udcff", "")
    columns = dict.fromkeys(("model", "sampling", "agent_digest", "error", "end"), encodable)
    run = write_run(tmp_path / '"><img src=x>', [({text: text}, (1, FAILED))], **columns)
    report(run, run, "--by", text)
    assert "img" not in Page(page).tags
    assert page.read_text().count("<script") == 2
    assert MARKUP in Page(page).text
    assert harmful_in(page.read_text()) == []


@pytest.mark.parametrize(
    "text",
    [
        f"GET http://model/v1?key={KEY}",
        f"https://user:{KEY}@host/",
        f"Authorization: Bearer {KEY}",
        f"export SEARCH_KEY='{KEY}'",
        json.dumps(json.dumps({"api_key": KEY})),
        f"It printed sk-{KEY}.",
        f"-----BEGIN RSA PRIVATE KEY-----\n{KEY}\n",
    ],
)
def test_keys_are_masked(text: str) -> None:
    assert KEY[:8] not in Masker().text(text)


def test_code_and_counts_are_not_masked() -> None:
    text = "sorted(key=str.lower); api_key=config.api_key; max_tokens: 100000000; task-1234567890"
    assert Masker().text(text) == text


def test_no_key_reaches_the_page(
    report: Reporter, tmp_path: Path, page: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("SEARCH_API_KEY", KEY)
    tasks = [({"text": "x" * length + KEY}, (1, FAILED)) for length in (0, 185)]
    run = write_run(tmp_path / "run", tasks, error=f"No {KEY}", model=KEY)
    BatchSettings(command="agent --pw hunter2", models=("http://h/hunter2",), samples=2).write(run)
    archive(run, "p0_g0", "x" * 50 + KEY, result={"reward": 1, KEY: KEY}, error=KEY)
    printed = report(run, "--by", "text")
    everything = f"{page.read_text()}{unpacked(page)}{printed}"
    assert "conversation-0" in unpacked(page)
    assert not re.search(f"{KEY[:8]}|hunter2|{tmp_path}", everything)


@pytest.mark.parametrize(
    "packed", [*kept("jobs/run.*"), *kept("jobs/stream.*"), *kept("jobs/local_log.*")], ids=named
)
def test_folders_of_earlier_releases_are_reported(
    report: Reporter, packed: Path, tmp_path: Path, page: Path
) -> None:
    unpack(packed, tmp_path)
    facts = report(tmp_path / "job", "--by", "name")
    rewards: dict[str, list[float]] = {}

    for history in read(tmp_path / "job" / "rollouts"):
        rewards.setdefault(history.task["name"], []).append(history.result["reward"])
    means = {part["value"]: part["scores"][0]["mean"] for part in facts["by"]["name"]}
    if (tmp_path / "job" / "steps.jsonl").exists():
        assert len(means) == 6  # Only these tasks have been in a step.
    else:
        assert len(means) >= len(rewards) - 1  # A run has no results for a half-finished task.
    assert means == {name: mean(rewards[name]) for name in means}
    assert len(unpacked(page)) == 1 + facts["scores"][0]["rollouts"]


def test_a_folder_without_rollouts_is_refused(report: Reporter, tmp_path: Path, page: Path) -> None:
    report(tmp_path / "missing", code=1)
    (tmp_path / "root.json").touch()
    assert "keep_rollouts" in report(tmp_path, code=1)
    assert not page.exists()
