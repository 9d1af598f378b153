"""The state explorer, and what it proves about the tables for all states within given bounds."""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Iterator

import pytest

from quiesce.fsm.checking.explore import (
    EVERY_TABLE,
    NEVER_FIRED,
    TABLES,
    Check,
    ExplorationResult,
    explore,
)
from quiesce.fsm.checking.model.hand_over import SplitRestoreModel
from quiesce.fsm.checking.model.protocol import ALL_GUARDS, ProtocolModel
from quiesce.fsm.checking.model.rollout import RolloutModel
from quiesce.fsm.checking.model.world import ProtocolGuard, ProtocolWorld, ServerState
from quiesce.fsm.tables.restore import RESTORE
from quiesce.fsm.tables.save import SAVE

# -- the explorer, on worlds that are numbers ------------------------------------------------------


class Graph:
    """A model whose states are numbers, with the given transitions."""

    name, participants, faults = "graph", 0, 0

    def __init__(self, arrows: dict[int, list[int]], ends: set[int], bad: int = -1) -> None:
        self.arrows, self.ends, self.bad = arrows, ends, bad
        self.outcomes = Counter[str]()

    def start(self) -> int:
        return 0

    def moves(self, world: int) -> Iterator[tuple[str, int]]:
        for after in self.arrows.get(world, []):
            yield f"{world} to {after}", after

    def canonical(self, world: int) -> int:
        return world

    def problem(self, world: int) -> str:
        return "bad" if world == self.bad else ""

    def ended(self, world: int) -> bool:
        return world in self.ends


def test_a_sound_graph_passes_and_its_states_and_edges_are_counted() -> None:
    result = explore(Graph({0: [1, 2], 1: [2]}, {2}))
    assert (result.problem, result.worlds, result.edges) == ("", 3, 3)


def test_a_counterexample_is_a_shortest_path() -> None:
    result = explore(Graph({0: [1, 3], 1: [2], 2: [4], 3: [4]}, {4}, bad=4))
    assert result.problem == "bad"
    assert result.path == ("0 to 3", "3 to 4")
    assert result.counterexample() == "graph: bad\n1. 0 to 3\n2. 3 to 4"
    assert "BROKEN: bad" in str(result)


def test_a_non_final_state_without_moves_is_a_deadlock() -> None:
    result = explore(Graph({0: [1, 2]}, {2}))
    assert "deadlock" in result.problem
    assert result.path == ("0 to 1",)


def test_a_state_with_only_a_self_loop_is_a_deadlock() -> None:
    assert "deadlock" in explore(Graph({0: [1, 2], 1: [1]}, {2})).problem


def test_a_cycle_without_an_exit_is_found() -> None:
    result = explore(Graph({0: [1, 3], 1: [2], 2: [1]}, {3}))
    assert result.problem == "no final state can be reached from here"
    assert result.path == ("0 to 1",)


# -- the tables ------------------------------------------------------------------------------------


# Both tests that need the `everything` fixture run on one worker, so it is computed only once.
with_everything = pytest.mark.xdist_group("everything")


@pytest.fixture(scope="module")
def everything() -> tuple[Check, list[ExplorationResult]]:
    """Run the checks of `quiesce check` once for the module."""
    check = Check()
    return check, list(check.results())


@pytest.mark.slow
@pytest.mark.timeout(1800)
@with_everything
def test_every_table_passes_the_check_at_every_size(
    everything: tuple[Check, list[ExplorationResult]],
) -> None:
    _, results = everything
    broken = [result.counterexample() for result in results if result.problem]
    assert not broken, "\n\n".join(broken)
    sizes = {(result.name, result.participants, result.faults) for result in results}
    names = {"restore_in_two", *(table.name for table in TABLES)}
    assert {(name, *size) for name in names for size in ((4, 1), (2, 2))} < sizes
    assert ("one rollout", 1, 3) in sizes
    assert ("the log's tail", 1, 2) in sizes
    assert all(result.worlds > 5_000 for result in results if result.name != "one run")


@pytest.mark.slow
@pytest.mark.timeout(1800)
@with_everything
def test_every_row_fires_somewhere(everything: tuple[Check, list[ExplorationResult]]) -> None:
    check, _ = everything
    assert check.never_fired() == []
    fired = {f"{table}: {row}" for table, row in check.fired}
    known = {f"{table.name}: {row}" for table in EVERY_TABLE for row in table.rows()}
    assert fired.isdisjoint(NEVER_FIRED)
    assert known >= NEVER_FIRED


FAULTS_WANTED = {
    "refusal": r"agent-1 refuses prepare",
    "exception": r"agent-1 does commit, then fails",
    "timeout": r"the deadline of 'drain' passes",
    "lost answer": r"policy-1 does commit; its answer is lost",
    "lost message": r"prepare to policy-1 is lost",
    "crash of a participant": r"policy-1 crashes",
    "crash of the controller": r"the controller crashes",
    "second controller": r"a newer controller takes over",
    "cancellation": r"the caller cancels",
    "lost lease": r"the lease of agent-1 ends",
    "moved under the hold": r"state changes on agent-1",
    "slow rename": r"the abandoned rename ends",
    "failed rename": r"the rename fails and the folder is claimed",
    "full disk": r"'seal' fails",
}


def test_the_save_model_covers_every_kind_of_fault() -> None:
    labels = _labels(ProtocolModel(SAVE, 2, 1))
    missing = [kind for kind, label in FAULTS_WANTED.items() if not re.search(label, labels)]
    assert missing == []


HAND_OVER_WANTED = {
    "driver stops too early": r"the first process is told to stop too early",
    "driver dies": r"the first process crashes",
    "driver is closed": r"the first process is closed",
    "driver waits too long": r"the deadline of 'hand_over' passes",
    "lease ends in the gap": r"the lease of agent-1 ends",
    "token lost": r"the token is lost",
    "token used twice": r"the second process crashes, and its token is used again",
    "second process dies": r"the controller crashes",
    "newer controller": r"a newer controller takes over",
    "token refused": r"the token is refused",
}


def test_the_split_restore_model_covers_every_kind_of_fault() -> None:
    labels = _labels(SplitRestoreModel(2, 1))
    missing = [kind for kind, label in HAND_OVER_WANTED.items() if not re.search(label, labels)]
    assert missing == []


def test_a_late_message_arrives_after_the_release_that_overtook_it() -> None:
    """The hardest case is a prepare that is still in flight when its abort has finished (H1)."""
    labels = _labels(ProtocolModel(SAVE, 2, 1))
    assert "agent-1 answers prepare: no" in labels


def _labels(model: ProtocolModel) -> str:
    """Return the labels of all moves in all reachable states of the model, one per line."""
    labels, seen, todo = set(), {model.start()}, [model.start()]
    while todo:
        for label, raw in model.moves(todo.pop()):
            labels.add(label)
            after = model.canonical(raw)
            if after not in seen:
                seen.add(after)
                todo.append(after)
    return "\n".join(sorted(labels))


class AsTheyAre(ProtocolModel):
    """A model without symmetry reduction, in which servers keep their positions."""

    def canonical(self, world: ProtocolWorld) -> ProtocolWorld:
        return world


@pytest.mark.sampled(1)
@pytest.mark.parametrize("guards", [ALL_GUARDS, ALL_GUARDS - {ProtocolGuard.CHECK_PHASE}])
def test_symmetry_reduction_over_servers_hides_nothing(
    guards: frozenset[ProtocolGuard],
) -> None:
    """The reduction visits fewer states, but reaches the same verdict and fires the same rows."""
    merged, plain = (kind(RESTORE, 3, 1, guards=guards) for kind in (ProtocolModel, AsTheyAre))
    fewer, all_of_them = explore(merged), explore(plain)
    assert fewer.problem == all_of_them.problem
    assert fewer.worlds < all_of_them.worlds
    if not fewer.problem:
        assert merged.rows_fired == plain.rows_fired


def test_a_counterexample_uses_consistent_server_names() -> None:
    """Without the fence of an ended hold, a late prepare closes a server forever."""
    result = explore(ProtocolModel(SAVE, 4, 1, guards=ALL_GUARDS - {ProtocolGuard.ENDED_FENCE}))
    assert result.problem == "H1: a server is closed by a hold that has ended"
    story = "\n".join(result.path)
    assert re.search(rf"save: {SAVE.state_of('prepare').name} --\w+--> aborting", story)
    late = re.findall(r"(\S+) answers resume: yes", story)
    assert f"{late[-1]} answers prepare: yes" in result.path[-1]


def test_state_and_edge_counts_are_deterministic() -> None:
    first, second = (explore(ProtocolModel(RESTORE, 2, 1)) for _ in range(2))
    assert (first.worlds, first.edges) == (second.worlds, second.edges)


def test_a_model_with_one_server_can_be_explored() -> None:
    assert explore(ProtocolModel(SAVE, 1, 1)).problem == ""
    assert ProtocolModel(SAVE, 1, 1).start().servers == (ServerState(callee=False),)


def test_one_rollout_loses_nothing_and_does_nothing_twice() -> None:
    result = explore(RolloutModel(2))
    assert result.problem == ""
    assert result.outcomes.keys() == {"saved", "saved without it"}
