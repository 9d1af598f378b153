"""Restores a local rollout after every call, and compares it with an uninterrupted run."""

from __future__ import annotations

import json
import os
import pickle
import subprocess
import sys
import tempfile
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Any

from quiesce._testing.loop_check.report import (
    STARTED_OVER,
    WRONG,
    LoopReport,
    RestoreResult,
)
from quiesce.fsm.ports.config import Duration, seconds
from quiesce.fsm.ports.logs import plain


def check_local_loop(
    loop: Callable[[], Awaitable[Any]], *, may_start_over: bool = False, limit_s: Duration = 60.0
) -> LoopReport:
    """Test that a local rollout continues after a restore as if nothing had happened.

    The loop runs to its end once. Then, for each call of a `checkpointed` environment, a new
    process restores the rollout as it was after that call and finishes it. The model's requests,
    the environments' replies and the result must equal those of the first run. So the check finds
    state in globals, files and other processes, even if `complete=True` claims there is none.

    Args:
        loop: What you pass to `play`: a module-level function, or a `functools.partial` of one. It
            should return what you train on, including the reward. Only the first run makes its
            `recorded` calls. Environments may draw from their own generators, `random` and
            `numpy.random`, but must not reply with times or new uuids.
        may_start_over: Accept restores that make the rollout start over.
        limit_s: The time limit of each run.

    Returns:
        The report, with a verdict for each restore.

    Raises:
        AssertionError: A restored run is wrong or starts over, or the loop fails by itself. The
            message has the report.
        ValueError: A new process could not import the loop.
    """
    __tracebackhide__ = True  # pytest then shows the caller's line
    function = getattr(loop, "func", loop)
    name = getattr(function, "__qualname__", type(function).__qualname__)
    if not callable(loop) or "<" in name or function.__module__ == "__main__":
        raise ValueError(
            f"{loop!r} must be a module-level function outside the main script, because new "
            "processes import it"
        )
    with tempfile.TemporaryDirectory(prefix="quiesce-local-") as folder:
        path = Path(folder, "verdicts.json")
        module = "quiesce._testing.local_runs"
        ended = subprocess.run(
            [sys.executable, "-m", module, str(path), str(seconds("limit_s", limit_s))],
            input=pickle.dumps(loop),
            env=os.environ | {"PYTHONPATH": os.pathsep.join(sys.path)},
            stderr=subprocess.PIPE,
            check=False,
        )
        if ended.returncode:
            stderr = plain(ended.stderr.decode(errors="replace")[-4000:], lines=True)
            raise AssertionError(f"{name} cannot be checked:\n{stderr}")
        report = LoopReport(
            name, tuple(RestoreResult(*verdict) for verdict in json.loads(path.read_text())), 0
        )
    if report.count(WRONG) or (report.count(STARTED_OVER) and not may_start_over):
        raise AssertionError(str(report))
    return report
