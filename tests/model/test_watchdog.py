"""A hanging model test ends the run, and prints the stuck task and the test's own stack."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

HANGS = Path(__file__).with_name("hanging.py")


def test_a_hanging_example_is_reported_and_ends_the_run() -> None:
    command = [sys.executable, "-m", "pytest", "-q", "--timeout", "2", str(HANGS)]
    ran = subprocess.run(command, capture_output=True, text=True, check=False)
    assert ran.returncode == 1
    assert "the culprit: stays_ready (hanging.py:" in ran.stdout
    assert "Stack of MainThread" in ran.stdout
    assert "in test_hangs" in ran.stdout
