"""Runs an assembled job in a test. Its processes are killed with SIGKILL as often as requested, and
the final state must pass the audit."""

from __future__ import annotations

import json
from collections.abc import Callable, Mapping
from pathlib import Path

from attrs import frozen

from tests.assembled.audit import Figures
from tests.assembled.options import Options
from tests.assembled.supervisor import Supervisor


@frozen
class Drill:
    """The options of a drill and its results."""

    options: Options
    figures: Figures
    rewards: Mapping[str, float]


def drill(folder: Path, options: Options, kind: Callable[..., Supervisor] = Supervisor) -> Drill:
    """Run the job. All rollouts must finish, each effect occur once, and each kill be restored."""
    job = kind(options, folder)
    try:
        audit = job.run()
    finally:
        print(job.mortal.tail("agent"))
    figures = audit.figures
    assert audit.problems == ()
    assert figures.rollouts == options.rollouts
    assert figures.effects_surviving == figures.turns_finished
    assert len(job.restores()) == options.crashes
    evidence = json.loads(job.places.evidence.read_text())
    return Drill(options, figures, evidence["rewards"])
