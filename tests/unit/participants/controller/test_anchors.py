"""A step number that disagrees with the anchor is reported, and costs as little as possible."""

from __future__ import annotations

import asyncio
import logging

import pytest

from quiesce import Anchor, Config, Engine, MemoryParticipant, MemoryStore, Saved, SnapshotRejected
from quiesce.controller import Controller, DataPlanePart
from quiesce.participants.data_plane.plane import TRAIN
from quiesce.storage.memory.store import MemoryDisk
from tests.unit.participants.controller.support import GymPart, asked, begin, tasks
from tests.waiting import until


class SynchronousTrainer:
    """One process of a synchronous trainer. Each rollout takes two turns, and a step has four."""

    def __init__(self, disk, *others):
        self.world, self.steps = begin()
        self.rl, self.store, self.anchor = self.world.rl, MemoryStore(disk), Anchor(0, "base")
        parts = [GymPart(self.world.gym), DataPlanePart(self.world.plane), Controller(self.rl)]
        self.engine = Engine(
            Config(), self.store, [*parts, *others],
            barrier=self.world.barrier, anchor=lambda: self.anchor,
        )  # fmt: skip
        self.disk = disk

    async def start(self):
        self.anchor = (await self.engine.restore(if_none="start")).anchor or self.anchor
        return self

    async def play(self, step):
        return await self.steps.play(step, tasks(step))

    async def checkpoint(self, saved, anchor):
        async with self.engine.exclusive("trainer_save"):
            await self.steps.saved(saved)
            self.anchor = Anchor(anchor, f"weights {anchor}")

    async def save_and_restart(self):
        await self.engine.save()
        await self.engine.close()
        return await SynchronousTrainer(self.disk).start()

    def redone(self):
        costs = self.engine.status()["costs"]
        return {key: count for key, count in costs.items() if key.startswith("turns_redone/")}


@pytest.fixture
async def trainer():
    return await SynchronousTrainer(MemoryDisk()).start()


def warnings(caplog):
    return [record.args[:2] for record in caplog.records if record.levelno >= logging.WARNING]


async def test_equal_numbers_are_not_warned_about(trainer, caplog):
    await trainer.play(1)
    await trainer.checkpoint(1, anchor=1)
    rows = await trainer.play(2)
    trainer = await trainer.save_and_restart()
    assert await trainer.play(2) == rows
    await trainer.checkpoint(2, anchor=2)
    assert (warnings(caplog), trainer.redone()) == ([], {})


async def test_a_trainer_that_counts_from_zero_is_warned_and_keeps_its_saved_step(trainer, caplog):
    await trainer.play(0)
    await trainer.play(1)
    await trainer.checkpoint(1, anchor=2)
    assert [arguments[0] for arguments in warnings(caplog)] == [2]
    rows = await trainer.play(2)
    for _ in range(2):
        trainer = await trainer.save_and_restart()
        assert await trainer.play(2) == rows
        assert (asked(trainer.world), trainer.redone()) == ([], {})
    await trainer.play(3)
    await trainer.checkpoint(3, anchor=4)
    assert await trainer.world.plane.keys(TRAIN) == {}
    assert trainer.rl.conservation()["trained"] == 8


async def test_a_discarded_step_counts_as_redone_if_the_trainer_plays_it_again(trainer, caplog):
    """No save saw the anchor before step 0 claimed its rows, so the anchor may contain them."""
    await trainer.play(0)
    trainer = await trainer.save_and_restart()
    assert warnings(caplog)[-1] == ([0], 8)
    assert trainer.redone() == {}
    trainer.world.gym.auto = False
    playing = asyncio.create_task(trainer.play(0))
    await until(lambda: asked(trainer.world))
    assert warnings(caplog)[-1] == (0, 8)
    playing.cancel()
    await asyncio.wait({playing})
    trainer.world.gym.auto = True
    await trainer.play(0)
    assert trainer.redone() == {"turns_redone/step_mismatch": 8}


async def test_a_discarded_step_counts_as_redone_if_an_asynchronous_trainer_claims_it(trainer):
    await trainer.play(0)
    trainer = await trainer.save_and_restart()
    assert await trainer.rl.claim(0, 2) is None
    assert trainer.redone() == {"turns_redone/step_mismatch": 8}


async def test_a_checkpoint_that_was_not_committed_yet_contains_its_step(trainer):
    await trainer.engine.save()
    await trainer.play(1)
    trainer.anchor = Anchor(1, "weights 1")
    trainer = await trainer.save_and_restart()
    await trainer.play(2)
    assert (trainer.rl.conservation()["trained"], trainer.redone()) == (2, {})


async def test_a_retained_step_that_the_trainer_skips_is_dropped(trainer):
    await trainer.play(1)
    await trainer.checkpoint(1, anchor=2)
    await trainer.play(2)
    trainer = await trainer.save_and_restart()
    for step in (3, 4):
        await trainer.play(step)
        await trainer.checkpoint(step, anchor=step + 1)
    assert await trainer.world.plane.keys(TRAIN) == {}
    assert trainer.engine.status()["costs"]["rollouts_dropped"] == 4


async def test_every_snapshot_that_cannot_be_restored_is_warned_about(trainer, caplog):
    for step in (1, 2):
        await trainer.play(step)
        await trainer.checkpoint(step, anchor=step - 1)
    assert warnings(caplog) == [(0, 1), (1, 2)]
    with pytest.raises(SnapshotRejected):
        await trainer.save_and_restart()


async def test_a_new_anchor_is_a_change_that_is_saved(trainer):
    await trainer.play(1)
    await trainer.checkpoint(1, anchor=0)
    trainer.anchor = Anchor(1, "weights 1")
    assert (await trainer.save_and_restart()).anchor.step == 1


async def test_an_idle_controller_does_not_skip_the_save_of_an_independent_participant():
    other = MemoryParticipant("other")
    trainer = await SynchronousTrainer(MemoryDisk(), other).start()
    await trainer.engine.save()
    other.work("a turn")
    assert isinstance(await trainer.engine.save(), Saved)
