"""A model of one run of an agent loop, using the RUN table.

Tasks run, events are delivered, snapshots are taken and restored, and the run may end at any time.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import NamedTuple

from quiesce.fsm.checking.model.world import RowCoverage
from quiesce.fsm.tables import run
from quiesce.fsm.tables.table import PARKED, StateTable

EVENT_COUNT = 3  # how many events a loop receives
MAY_RETURN_AFTER = 2  # events; a task that the loop started receives the last one
RESULT, REFUSAL = "a result", "a refusal"


class RunWorld(NamedTuple):
    """What is true of a run, against which its state machine's state is checked.

    Attributes:
        recorded: The number of events in its journal.
        received: How many of them this run has received.
        ready: One of its tasks can run.
        check_pending: A check of the event loop for ready tasks is pending.
        caught_up: It has reached the point at which the saved run was.
        arrived: A new event is waiting for it.
        gate_closed: The gate is closed.
        saved: The number of events in the snapshot's journal.
        answer: What the run's caller received.
    """

    state: str
    faults: int
    recorded: int = 0
    received: int = 0
    ready: bool = True
    check_pending: bool = True
    caught_up: bool = False
    arrived: bool = False
    gate_closed: bool = False
    returned: bool = False
    saved: int | None = None
    answer: str = ""
    broken: str = ""


Move = tuple[str, RunWorld]


class RunModel(RowCoverage):
    """Models one execution (run) of a rollout. A fault is a crash or a refusal."""

    name, participants = "one run", 1

    def __init__(self, faults: int, table: StateTable = run.RUN) -> None:
        super().__init__(table)
        self.faults = faults

    def start(self) -> RunWorld:
        """Return the initial state, a fresh run with an empty journal."""
        return self._begin(0, self.faults)

    def canonical(self, world: RunWorld) -> RunWorld:
        """Return the world unchanged, since this model has no symmetric states."""
        return world

    def ended(self, world: RunWorld) -> bool:
        """Return whether the run's caller has received a result or a refusal."""
        return bool(world.answer)

    def problem(self, world: RunWorld) -> str:
        """Return how the run's state disagrees with its tasks, its replay or its reply, or ""."""
        if world.broken:
            return world.broken
        if (world.state in self.table.terminal) != bool(world.answer):
            return f"the run is {world.state}, and its caller got {world.answer or 'no answer'}"
        if world.answer:
            expected = run.FINISHED if world.answer == RESULT else run.CANCELLED
            return "" if world.state == expected else f"{world.answer} of a run {world.state}"
        if (world.state in (run.BUSY, run.IDLE)) != world.caught_up:
            return f"the run is {world.state}, and has {'' if world.caught_up else 'not '}caught up"
        if world.ready and world.state in (run.AWAITING, run.IDLE):
            return f"the run is {world.state}, and one of its tasks is ready"
        if not (world.ready or world.check_pending) and world.state in (run.REPLAYING, run.BUSY):
            return f"the run is {world.state}, and none of its tasks can run"
        return ""

    def moves(self, world: RunWorld) -> Iterator[Move]:
        """Yield every possible next move, as its description and the resulting state."""
        if world.answer:
            for event in self.table.events:
                yield f"{event} arrives late", self._fire(world, event)
            return
        yield from self._tasks(world)
        yield from self._environment_moves(world)
        if world.returned and not world.gate_closed:
            finished = self._fire(world, run.FINISH)._replace(answer=RESULT)
            yield "the loop's result is recorded", finished
        if world.faults:
            faulty = world._replace(faults=world.faults - 1)
            yield "the run is refused", self._fire(faulty, run.CANCEL)._replace(answer=REFUSAL)
            if world.saved is not None:
                yield "its process dies; it is restored", self._begin(world.saved, faulty.faults)

    def _begin(self, recorded: int, faults: int) -> RunWorld:
        """Return a new run with `recorded` events in its journal."""
        world = RunWorld(self.table.initial, faults, recorded, saved=recorded or None)
        return world if recorded else self._caught_up(world)

    # -- the run -------------------------------------------------------------------------------

    def _tasks(self, world: RunWorld) -> Iterator[Move]:
        """Yield the moves in which the run's asyncio tasks execute or become idle."""
        if world.ready:
            yield "one of its tasks wakes another", self._wake(world)
            returned = world.received >= MAY_RETURN_AFTER
            yield "its tasks run, and wait", world._replace(ready=False, returned=returned)
        elif world.check_pending:
            rests = self._fire(world._replace(check_pending=False), run.REST)
            if rests.received < rests.recorded:
                yield "the run is idle, and the next recorded event is not ready", rests
                yield (
                    "the run is idle, and the next recorded event is replayed",
                    self._deliver(rests),
                )
                return
            live = rests if rests.caught_up else self._caught_up(rests)
            delivers = live.arrived and not live.gate_closed
            yield "the run is idle", self._deliver(live, new=True) if delivers else live

    def _caught_up(self, world: RunWorld) -> RunWorld:
        """Return the world after the run has finished replaying its journal."""
        return self._fire(world, run.CATCH_UP)._replace(caught_up=True)

    def _deliver(self, world: RunWorld, *, new: bool = False) -> RunWorld:
        """Deliver the next recorded event to the run, or a `new` one that is recorded now."""
        recorded, received = world.recorded + new, world.received + 1
        delivered = world._replace(
            recorded=recorded, received=received, arrived=world.arrived and not new
        )
        return self._wake(delivered)._replace(ready=True)

    # -- outside events ------------------------------------------------------------------------

    def _environment_moves(self, world: RunWorld) -> Iterator[Move]:
        """Yield the outside moves: an event arrives, or the server pauses, resumes or saves."""
        if world.received < world.recorded:
            if not world.check_pending:
                yield "the next recorded event is ready", self._wake(world)
        elif world.recorded < EVENT_COUNT and not world.arrived:
            yield "a new event arrives", self._wake(world._replace(arrived=True))
        if not world.gate_closed:
            yield "the gate closes", world._replace(gate_closed=True)
            return
        opened = world._replace(gate_closed=False)
        yield "the gate opens", self._wake(opened) if world.arrived else opened
        if self.table.states[world.state].rollouts == PARKED:
            broken = "an active run is saved" if world.ready or not world.caught_up else ""
            yield "the run is saved", world._replace(saved=world.recorded or None, broken=broken)

    # -- RUN -----------------------------------------------------------------------------------

    def _wake(self, world: RunWorld) -> RunWorld:
        """Return the model state after something has woken the run, which is the event `stir`.

        If the event changes the run's state, the model later checks whether any task of the run is
        ready.
        """
        woken = self._fire(world, run.STIR)
        return woken._replace(check_pending=world.check_pending or woken.state != world.state)

    def _fire(self, world: RunWorld, event: str) -> RunWorld:
        """Take the event's transition, or mark the world as broken if there is none."""
        row = self.fire(world.state, event)
        if row is None:
            return world._replace(broken=f"RUN has no row for {event!r} in {world.state!r}")
        return world._replace(state=row.target)
