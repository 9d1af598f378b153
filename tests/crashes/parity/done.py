"""A record of what a job did, and a check that a snapshot accounts for every prompt."""

from __future__ import annotations

import json
from collections import Counter
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any, Literal

from attrs import frozen

from quiesce.participants.controller import bookkeeping
from quiesce.participants.controller.training_rows import digest
from quiesce.participants.data_plane.plane import CAPTURE
from quiesce.query.inspection import verify
from quiesce.storage.folder.reader import read_manifest, verify_snapshot
from quiesce.storage.parts.part import SavedFolder
from tests.assembled import trainer as evidence
from tests.crashes.parity.job import LearningJob, Plan
from tests.crashes.parity.played import Call


@frozen
class Cut:
    """A snapshot and the time at which its save began."""

    snapshot: str
    began_s: float


@frozen
class Restart:
    """A crash and its restore. `cut` is the restored snapshot, or None if there was none."""

    crashed_s: float
    restored_s: float
    cut: Cut | None


@frozen(kw_only=True)
class Done:
    """Everything that a job did, with or without crashes.

    Attributes:
        drain: The drain setting of its saves.
        rows: The rows that were trained on, by rollout.
        steps: The number and resulting weight fingerprint of each step that was kept.
        undone: The same for each step that a restore rolled back.
        found: The input for the audit.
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
    """Collect the record of a finished job."""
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
    """Return the row that the trainer saw if it matches the step's digest, or else that digest."""
    row = job.trained[name]
    return row if digest(row) == kept["digest"] else {"digest": kept["digest"]}


def _checkpoints(folder: Path, kind: str) -> list[tuple[int, str]]:
    """Read steps and fingerprints from files like `step_000002.json` or `aside_000002_1.json`."""
    return [
        (int(path.stem.split("_")[1]), json.loads(path.read_text())["sha256"])
        for path in sorted(folder.glob(f"{kind}_*.json"))
    ]


def misplaced(job: LearningJob, snapshot: str) -> list[str]:
    """Report rollouts of drawn prompts that are not in exactly one place: either in a step that
    the snapshot's checkpoint contains, or in the ledger. Raise SnapshotRejected for a snapshot that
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
    part = SavedFolder(folder.parent, snapshot, "controller", verify_snapshot(folder).files)
    records = bookkeeping.read(part.records(bookkeeping.NAME))
    ledger = records.get("ledger", [])
    waiting = [entry["rollout_id"] for entry in ledger if entry["state"] != "trained"]
    drawn = records["loader"][0]["drawn"]
    expected, found = Counter(job.rollouts(drawn)), Counter(trained + waiting)
    return [
        f"{snapshot}: {name} is in {found[name]} places"
        for name in sorted(expected | found)
        if found[name] != expected[name]
    ]
