"""Runs the demo with real processes, SIGKILL, restores and the audit. The data plane is in memory,
as in `make demo-light`, whereas `make demo` uses Ray and TransferQueue."""

from __future__ import annotations

import re
import subprocess
import sys
from pathlib import Path

import pytest

from quiesce.cli import main
from quiesce.demo.trainer import JOB_FOLDER
from tests.assembled.drill import drill
from tests.assembled.options import Options

LIMIT_S = 300
pytestmark = [pytest.mark.slow, pytest.mark.timeout(LIMIT_S)]


def test_the_demo_continues_its_rollouts_on_other_numbers_of_servers(tmp_path: Path) -> None:
    command = [sys.executable, "-m", "quiesce.demo", "--folder", str(tmp_path)]
    command += ["--policy", "scripted", "--data-plane", "memory", "--rollouts", "8", "--verbose"]
    command += ["--servers", "2x2", "--restore-onto", "1x1"]
    ran = subprocess.run(command, capture_output=True, text=True, check=False)
    assert ran.returncode == 0, ran.stdout + ran.stderr
    first, second = map(int, re.findall(r"SIGKILL to (\d+) processes", ran.stdout))
    assert first > second
    assert ran.stdout.count("continues at turn") == 2 * 8
    [costs] = re.findall(r"cost (\d+) turns?\..* cost (\d+)", ran.stdout)
    assert int(costs[0]) <= 2 * 8 < int(costs[1])
    assert main(["verify", str(tmp_path / JOB_FOLDER)]) == 0


def test_assembled_servers_restore_onto_other_numbers_and_back(tmp_path: Path) -> None:
    """The audit also fails if two starts in a row have saved the same servers."""
    done = drill(tmp_path, Options(rollouts=8, servers="2x3", restore_onto="1x2x2"))
    assert done.figures.turns_redone < done.figures.turns_redone_from_prompt
