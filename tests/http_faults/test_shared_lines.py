"""After a restore, servers reuse the record files of the restored snapshot in new saves."""

from __future__ import annotations

import asyncio
import random
from pathlib import Path
from typing import Any

import pytest

from quiesce import Config, Saved
from quiesce.fsm.running.timing import now_s
from quiesce.participants.gym.saved import chunked_records
from quiesce.query.inspection import verify
from quiesce.replay.scheduler import Scheduler
from quiesce.storage.parts import log
from tests.branches.support import REPLAYED
from tests.harness.job import MODEL_S, InProcessJob
from tests.harness.processes import run
from tests.http_faults import scenarios

CONFIG = Config(drain="none")


async def save(job: InProcessJob, *, precopy: bool = True) -> Saved:
    engine = job.trainer.engine
    saved = await job.trainer.does(engine.save() if precopy else engine.save_before(30))
    assert isinstance(saved, Saved)
    assert not saved.left_out
    verify(job.root / saved.snapshot)
    return saved


def gym_files(job: InProcessJob, saved: Saved) -> dict[int, Path]:
    """Return the snapshot's record files, by inode."""
    paths = (job.root / saved.snapshot).glob("gym/*/*/*.log")
    return {path.stat().st_ino: path for path in paths}


@pytest.mark.parametrize("precopy", [True, False])
def test_the_first_save_after_a_restore_does_not_rewrite_saved_calls(
    tmp_path, monkeypatch, precopy
):
    monkeypatch.setattr(log, "SMALL_BYTES", 0)

    async def main() -> None:
        job = InProcessJob(tmp_path / "root", config=CONFIG, small_bytes=0)
        await scenarios.busy(job)
        await asyncio.sleep(2 * MODEL_S)
        before = gym_files(job, await save(job))
        await job.crash()
        await asyncio.sleep(1)
        after = gym_files(job, await save(job, precopy=precopy))
        assert before.keys() <= after.keys()
        new = [after[inode].read_bytes() for inode in after.keys() - before.keys()]
        assert not [
            data for data in new if b'"call":' in data or b"/call-" in data or b'"state"' in data
        ]
        await job.crash()
        await scenarios.finish(job)

    run(main(), seed=1)


@pytest.mark.sampled(2)
@pytest.mark.parametrize("seed", range(12))
def test_any_series_of_saves_and_restores_gives_the_same_rows(tmp_path, monkeypatch, seed):
    chance = random.Random(seed)
    monkeypatch.setattr(log, "SMALL_BYTES", 0)
    monkeypatch.setattr(chunked_records, "LONG_BYTES", chance.choice([0, 150, 1500]))
    tools = REPLAYED if seed % 2 else {}
    release_at = chance.choice(["cut", "publish"])
    config = Config(drain="none", release_at=release_at)

    async def main() -> None:
        job = InProcessJob(tmp_path / "root", config=config, small_bytes=0, **tools)
        await scenarios.busy(job)
        await save(job)
        for _ in range(8):
            if chance.random() < 0.5:
                await job.crash(servers_too=chance.random() < 0.5)
            await asyncio.sleep(chance.choice([0, 0.01, 1, MODEL_S + 1]))
            if job.trainer.working.done():
                break
            await save(job, precopy=chance.random() < 0.7)
        await job.crash()
        await scenarios.finish(job)

    run(main(), seed)


def test_the_precopy_waits_for_replays_so_that_the_pause_need_not(tmp_path, monkeypatch):
    hand_over = Scheduler.deliver_saved

    def slowly(self: Scheduler, event: Any) -> None:
        waiting.append((self, event))

    async def main() -> None:
        job = InProcessJob(tmp_path / "root", config=CONFIG, small_bytes=0)
        await scenarios.busy(job)
        await asyncio.sleep(MODEL_S)
        await save(job)
        monkeypatch.setattr(Scheduler, "deliver_saved", slowly)
        await job.crash()
        await asyncio.sleep(1)
        saving, begun_s = asyncio.create_task(save(job)), now_s()
        await asyncio.sleep(5)
        assert not job.held()
        monkeypatch.setattr(Scheduler, "deliver_saved", hand_over)
        for scheduler, event in dict(waiting).items():
            hand_over(scheduler, event)
        assert (await saving).pause_s < 1
        assert now_s() - begun_s < 6

    waiting: list[tuple[Scheduler, Any]] = []
    run(main(), seed=1)
