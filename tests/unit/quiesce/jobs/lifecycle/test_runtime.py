"""How a job ends after a preemption notice, on virtual time."""

from __future__ import annotations

import asyncio

import pytest

from quiesce import Engine, Fault, MemoryParticipant, MemoryStore, Preempted, Saved
from quiesce.checks.virtual_time import run
from quiesce.fsm.running.timing import now_s
from quiesce.jobs.lifecycle.runtime import _saving, config_of
from quiesce.jobs.lifecycle.weights import paused_for_weights


async def update(engine: Engine, timeout_s: float | None = None) -> None:
    async with paused_for_weights(engine, "finish", timeout_s):
        pass


async def update_in_a_hurry(engine: Engine) -> None:
    await update(engine, timeout_s=1)


async def update_in_a_task(engine: Engine) -> None:
    async with asyncio.TaskGroup() as group:
        group.create_task(update(engine))


async def update_while_cleaning_up(engine: Engine) -> None:
    try:
        await asyncio.Future()
    finally:
        await update(engine)


async def pause(engine: Engine) -> None:
    async with engine.paused("evaluation"):
        pass


async def checkpoint(engine: Engine) -> None:
    async with engine.exclusive("checkpoint"):
        pass


async def update_in_a_checkpoint(engine: Engine) -> None:
    async with engine.exclusive("checkpoint"):
        await update(engine)


async def fail(engine: Engine) -> None:
    raise ValueError("a bug in the trainer")


async def train(action, at_s: float) -> None:
    """Run the action in a job whose notice comes after 1 s, and whose first drain takes 0.5 s."""
    participant = MemoryParticipant()
    participant.fault("drain", Fault.late(0.5))
    engine = Engine(config_of({"snapshot_attempt_interval_s": 60}), MemoryStore(), [participant])
    async with _saving(engine, [lambda: 30 if now_s() >= 1 else None]):
        await asyncio.sleep(at_s)
        await action(engine)
        await asyncio.Future()


@pytest.mark.parametrize("at_s", [0.8, 1.2], ids=["before the notice", "during the last save"])
@pytest.mark.parametrize(
    "action",
    [
        update,
        update_in_a_hurry,
        update_in_a_task,
        update_while_cleaning_up,
        update_in_a_checkpoint,
        pause,
        checkpoint,
    ],
)
def test_a_preemption_raises_preempted_whatever_the_loop_is_entering(action, at_s):
    async def main():
        with pytest.raises(Preempted) as raised:
            await train(action, at_s)
        assert isinstance(raised.value.outcome, Saved)
        # A `BlockingJob` would pass an error of `new_weights` on before the job has ended.
        assert action is pause or raised.value.__cause__ is None

    run(main())


def test_a_preemption_does_not_hide_the_trainers_own_error():
    with pytest.raises(ValueError, match="a bug in the trainer"):
        run(train(fail, 1.2))
