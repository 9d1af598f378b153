"""Runs a complete demo in a test. Its processes are killed with SIGKILL as often as requested, and
the final state must pass the audit."""

from __future__ import annotations

import io
import json
from collections.abc import Callable, Mapping
from pathlib import Path

from attrs import frozen
from rich.console import Console

from quiesce.demo.audit import Figures
from quiesce.demo.events import Progress
from quiesce.demo.options import Options
from quiesce.demo.report import Display
from quiesce.demo.supervisor import Supervisor


@frozen
class Drill:
    """The options of a drill and its results."""

    options: Options
    progress: Progress
    figures: Figures
    rewards: Mapping[str, float]


def drill(folder: Path, options: Options, kind: Callable[..., Supervisor] = Supervisor) -> Drill:
    """Run the demo. All rollouts must finish, each effect occur once, and each kill be restored."""
    said, progress = io.StringIO(), Progress()
    demo = kind(options, folder, Display(progress, Console(file=said, width=200)))
    try:
        ended = demo.run()
    finally:
        print(said.getvalue())
        print(demo.mortal.tail("agent"))
    figures = ended.audit.figures
    assert ended.audit.problems == ()
    assert figures.rollouts == options.rollouts
    assert figures.effects_surviving == figures.turns_finished
    assert len(progress.crashes) == len(progress.restores_s) == options.crashes
    evidence = json.loads(demo.places.evidence.read_text())
    return Drill(options, progress, figures, evidence["rewards"])
