"""The breadth-first model checker behind `quiesce check`.

It visits every reachable state of a model, called a world, so its results are exhaustive within the
bounds that it reports. It proves that no world breaks a rule, that every world can reach an end,
and that there is no deadlock with a participant still held. A counterexample is a shortest sequence
of moves, called its path.
"""

from __future__ import annotations

import time
from collections import Counter, deque
from collections.abc import Iterable, Iterator, Mapping
from itertools import takewhile
from typing import Protocol

from attrs import define, field, frozen

from quiesce.fsm.checking.model.failures import FailureModel
from quiesce.fsm.checking.model.hand_over import SplitRestoreModel
from quiesce.fsm.checking.model.protocol import ProtocolModel as Servers
from quiesce.fsm.checking.model.recovery import FAULTS, RecoveryModel
from quiesce.fsm.checking.model.rollout import RolloutModel
from quiesce.fsm.checking.model.run import RunModel
from quiesce.fsm.checking.model.tail import TailModel
from quiesce.fsm.checking.model.world import RESTORE_PROGRAMS, SAVE_PROGRAMS
from quiesce.fsm.tables.hold import HOLD
from quiesce.fsm.tables.pause import PAUSE
from quiesce.fsm.tables.recover import RECOVER
from quiesce.fsm.tables.restore import RESTORE, RESTORES
from quiesce.fsm.tables.rollout import POLICIES, ROLLOUT
from quiesce.fsm.tables.run import RUN
from quiesce.fsm.tables.save import HOLD_LOST, SAVES
from quiesce.fsm.tables.table import Row, StateTable, TableState

TABLES = (*SAVES, PAUSE, RESTORE)  # the operations that run in a single process
EVERY_TABLE = (*SAVES, PAUSE, *RESTORES, HOLD, RUN, RECOVER, ROLLOUT)
SIZES = ((4, 1), (2, 2))  # servers, faults
ROLLOUT_FAULTS, RUN_FAULTS = 3, 2


def _states_before_renewals(table: StateTable) -> Iterable[TableState]:
    """Return the table's first states, up to the one whose step starts renewing leases."""
    programs = {**SAVE_PROGRAMS, **RESTORE_PROGRAMS}
    return takewhile(lambda state: "start renewal" not in programs[state.step or ""], table.lines)


# These rows can never fire, because no hold is lost before the renewals begin. Every state must
# have them anyway (S1).
NEVER_FIRED = frozenset(
    f"{table.name}: {Row(state.name, HOLD_LOST, state.moves[HOLD_LOST])}"
    for table in (*SAVES, PAUSE, *RESTORES)
    for state in _states_before_renewals(table)
) | {"pause: held --failed--> aborting"}  # any failure of a hold check counts as a lost hold


class Model[W](Protocol):
    """A state space to explore. A "world" is one state of the model, as a hashable value."""

    name: str
    participants: int
    faults: int
    outcomes: Counter[str]  # for each outcome, how many moves ended an operation with it

    def start(self) -> W:
        """Return the initial state of the model."""

    def moves(self, world: W) -> Iterator[tuple[str, W]]:
        """Yield every possible next move, as its description and the resulting world."""

    def canonical(self, world: W) -> W:
        """Return one representative for all model states that differ only in naming."""

    def problem(self, world: W) -> str:
        """Return the invariant that this model state breaks, or "" if it breaks none."""

    def ended(self, world: W) -> bool:
        """Return whether the model state is final: no message in flight, and no server paused."""


@frozen
class ExplorationResult:
    """The result of exploring one model.

    Attributes:
        problem: The broken rule, or "".
        path: A shortest sequence of moves that breaks it.
        outcomes: For each outcome, how many moves ended an operation with it.
    """

    name: str
    participants: int
    faults: int
    worlds: int
    edges: int
    seconds: float
    problem: str = ""
    path: tuple[str, ...] = ()
    outcomes: Mapping[str, int] = field(factory=dict)

    def __str__(self) -> str:
        verdict = f"BROKEN: {self.problem}" if self.problem else "holds"
        if self.outcomes:
            ends = (f"{name} {times}" for name, times in sorted(self.outcomes.items()))
            verdict += f"; {', '.join(ends)}"
        return (
            f"{self.name:<20} {self.participants} participants, {self.faults} faults: "
            f"{self.worlds:>7} worlds {self.edges:>8} edges {self.seconds:6.1f} s  {verdict}"
        )

    def counterexample(self) -> str:
        """Return the broken rule and the numbered moves that lead to it, as text."""
        lines = [f"{number}. {line}" for number, line in enumerate(self.path, 1)]
        return "\n".join([f"{self.name}: {self.problem}", *lines])


class _Search[W]:
    """A breadth-first search of a model's states, numbered in the order they are found."""

    def __init__(self, model: Model[W]) -> None:
        self.model = model
        first = model.canonical(model.start())
        self.numbers = {first: 0}
        self.parents = [-1]
        self.into: list[list[int]] = [[]]
        self.ends: list[int] = []
        self.edges = 0
        self._todo = deque([first])

    def run(self) -> tuple[str, int]:
        """Search all model states, and return the first problem and its state's index.

        The result is ("", -1) if there is no problem.
        """
        while self._todo:
            world = self._todo.popleft()
            number = self.numbers[world]
            if problem := self.model.problem(world):
                return problem, number
            moved = self._follow(world, number)
            if self.model.ended(world):
                self.ends.append(number)
            elif not moved:
                return "deadlock: no event is possible, and the state is not final", number
        return self._find_dead_end()

    def _follow(self, world: W, number: int) -> bool:
        """Queue the unseen successors of state `number`, and return whether any move leaves it."""
        moved = False
        for _, raw in self.model.moves(world):
            after = self.model.canonical(raw)
            known = self.numbers.get(after)
            self.edges += 1
            if known is None:
                known = self.numbers[after] = len(self.parents)
                self.parents.append(number)
                self.into.append([])
                self._todo.append(after)
            if known != number:
                self.into[known].append(number)
                moved = True
        return moved

    def _find_dead_end(self) -> tuple[str, int]:
        """Find a model state from which no final state is reachable.

        Returns a message and that state's index, or ("", -1) if there is none.
        """
        seen = bytearray(len(self.parents))
        todo = list(self.ends)
        for number in todo:
            seen[number] = 1
        while todo:
            for before in self.into[todo.pop()]:
                if not seen[before]:
                    seen[before] = 1
                    todo.append(before)
        lost = seen.find(0)
        return ("", -1) if lost < 0 else ("no final state can be reached from here", lost)

    def path(self, number: int) -> tuple[str, ...]:
        """Return the descriptions of the moves that lead to this world.

        The path is replayed without canonicalizing, so that each server keeps its name.
        """
        path = []
        while number > 0:
            path.append(number)
            number = self.parents[number]
        lines, world = [], self.model.start()
        for wanted in reversed(path):
            for label, raw in self.model.moves(world):
                if self.numbers.get(self.model.canonical(raw)) == wanted:
                    lines.append(label)
                    world = raw
                    break
        return tuple(lines)


def explore[W](model: Model[W]) -> ExplorationResult:
    """Visit every reachable state of the model, stopping at the first broken invariant."""
    begun_s = time.perf_counter()
    search = _Search(model)
    problem, number = search.run()
    outcomes = dict(model.outcomes)
    seconds = time.perf_counter() - begun_s
    path = search.path(number) if problem else ()
    size = (model.participants, model.faults, len(search.parents), search.edges, seconds)
    return ExplorationResult(model.name, *size, problem, path, outcomes)


# -- everything that `quiesce check` runs ----------------------------------------------------------


def protocols(sizes: Iterable[tuple[int, int]] = SIZES) -> list[Servers]:
    """Return the models to check: each controller state machine running against its servers.

    There is also a model of a restore that is split between two processes. Each model is built once
    for each size, which is a pair (number of servers, number of faults).
    """
    return [
        model
        for size in sizes
        for model in (*(Servers(table, *size) for table in TABLES), SplitRestoreModel(*size))
    ]


@define
class Check:
    """Runs the model checker on every model, and tracks which transitions were taken.

    Iterate over `results()` first. A result with a problem has a `counterexample()`.
    """

    sizes: tuple[tuple[int, int], ...] = SIZES
    fired: set[tuple[str, Row]] = field(factory=set)

    def results(self) -> Iterator[ExplorationResult]:
        """Explore each model in turn, and yield its result."""
        for protocol in protocols(self.sizes):
            yield explore(protocol)
            self.fired |= protocol.rows_fired
        yield explore(RolloutModel(ROLLOUT_FAULTS))
        run, recovery = RunModel(RUN_FAULTS), RecoveryModel(FAULTS)
        yield explore(run)
        yield explore(recovery)
        self.fired |= run.rows_fired | recovery.rows_fired
        yield explore(TailModel())
        for failures in map(FailureModel, POLICIES):
            yield explore(failures)
            self.fired |= failures.rows_fired

    def never_fired(self) -> list[str]:
        """Return the transitions that no model took, except the expected ones in `NEVER_FIRED`."""
        rows = [(table.name, row) for table in EVERY_TABLE for row in table.rows()]
        unfired = [f"{name}: {row}" for name, row in rows if (name, row) not in self.fired]
        return [row for row in unfired if row not in NEVER_FIRED]
