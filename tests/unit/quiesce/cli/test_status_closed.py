"""An engine that releases its root records that, so that readers on any host can see it."""

from __future__ import annotations

import asyncio
from pathlib import Path
from typing import Any

import pytest

from quiesce import Fault
from quiesce.checks.virtual_time import run
from tests.unit.quiesce.cli.support import IDLE, rewrite, status
from tests.unit.quiesce.monitoring.support import engine, written


@pytest.mark.parametrize("then", ["resume", "stay_paused"])
def test_a_clean_end_is_visible_from_another_host(then: Any, tmp_path: Path) -> None:
    async def train() -> None:
        trainer, _ = engine(tmp_path)
        await trainer.save(then)
        await trainer.close()
        rewrite(tmp_path, written(tmp_path) | {"host": "elsewhere"})
        await asyncio.sleep(5)
        await trainer.close()  # This must not write, as another trainer may have the root now.

    run(train())
    assert status(tmp_path).startswith(f"{IDLE}last: saved")
    assert status(tmp_path).endswith("on elsewhere, which has closed the root\n")


def test_a_driver_that_handed_over_is_not_still_restoring(tmp_path: Path) -> None:
    async def drive() -> None:
        driver, gym = engine(tmp_path)
        await driver.save()
        gym.fault("restore", Fault.late(3))
        await driver.restore(until="gym_restored")
        await asyncio.sleep(5)
        assert status(tmp_path).startswith(IDLE)
        await driver.let_go()

    run(drive())
