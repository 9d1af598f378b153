"""The harnesses of examples/programs, as installed by `make test-programs`."""

from __future__ import annotations

import os
import shutil
from importlib import import_module
from pathlib import Path
from typing import Any

import pytest

from quiesce.sandbox import OverlaySandbox
from quiesce.sandboxes.backends.bubblewrap import ENV
from tests.fresh import REPOSITORY

INSTALLED = (REPOSITORY / ".venv-programs").resolve()
NODE = Path(shutil.which("node") or "node").resolve().parent  # It is not always under /usr.
PI, MINI = "pi", "mini_swe_agent"
NEEDS_HARNESSES = [
    pytest.mark.programs,
    pytest.mark.skipif("HARNESSES" not in os.environ, reason="run by make test-programs"),
    pytest.mark.timeout(600),  # A harness takes seconds of CPU time just to start.
]


def options(harness: str, image: Path, **of_sandbox: Any) -> dict[str, Any]:
    """Return the example's server options, with a sandbox that contains the harness."""
    given = import_module(f"examples.programs.{harness}").options(INSTALLED)
    sandbox = OverlaySandbox(image, read_only=[INSTALLED, NODE], **of_sandbox)
    env = {"PATH": f"{ENV['PATH']}:{NODE}", **given.get("env", {})}
    return {**given, "env": env, "sandbox": sandbox}
