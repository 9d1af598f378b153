"""A save reports the time that the rollouts of real servers have lost to it (H22)."""

from __future__ import annotations

import asyncio
from pathlib import Path

import pytest

from quiesce import Attempt, Config, Engine, Participant, Saved
from quiesce.fsm.running.timing import now_s
from tests.harness.job import MODEL_S, InProcessJob
from tests.harness.processes import run

PAUSE_S = 4.0


class SlowCut(Participant):
    name = "slow"

    async def cut(self, attempt: Attempt) -> None:
        await asyncio.sleep(PAUSE_S)


@pytest.mark.parametrize(
    ("drain", "reply_in_s", "waited_s"), [("none", 9, 0), ("none", 1, 3), ("calls", 5, PAUSE_S)]
)
def test_a_rollout_waits_from_its_reply_until_the_release(
    tmp_path: Path, drain, reply_in_s, waited_s
):
    async def main() -> None:
        job = InProcessJob(tmp_path / "root")
        trainer = job.start_trainer()
        participants = [*trainer.engine.participants, SlowCut()]
        trainer.engine = Engine(Config(drain=drain), trainer.store, participants)
        await trainer.restore()
        begun_s = now_s()
        await asyncio.sleep(MODEL_S - reply_in_s)
        saved = await trainer.does(trainer.engine.save())
        assert isinstance(saved, Saved)
        assert saved.pause_s > PAUSE_S
        assert saved.waited_s == pytest.approx(waited_s, abs=0.2)
        await trainer.working
        assert now_s() - begun_s == pytest.approx(3 * MODEL_S + saved.waited_s, abs=0.2)

    run(main(), seed=1)
