"""The coding agent, its repositories and its sandboxes."""

from __future__ import annotations

import ast
import asyncio
import os
import subprocess
import sys
from pathlib import Path

import pytest

pytest.importorskip("gymnasium", reason="the demo's lake is Gymnasium's (extra demo)")

from quiesce.demo.envs import DemoFailed
from quiesce.demo.events import EventLog, LogTail
from quiesce.demo.options import DemoPaths, Options
from quiesce.demo.programs import sandboxes
from quiesce.demo.programs.model import DONE, Coder
from quiesce.demo.programs.repositories import REPOSITORIES, TESTS, Repository
from quiesce.demo.programs.server import reward
from quiesce.demo.spec import Spec
from quiesce.sandbox import Contents, Launch
from quiesce.sandboxes.program.server import Finished
from quiesce.servers.http.listening import serving
from tests.sandboxes import needs_bubblewrap

ENV = os.environ | sandboxes.ENV


def shell(command: str, folder: Path) -> subprocess.CompletedProcess[str]:
    return subprocess.run(
        ["sh", "-c", command], cwd=folder, env=ENV, capture_output=True, text=True, check=False
    )


def spec_in(folder: Path, **options: str) -> Spec:
    chosen = Options(env="programs", **options)
    return Spec(options=chosen, folder=str(folder), ray_folder="", token="", run_token="", ports={})


@pytest.mark.parametrize("repository", REPOSITORIES.values(), ids=REPOSITORIES)
def test_each_edit_turns_one_failing_test_green(repository: Repository, tmp_path: Path) -> None:
    repository.write(tmp_path)
    ran = [(command, shell(command, tmp_path)) for command in repository.repair("any")]
    verdicts = [done.stderr.splitlines()[-1] for command, done in ran if command == TESTS]
    assert verdicts == [*(f"FAILED (failures={n})" for n in (3, 2, 1)), "OK"]


@pytest.mark.parametrize("script", ["agent.py", "report.py"])
def test_scripts_that_run_in_a_sandbox_need_only_the_standard_library(script: str) -> None:
    nodes = list(ast.walk(ast.parse((sandboxes.INSIDE / script).read_text())))
    names = [alias.name for node in nodes if isinstance(node, ast.Import) for alias in node.names]
    names += [str(node.module) for node in nodes if isinstance(node, ast.ImportFrom)]
    assert {name.partition(".")[0] for name in names} <= sys.stdlib_module_names


async def test_the_agent_repairs_a_repository_without_quiesce(tmp_path: Path) -> None:
    repository, work, log = REPOSITORIES["dates"], tmp_path / "work", EventLog(tmp_path / "calls")
    repository.write(work)
    async with serving(Coder(log).app, 0, "127.0.0.1") as url:
        command = [sys.executable, "-IS", sandboxes.INSIDE / "agent.py", "--user", "p0_g1@2"]
        said = await asyncio.to_thread(
            subprocess.check_output,
            [*command, "--shell-prefix", "echo $AGENT_TURN >> ../turns", repository.task],
            cwd=work, env=ENV | {"OPENAI_BASE_URL": f"{url}/v1"}, text=True,
        )  # fmt: skip
    log.close()
    commands = repository.repair("0 p0_g1")
    assert said.splitlines() == [*(f"$ {command}" for command in commands), DONE]
    assert shell(TESTS, work).returncode == 0
    assert (tmp_path / "turns").read_text().split() == [str(n + 1) for n in range(len(commands))]
    assert LogTail(log.path).new()[-1] == {"rollout": "p0_g1", "life": 2, "turn": len(commands) + 1}


def test_only_agent_and_policy_servers_start(tmp_path: Path) -> None:
    env = spec_in(tmp_path, servers="2x1", restore_onto="1x1x2").env
    assert list(env.servers(0)) == ["agent/0", "agent/1", "policy"]
    assert list(env.servers(1)) == ["agent", "policy/0", "policy/1"]


@needs_bubblewrap
async def test_a_running_sandbox_is_found_and_its_failing_tests_earn_no_reward(
    tmp_path: Path,
) -> None:
    places, others = DemoPaths(tmp_path / "a b"), DemoPaths(tmp_path / "other")
    REPOSITORIES["dates"].write(places.repositories / "dates")
    boxes, task = sandboxes.sandbox(places), {"repository": "dates"}
    launch = Launch(
        name="one", task=task, command=["true"], env=sandboxes.ENV, files={},
        door="http://127.0.0.1:1024",
    )  # fmt: skip
    try:
        program = await boxes.start(launch, None, Contents())
        assert (await reward(Finished(task, 0, "", program)))["reward"] == 0
        assert len(sandboxes.processes(places)) >= 2  # At least bubblewrap and its child run.
        assert [Path(path).name for path in sandboxes.folders(places)] == ["one"]
        assert sandboxes.processes(others) == []
    finally:
        await boxes.stop("one")
    assert (sandboxes.processes(places), sandboxes.folders(places)) == ([], [])


@needs_bubblewrap
def test_cleanup_removes_the_folders_that_a_killed_server_left(tmp_path: Path) -> None:
    spec = spec_in(tmp_path)
    spec.env.prepare(spec)
    [claims] = spec.places.scratch.iterdir()
    (claims / "dead" / "work").mkdir(0o000, parents=True)
    spec.env.clean(spec)
    assert not spec.places.scratch.exists()


def test_prepare_fails_on_a_machine_that_cannot_start_a_sandbox(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    bwrap = tmp_path / "bwrap"
    bwrap.write_text('#!/bin/sh\n[ "$1" = --version ] && echo 0.11.0 || echo no namespaces\n')
    bwrap.chmod(0o755)
    monkeypatch.setenv("PATH", f"{tmp_path}:{os.environ['PATH']}")
    spec = spec_in(tmp_path)
    with pytest.raises(DemoFailed, match=r"cannot start: no namespaces.*\n.*--folder"):
        spec.env.prepare(spec)
