"""Compares the pause for a weight update with the pause for a snapshot of the same rollouts."""

from __future__ import annotations

import tempfile
from collections.abc import Awaitable, Callable
from functools import partial
from pathlib import Path

from benchmarks.fleet import Fleet, Size
from benchmarks.parked import park_all, template
from benchmarks.saves import Job, job, middle
from benchmarks.tables import Table
from quiesce import Attempt, Participant
from quiesce.fsm.ports.config import Drain
from quiesce.fsm.ports.participant import Generations

LIKE: dict[Generations, Drain] = {"finish": "calls", "freeze": "none"}


class Answering(Participant):
    """Makes the model answer the `moving` rollouts as soon as the servers have closed.

    These rollouts therefore advance in every pause, but no pause includes the time that a real
    model would need to finish.
    """

    name, called_by = "answering", frozenset({"gym"})

    def __init__(self, fleet: Fleet, moving: list[str]) -> None:
        self._fleet, self._moving = fleet, moving

    async def prepare(self, _: Attempt) -> None:
        self._fleet.model.allow(self._moving)


async def weight_updates(size: Size, live: Size, repeats: int) -> list[Table]:
    """Measure a fleet of `size` with parked rollouts, and a `live` one that waits for the model."""
    table = Table("weights", {"repeats": repeats})
    for generations in LIKE:
        row = await _parked(size, generations, repeats)
        table.rows.append((size.rollouts, "parked", generations, *row))
    async with job(live) as trainer:
        moving = trainer.fleet.names[: max(1, live.rollouts // 100)]
        row = await _compared(
            trainer, "freeze", repeats, partial(trainer.fleet.take_a_turn, moving)
        )
    table.rows.append((live.rollouts, "in a model call", "freeze", *row))
    return [table]


async def _parked(size: Size, generations: Generations, repeats: int) -> tuple[float, ...]:
    made_of = await template(size)
    with tempfile.TemporaryDirectory(prefix="quiesce_bench_") as folder:
        fleet = Fleet(root := Path(folder) / "root", size)
        moving = [f"new{number}" for number in range(max(1, size.rollouts // 100))]
        trainer = Job(root, fleet, parts=[Answering(fleet, moving)], drain=LIKE[generations])
        park_all(fleet, made_of, fleet.names)
        await fleet.begin(moving)
        row = await _compared(trainer, generations, repeats, partial(fleet.settled, moving))
        park_all(fleet, made_of, ())  # quicker than retiring them
        await trainer.close()
    return row


async def _compared(
    trainer: Job, generations: Generations, repeats: int, before: Callable[[], Awaitable[None]]
) -> tuple[float, ...]:
    """Measure weight updates and saves alternately, so that both run under the same load."""
    updates_s, saves_s = list[float](), list[float]()
    await trainer.save()  # the first writes everything
    for version in range(repeats):
        await before()
        async with trainer.engine.paused("weights", generations=generations) as pause:
            await pause.set_policy_version(version)
        if pause.outcome is None or pause.lost or pause.outcome.unreleased:
            raise RuntimeError(f"The measured pause did not end cleanly: {pause.outcome}")
        updates_s.append(pause.outcome.pause_s)
        await before()
        saves_s.append((await trainer.save()).saved.pause_s)
    update, save = middle(updates_s), middle(saves_s)
    return update, save, update / save
