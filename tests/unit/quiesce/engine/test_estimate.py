"""Estimating how long a save would take, from this process's saves, its restore or the history."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from quiesce import Config, Engine, Estimate, Fault, FolderStore, MemoryParticipant, MemoryStore
from quiesce.checks.virtual_time import run
from quiesce.engine.estimate import RECENT
from quiesce.monitoring.history import HISTORY


def slow(drain_s: float, commit_s: float) -> MemoryParticipant:
    participant = MemoryParticipant()
    participant.fault("drain", Fault.late(drain_s))
    participant.fault("commit", Fault.late(commit_s))
    return participant


def test_the_estimate_is_the_worst_of_the_recent_saves() -> None:
    async def main() -> None:
        participant = slow(drain_s=7, commit_s=2)
        engine = Engine(Config(), MemoryStore(), [participant])
        assert await engine.estimate() is None
        for _ in range(RECENT):
            await engine.save()
            assert await engine.estimate() == Estimate(wait_s=7, write_s=2)
        participant.fault("commit", Fault.hang())
        await engine.save()
        assert await engine.estimate() == Estimate(7, 2), "a save that failed measures nothing"
        await engine.save()
        assert await engine.estimate() == Estimate(0, 0)

    run(main())


@pytest.mark.parametrize(("restore_s", "write_s"), [(1, 2), (5, 5)])
def test_a_new_process_estimates_from_the_history_and_its_restore(
    tmp_path: Path, restore_s: float, write_s: float
) -> None:
    async def main() -> None:
        first = Engine(Config(), FolderStore(tmp_path), [slow(drain_s=7, commit_s=2)])
        await first.save()
        await first.close()
        participant = MemoryParticipant()
        participant.fault("restore", Fault.late(restore_s))
        engine = Engine(Config(), FolderStore(tmp_path), [participant])
        await engine.restore()
        estimate = await engine.estimate()
        assert estimate is not None
        assert (estimate.write_s, estimate.total_s) == (write_s, 7 + write_s)
        await engine.save()
        assert await engine.estimate() == Estimate(0, 0)
        await engine.close()

    run(main())


@pytest.mark.parametrize("phases", [None, [1], {"commit": "1"}, {"commit": -1}, {"cut": 1e300}])
def test_a_damaged_line_of_the_history_is_skipped(tmp_path: Path, phases: object) -> None:
    lines = [{"outcome": "saved", "snapshot": "s", "phases": p} for p in ({"seal": 3}, phases)]
    (tmp_path / HISTORY).write_text("\n".join(map(json.dumps, lines)))
    engine = Engine(Config(), FolderStore(tmp_path), [MemoryParticipant()])
    assert run(engine.estimate()) == Estimate(0, 3)
