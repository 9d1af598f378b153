"""What a job did, as data; and where each prompt is in a snapshot."""

from __future__ import annotations

import json
from collections import Counter
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any, Literal

from attrs import frozen

from quiesce._query.inspection import verify
from quiesce.demo import trainer as evidence
from quiesce.participants.controller.training_rows import digest
from quiesce.participants.data_plane.plane import CAPTURE
from quiesce.storage.folder.reader import read_manifest
from tests.crashes.parity.job import LearningJob, Plan
from tests.crashes.parity.played import Call


@frozen
class Cut:
    """A snapshot. began_s: when its save did."""

    snapshot: str
    began_s: float


@frozen
class Restart:
    """cut: what was restored; None: nothing was there."""

    crashed_s: float
    restored_s: float
    cut: Cut | None


@frozen(kw_only=True)
class Done:
    """All that a job did, whole or in pieces.

    rows: what was trained, by rollout. steps, undone: step and fingerprint of the weights after it,
    of those that stand and of those that a restore went back behind. found: what the demo's audit
    looks at. drain: of its saves.
    """

    plan: Plan
    drain: Literal["calls", "none"]
    rows: Mapping[str, Mapping[str, Any]]
    steps: Sequence[tuple[int, str]]
    undone: Sequence[tuple[int, str]]
    calls: Sequence[Call]
    restarts: Sequence[Restart]
    found: Mapping[str, Any]


async def gather(job: LearningJob, restarts: Sequence[Restart]) -> Done:
    """When the job is over."""
    trainer, anchors = job.trainer, job.trainer.anchors
    steps = {step: anchors.read(step)["rows"] for step in anchors.steps()}
    left = await trainer.rows()
    captured = await trainer.plane.keys(CAPTURE)
    drawn = job.rollouts(len(job.tasks))
    return Done(
        plan=job.plan,
        drain=job.config.drain,
        rows={
            name: _row(job, name, kept) for rows in steps.values() for name, kept in rows.items()
        },
        steps=_checkpoints(job.checkpoints, "step"),
        undone=_checkpoints(job.checkpoints, "aside"),
        calls=job.models.calls,
        restarts=restarts,
        found={"drawn": drawn, "folders": [path.name for path in job.root.iterdir()]}
        | evidence.gather(drawn, trainer.rl.ledger, left, steps, captured),
    )


def _row(job: LearningJob, name: str, kept: Mapping[str, Any]) -> Mapping[str, Any]:
    """What was seen, if it is what the step says that it learned from."""
    row = job.trained[name]
    return row if digest(row) == kept["digest"] else {"digest": kept["digest"]}


def _checkpoints(folder: Path, kind: str) -> list[tuple[int, str]]:
    """Step and fingerprint, from `step_000002.json` or `aside_000002_1.json`."""
    return [
        (int(path.stem.split("_")[1]), json.loads(path.read_text())["sha256"])
        for path in sorted(folder.glob(f"{kind}_*.json"))
    ]


def misplaced(job: LearningJob, snapshot: str) -> list[str]:
    """Every prompt that was drawn is in one place, with all its siblings: in a step that the
    snapshot's checkpoint contains, or in the ledger. Raises SnapshotRejected for a snapshot that
    `quiesce verify` refuses."""
    folder = job.root / snapshot
    verify(folder)
    anchor = read_manifest(folder).anchor
    assert anchor is not None
    anchors = job.trainer.anchors
    trained = [
        name
        for step in anchors.steps()
        if step <= anchor.step
        for name in anchors.read(step)["rows"]
    ]
    ledger = [
        json.loads(line) for line in (folder / "controller/ledger.jsonl").read_text().splitlines()
    ]
    waiting = [entry["rollout_id"] for entry in ledger if entry["state"] != "trained"]
    drawn = json.loads((folder / "controller/loader.jsonl").read_text())["drawn"]
    expected, found = Counter(job.rollouts(drawn)), Counter(trained + waiting)
    return [
        f"{snapshot}: {name} is in {found[name]} places"
        for name in sorted(expected | found)
        if found[name] != expected[name]
    ]
