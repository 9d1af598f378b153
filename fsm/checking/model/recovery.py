"""A model of one rollout whose servers are lost, using the RECOVER table (specs/recover.md).

A fault is a server that stops responding, or an agent server that is too busy for a run. An
unreachable server comes back, is restarted, or is declared lost while it is still running. A "whim"
is nondeterminism: a loop that sends a different request than last time, a tool that responds
differently, or a snapshot that cannot be read.

A resource server that is declared lost is modelled as a restarted one, because the rollout finds no
session either way. Restores are modelled in `rollout.py`.
"""

from __future__ import annotations

from collections.abc import Iterator

from quiesce.fsm.checking.model.firing import Firing
from quiesce.fsm.checking.model.recovery_calls import Calls
from quiesce.fsm.checking.model.recovery_world import (
    AGENT,
    ALL_GUARDS,
    BUSY,
    LOOP,
    NO_ANSWER,
    NO_SNAPSHOT,
    POLICY,
    REFUSED,
    SERVER_AWAY,
    SERVER_LOST,
    STRANDED,
    TOOLS,
    Guard,
    Move,
    Neighbour,
    Run,
    Snapshot,
    World,
    history_of,
)
from quiesce.fsm.tables.recover import AWAY, LOST, RECOVER, SILENT
from quiesce.fsm.tables.save import FAILED, OK
from quiesce.fsm.tables.table import Table

FAULTS, WHIMS, SAVES, MAX_START_OVERS = 2, 1, 1, 1
RUNS_PER_FAULT = 3  # one each for the outage, a missing session and a differing response

Step = tuple[str, str, World]  # the move's description, the event, and the resulting world


class Recovery(Firing):
    """Models one rollout, from its first run to its training row."""

    name, participants = "one recovery", 3

    def __init__(
        self, faults: int, table: Table = RECOVER, guards: frozenset[Guard] = ALL_GUARDS
    ) -> None:
        super().__init__(table)
        self.faults, self._guards, self._calls = faults, guards, Calls(guards)
        steps = {"play": self._play, "recall": _recall, "move": _move, "start_over": _start_over}
        self._steps = {line.name: steps[line.step] for line in table.lines if line.step}

    def start(self) -> World:
        """Return the initial state, before the first run is sent."""
        return World(self.table.initial, self.faults, WHIMS, SAVES)

    def canonical(self, world: World) -> World:
        """Return the world without the state that no longer matters."""
        if self.ended(world):
            ledger = World("", 0, 0, 0, world.number, trained=world.trained, work=world.work)
            return ledger._replace(dropped=world.dropped, broken=world.broken)
        zombie = world.zombie
        if zombie and (zombie.ended or (zombie.finished and Guard.PRESENT_RUN in self._guards)):
            return self.canonical(world._replace(zombie=None))
        return world.tidied()

    def ended(self, world: World) -> bool:
        """Return whether the rollout has a training row or was dropped."""
        return bool(world.trained) or world.dropped

    def problem(self, world: World) -> str:
        """Return the rule that this state breaks, or ""."""
        if world.broken:
            return world.broken
        if world.trained not in ((), (world.number,)):
            return f"L6: training rows of runs {world.trained}, and the ledger has {world.number}"
        if world.work and any(world.work.count(at) > LOOP.count(at) for at in LOOP):
            return "L4: work is done twice, and only the agent server was lost"
        if world.number > RUNS_PER_FAULT * self.faults:
            return "L9: it needs more runs than its faults explain"
        return ""

    def moves(self, world: World) -> Iterator[Move]:
        """Yield every possible next move, as its description and the resulting state."""
        if self.ended(world):
            return
        if step := self._steps.get(world.state):
            for label, event, after in step(world):
                yield self._follow(label, event, after, world.number)
        if step == self._play:
            yield from _beginnings(world)
        # Skip a run's moves while its server is unreachable, as it could have made them earlier.
        if world.run is not None and AGENT not in world.away:
            for label, after, run in self._calls.outcomes(world, world.run):
                yield f"run {run.number} {label}", after._replace(run=run)
        yield from self._left_behind(world)
        yield from self._outages(world)
        if world.saves and world.faults and not (world.away or world.given_up):
            yield from _saves(world)

    # -- RECOVER -------------------------------------------------------------------------------

    def _follow(self, label: str, event: str, world: World, number: int) -> Move:
        """Fire the event's row. `number` identifies the run that is going through the table."""
        row = self.fire(world.state, event)
        if row is None:
            broken = f"RECOVER has no row for {event!r} in {world.state!r}"
            return label, world._replace(broken=broken)
        state = row.target
        if state not in self._steps:
            for late in self.table.events:
                self.fire(state, late)
            self.outcomes[state] += 1
            if world.number > number:
                state = self.table.initial
        return f"{label} ({row})", world._replace(state=state)

    def _play(self, world: World) -> Iterator[Step]:
        """Yield how the request that runs the rollout ends, if it can end now."""
        run = world.run if world.run and world.run.number == world.number else None
        if world.given_up:
            yield "/run is cut off", LOST, world._replace(why=SERVER_LOST)
        elif AGENT in world.away:
            yield "/run gets no answer", SILENT, world._replace(why=NO_ANSWER)
        elif run is None and world.sent:
            yield "a repeat of /run is refused", LOST, world._replace(why=SERVER_LOST)
        elif run is None and world.faults and not world.number:
            yield "/run is busy", SILENT, world._replace(faults=world.faults - 1, why=BUSY)
        elif run is not None and run.finished:
            yield f"run {run.number} is sealed", OK, _sealed(world, run)
        elif run is not None and run.ended:
            event = FAILED if run.ended == REFUSED else LOST
            yield f"/run ends with {run.ended}", event, world._replace(why=run.ended)

    # -- the servers ---------------------------------------------------------------------------

    def _outages(self, world: World) -> Iterator[Move]:
        """Yield the beginnings and ends of outages.

        An outage of a policy or resource server begins only when the run calls it, because an
        earlier beginning would look the same.
        """
        for server in (AGENT, POLICY, TOOLS):
            if server in world.away:
                yield from self._ends_of_outage(world, server)
            elif world.faults and not (server == AGENT and world.given_up):
                hit = world._replace(faults=world.faults - 1)
                if server == AGENT or (world.run and world.run.callee == server):
                    yield f"{server} stops answering", hit._replace(away=hit.away | {server})
                else:
                    yield f"{server} is started anew", _emptied(hit, server)

    def _ends_of_outage(self, world: World, server: str) -> Iterator[Move]:
        back = world._replace(away=world.away - {server}, waited=world.waited - {server})
        if server == AGENT and world.why == NO_ANSWER:
            back = back._replace(why=BUSY)  # a health check can no longer tell the two apart
        yield f"{server} answers again", back
        yield f"{server} is started anew", _emptied(back, server)
        if server == AGENT:
            yield f"{server} is given up", _left(world)._replace(given_up=True)
        elif server == POLICY and (run := world.run) and run.callee == POLICY:
            if Guard.ONE_WRITER in self._guards:
                run = run._replace(ended=SERVER_LOST)
            given_up = _emptied(back, server)._replace(run=run, late_row=run.number)
            yield f"{server} is given up while it generates", given_up

    def _left_behind(self, world: World) -> Iterator[Move]:
        """Yield the moves of servers that were declared lost but are still running."""
        if world.late_row is not None:
            written = world.captured(world.late_row)._replace(late_row=None)
            yield "the given-up policy server writes its capture row", written
        if world.zombie is None:
            return
        # Save the whim for the current run, since the two runs differ whichever of them uses it.
        for label, after, run in self._calls.outcomes(world._replace(whims=0), world.zombie):
            yield f"zombie run {run.number} {label}", after._replace(zombie=run, whims=world.whims)
        if world.zombie.finished and Guard.PRESENT_RUN not in self._guards:
            yield "the zombie's result is sealed", _sealed(world, world.zombie)
        if Guard.FORGETTING not in self._guards:  # otherwise the zombie just stops moving
            yield "the zombie's server is back", world._replace(zombie_is_back=True)


def _emptied(world: World, server: str) -> World:
    """Return the world after the server has lost its memory."""
    if server == AGENT:
        return world._replace(run=None, spare=NO_SNAPSHOT)
    if server == POLICY:
        return world._replace(policy=Neighbour(), work=None)
    return world._replace(tools=Neighbour(), work=None)


def _left(world: World) -> World:
    """Return the world after the job has moved to another agent server."""
    zombie = world.run or world.zombie
    return _emptied(world, AGENT)._replace(away=world.away - {AGENT}, zombie=zombie)


def _beginnings(world: World) -> Iterator[Move]:
    """Yield a run's start from its server's journal, else the snapshot, else from scratch (L6)."""
    if world.sent or world.given_up or AGENT in world.away:
        return
    found = [it.journal for it in (world.run, world.spare) if it and it.lineage == world.lineage]
    run = Run(world.number, world.lineage, world.number > world.lineage, next(iter(found), ()))
    begun = world._replace(sent=True, why="", run=run, spare=NO_SNAPSHOT)
    yield f"run {run.number} begins after call {len(run.journal)}", begun
    if run.journal and not run.finished and world.whims:
        astray = begun.whim()._replace(run=run._replace(ended=REFUSED))
        yield f"run {run.number} asks something else in its replay", astray


def _sealed(world: World, run: Run) -> World:
    """Return the world with the run's training row added, checked against its journal."""
    sealed = world._replace(trained=(*world.trained, run.number))
    for index, (callee, call) in enumerate(zip(LOOP, run.journal, strict=True)):
        if callee == TOOLS and call.on != history_of(run.journal[:index]):
            return sealed._replace(broken="L5: a sealed answer is of another history's session")
        if callee == POLICY and world.rows.count(call.row) != call.answer:
            return sealed._replace(broken="L6: a sealed capture row is not what the loop heard")
    return sealed


def _saves(world: World) -> Iterator[Move]:
    """Yield a save of the rollout, unless its session is at another revision than its journal."""
    run, session = world.run, world.tools.session
    if run is None or run.ended or not 0 < len(session) == len(history_of(run.journal)):
        return
    saved = world._replace(saves=world.saves - 1)
    if world.zombie_is_back:
        saved = saved._replace(broken="L7: a snapshot has the rollout on two agent servers")
    yield "it is saved", saved._replace(snapshot=Snapshot(run.lineage, run.journal, session))


# -- the trainer's steps ---------------------------------------------------------------------------


def _recall(world: World) -> Iterator[Step]:
    """Yield the outcomes of having the servers read the latest snapshot."""
    if AGENT in world.away:
        yield "the agent server is silent", AWAY, world
        stranded = _left(world)._replace(why=STRANDED)
        yield "the agent server is silent, and another agent may run the task", FAILED, stranded
        return
    event = LOST if world.given_up else OK
    yield "servers read the snapshot", event, _told(world, world.snapshot)
    if world.whims and world.snapshot != NO_SNAPSHOT:
        yield "the snapshot cannot be read", event, _told(world.whim(), NO_SNAPSHOT)


def _told(world: World, snapshot: Snapshot) -> World:
    """Return the world after the reachable servers have read the snapshot in a recall."""
    tools = world.tools if TOOLS in world.away else world.tools._replace(spare=snapshot)
    return world._replace(spare=snapshot, tools=tools)


def _next_run(world: World) -> World:
    """Return the world with the run number increased, and that run not sent yet."""
    return world._replace(number=world.number + 1, sent=False, why="", given_up=False)


def _move(world: World) -> Iterator[Step]:
    """Yield the step that continues the rollout in a new run, keeping its history."""
    yield "the ledger enters the next run", OK, _next_run(world)


def _start_over(world: World) -> Iterator[Step]:
    """Yield a restart from the prompt, or dropping the rollout after too many restarts."""
    if world.why in (BUSY, STRANDED):
        world = world._replace(work=None)
    if world.why in (NO_ANSWER, SERVER_AWAY):
        world = world._replace(broken="L1: a start-over counts, and a server was only away")
    start_overs = world.start_overs + (world.why != STRANDED)
    if start_overs > MAX_START_OVERS:
        yield "its group is dropped", OK, world._replace(dropped=True)
    else:
        anew = _next_run(world)._replace(lineage=world.number + 1, start_overs=start_overs)
        anew = anew._replace(snapshot=NO_SNAPSHOT)  # no later run shares the snapshot's lineage
        yield "it starts over", OK, anew
