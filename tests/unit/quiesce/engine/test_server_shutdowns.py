"""How `until_preempted` handles servers that receive SIGTERM, in virtual time (S21)."""

import asyncio

import pytest

from quiesce import Fault, Saved
from quiesce.checks.virtual_time import run
from quiesce.fsm.ports.outcome import Unavailable
from quiesce.fsm.running.timing import now_s
from quiesce.participants.gym.client.shutdowns import Shutdowns
from quiesce.participants.gym.shutdowns import ServerShutdowns
from tests.unit.quiesce.engine.support import new, notice_at

NEVER = 10_000


class Coordinator:
    """A fake coordinator whose servers receive SIGTERM at the given times, with 30 s of grace."""

    def __init__(self, signalled_s, unreachable_until_s=0):
        self._signalled_s, self._unreachable_until_s = signalled_s, unreachable_until_s
        self.released = []

    async def watch_shutdowns(self):
        await asyncio.Future()

    async def shutdowns(self, *, wait=False):
        if now_s() < self._unreachable_until_s:
            raise Unavailable("unreachable")
        times_s = {name: s for name, s in self._signalled_s.items() if name not in self.released}
        if wait:
            await asyncio.sleep(min(times_s.values(), default=NEVER) - now_s())
        left_s = {name: s + 30 - now_s() for name, s in times_s.items() if s <= now_s()}
        return Shutdowns(left_s, len(self._signalled_s) - len(left_s))

    async def allow_shutdown(self, names):
        self.released += [name for name in names if name in self._signalled_s]


def play(coordinators, notice=lambda: None, fault=None):
    """Return the preemption, the outcomes of all saves, and the time at which the block ended."""

    async def main():
        (engine, participant), outcomes = new(), []
        participant.server_shutdowns = lambda: ServerShutdowns(coordinators)
        participant.fault("drain", fault)
        engine.listen(outcomes.append)
        async with engine.until_preempted(notice) as preemption:
            await asyncio.sleep(100)
        assert participant.is_held == preemption.noticed
        return preemption, outcomes, now_s()

    return run(main())


@pytest.mark.parametrize(
    ("servers", "released"),
    [
        ({"agent": 10, "policy": NEVER}, ["agent"]),
        ({"agent": 10, "policy": 20}, ["agent", "policy"]),
        ({"tools/0": 10, "tools/1": 10}, ["tools/0", "tools/1"]),
    ],
)
def test_a_server_restart_triggers_a_save_but_is_not_a_preemption(servers, released):
    coordinator = Coordinator(servers)
    preemption, outcomes, _ = play([coordinator])
    assert (preemption.noticed, coordinator.released) == (False, released)
    assert {type(outcome) for outcome in outcomes} == {Saved}


@pytest.mark.parametrize(("tools_s", "noticed"), [(10.5, True), (NEVER, False)])
def test_the_servers_of_all_coordinators_count(tools_s, noticed):
    coordinators = [Coordinator({"agent": 10, "policy": 10}), Coordinator({"tools": tools_s})]
    preemption, outcomes, _ = play(coordinators)
    assert (preemption.noticed, len(outcomes)) == (noticed, 1)


def test_a_server_with_less_time_than_the_trainer_sets_the_deadline():
    coordinator = Coordinator({"agent": 10, "policy": NEVER})
    preemption, _, ended_s = play([coordinator], notice_at(0, 600), Fault.hang())
    assert isinstance(preemption.outcome, Saved)
    assert (ended_s < 10 + 30, coordinator.released) == (True, [])


def test_an_unreachable_coordinator_is_tried_again():
    preemption, _, _ = play([Coordinator({"agent": 50, "policy": 50}, unreachable_until_s=20)])
    assert isinstance(preemption.outcome, Saved)


def test_a_wrapped_coordinator_does_not_need_the_shutdown_methods():
    preemption, outcomes, _ = play([object()])
    assert (preemption.noticed, outcomes) == (False, [])
