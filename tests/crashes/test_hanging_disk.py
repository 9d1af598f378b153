"""The disk hangs past every deadline, starting at the Nth file operation of a save. The engine
returns, the rollouts continue, and the delayed operations do no harm when the disk recovers."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from functools import partial
from pathlib import Path

import pytest

from quiesce.fsm.ports.outcome import Aborted, Saved, Skipped
from tests.crashes import turns
from tests.crashes.support import Sample
from tests.crashes.trainer import DiskFaultTrainer
from tests.faults.disk import FOR_EVER, Fault, FaultyDisk
from tests.folders import folders
from tests.harness.processes import run
from tests.sampling import numbers

HANGS_S = 3000.0
pytestmark = [pytest.mark.timeout(3600), pytest.mark.usefixtures("quickly")]


def hang(until_s: float, now_s: Callable[[], float]) -> None:
    turns.sleep(max(0.0, until_s - now_s()))


@pytest.mark.tries("the disk hangs in a save")
def test_a_save_returns_and_releases_its_holds_when_the_disk_hangs(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, sample: Sample, tried: Callable[[], None]
) -> None:
    async def main() -> None:
        trainer, now_s = DiskFaultTrainer(tmp_path / "root"), asyncio.get_running_loop().time
        await trainer.begin()
        for number in numbers(sample, stride=50):
            until_s, known = now_s() + HANGS_S, folders(trainer.root, "snapshot")
            disk = FaultyDisk(number, Fault(lasting=FOR_EVER, stall=partial(hang, until_s, now_s)))
            with pytest.MonkeyPatch.context() as patch:
                disk.install(patch)
                outcome = await trainer.cluster.engine.save()
                assert now_s() < until_s - HANGS_S / 2
                trainer.check_released()
                if isinstance(outcome, Aborted | Skipped):
                    hints = ("Check that it is running", "its disk responds", "waited for")
                    assert any(hint in str(outcome) for hint in hints), outcome
                await asyncio.sleep(until_s + 100.0 - now_s())
            if not disk.reached:
                break
            await trainer.check(outcome, known)
            await trainer.save_well()
            tried()
        assert isinstance(outcome, Saved)

    turns.install(monkeypatch)
    run(main(), 1, turns.TurnsLoop)
