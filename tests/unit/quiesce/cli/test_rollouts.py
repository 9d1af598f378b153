"""`quiesce rollouts`: the table, its filters and its JSON output."""

from __future__ import annotations

import asyncio
import json
from pathlib import Path
from typing import Any

import pytest
from attrs import evolve

from quiesce.cli import main
from quiesce.participants.histories.archive import RolloutArchive
from quiesce.participants.histories.history import History
from quiesce.query import archive_files
from quiesce.storage.journal.journal import Fork
from tests.crashes.saved_job import run_cli
from tests.recovery.job import RecoveryJob, simulated
from tests.unit.participants.histories.sample_histories import history_of, model_call, says


def played(name: str, turns: int, reward: Any, task: str = "sum", **more: Any) -> History:
    reply = {"choices": [{"message": says("assistant", f"I am {name}")}]}
    calls = [model_call([says("user", "Go")], reply | {"usage": {"completion_tokens": 10}})] * turns
    history = history_of(calls, finished=True, result={"reward": reward})
    forks = (Fork(more.pop("parent"), 1, 1, "00"),) if "parent" in more else ()
    journal = evolve(history.journal, task=json.dumps({"ask": task}), forks=forks)
    return evolve(history, rollout_id=name, journal=journal, **more)


def kept(folder: Path, *histories: History, incarnation: int = 1) -> str:
    async def keeping() -> None:
        keeper = RolloutArchive(folder)
        for history in histories:
            await keeper.keep(history, incarnation)

    asyncio.run(keeping())
    return str(folder)


@pytest.fixture(scope="module")
def folder(tmp_path_factory: pytest.TempPathFactory) -> str:
    return kept(
        tmp_path_factory.mktemp("kept"),
        played("p10_g0", 1, -1),
        played("p2_g0", 2, None, error="a tool server failed: down"),
        played("p2_g0", 3, 0.5, "Straße " * 30, run=1),
        played("p2_g1", 4, None, error="KeyError: 'x'"),
        played("p2_g0-f1", 2, 1.0, parent="p2_g0"),
    )


def test_the_table_has_a_row_per_rollout_and_a_summary(
    folder: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("COLUMNS", "82")
    assert run_cli(["rollouts", folder])[1].splitlines() == [
        "ID        TURNS  TOKENS  REWARD  STATE     END          PARENT  TASK",
        'p2_g0         3      30     0.5  finished  result       -       ask="Straße Straße St...',
        'p2_g0-f1      2      20       1  finished  result       p2_g0   ask="sum"',
        'p2_g1         4      40       -  finished  agent_error  -       ask="sum"',
        'p10_g0        1      10      -1  finished  result       -       ask="sum"',
        "4 rollouts in 1 kept file: 4 finished; mean reward 0.1667 of the 3 with a reward",
    ]
    assert run_cli(["rollouts", folder, "--turns", "9"]) == (0, "0 of 4 rollouts in 1 kept file\n")


@pytest.mark.parametrize(
    ("options", "ids"),
    [
        ("--desc --limit 2", "p10_g0 p2_g1"),
        ("--sort reward", "p10_g0 p2_g0 p2_g0-f1 p2_g1"),
        ("--sort reward --desc", "p2_g0-f1 p2_g0 p10_g0 p2_g1"),
        ("--sort tokens --desc --limit 1", "p2_g1"),
        ("--id p2_g?", "p2_g0 p2_g1"),
        ("--all --id p2_g0", "p2_g0@0 p2_g0@1"),
        ("--all --end tool_server,agent_error", "p2_g0@0 p2_g1@0"),
        ("--state running --state sealed", ""),
        ("--reward 0.5..", "p2_g0 p2_g0-f1"),
        ("--reward -1..0", "p10_g0"),
        ("--turns ..2 --tokens 20", "p2_g0-f1"),
        ("--grep STRASSE", "p2_g0"),
        ("--grep p10", "p10_g0"),
        ("--grep keyerror", "p2_g1"),
    ],
)
def test_rollouts_are_filtered_and_sorted(folder: str, options: str, ids: str) -> None:
    lines = run_cli(["rollouts", folder, *options.split()])[1].splitlines()
    assert [line.split()[0] for line in lines[1:-1]] == ids.split()


@pytest.mark.parametrize(
    ("options", "said"),
    [
        ("--reward high", "'high' is not a range such as 1..5"),
        ("--turns ..", "'..' is not a range"),
        ("--turns 5..1", "put the lower end first"),
        ("--state done", "reserved, running"),
    ],
)
def test_a_wrong_option_is_explained(folder: str, options: str, said: str, capsys) -> None:
    with pytest.raises(SystemExit, match="2"):
        main(["rollouts", folder, *options.split()])
    assert said in capsys.readouterr().err


def test_a_path_without_kept_rollouts_is_explained(tmp_path: Path) -> None:
    (empty := tmp_path / "rollouts").mkdir()
    (other := tmp_path / "events.jsonl").write_text("{}\n{}\n")
    for place, why in ((empty, "has no kept rollouts yet"), (other, ":1: ")):
        code, said = run_cli(["rollouts", str(place)])
        assert (code, why in said, said.count("\n")) == (1, True, 1)


def test_runs_with_the_same_number_are_distinguished_by_incarnation(tmp_path: Path) -> None:
    kept(tmp_path, played("p0", 1, 0))
    kept(tmp_path, played("p0", 1, 1), incarnation=2)
    lines = run_cli(["rollouts", str(tmp_path), "--all"])[1].splitlines()
    assert [line.split()[0] for line in lines[1:-1]] == ["p0@1.0", "p0@2.0"]


def test_json_and_jsonl_list_the_same_rollouts(folder: str) -> None:
    listed = json.loads(run_cli(["rollouts", folder, "--json"])[1])
    lines = [json.loads(line) for line in run_cli(["rollouts", folder, "--jsonl"])[1].splitlines()]
    assert [len(line.pop("conversation")["turns"]) for line in lines] == [3, 2, 4, 1]
    assert lines == listed
    assert listed[3].items() >= {"id": "p10_g0", "task": {"ask": "sum"}, "reward": -1}.items()
    assert run_cli(["rollouts", folder, "--json", "--jsonl"])[0] == 2


def test_only_the_journals_that_are_shown_are_parsed(folder: str, monkeypatch) -> None:
    load, depths = archive_files.load, []
    monkeypatch.setattr(archive_files, "load", lambda *of: depths.append(of[-1]) or load(*of))
    run_cli(["rollouts", folder, "--id", "p10*"])
    assert depths == ["figures", "journal"]
    run_cli(["rollouts", folder, "--sort", "tokens", "--limit", "1"])
    assert depths[2:] == ["figures"] * 4 + ["journal"]


def test_untrusted_text_is_escaped_in_the_table(tmp_path: Path) -> None:
    evil = "\x1b[2J\n\u202e"
    _, said = run_cli(["rollouts", kept(tmp_path, played(evil, 1, evil, evil, parent=evil))])
    assert (said.count("\n"), said.isascii(), "\x1b" in said) == (3, True, False)


@simulated
async def test_rollouts_that_start_over_are_explained_below_the_table(root: Path) -> None:
    await RecoveryJob(root, agent={"mode": "restart_only"}).begin()
    *_, why, summary = run_cli(["rollouts", str(root)])[1].splitlines()
    assert why.startswith("p0_g0, p0_g1, p1_g0, p1_g1, p2_g0 and 1 more (starts_over): its agent")
    assert summary.endswith(": 6 starts_over")
