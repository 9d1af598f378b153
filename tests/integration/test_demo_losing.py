"""Runs and audits the demo with --lose, which sends SIGKILL to one real server of each kind."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.integration.demo_command import LIMIT_S, demo


@pytest.mark.slow
@pytest.mark.timeout(LIMIT_S)
@pytest.mark.sampled(2, among="whole demos")
def test_all_rollouts_continue_after_losing_one_server_of_each_kind(tmp_path: Path) -> None:
    short = ("--rollouts", "8", "--delay-s", "0.15", "--interval-s", "0.3")
    ran = demo(tmp_path, "--data-plane", "memory", "--lose", "all", *short)
    assert ran.returncode == 0, ran.stdout + ran.stderr
    assert ran.stdout.count("SIGKILL") == ran.stdout.count("all rollouts have continued") == 3
    assert "No rollout started over." in ran.stdout
    assert "Restored" not in ran.stdout
