"""Conformance of the controller participant, with `RlController` and with a minimal `RlState`."""

from __future__ import annotations

from typing import Any

from quiesce.participants.controller.participant import Controller
from quiesce.participants.controller.state import Found, Loaded, Records, RlCut
from quiesce.testing import IN_PROCESS, Conformance
from tests.controller_support import world


class ControllerConformance(Conformance):
    no_hold = "its instant is the cut: until the release only dispatch stands still"
    no_staging = "books act only when dispatch opens; a rollback puts the old ones back"
    no_lease = no_fence = fresh_only = IN_PROCESS


class TestRlController(ControllerConformance):
    async def make(self) -> Controller:
        return Controller(world(tasks=100).rl)

    async def work(self, controller: Any, number: int) -> None:
        await controller.rl.draw()

    async def observe(self, controller: Any) -> Any:
        """Ignore run numbers, because a restore gives every unfinished rollout a new run."""
        rl = controller.rl
        return rl.loader.drawn, sorted(entry.rollout_id for entry in rl.ledger.entries())

    async def is_held(self, controller: Any) -> bool:
        closed: bool = controller.rl.gate.closed
        return closed

    async def crash_and_replace(self, controller: Any) -> Controller:
        return Controller(world(tasks=100, opened=False).rl)


class Least:
    """A minimal `RlState` that stores only the prompts that the trainer has drawn."""

    def __init__(self, *, opened: bool) -> None:
        self.opened = opened
        self.prompts: list[int] = []

    def stop_dispatch(self) -> None:
        self.opened = False

    def open_dispatch(self, unavailable: frozenset[str]) -> None:
        self.opened = True

    async def flush_acks(self, limit_s: float) -> int:
        return 0

    def state(self) -> RlCut:
        return RlCut({"prompts": list(self.prompts)})

    async def load(self, state: Records | None, found: Found | None) -> Loaded:
        self.prompts = [] if state is None else list(state["prompts"])
        return Loaded()


class TestLeastState(ControllerConformance):
    async def make(self) -> Controller:
        return Controller(Least(opened=True), calls=())

    async def work(self, controller: Any, number: int) -> None:
        controller.rl.prompts.append(number)

    async def observe(self, controller: Any) -> Any:
        return list(controller.rl.prompts)

    async def is_held(self, controller: Any) -> bool:
        return not controller.rl.opened

    async def crash_and_replace(self, controller: Any) -> Controller:
        return Controller(Least(opened=False), calls=())
