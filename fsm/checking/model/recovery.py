"""A model of one rollout whose servers are lost, using the RECOVER table (specs/recover.md).

A fault is a server that stops responding, or an agent server that is too busy for a run. An
unreachable server comes back, is restarted, or is declared lost while it is still running. A "whim"
is nondeterminism: a loop that sends a different request than last time, a tool that responds
differently, or a snapshot that cannot be read.

A resource server that is declared lost is modelled as a restarted one, because the rollout finds no
session either way. Restores are modelled in `rollout.py`, except those from a job's log, which are
recoveries.
"""

from __future__ import annotations

from collections.abc import Iterator
from enum import Enum
from typing import NamedTuple

from attrs import frozen

from quiesce.fsm.checking.model.world import RowCoverage
from quiesce.fsm.tables.recover import AWAY, LOST, RECOVER, SILENT
from quiesce.fsm.tables.save import FAILED, OK
from quiesce.fsm.tables.table import StateTable

# -- state -----------------------------------------------------------------------------------------


AGENT, POLICY, TOOLS = "the agent server", "the policy server", "the resource server"
LOOP = (TOOLS, POLICY, TOOLS)  # the servers that the loop calls, in order
# The reasons why a run has no result. Only the first two mean that a server is unreachable.
NO_ANSWER, SERVER_AWAY = "no answer", "server_away"
BUSY, SERVER_LOST, REFUSED = "busy", "server_lost", "a refusal"
# Its agent server is unreachable and has no replica, so another agent takes the task.
STRANDED = "stranded"


class RecoveryGuard(Enum):
    """The rules of specs/recover.md that a test can disable."""

    KEPT_REPLIES = "L4: a repeated call gets the cached reply"
    CHAIN = "L5: a session is compared by its chain, not only by its revision"
    STALE_REFUSAL = "L6: neighbours refuse run n once they have seen run n+1"
    PRESENT_RUN = "L6: only the ledger's current run is sealed"
    ONE_WRITER = "L6: only the next run repeats a call that a lost policy server may have"
    FORGETTING = "L7: a returning server drops all of its state"
    LOGGED_RECOVERS = "F14.3: a rollout from the log is restored as a recovered run"


ALL_GUARDS = frozenset(RecoveryGuard)

# A session's requests and responses, in order. Its length is the session's revision, and the tuple
# itself stands in for its digest, the chain.
SessionHistory = tuple[tuple[int, int], ...]


class RecordedCall(NamedTuple):
    """One entry of a journal.

    Attributes:
        row: For a model call, the run number under which its capture row is stored.
        on: For a tool call, the session state that really produced the response. Only the checker
            knows it.
    """

    request: int
    response: int
    row: int = -1
    on: SessionHistory = ()


Journal = tuple[RecordedCall, ...]


def required_session(journal: Journal) -> SessionHistory:
    """Return the tool's (request, response) pairs in the journal, which its session must match."""
    calls = zip(LOOP, journal, strict=False)
    return tuple([(call.request, call.response) for callee, call in calls if callee == TOOLS])


class AgentRun(NamedTuple):
    """A run on an agent server. `ended` is the reason if it has ended without a result."""

    number: int
    lineage: int
    recovering: bool
    journal: Journal = ()
    ended: str = ""

    @property
    def finished(self) -> bool:
        """Whether the run has completed all calls of the modelled agent loop."""
        return len(self.journal) == len(LOOP)

    @property
    def callee(self) -> str | None:
        """The server that the run calls next, or None if it makes no more calls."""
        return None if self.ended or self.finished else LOOP[len(self.journal)]


class RecoverySnapshot(NamedTuple):
    """A rollout's recorded calls and tool session, as a snapshot saved them."""

    lineage: int = -1
    journal: Journal = ()
    session: SessionHistory = ()


NO_SNAPSHOT = RecoverySnapshot()


class CalleeState(NamedTuple):
    """A policy or resource server.

    Attributes:
        run: The last run that called it.
        cached: A policy server's cached response.
        recalled: The snapshot that a resource server has read, or None before its first recall.
    """

    run: int = 0
    lineage: int = 0
    cached: RecordedCall | None = None
    session: SessionHistory = ()
    recalled: RecoverySnapshot | None = None


class RecoveryWorld(NamedTuple):
    """One model state: the controller's record of the rollout, and the three servers.

    Attributes:
        state: The state in RECOVER.
        faults: How many faults may still happen. `divergences` and `saves` count down likewise.
        number: The number of the ledger's current run, whose lineage is `lineage`.
        sent: Whether that run was sent to the agent server.
        why: Why that run returned no result.
        trained: The run number of each training row.
        recalled: The snapshot that the agent server has read.
        unreachable: The unreachable servers.
        waited: The unreachable servers because of which a run has already ended.
        declared_lost: Whether the run's agent server has been declared lost.
        zombie: The run on an agent server that was declared lost.
        zombie_is_back: Whether that server has rejoined the job.
        late_row: The run for which a policy server that was declared lost is still generating.
        rows: The run number of each write of a capture row.
        work: The generations and tool effects so far, or None once repeating any is justified.
    """

    state: str
    faults: int
    divergences: int
    saves: int
    number: int = 0
    lineage: int = 0
    sent: bool = False
    why: str = ""
    start_overs: int = 0
    trained: tuple[int, ...] = ()
    dropped: bool = False
    run: AgentRun | None = None
    recalled: RecoverySnapshot = NO_SNAPSHOT
    policy: CalleeState = CalleeState()
    tools: CalleeState = CalleeState()
    unreachable: frozenset[str] = frozenset()
    waited: frozenset[str] = frozenset()
    declared_lost: bool = False
    zombie: AgentRun | None = None
    zombie_is_back: bool = False
    late_row: int | None = None
    rows: tuple[int, ...] = ()
    snapshot: RecoverySnapshot = NO_SNAPSHOT
    work: tuple[str, ...] | None = ()
    broken: str = ""

    def without_stale_data(self) -> RecoveryWorld:
        """Return the model state without unused model-call tokens and obsolete run numbers.

        States that differ only in those are then explored once.
        """
        runs = [run for run in (self.run, self.zombie) if run]
        journals = [self.snapshot.journal, self.recalled.journal, *(run.journal for run in runs)]
        calls = [self.policy.cached, *(call for journal in journals for call in journal)]
        named = {call.row for call in calls if call} | {run.number for run in runs if not run.ended}
        stale = self.zombie.number if self.zombie else self.number
        policy, tools = (
            at._replace(run=0) if 0 < at.run <= stale else at for at in (self.policy, self.tools)
        )
        rows = tuple([row for row in self.rows if row in named])
        late_row = self.late_row if self.late_row in named else None
        return self._replace(policy=policy, tools=tools, rows=rows, late_row=late_row)

    def use_divergence(self) -> RecoveryWorld:
        """Return the world with one of its allowed nondeterministic choices used up."""
        return self._replace(divergences=self.divergences - 1, work=None)

    def with_work(self, server: str) -> RecoveryWorld:
        """Return the world with one more generation or tool effect counted for `server`."""
        work = None if self.work is None else tuple(sorted([*self.work, server]))
        return self._replace(work=work)

    def with_token_row(self, run: int) -> RecoveryWorld:
        """Return the world with one more token row written under this run number."""
        return self._replace(rows=tuple(sorted([*self.rows, run])))


Move = tuple[str, RecoveryWorld]


# -- model and tool calls (L4, L5) -----------------------------------------------------------------


Outcome = tuple[
    str, RecoveryWorld, AgentRun
]  # the move's description, and the resulting world and run


@frozen
class CallModel:
    """Models how the policy and tool servers respond to a rollout's calls."""

    guards: frozenset[RecoveryGuard]

    def outcomes(self, world: RecoveryWorld, run: AgentRun) -> Iterator[Outcome]:
        """Yield each way in which the run's next model or tool call can go."""
        if (callee := run.callee) is None:
            return
        if callee in world.unreachable:
            if callee not in world.waited:  # waiting again would only increase the run number
                waited = world._replace(waited=world.waited | {callee})
                yield f"waits a minute for {callee}", waited, run._replace(ended=SERVER_AWAY)
            return
        callee_state = world.policy if callee == POLICY else world.tools
        if run.number < callee_state.run:
            if RecoveryGuard.STALE_REFUSAL in self.guards:
                yield f"is stale for {callee}", world, run._replace(ended=REFUSED)
                return
            world = world._replace(broken=f"L6: the run number goes back on {callee}")
        if run.lineage > callee_state.lineage:
            callee_state = CalleeState(lineage=run.lineage, recalled=callee_state.recalled)
        callee_state = callee_state._replace(run=run.number)
        call = self._model_call if callee == POLICY else self._tool_call
        yield from call(world, run, callee_state, 0)
        if run.recovering and world.divergences:
            for label, after, next_run in call(world.use_divergence(), run, callee_state, 1):
                yield f"sends a different request, and {label}", after, next_run

    def _may_use_cache(self, run: AgentRun) -> bool:
        """Return whether a repeated call of this run can get the server's cached response."""
        return run.recovering and RecoveryGuard.KEPT_REPLIES in self.guards

    def _model_call(
        self, world: RecoveryWorld, run: AgentRun, policy: CalleeState, request: int
    ) -> Iterator[Outcome]:
        """Yield the cached or a newly generated response to the request `request`."""
        label, call = "gets the cached reply of the model", policy.cached
        if call is None or call.request != request or not self._may_use_cache(run):
            world = world.with_token_row(run.number).with_work(POLICY)
            # The model samples, so each generation has different tokens.
            label, call = (
                "gets a generation",
                RecordedCall(request, world.rows.count(run.number), run.number),
            )
        yield label, world._replace(policy=policy._replace(cached=call)), _with_call(run, call)

    # -- sessions ------------------------------------------------------------------------------

    def _tool_call(
        self, world: RecoveryWorld, run: AgentRun, tools: CalleeState, request: int
    ) -> Iterator[Outcome]:
        """Yield how the tool request `request` is applied, or why its session does not fit."""
        world, history = world._replace(tools=tools), required_session(run.journal)
        before, later = tools.session[: len(history)], tools.session[len(history) :]
        fits = len(before) == len(history) and self._passed_through(before, run)
        if fits and not later:
            for label, after, response in _tool_results(world, request, 0):
                yield label, after, _with_call(run, RecordedCall(request, response, on=before))
        elif fits and later[0][0] == request and self._may_use_cache(run):
            yield (
                "gets the cached reply of a tool",
                world,
                _with_call(run, RecordedCall(*later[0], on=before)),
            )
        elif run.recovering and tools.recalled is not None:
            saved = tools.recalled.session if tools.recalled.lineage == run.lineage else ()
            yield from self._rebuilding(world, run, saved)
        else:
            yield "finds a different session", world, run._replace(ended=SERVER_LOST)

    def _passed_through(self, session: SessionHistory, run: AgentRun) -> bool:
        """Return whether the tool calls in `session` are a prefix of those that the run recorded.

        During a recovery the server compares the calls' content. Otherwise it compares only their
        number.
        """
        passed = required_session(run.journal)[: len(session)]
        by_chain = run.recovering and RecoveryGuard.CHAIN in self.guards
        return passed == session if by_chain else len(passed) == len(session)

    def _rebuilding(
        self, world: RecoveryWorld, run: AgentRun, saved: SessionHistory
    ) -> Iterator[Outcome]:
        """Yield one step of bringing the tool's session in line with the run's recorded calls."""
        session = world.tools.session
        start = max(
            (state for state in (session, saved, ()) if self._passed_through(state, run)), key=len
        )
        if start != session:
            rewound = world._replace(tools=world.tools._replace(session=start))
            yield f"has its session rewound to revision {len(start)}", rewound, run
            return
        index = [at for at, callee in enumerate(LOOP) if callee == TOOLS][len(session)]
        then = run.journal[index]
        for label, after, response in _tool_results(world, then.request, then.response):
            if response == then.response:
                yield f"resends the call, and {label}", after, run
            else:
                back = run._replace(journal=run.journal[:index], ended=SERVER_LOST)
                yield f"resends the call, {label}, and is rewound", after, back


def _tool_results(
    world: RecoveryWorld, request: int, usual: int
) -> Iterator[tuple[str, RecoveryWorld, int]]:
    """Yield (label, world, response) for each response that a tool may give to `request`.

    Responses are 0 or 1. A deterministic tool gives `usual`, and another may give the opposite.
    """

    def answering(world: RecoveryWorld, response: int) -> RecoveryWorld:
        session = (*world.tools.session, (request, response))
        return world._replace(tools=world.tools._replace(session=session)).with_work(TOOLS)

    yield "runs a tool", answering(world, usual), usual
    if world.divergences and world.number:  # before any recovery, the two responses are equivalent
        yield (
            "gets a different response from a tool",
            answering(world.use_divergence(), 1 - usual),
            1 - usual,
        )


def _with_call(run: AgentRun, call: RecordedCall) -> AgentRun:
    """Return the run with this completed call appended to its journal."""
    return run._replace(journal=(*run.journal, call))


# -- the model -------------------------------------------------------------------------------------


FAULTS, DIVERGENCES, SAVES, MAX_START_OVERS = 2, 1, 1, 1
RUNS_PER_FAULT = 3  # one each for the outage, a missing session and a differing response

Step = tuple[str, str, RecoveryWorld]  # the move's description, the event, and the resulting world


class RecoveryModel(RowCoverage):
    """Models one rollout, from its first run to its training row."""

    name, participants = "one recovery", 3

    def __init__(
        self,
        faults: int,
        table: StateTable = RECOVER,
        guards: frozenset[RecoveryGuard] = ALL_GUARDS,
    ) -> None:
        super().__init__(table)
        self.faults, self._guards, self._calls = faults, guards, CallModel(guards)
        steps = {"play": self._play, "recall": _recall, "move": _move, "start_over": _start_over}
        self._steps = {line.name: steps[line.step] for line in table.lines if line.step}

    def start(self) -> RecoveryWorld:
        """Return the initial state, before the first run is sent."""
        return RecoveryWorld(self.table.initial, self.faults, DIVERGENCES, SAVES)

    def canonical(self, world: RecoveryWorld) -> RecoveryWorld:
        """Return the world without the state that no longer matters."""
        if self.ended(world):
            ledger = RecoveryWorld(
                "", 0, 0, 0, world.number, trained=world.trained, work=world.work
            )
            return ledger._replace(dropped=world.dropped, broken=world.broken)
        zombie = world.zombie
        if zombie and (
            zombie.ended or (zombie.finished and RecoveryGuard.PRESENT_RUN in self._guards)
        ):
            return self.canonical(world._replace(zombie=None))
        return world.without_stale_data()

    def ended(self, world: RecoveryWorld) -> bool:
        """Return whether the rollout has a training row or was dropped."""
        return bool(world.trained) or world.dropped

    def problem(self, world: RecoveryWorld) -> str:
        """Return the rule that this state breaks, or ""."""
        if world.broken:
            return world.broken
        if world.trained not in ((), (world.number,)):
            return f"L6: training rows of runs {world.trained}, and the ledger has {world.number}"
        if world.work and any(world.work.count(at) > LOOP.count(at) for at in LOOP):
            return "L4: work is done twice, and only the agent server was lost"
        if world.number > RUNS_PER_FAULT * self.faults:
            return "L9: the rollout needs more runs than its faults explain"
        return ""

    def moves(self, world: RecoveryWorld) -> Iterator[Move]:
        """Yield every possible next move, as its description and the resulting state."""
        if self.ended(world):
            return
        if step := self._steps.get(world.state):
            for label, event, after in step(world):
                yield self._follow(label, event, after, world.number)
        if step == self._play:
            yield from _run_starts(world)
        # Skip a run's moves while its server is unreachable, as it could have made them earlier.
        if world.run is not None and AGENT not in world.unreachable:
            for label, after, run in self._calls.outcomes(world, world.run):
                yield f"run {run.number} {label}", after._replace(run=run)
        yield from self._zombie_moves(world)
        yield from self._outages(world)
        if world.saves and world.faults and not (world.unreachable or world.declared_lost):
            yield from _saves(world)
        if world.faults and step == self._play:
            yield from self._logged_restores(world)

    def _logged_restores(self, world: RecoveryWorld) -> Iterator[Move]:
        """Yield the restores from a log in which the journal or the session lags (F14.3)."""
        run = world.run
        if run is None or not run.lineage == world.snapshot.lineage == world.lineage:
            return
        snapshots = {
            AGENT: world.snapshot._replace(session=world.tools.session),
            TOOLS: world.snapshot._replace(journal=run.journal),
        }
        number = world.number + 1
        recovers = RecoveryGuard.LOGGED_RECOVERS in self._guards
        for server, snapshot in snapshots.items():
            restored = RecoveryWorld(
                self.table.initial,
                world.faults - 1,
                world.divergences,
                world.saves,
                number,
                world.lineage,
                sent=True,
                start_overs=world.start_overs,
                run=AgentRun(number, world.lineage, recovers, snapshot.journal),
                tools=CalleeState(lineage=world.lineage, session=snapshot.session),
                rows=world.rows,
                snapshot=snapshot,
                work=None,
            )
            yield f"the job is restored from a log that lags for {server}", restored

    # -- RECOVER -------------------------------------------------------------------------------

    def _follow(self, label: str, event: str, world: RecoveryWorld, number: int) -> Move:
        """Apply `event` to the recovery state machine, and return a label and the new world.

        `number` is the number of the run being recovered. If the event ends its recovery and a
        newer run exists, the state machine returns to its initial state for the newer run.
        """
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

    def _play(self, world: RecoveryWorld) -> Iterator[Step]:
        """Yield the outcome of the trainer's `/run` request to the agent server, if it has one."""
        run = world.run if world.run and world.run.number == world.number else None
        if world.declared_lost:
            yield "/run is cut off", LOST, world._replace(why=SERVER_LOST)
        elif AGENT in world.unreachable:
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

    def _outages(self, world: RecoveryWorld) -> Iterator[Move]:
        """Yield the beginnings and ends of outages.

        An outage of a policy or resource server begins only when the run calls it, because an
        earlier beginning would look the same.
        """
        for server in (AGENT, POLICY, TOOLS):
            if server in world.unreachable:
                yield from self._ends_of_outage(world, server)
            elif world.faults and not (server == AGENT and world.declared_lost):
                hit = world._replace(faults=world.faults - 1)
                if server == AGENT or (world.run and world.run.callee == server):
                    yield (
                        f"{server} stops answering",
                        hit._replace(unreachable=hit.unreachable | {server}),
                    )
                else:
                    yield f"{server} restarts", _after_restart(hit, server)

    def _ends_of_outage(self, world: RecoveryWorld, server: str) -> Iterator[Move]:
        """Yield each way an outage can end: the server responds, restarts or is declared lost."""
        back = world._replace(
            unreachable=world.unreachable - {server}, waited=world.waited - {server}
        )
        if server == AGENT and world.why == NO_ANSWER:
            back = back._replace(why=BUSY)  # a health check can no longer tell the two apart
        yield f"{server} answers again", back
        yield f"{server} restarts", _after_restart(back, server)
        if server == AGENT:
            yield f"{server} is declared lost", _after_failover(world)._replace(declared_lost=True)
        elif server == POLICY and (run := world.run) and run.callee == POLICY:
            if RecoveryGuard.ONE_WRITER in self._guards:
                run = run._replace(ended=SERVER_LOST)
            declared_lost = _after_restart(back, server)._replace(run=run, late_row=run.number)
            yield f"{server} is declared lost while it generates", declared_lost

    def _zombie_moves(self, world: RecoveryWorld) -> Iterator[Move]:
        """Yield the moves of servers that were declared lost but are still running."""
        if world.late_row is not None:
            written = world.with_token_row(world.late_row)._replace(late_row=None)
            yield "the lost policy server writes its capture row", written
        if world.zombie is None:
            return
        # Save the whim for the current run, since the two runs differ whichever of them uses it.
        for label, after, run in self._calls.outcomes(world._replace(divergences=0), world.zombie):
            yield (
                f"zombie run {run.number} {label}",
                after._replace(zombie=run, divergences=world.divergences),
            )
        if world.zombie.finished and RecoveryGuard.PRESENT_RUN not in self._guards:
            yield "the zombie's result is sealed", _sealed(world, world.zombie)
        if RecoveryGuard.FORGETTING not in self._guards:  # otherwise the zombie just stops moving
            yield "the zombie's server is back", world._replace(zombie_is_back=True)


def _after_restart(world: RecoveryWorld, server: str) -> RecoveryWorld:
    """Return the world after the server has lost its memory."""
    if server == AGENT:
        return world._replace(run=None, recalled=NO_SNAPSHOT)
    if server == POLICY:
        return world._replace(policy=CalleeState(), work=None)
    return world._replace(tools=CalleeState(), work=None)


def _after_failover(world: RecoveryWorld) -> RecoveryWorld:
    """Return the world after the job has moved to another agent server."""
    zombie = world.run or world.zombie
    return _after_restart(world, AGENT)._replace(
        unreachable=world.unreachable - {AGENT}, zombie=zombie
    )


def _run_starts(world: RecoveryWorld) -> Iterator[Move]:
    """Yield the moves in which the rollout's next run starts on the agent server.

    It continues from the calls recorded on that server, else from those in the snapshot, else from
    the prompt (L6).
    """
    if world.sent or world.declared_lost or AGENT in world.unreachable:
        return
    found = [
        source.journal
        for source in (world.run, world.recalled)
        if source and source.lineage == world.lineage
    ]
    run = AgentRun(world.number, world.lineage, world.number > world.lineage, next(iter(found), ()))
    begun = world._replace(sent=True, why="", run=run, recalled=NO_SNAPSHOT)
    yield f"run {run.number} begins after call {len(run.journal)}", begun
    if run.journal and not run.finished and world.divergences:
        diverged = begun.use_divergence()._replace(run=run._replace(ended=REFUSED))
        yield f"run {run.number} sends a different request in its replay", diverged


def _sealed(world: RecoveryWorld, run: AgentRun) -> RecoveryWorld:
    """Return the model state after the run's training row has been stored.

    The state is marked as broken if a recorded response came from the wrong tool session, or
    differs from the stored tokens.
    """
    sealed = world._replace(trained=(*world.trained, run.number))
    for index, (callee, call) in enumerate(zip(LOOP, run.journal, strict=True)):
        if callee == TOOLS and call.on != required_session(run.journal[:index]):
            return sealed._replace(
                broken="L5: a sealed response comes from another history's session"
            )
        if callee == POLICY and world.rows.count(call.row) != call.response:
            return sealed._replace(broken="L6: a sealed capture row is not what the loop received")
    return sealed


def _saves(world: RecoveryWorld) -> Iterator[Move]:
    """Yield the move that snapshots the running rollout, if there is one to take.

    A snapshot is taken only after the first tool call, and only when the tool server and the
    rollout agree on the number of tool calls.
    """
    run, session = world.run, world.tools.session
    if run is None or run.ended or not 0 < len(session) == len(required_session(run.journal)):
        return
    saved = world._replace(saves=world.saves - 1)
    if world.zombie_is_back:
        saved = saved._replace(broken="L7: a snapshot has the rollout on two agent servers")
    yield (
        "the rollout is saved",
        saved._replace(snapshot=RecoverySnapshot(run.lineage, run.journal, session)),
    )


# -- the trainer's steps ---------------------------------------------------------------------------


def _recall(world: RecoveryWorld) -> Iterator[Step]:
    """Yield the outcomes of having the servers read the latest snapshot."""
    if AGENT in world.unreachable:
        yield "the agent server is unreachable", AWAY, world
        stranded = _after_failover(world)._replace(why=STRANDED)
        yield "the agent server is unreachable, and another may run the task", FAILED, stranded
        return
    event = LOST if world.declared_lost else OK
    yield "servers read the snapshot", event, _after_recall(world, world.snapshot)
    if world.divergences and world.snapshot != NO_SNAPSHOT:
        yield (
            "the snapshot cannot be read",
            event,
            _after_recall(world.use_divergence(), NO_SNAPSHOT),
        )


def _after_recall(world: RecoveryWorld, snapshot: RecoverySnapshot) -> RecoveryWorld:
    """Return the model state after the reachable servers have read `snapshot` for a recovery."""
    tools = world.tools if TOOLS in world.unreachable else world.tools._replace(recalled=snapshot)
    return world._replace(recalled=snapshot, tools=tools)


def _next_run(world: RecoveryWorld) -> RecoveryWorld:
    """Return the world with the run number increased, and that run not sent yet."""
    return world._replace(number=world.number + 1, sent=False, why="", declared_lost=False)


def _move(world: RecoveryWorld) -> Iterator[Step]:
    """Yield the step that continues the rollout in a new run, keeping its history."""
    yield "the ledger records the next run", OK, _next_run(world)


def _start_over(world: RecoveryWorld) -> Iterator[Step]:
    """Yield a restart from the prompt, or dropping the rollout after too many restarts."""
    if world.why in (BUSY, STRANDED):
        world = world._replace(work=None)
    if world.why in (NO_ANSWER, SERVER_AWAY):
        world = world._replace(broken="L1: a start-over counts, but a server was only unreachable")
    start_overs = world.start_overs + (world.why != STRANDED)
    if start_overs > MAX_START_OVERS:
        yield "its group is dropped", OK, world._replace(dropped=True)
    else:
        restarted = _next_run(world)._replace(lineage=world.number + 1, start_overs=start_overs)
        restarted = restarted._replace(
            snapshot=NO_SNAPSHOT
        )  # no later run shares the snapshot's lineage
        yield "the rollout starts over", OK, restarted
