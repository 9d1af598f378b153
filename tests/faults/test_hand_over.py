"""A split restore over the full stack: Gym's wire protocol, a data plane and the controller. Each
of the two processes has its own participants, and the token passes between them as JSON (R8)."""

from __future__ import annotations

import asyncio

import httpx
import pytest
from attrs import define, field

from quiesce.checks.virtual_time import run
from quiesce.fsm.ports.config import EngineConfig
from quiesce.fsm.ports.outcome import Anchor, Restored, RestoreFailed, Saved
from quiesce.fsm.ports.participant import Elsewhere, Participant
from quiesce.fsm.ports.token import RestoreToken
from quiesce.fsm.running.engine import SnapshotEngine
from quiesce.fsm.tables import hold
from quiesce.participants.controller.participant import Controller
from quiesce.participants.data_plane.memory import MemoryDataPlane
from quiesce.participants.data_plane.participant import DataPlanePart
from quiesce.participants.data_plane.plane import TRAIN
from quiesce.participants.gym.participant import Gym
from quiesce.participants.gym.protocol import wire
from quiesce.storage.memory.store import MemoryDisk, MemoryStore
from tests.controller_support import ControllerHarness, world
from tests.gym_support import actor_of, five_servers
from tests.scripted_gym import Fault, ScriptedGym
from tests.unit.participants.controller.support import buffered

CALLS = ("gym", "data_plane")
CONFIG = EngineConfig(lease_s=30, renew_every_s=5)


class Stack:
    """The resources that both processes share: Gym's servers, a data plane and a disk."""

    def __init__(self) -> None:
        self.gym, self.plane, self.disk = five_servers(), MemoryDataPlane(), MemoryDisk()

    def engine(
        self, controller: Participant, wire_to: httpx.AsyncBaseTransport | None = None
    ) -> SnapshotEngine:
        actor = actor_of(self.gym, wire_to)
        parts = [Gym([actor]), DataPlanePart(self.plane), controller]
        store = MemoryStore(self.disk)
        return SnapshotEngine(CONFIG, store, parts, anchor=lambda: Anchor(0, "base"))

    def driver(self) -> SnapshotEngine:
        return self.engine(Elsewhere("controller", calls=CALLS))

    def controller(
        self, wire_to: httpx.AsyncBaseTransport | None = None
    ) -> tuple[SnapshotEngine, ControllerHarness]:
        made = world(plane=self.plane, opened=False)
        return self.engine(Controller(made.rl, calls=CALLS), wire_to), made

    def phases(self) -> set[str]:
        return {server.phase for server in self.gym}


@define
class Dying(httpx.AsyncBaseTransport):
    """The transport of a process that dies at its `message`-th message, counted from 1, either just
    before sending it or once it has arrived. No response comes back, and nothing more is sent."""

    gym: ScriptedGym
    message: int
    arrives: bool
    dead: asyncio.Event = field(factory=asyncio.Event)

    async def handle_async_request(self, request: httpx.Request) -> httpx.Response:
        self.message -= 1
        if self.message > 0:
            return await self.gym.handle_async_request(request)
        if self.message == 0 and self.arrives:
            await self.gym.handle_async_request(request)
        self.dead.set()
        return await asyncio.get_running_loop().create_future()


async def saved() -> Stack:
    """Save two complete groups, then simulate the death of every process except Gym's servers."""
    old = Stack()
    engine, made = old.controller()
    made.rl.open_dispatch(frozenset())
    await buffered(made, 2)
    outcome = await engine.save()
    assert isinstance(outcome, Saved), outcome
    await engine.close()
    new = Stack()
    new.gym, new.disk = old.gym, old.disk
    return new


async def handed_over(stack: Stack) -> tuple[SnapshotEngine, RestoreToken]:
    driver = stack.driver()
    token = await driver.restore(until="gym_restored")
    return driver, RestoreToken.from_json(token.to_json())


def test_the_controller_completes_the_restore_that_the_driver_began() -> None:
    async def main() -> None:
        stack = await saved()
        driver, token = await handed_over(stack)
        assert stack.phases() == {hold.STAGED}
        assert len(await stack.plane.keys(TRAIN)) == 4
        await asyncio.sleep(3 * CONFIG.lease_s)
        engine, made = stack.controller()
        restored = await engine.restore(token)
        assert isinstance(restored, Restored)
        assert restored.anchor == Anchor(0, "base")
        assert stack.phases() == {hold.OPEN}
        assert {server.activations for server in stack.gym} == {1}
        assert made.rl.conservation()["buffered"] == 2
        assert not made.rl.gate.closed
        assert made.rl.incarnation == token.fence.incarnation
        await driver.let_go()
        assert isinstance(await engine.save(), Saved)

    run(main())


@pytest.mark.parametrize("operation", ["discard", "renew"])
def test_a_server_error_in_the_controllers_half_rolls_everything_back(operation: str) -> None:
    async def main() -> None:
        stack = await saved()
        _, token = await handed_over(stack)
        stack.gym["a0"].part.report = wire.Report(
            "", restarts=(wire.Restart("p9_g9", "straggler"),)
        )
        stack.gym["a0"].faults.append(Fault(operation, "refuse", code="busy"))
        token.facts["gym"]["_restarts"] = {"p9_g9": "straggler"}
        engine, made = stack.controller()
        with pytest.raises(RestoreFailed, match="rolled back"):
            await engine.restore(token)
        assert stack.phases() == {hold.OPEN}
        assert {server.activations for server in stack.gym} == {0}
        assert await stack.plane.keys(TRAIN) == {}, "the rows that the driver loaded are gone"
        assert made.rl.gate.closed

        again, made = stack.controller()
        stack.disk.holder = None
        assert (await again.restore()).snapshot == token.snapshot
        assert made.rl.conservation()["buffered"] == 2

    run(main())


def test_a_server_that_restarts_during_the_hand_over_is_noticed() -> None:
    """The restart loses the state that the server had staged (S4, R1)."""

    async def main() -> None:
        stack = await saved()
        _, token = await handed_over(stack)
        stack.gym["p0"].restart()
        engine, _ = stack.controller()
        with pytest.raises(RestoreFailed, match="p0"):
            await engine.restore(token)
        assert stack.phases() == {hold.OPEN}
        assert {server.activations for server in stack.gym} == {0}

    run(main())


RENEWALS = 10  # The second process renews each of five servers twice before it activates any.


@pytest.mark.sampled(6)
@pytest.mark.parametrize("arrives", [False, True], ids=["unsent", "arrived"])
@pytest.mark.parametrize("message", range(1, RENEWALS + 6))
def test_a_restore_can_be_retried_after_the_second_process_dies_at_any_message(
    message: int, arrives: bool
) -> None:
    """The token works until activation begins. After that, the error names the call to use (R8)."""

    async def main() -> None:
        stack = await saved()
        _, token = await handed_over(stack)
        dying = Dying(stack.gym, message, arrives)
        engine, _ = stack.controller(dying)
        second = asyncio.ensure_future(engine.restore(token))
        await dying.dead.wait()
        stack.disk.holder = None
        third, made = stack.controller()
        if message <= RENEWALS:
            await third.restore(token)
        else:
            with pytest.raises(ValueError, match=r"call restore\(\) without the token"):
                await third.restore(token)
            stack.plane = MemoryDataPlane()  # Rows can only be restored into an empty data plane.
            third, made = stack.controller()
            await third.restore()
        assert stack.phases() == {hold.OPEN}
        assert made.rl.conservation()["buffered"] == 2
        second.cancel()
        await asyncio.gather(second, return_exceptions=True)

    run(main())


def test_rows_that_are_lost_during_the_hand_over_are_noticed() -> None:
    """A restore must fail rather than return less than was saved (R1)."""

    async def main() -> None:
        stack = await saved()
        _, token = await handed_over(stack)
        stack.plane = MemoryDataPlane()  # The data plane died, and its replacement is empty.
        engine, made = stack.controller()
        with pytest.raises(RestoreFailed, match=r"row_missing.*without the token"):
            await engine.restore(token)
        assert {server.activations for server in stack.gym} == {0}
        assert (await engine.restore()).snapshot == token.snapshot
        assert made.rl.conservation()["buffered"] == 2

    run(main())
