"""Every example runs, and gives the same result if it is killed and run again."""

from __future__ import annotations

import ast
import re
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from quiesce import rollouts
from tests.examples.program import EXAMPLES, run, stop_at

KILLED = [
    ("embed_async.py", "step 3"),
    ("embed_blocking.py", "step 3"),
    ("own_controller.py", "step 3"),
]


def test_own_controller_can_restore_an_earlier_checkpoint(tmp_path: Path) -> None:
    """It goes back to a checkpoint before the last, and the next plain run continues from there."""
    whole = run("own_controller.py", tmp_path / "folder")
    back = run("own_controller.py", tmp_path / "folder", "2")
    assert re.fullmatch(r"from snapshot_\d+-\d+, step 2", back[0])
    assert back[-1] == whole[-1], "it comes to the same end"
    again = run("own_controller.py", tmp_path / "folder")
    assert back[0] != again[0] != whole[0]


@pytest.mark.parametrize(("name", "line"), KILLED)
def test_a_killed_example_resumes_and_gives_the_same_result(
    name: str, line: str, tmp_path: Path
) -> None:
    whole = run(name, tmp_path / "whole")
    assert whole[0] == "from nothing, step 0"
    first = stop_at(name, tmp_path / "killed", line, signal.SIGKILL)
    assert not first[-1].startswith("done"), "it was killed before its end"
    second = run(name, tmp_path / "killed")
    assert second[0].startswith("from snapshot_")
    assert second[-1] == whole[-1]


def test_three_killed_servers_continue_their_rollouts_to_the_same_rewards(tmp_path: Path) -> None:
    name = "parts/three_servers.py"
    whole = run(name, tmp_path / "whole")
    first = stop_at(name, tmp_path / "killed", "step 1", signal.SIGKILL)
    assert not first[-1].startswith("done"), "it was killed before its end"
    second = run(name, tmp_path / "killed")
    assert second[0].startswith("from snapshot_")
    assert any("continues after call-" in line for line in second)
    assert second[-1] == whole[-1]


def test_the_embed_example_gives_the_same_result_when_run_again(tmp_path: Path) -> None:
    whole = run("embed.py", tmp_path / "root")
    assert whole[0].startswith("from nothing")
    again = run("embed.py", tmp_path / "root")
    assert again[0].startswith("from snapshot_")
    assert again[-1] == whole[-1]


def test_a_preemption_leaves_a_snapshot_behind(tmp_path: Path) -> None:
    first = stop_at("embed_async.py", tmp_path / "root", "step 3", signal.SIGTERM)
    assert first[-1].startswith("Saved(snapshot='snapshot_")
    second = run("embed_async.py", tmp_path / "root")
    assert second[0].startswith("from snapshot_")
    assert second[-1] == "done: weight 216"


@pytest.mark.slow
@pytest.mark.timeout(600)
@pytest.mark.xdist_group("ray")
def test_the_ray_example_resumes_with_a_restore_split_between_driver_and_actor(
    tmp_path: Path,
) -> None:
    first, second = (run("ray_trainer.py", tmp_path / "root") for _ in range(2))
    assert first[0] == "from nothing"
    assert first[-1].endswith("{'p0': [0, 1, 2]}")
    assert second[0].startswith("from snapshot_")
    assert second[-1].endswith("{'p0': [0, 1, 2, 3, 4, 5]}")


def imported(path: Path) -> set[str]:
    tree = ast.parse(path.read_text(encoding="utf-8"))
    return {
        (node.module or "") if isinstance(node, ast.ImportFrom) else alias.name
        for node in ast.walk(tree)
        if isinstance(node, ast.Import | ast.ImportFrom)
        for alias in node.names
    }


@pytest.mark.parametrize("path", sorted(EXAMPLES.glob("agents/*.py")), ids=lambda path: path.name)
def test_example_agents_import_only_the_public_gym_module_of_quiesce(path: Path) -> None:
    ours = {name for name in imported(path) if name.partition(".")[0] == "quiesce"}
    assert ours <= {"quiesce.gym"}


@pytest.mark.parametrize("path", sorted(EXAMPLES.glob("*.py")), ids=lambda path: path.name)
def test_examples_import_only_the_standard_library_and_allowed_modules(path: Path) -> None:
    roots = imported(path)
    ours = {name for name in roots if name.partition(".")[0] not in sys.stdlib_module_names}
    allowed = {"quiesce", "quiesce.controller"} | (
        {"ray"} if path.name == "ray_trainer.py" else set()
    )
    assert ours <= allowed


def test_the_tree_search_finds_a_goal_that_single_rollouts_miss(tmp_path: Path) -> None:
    command = [sys.executable, str(EXAMPLES / "forks/tree_search.py"), "1", "--keep", "tree"]
    done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr
    figure = done.stdout.splitlines()[1]
    _, found, searched, goals, _, _, played = figure.split()
    assert (found, goals) == ("yes", "0")
    assert int(searched) <= int(played)
    assert any(history.parent for history in rollouts.read(tmp_path / "tree"))
