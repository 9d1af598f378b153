"""`quiesce replay` on the root of a real job, and on kept rollouts."""

from __future__ import annotations

import asyncio
import json
import shutil
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from attrs import evolve

from quiesce.checks.replay_check.verdict import Act
from quiesce.cli import main
from quiesce.cli.replay import side_by_side
from quiesce.participants.histories.archive import RolloutArchive
from tests.branches.job import PARENT, ForkableJob
from tests.harness.processes import disk, run
from tests.recovery.job import ROLLOUTS, RecoveryJob
from tests.unit.quiesce.checks.replay_check import loops

SAME = "tests.recovery.job:play"
CHANGED = """
import os
from tests.recovery.job import play

async def loop(task, http):
    print("noise")
    os.write(1, b"more noise")
    return await play({**task, "say": "\\x1b[2J" + task["say"]}, http)
"""
SCRIPT = """
import asyncio, threading
from quiesce.gym import step

@step
def grade():
    return 1

def work():
    return 2

async def loop(task, http):
    return {"reward": grade() + await asyncio.to_thread(work)}

async def hanging(task, http):
    grade()
    await asyncio.to_thread(threading.Event().wait)
"""


FORKABLE_LOOP = ForkableJob.__new__(ForkableJob).loop


@pytest.fixture(scope="module")
def root(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A root with the rollouts of two agents, saved in their second turn."""

    async def save(root: Path) -> None:
        await RecoveryJob(root, ("coder", "writer", "policy", "tools")).begin(then=0)

    copy = tmp_path_factory.mktemp("job") / "root"
    with disk() as folder:
        run(save(folder / "root"), seed=1)
        shutil.copytree(folder / "root", copy)
    return copy


@pytest.fixture(scope="module")
def kept(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A folder with five finished rollouts of SCRIPT, which ran as `__main__`."""
    script: dict[str, Any] = {"__name__": "__main__"}
    exec(SCRIPT, script)
    folder = tmp_path_factory.mktemp("job")

    async def keep() -> None:
        history, kept = (
            await loops.finished(script["loop"], folder),
            RolloutArchive(folder / "kept"),
        )
        for number in range(5):
            await kept.keep(evolve(history, rollout_id=f"p{number}_g0"), 1)

    asyncio.run(keep())
    return folder / "kept"


@pytest.fixture(autouse=True)
def project(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    files = {"changed": CHANGED, "script": SCRIPT, "broken": "1 / 0"}
    for name, text in files.items():
        (tmp_path / f"{name}.py").write_text(text)
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(sys, "path", list(sys.path))
    yield
    for name in files:
        sys.modules.pop(name, None)


def replay(capfd: pytest.CaptureFixture[str], *words: object) -> tuple[int, str, str]:
    code = main(["replay", *map(str, words)])
    return code, *capfd.readouterr()


def test_unchanged_code_passes(root: Path, capfd: pytest.CaptureFixture[str]) -> None:
    code, out, err = replay(capfd, root, "--loop", SAME)
    assert (code, out.splitlines()[1].strip()) == (0, f"{ROLLOUTS}  would continue after a restore")
    assert "several agents (coder, writer)" in err


def test_one_change_is_one_finding_that_fits_the_terminal(
    root: Path, capfd: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("COLUMNS", "72")
    code, out, _ = replay(capfd, root, "--loop", "changed:loop")
    assert code == 1
    assert out.count("another body for POST policy/v1/chat/completions") == 1
    assert f"would keep 0 and lose {2 * ROLLOUTS} turns" in out
    assert "\x1b" not in out
    assert max(len(line) for line in out.splitlines() if " | " in line) <= 72


def test_output_of_the_loop_does_not_corrupt_the_json(
    root: Path, capfd: pytest.CaptureFixture[str]
) -> None:
    code, out, err = replay(capfd, root, "--loop", "changed.py:loop", "--json")
    facts = json.loads(out)
    (finding,) = facts["findings"]
    assert (code, facts["counts"]["diverges"], len(finding["rollouts"])) == (1, ROLLOUTS, ROLLOUTS)
    assert "[2J" in finding["example"]["now"]["body"]
    assert {rollout["turn"] for rollout in facts["rollouts"]} == {1}
    assert "more noise" in err


@pytest.mark.parametrize(
    ("words", "count"), [(["p1_*"], 2), (["p0_g0", "p2_g1"], 2), (["--agent", "coder"], 3)]
)
def test_rollouts_can_be_selected(
    root: Path, capfd: pytest.CaptureFixture[str], words: list[str], count: int
) -> None:
    code, out, _ = replay(capfd, root, "--loop", SAME, "--json", *words)
    assert (code, json.loads(out)["replayed"]) == (0, count)


@pytest.mark.parametrize(
    ("words", "said"),
    [
        (["--loop", "changed"], "is not module:name"),
        (["--loop", "nowhere:loop"], "No module named 'nowhere'"),
        (["--loop", "nowhere.py:loop"], "is not a Python file"),
        (["--loop", "broken:loop"], "broken.py:1"),
        (["--loop", "changed:lop"], "did you mean loop?"),
        (["--loop", "changed:os"], "not a module"),
        (["--loop", SAME, "--agent", "nobody"], "its agents are: coder, writer"),
        (["--loop", SAME, "p9_*"], "no rollout matches"),
    ],
)
def test_wrong_usage_is_explained_and_exits_with_code_2(
    root: Path, capfd: pytest.CaptureFixture[str], words: list[str], said: str
) -> None:
    code, out, err = replay(capfd, root, *words)
    assert (code, out) == (2, "")
    assert said in err


def test_a_rollout_that_ended_after_the_snapshot_is_replayed_as_saved_and_as_kept(
    tmp_path: Path, capfd: pytest.CaptureFixture[str]
) -> None:
    """So is a fork, which is replayed with the action that it was given."""

    async def play(root: Path) -> None:
        job = ForkableJob(root, keeps=True)
        await job.until_turn(2)
        await job.fork(PARENT, turn=1, actions=["77", None])
        await job.save()
        await job.ended()

    with disk() as folder:
        run(play(folder / "root"), seed=1)
        root = shutil.copytree(folder / "root", tmp_path / "root")
    words = root, "--loop", f"{__name__}:FORKABLE_LOOP", "--json"
    both, unfinished = (
        json.loads(replay(capfd, *words, *more)[1]) for more in ([], ["--unfinished"])
    )
    count = unfinished["replayed"]
    assert count > len(ForkableJob.tasks) * ForkableJob.group_size
    assert {outcome: n for outcome, n in both["counts"].items() if n} == {
        "goes_on": count,
        "same_result": count,
    }


def test_replaying_nothing_fails(tmp_path: Path, capfd: pytest.CaptureFixture[str]) -> None:
    async def keep() -> None:
        history = await loops.finished(loops.Agent(), tmp_path)
        without_task = evolve(history, journal=evolve(history.journal, task=""))
        await RolloutArchive(tmp_path / "kept").keep(without_task, 1)

    asyncio.run(keep())
    code, out, err = replay(capfd, tmp_path / "kept", "--loop", SAME)
    assert code == 1
    assert "Skipped 1 rollout: no task was recorded" in out
    assert "nothing was replayed" in err


def test_steps_and_threads_of_a_script_are_recognised(
    kept: Path, capfd: pytest.CaptureFixture[str]
) -> None:
    code, out, _ = replay(capfd, kept, "--loop", "script.py:loop")
    assert (code, out.splitlines()[1].strip()) == (0, "5  finished, with the same result")


def test_a_hanging_thread_blocks_neither_other_rollouts_nor_the_exit(kept: Path) -> None:
    words = ["replay", kept, "--loop", "script:hanging", "--timeout", "50ms", "--json"]
    done = subprocess.run(
        [sys.executable, "-m", "quiesce", *words], capture_output=True, timeout=60, check=False
    )
    counts = json.loads(done.stdout)["counts"]
    assert (done.returncode, counts["timed_out"], counts["skipped"]) == (1, 3, 2)


def test_replay_names_the_missing_extra(root: Path) -> None:
    code = (
        "import sys; sys.modules['starlette'] = None; import quiesce.cli as c; sys.exit(c.main())"
    )
    done = subprocess.run(
        [sys.executable, "-c", code, "replay", root, "--loop", SAME],
        capture_output=True, text=True, check=False,
    )  # fmt: skip
    assert done.returncode == 2
    assert "quiesce replay needs starlette" in done.stderr
    assert "[server]" in done.stderr


@pytest.mark.parametrize("command", ["ls", "status", "rollouts"])
def test_the_commands_that_read_snapshots_need_no_extra(root: Path, command: str) -> None:
    missing = dict.fromkeys(["starlette", "uvicorn", "numpy", "cloudpickle", "yaml"])
    code = f"import sys; sys.modules |= {missing}; import quiesce.cli as c; sys.exit(c.main())"
    done = subprocess.run(
        [sys.executable, "-c", code, command, root], capture_output=True, text=True, check=False
    )
    assert (done.returncode, done.stderr) == (0, "")


def test_the_columns_show_the_place_that_differs() -> None:
    def asked(word: str) -> Act:
        text = f"{'long ' * 500}{word}{' 語' * 500}"
        return Act("POST tools/say", json.dumps({"a": 1, "text": text, "z": 2}))

    rows = list(side_by_side(asked("old"), asked("new"), 60))
    changed = [row.split(" | ") for row in rows if row.startswith(">")]
    assert ("old" in changed[0][0], "new" in changed[0][1]) == (True, True)
    assert {len(left) + left.count("語") for left, _ in changed} == {29}
    assert len(rows) == 8
