"""The pause guarantees, under concurrent trainer tasks and random faults (U1 to U5)."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Coroutine
from typing import Any

from hypothesis import example, given, settings
from hypothesis import strategies as st

from quiesce import PauseFailed, Saved
from quiesce.checks.memory import Fault
from quiesce.checks.virtual_time import VirtualTimeLoop
from tests.harness.engine import CONFIG, EngineHarness, held

FOR_EVER_S = 100_000
WHO = st.sampled_from(["controller", "gym", "data_plane"])
SECONDS = st.sampled_from([0, 0.5, 1, 2, CONFIG.renew_every_s, CONFIG.lease_s + 1])
# What a task does, when it begins, how long its block takes, and after how long it is cancelled.
TASKS = st.tuples(
    st.sampled_from(["pause", "raising", "step", "save", "due"]),
    SECONDS,
    SECONDS,
    st.none() | SECONDS,
)
FAULTS = st.tuples(
    WHO,
    st.sampled_from(["prepare", "drain", "commit", "renew", "resume"]),
    st.sampled_from([Fault.refuse(), Fault.hang(), Fault.lost(), Fault.late(1)]),
)


class PausingTrainer(EngineHarness):
    def __init__(self) -> None:
        super().__init__()
        self.blocks = 0
        self.crashed: set[str] = set()

    async def pause(self, for_s: float, *, raises: bool = False) -> None:
        with contextlib.suppress(PauseFailed, LookupError):
            async with self.engine.paused("weights") as pause:
                assert self.blocks == 0, "two blocks at once"
                assert self.crashed or all(held(self)), "U1"
                before = [len(one.log) for one in self.everyone]
                self.blocks += 1
                try:
                    await asyncio.sleep(for_s)
                finally:
                    self.blocks -= 1
                for one, count in zip(self.everyone, before, strict=True):
                    assert set(one.hooks()[count:]) <= {"renew"}, "U3, U5"
                stood = all(held(self))
                if raises:
                    raise LookupError
            assert stood or pause.lost is not None, "U4"

    async def raising(self, for_s: float) -> None:
        await self.pause(for_s, raises=True)

    async def step(self, for_s: float) -> None:
        async with self.engine.exclusive("step"):
            await self.pause(for_s)

    async def save(self, _: float) -> None:
        await self.engine.save()

    async def due(self, _: float) -> None:
        await self.engine._save_when_due()

    async def crash(self, who: str) -> None:
        self.crashed.add(who)
        participant = getattr(self, who)
        log = participant.log
        participant.crash()
        participant.log = log


async def later(after_s: float, work: Coroutine[Any, Any, None], limit_s: float | None) -> None:
    await asyncio.sleep(after_s)
    with contextlib.suppress(TimeoutError):
        async with asyncio.timeout(limit_s):
            await work


async def played(tasks, faults, crashes) -> None:
    trainer = PausingTrainer()
    for who, hook, fault in faults:
        getattr(trainer, who).fault(hook, fault)
    async with asyncio.timeout(FOR_EVER_S):
        await asyncio.gather(
            *(
                later(at_s, getattr(trainer, what)(for_s), limit_s)
                for what, at_s, for_s, limit_s in tasks
            ),
            *(later(at_s, trainer.crash(who), None) for who, at_s in crashes),
        )
    assert trainer.engine.activity() is None
    if any(hook == "resume" for _, hook, _ in faults):
        await asyncio.sleep(CONFIG.lease_s + 1)
    trainer.assert_all_run()  # No participant is still held (U2).
    for participant in trainer.everyone:
        participant._faults.clear()
    assert isinstance(await trainer.engine.save(), Saved)


@settings(deadline=None)
@given(
    st.lists(TASKS, min_size=1, max_size=4),
    st.lists(FAULTS, max_size=3),
    st.lists(st.tuples(WHO, SECONDS), max_size=1),
)
@example([("pause", 0, 2, None), ("step", 1, 2, None), ("due", 1, 0, None)], [], [("gym", 1)])
def test_pauses_and_saves_in_any_order(tasks, faults, crashes) -> None:
    with asyncio.Runner(loop_factory=VirtualTimeLoop) as runner:
        runner.run(played(tasks, faults, crashes))
