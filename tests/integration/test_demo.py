"""Runs the demo with real processes, SIGKILL, restores and the audit. The data plane is in memory,
as in `make demo-light`, whereas `make demo` uses Ray and TransferQueue."""

from __future__ import annotations

import re
import subprocess
import sys
from pathlib import Path

import pytest

from quiesce.demo.sabotage import KINDS
from tests.integration.demo_command import LIMIT_S, demo


def cli(*arguments: str) -> subprocess.CompletedProcess[str]:
    command = [sys.executable, "-m", "quiesce.cli", *arguments]
    return subprocess.run(command, capture_output=True, text=True, timeout=60, check=False)


def assert_whole(ran: subprocess.CompletedProcess[str], folder: Path, crashes: int) -> None:
    assert ran.returncode == 0, ran.stdout + ran.stderr
    assert "every invariant holds" in ran.stdout
    assert ran.stdout.count("SIGKILL") == crashes
    assert re.search(r"continues at turn \d+|continues after call-\d+", ran.stdout)
    snapshots = sorted((folder / "snapshots").glob("snapshot_*"))
    assert snapshots
    for snapshot in snapshots:
        verified = cli("verify", str(snapshot))
        assert verified.returncode == 0, verified.stderr
    assert not list((folder / "snapshots").glob("tmp_*"))


@pytest.mark.slow
@pytest.mark.timeout(LIMIT_S)
@pytest.mark.sampled(2, among="whole demos")
def test_the_demo_restores_onto_a_different_number_of_servers_and_back(tmp_path: Path) -> None:
    several = ("--servers", "2x3", "--restore-onto", "1x2x2", "--rollouts", "8")
    ran = demo(tmp_path, "--data-plane", "memory", *several)
    assert_whole(ran, tmp_path, 2)
    assert "are now agent, policy/0, policy/1, tools/0, tools/1.\n" in ran.stdout
    assert "are now agent/0, agent/1, policy, tools/0, tools/1, tools/2.\n" in ran.stdout


@pytest.mark.slow
@pytest.mark.timeout(LIMIT_S)
@pytest.mark.sampled(2, among="whole demos")
def test_rewind_restores_an_earlier_snapshot_after_the_second_kill(tmp_path: Path) -> None:
    ran = demo(tmp_path, "--data-plane", "memory", "--rewind", "--verbose")
    assert_whole(ran, tmp_path, 2)
    (went,) = re.findall(r"Going back on purpose from (\S+) to (\S+)\.", ran.stdout)
    assert f"restored {went[1]} in" in ran.stdout
    assert "Rows of each rollout" in ran.stdout
    listed = cli("list", str(tmp_path / "snapshots"))
    assert f"left by going back to {went[1]}" in listed.stdout


@pytest.mark.slow
@pytest.mark.timeout(LIMIT_S)
@pytest.mark.sampled(1)
@pytest.mark.parametrize("kind", KINDS)
def test_every_kind_of_sabotage_is_detected_and_reported(kind: str, tmp_path: Path) -> None:
    ran = demo(
        tmp_path,
        *("--data-plane", "memory", "--rollouts", "8", "--delay-s", "0.1"),
        *("--interval-s", "0.5", "--crashes", "1" if kind == "flip_bit" else "0"),
        *("--sabotage", kind),
    )
    assert ran.returncode == 1, ran.stdout + ran.stderr
    for word in KINDS[kind].words:
        assert word in ran.stdout, ran.stdout
