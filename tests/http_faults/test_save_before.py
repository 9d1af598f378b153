"""`save_before` with 30 s of notice and default timeouts, in a job in which something hangs."""

from __future__ import annotations

import asyncio
from pathlib import Path
from typing import Any

import pytest
from starlette.requests import Request

from quiesce import Aborted, Config, Saved, SaveOutcome
from quiesce.monitoring.watch import outcome_to_json
from quiesce.participants.gym.protocol import wire
from quiesce.storage.folder.maintenance import read_catalog
from tests.gym_world import Counter
from tests.harness.job import MODEL, MODEL_S, InProcessJob, InProcessTrainer
from tests.harness.network import Call
from tests.harness.processes import run, this_loop
from tests.http_faults import scenarios

NOTICE_S = 30.0
HANGS = "p0_g0"


@pytest.fixture
def tool_hangs(monkeypatch: pytest.MonkeyPatch) -> None:
    """Make the first tool call of one rollout hang forever."""
    add, victims = Counter.add, {HANGS}

    async def hanging(self: Counter, request: Request) -> Any:
        if request.headers[wire.ROLLOUT] in victims:
            victims.clear()
            await asyncio.Event().wait()
        return await add(self, request)

    monkeypatch.setattr(Counter, "add", hanging)


async def in_second_turn(job: InProcessJob) -> InProcessTrainer:
    trainer = await scenarios.busy(job)
    await asyncio.sleep(MODEL_S)
    return trainer


async def last_save(trainer: InProcessTrainer) -> SaveOutcome:
    begun_s = this_loop().time()
    outcome: SaveOutcome = await trainer.does(trainer.engine.save_before(NOTICE_S, "stay_paused"))
    assert this_loop().time() - begun_s < NOTICE_S
    return outcome


async def finish_elsewhere(job: InProcessJob, snapshot: str) -> None:
    """Kill every process, then restore and finish the job, with each effect applied once."""
    restored = await job.crash()
    assert restored is not None
    assert restored.snapshot == snapshot
    anew = [entry.rollout_id for entry in job.trainer.rl.ledger.entries() if entry.start_overs]
    assert anew == []
    await scenarios.finish(job, scenarios.Hit("server killed", Call(0, "", "", ""), "open"))


@pytest.mark.usefixtures("tool_hangs")
@pytest.mark.parametrize("periodic", [False, True], ids=["alone", "behind a periodic save"])
def test_a_hanging_tool_call_leaves_out_no_rollout(tmp_path: Path, periodic: bool) -> None:
    async def main() -> None:
        job = InProcessJob(tmp_path / "root", config=Config())
        trainer = await in_second_turn(job)
        if periodic:
            stuck = trainer.process.start(trainer.engine.save())
            await asyncio.sleep(NOTICE_S)
            assert not stuck.done(), "a plain save waits for the tool"
        saved = await last_save(trainer)
        assert isinstance(saved, Saved)
        assert saved.left_out == {}
        assert job.held() == list(job.servers)
        if periodic:
            assert isinstance(stuck.result(), Aborted)
        await finish_elsewhere(job, saved.snapshot)

    run(main(), seed=1)


def test_a_long_generation_leaves_out_no_rollout(tmp_path: Path) -> None:
    async def main() -> None:
        job = InProcessJob(tmp_path / "root", config=Config())
        trainer = await in_second_turn(job)
        job.network.hosts[MODEL].process.stop()
        saved = await last_save(trainer)
        assert isinstance(saved, Saved)
        assert saved.left_out == {}
        await finish_elsewhere(job, saved.snapshot)

    run(main(), seed=1)


@pytest.mark.parametrize("periodic", [False, True], ids=["alone", "behind a periodic save"])
def test_an_unresponsive_server_without_a_replica_is_reported_in_time(
    tmp_path: Path, periodic: bool
) -> None:
    async def main() -> None:
        job = InProcessJob(tmp_path / "root", config=Config())
        trainer = await in_second_turn(job)
        before = await trainer.does(trainer.engine.save())
        await asyncio.sleep(1)
        job.network.hosts["tools"].process.stop()
        if periodic:
            stuck = trainer.process.start(trainer.engine.save())
            await asyncio.sleep(3)
            assert not stuck.done(), "a plain save waits for the server"
        assert "server 'tools'" in outcome_to_json(await last_save(trainer))["detail"]
        assert len(read_catalog(job.root).eligible) == 1
        await finish_elsewhere(job, before.snapshot)

    run(main(), seed=1)
