"""The current code restores the snapshots of every release, and finishes their rollouts."""

from __future__ import annotations

import shutil
from pathlib import Path

import pytest

from quiesce import Restored
from quiesce.query import inspection
from tests.crashes.saved_job import simulated
from tests.http_faults.scenarios import finish
from tests.released import UNRELEASED, kept, named
from tests.released.roots import JOBS, form, write


@pytest.mark.parametrize("released", [*kept("roots/*"), UNRELEASED], ids=named)
def test_a_released_root_is_restored(released: Path, tmp_path: Path) -> None:
    root = tmp_path / "root"
    shutil.copytree(released, root)
    (snapshot,) = root.glob("snapshot_*")
    assert inspection.verify(snapshot)["id"] == snapshot.name

    async def go_on() -> None:
        job = JOBS[released.name](root)
        trainer = job.start_trainer()
        restored = await trainer.restore()
        assert isinstance(restored, Restored)
        assert restored.snapshot == snapshot.name
        assert restored.facts["controller"]["started_over"] == {}
        await finish(job)

    simulated(go_on)


def test_the_snapshot_format_matches_the_unreleased_root(tmp_path: Path) -> None:
    write("whole", tmp_path / "now", tmp_path)
    now, known = form(tmp_path / "now"), form(UNRELEASED)
    assert now == known, (
        f"the form of snapshots changed: {sorted(now ^ known)}. "
        "Run python -m tests.released; where "
        "old ones cannot be read any more, raise format_version, and say so in CHANGELOG.md"
    )
