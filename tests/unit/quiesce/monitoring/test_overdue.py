"""The warning about overdue saves, on virtual time."""

from __future__ import annotations

import asyncio

import pytest

from quiesce import Attempt, Engine, MemoryStore, Participant, Refused
from quiesce.checks.virtual_time import run
from quiesce.fsm.running.timing import now_s
from quiesce.jobs.lifecycle.runtime import config_of
from quiesce.monitoring.costs import CostTracker

WORK = "8 running rollouts"


class Servers(Participant):
    name = "gym"
    drain_s = 0.0
    refuses = False

    async def drain(self, attempt: Attempt) -> None:
        await asyncio.sleep(self.drain_s)
        if self.refuses:
            raise Refused("io_error", "the disk is full")


async def wait(engine: Engine) -> None:
    await asyncio.sleep(75)


async def hold_off(engine: Engine) -> None:
    with engine.hold_off("resharding"):
        await wait(engine)


async def checkpoint(engine: Engine) -> None:
    async with engine.exclusive("checkpoint"):
        await wait(engine)


async def load_weights(engine: Engine) -> None:
    async with engine.paused("weights"):
        await wait(engine)


async def stay_paused(engine: Engine) -> None:
    await engine.save(then="stay_paused")
    await wait(engine)
    await engine.let_go()


async def block(engine: Engine) -> None:
    asyncio.get_running_loop()._advance(now_s() + 100)


@pytest.fixture
def warnings_of(caplog, monkeypatch):
    def play(trainer, faults, work=WORK, **config) -> list[str]:
        async def main():
            servers = Servers()
            vars(servers).update(faults)
            engine = Engine(config_of(config), MemoryStore(), [servers])
            async with engine.running():
                await asyncio.sleep(2.5)
                await trainer(engine)
                await asyncio.sleep(5)

        caplog.clear()
        monkeypatch.setattr(CostTracker, "unsaved_work", lambda _: work)
        run(main())
        return [message for message in caplog.messages if "overdue" in message]

    return play


@pytest.mark.parametrize(
    ("trainer", "faults", "facts"),
    [
        (wait, {"drain_s": 1}, [WORK, "max_lost_share", "'drain'"]),
        (wait, {"drain_s": 250}, [WORK, "'drain'", "waiting for gym"]),
        (wait, {"refuses": True}, [WORK, "the disk is full"]),
        (hold_off, {}, [WORK, "resharding"]),
        (checkpoint, {}, [WORK, "checkpoint"]),
        (block, {}, [WORK, "100 s", "event loop"]),
    ],
)
def test_each_cause_is_named_once_and_only_if_work_is_at_risk(warnings_of, trainer, faults, facts):
    (warning,) = warnings_of(trainer, faults)
    assert [fact for fact in facts if fact not in warning] == []
    assert warnings_of(trainer, faults, work="") == []


@pytest.mark.parametrize("interval", ["auto", 60, None])
@pytest.mark.parametrize("trainer", [wait, load_weights, stay_paused])
def test_a_job_that_saves_as_configured_gets_no_warning(warnings_of, trainer, interval):
    assert warnings_of(trainer, {}, snapshot_attempt_interval_s=interval) == []


def test_the_warning_is_repeated_while_the_cause_lasts(warnings_of):
    assert len(warnings_of(lambda _: asyncio.sleep(400), {"drain_s": 1000})) == 2
