"""Runs `quiesce demo` in a process of its own."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

LIMIT_S = 300


def demo(folder: Path, *arguments: str) -> subprocess.CompletedProcess[str]:
    command = [sys.executable, "-m", "quiesce.demo", "--policy", "scripted", "--plain"]
    command += ["--folder", str(folder), *arguments]
    return subprocess.run(command, capture_output=True, text=True, timeout=LIMIT_S, check=False)
