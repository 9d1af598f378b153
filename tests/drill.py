"""One whole demo in a test: its processes are killed with SIGKILL as often as asked, and what is
left at the end has to pass the audit."""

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
    """What it was, and what came of it."""

    options: Options
    progress: Progress
    figures: Figures
    rewards: Mapping[str, float]


def drill(folder: Path, options: Options, kind: Callable[..., Supervisor] = Supervisor) -> Drill:
    """All rollouts finished, each effect of them is there once, and every kill was restored."""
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
