"""Runs the coding-agent demo with real sandboxes, SIGKILL, restores and the audit."""

from __future__ import annotations

import json
import re
from pathlib import Path

import pytest

from quiesce.demo.events import LogTail
from quiesce.demo.options import DemoPaths
from quiesce.demo.programs import sandboxes
from tests.integration.demo_command import LIMIT_S, demo
from tests.sandboxes import needs_bubblewrap

pytestmark = [pytest.mark.slow, pytest.mark.timeout(LIMIT_S), needs_bubblewrap]
PROGRAMS = (
    "--env",
    "programs",
    "--data-plane",
    "memory",
    "--delay-s",
    "0.5",
    "--interval-s",
    "0.5",
)


@pytest.mark.sampled(2, among="whole demos")
def test_eight_agents_are_killed_twice_and_end_with_green_tests(tmp_path: Path) -> None:
    ran, places = demo(tmp_path, *PROGRAMS, "--restore-onto", "2x1"), DemoPaths(tmp_path)
    assert ran.returncode == 0, ran.stdout + ran.stderr
    assert ran.stdout.count("SIGKILL") == 2
    assert "The servers are now agent/0, agent/1, policy." in ran.stdout
    assert re.search(r"resumes \w+ turn \d+: \d+ calls? and \d+ commands? replayed", ran.stdout)
    assert re.search(r"kill 1( +\d+){8}\n +kill 2( +\d+){8}\n", ran.stdout)
    assert list(json.loads(places.evidence.read_text())["rewards"].values()) == [1.0] * 8
    resumed = [one for one in LogTail(places.events).new() if one["event"] == "resumed"]
    assert {one["life"] for one in resumed if one["commands"]} == {1, 2}
    assert not places.scratch.exists()
    assert not sandboxes.processes(places)


@pytest.mark.sampled(2, among="whole demos")
def test_commands_that_run_again_in_a_replay_fail_the_audit(tmp_path: Path) -> None:
    sabotage = ("--rollouts", "4", "--crashes", "1", "--sabotage", "double_effect")
    ran = demo(tmp_path, *PROGRAMS, *sabotage)
    assert ran.returncode == 1, ran.stdout + ran.stderr
    assert "the command of saved turn 1 was applied 2 times" in ran.stdout
    assert "tests green" not in ran.stdout
