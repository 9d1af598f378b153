"""Runs commands that need root, or skips the test."""

from __future__ import annotations

import os
import shutil
import subprocess

import pytest

NEEDS_ROOT = "needs root, to mount a file system and to forbid new folders"


def administer(*command: str) -> None:
    """Run a command that needs root, and skip the test if it is unavailable or fails."""
    if os.geteuid() != 0 or shutil.which(command[0]) is None:
        pytest.skip(NEEDS_ROOT)
    ran = subprocess.run(command, capture_output=True, text=True, check=False)
    if ran.returncode != 0:
        pytest.skip(f"{NEEDS_ROOT}: {ran.stderr.strip()}")
