"""Mutation tests for the checks of the state tables.

Every row, guard and action is broken in turn, in small models (two servers, one fault), and a check
must detect it. `pytest -v` prints which one did: the table's import check, or the rule that the
explorer found violated. Mutants that may go undetected are listed with a reason.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from functools import partial
from itertools import pairwise

import pytest

from quiesce.fsm.checking.explore import EVERY_TABLE, TABLES, explore
from quiesce.fsm.checking.model.hand_over import SplitRestoreModel
from quiesce.fsm.checking.model.protocol import ALL_GUARDS, ProtocolModel
from quiesce.fsm.checking.model.rollout import ALL_ROLLOUT_GUARDS, RolloutGuard, RolloutModel
from quiesce.fsm.checking.model.world import (
    RESTORE_PROGRAMS,
    SAVE_PROGRAMS,
    Programs,
    ProtocolGuard,
)
from quiesce.fsm.tables.hold import HOLD
from quiesce.fsm.tables.recover import RECOVER
from quiesce.fsm.tables.restore import RESTORE, RESTORE_HANDING_OVER, RESTORE_TAKING_OVER
from quiesce.fsm.tables.rollout import ROLLOUT
from quiesce.fsm.tables.run import RUN
from quiesce.fsm.tables.save import SAVE
from quiesce.fsm.tables.table import Row, StateTable, TableError, TableState, check
from tests.model.table_mutants import _with_row, row_mutants

# Pairs of (servers, faults). The small sizes kill most mutants, and the last size is decisive.
SIZES = ((2, 0), (1, 1), (2, 1))
Say = Callable[[str, str], None]

# Actions that can be dropped or swapped without violating a rule, and why.
_TOLD_EARLY = "told earlier than needed: the release finds a server that never closed (STAY)"
_NOBODY_YET = "a renewal asks those who are told, and nobody is yet"
_FOUND_LATER = "the renewal that was just begun finds the lost hold a little later"
_CHECKED_AGAIN = "the check before the activation finds the lost hold a little later"
EQUIVALENT = {
    ("precopy", "drop copy ahead"): "the pause is longer, and nothing else (H11)",
    ("stay", "drop check everyone"): _FOUND_LATER,
    ("stay", "check everyone <> wait"): _FOUND_LATER,
    ("prepare", "start renewal <> tell callers"): _NOBODY_YET,
    ("prepare", "prepare callers <> tell callees"): _TOLD_EARLY,
    ("fence", "persist choice <> start renewal"): _NOBODY_YET,
    ("fence", "start renewal <> tell callers"): _NOBODY_YET,
    ("fence", "fence callers <> tell callees"): _TOLD_EARLY,
    ("fence", "fence callees <> drain callers"): (
        "turns under way may call callees until these are drained, fenced or not (H7)"
    ),
    ("take_over", "drop check everyone"): _CHECKED_AGAIN,
    ("take_over", "take over <> check everyone"): _CHECKED_AGAIN,
    ("restore_gym", "stage callees <> stage callers"): "what is staged is inert until resume (R1)",
    ("load_controller", "check everyone <> record"): (
        "a restore may be recorded and then aborted in any order, by a cancellation that overtakes "
        "the answer; the next restore records again, and the snapshot stays eligible (F6)"
    ),
}


@pytest.fixture
def say(request: pytest.FixtureRequest, capsys: pytest.CaptureFixture[str]) -> Say:
    """Return a function that prints a mutant and its killer when pytest is verbose."""

    def print_line(mutant: str, killer: str) -> None:
        if request.config.get_verbosity() > 0:
            with capsys.disabled():
                print(f"\n    {mutant}: {killer}", end="")

    return print_line


# -- rows ------------------------------------------------------------------------------------------


def _import_check(table: StateTable) -> str:
    try:
        check(table)
    except TableError as error:
        return f"import check: {error}"
    return ""


def _explorer(
    table: StateTable,
    *,
    hold: StateTable = HOLD,
    programs: Programs | None = None,
    guards: frozenset[ProtocolGuard] = ALL_GUARDS,
) -> str:
    kind = _hand_over(table) or partial(ProtocolModel, table)
    for size in SIZES:
        model = kind(*size, hold_table=hold, programs=programs, guards=guards)
        if problem := explore(model).problem:
            return f"explorer: {problem}"
    return ""


def _hand_over(table: StateTable) -> Callable[..., ProtocolModel] | None:
    """For one half of a split restore, return a model that includes the other half (R8)."""
    if table.name == RESTORE_HANDING_OVER.name:
        return partial(SplitRestoreModel, tables=(table, RESTORE_TAKING_OVER))
    if table.name == RESTORE_TAKING_OVER.name:
        return partial(SplitRestoreModel, tables=(RESTORE_HANDING_OVER, table))
    return None


def _explorer_against(table: StateTable, hold: StateTable) -> str:
    return _explorer(table, hold=hold)


def _first[T](mutant: T, killers: Iterable[Callable[[T], str]]) -> str:
    return next((found for killer in killers if (found := killer(mutant))), "")


def _own_rows() -> list[tuple[StateTable, Row]]:
    """Return the rows to mutate. A line that tables share is mutated only in the first of them."""
    own: list[tuple[StateTable, Row]] = []
    known: list[TableState] = []
    for table in [table for table in EVERY_TABLE if table not in (HOLD, RUN, RECOVER, ROLLOUT)]:
        new = [line for line in table.lines if line not in known]
        known += new
        names = {line.name for line in new}
        own += [(table, row) for row in table.rows() if row.source in names]
    return own


@pytest.mark.sampled(25)
@pytest.mark.parametrize(
    ("table", "row"), [pytest.param(*own, id=f"{own[0].name}: {own[1]}") for own in _own_rows()]
)
def test_row_mutants_are_killed(table: StateTable, row: Row, say: Say) -> None:
    """The cheap import check runs first, except that a dropped row goes to the explorer first."""
    for name, mutant in row_mutants(table, row):
        order = (_explorer, _import_check)
        killer = _first(mutant, order if name.startswith("drop") else reversed(order))
        say(name, killer)
        assert killer, f"{table.name}: nobody notices: {name}"


@pytest.mark.sampled(10)
@pytest.mark.parametrize("row", list(HOLD.rows()), ids=str)
def test_row_mutants_of_hold_are_killed(row: Row, say: Say) -> None:
    """HOLD's restore rows are explored in a restore first, and its other rows in a save first."""
    restoring = HOLD.states[row.source].name in ("fencing", "fenced", "staged")
    pairs = (RESTORE, SAVE) if restoring or row.event == "fence" else (SAVE, RESTORE)
    for name, mutant in row_mutants(HOLD, row):
        explorers = [partial(_explorer_against, table) for table in pairs]
        killer = _first(mutant, [*explorers, _import_check])
        say(name, killer)
        assert killer, f"hold: nobody notices: {name}"


def test_aborting_at_the_publish_deadline_gives_a_readable_counterexample() -> None:
    """An ordinary deadline row would abort saves whose folder is, or will be, published (S2)."""
    publish = SAVE.state_of("publish")
    trap = _with_row(SAVE, Row(publish.name, "late", publish.moves["late"]), "aborting")
    result = explore(ProtocolModel(trap, 2, 0))
    assert result.problem.startswith("S2: an attempt is undone whose folder is, or may become")
    assert result.path[-1] == (
        f"the deadline of 'publish' passes\n    save: {publish.name} --late--> aborting"
    )


# -- actions ---------------------------------------------------------------------------------------


def _programs(table: StateTable) -> Programs:
    return RESTORE_PROGRAMS if "restore_gym" in table.deadlines else SAVE_PROGRAMS


def _steps() -> list[tuple[StateTable, str]]:
    """Return the steps to mutate, without duplicates.

    A restore that is taken over shares its other steps with RESTORE. A pause aborts as a save does,
    but has no folder to claim.
    """
    return [
        (table, step)
        for table in TABLES
        for step in _programs(table)
        if step in {line.step for line in table.lines} and (table.name, step) != ("pause", "abort")
    ] + [(RESTORE_TAKING_OVER, "take_over")]


def _action_mutants(program: tuple[str, ...]) -> Iterator[tuple[str, tuple[str, ...]]]:
    for number, action in enumerate(program):
        yield f"drop {action}", (*program[:number], *program[number + 1 :])
    for number, (action, other) in enumerate(pairwise(program)):
        swapped = (*program[:number], other, action, *program[number + 2 :])
        yield f"{action} <> {other}", swapped


@pytest.mark.sampled(10)
@pytest.mark.parametrize(
    ("table", "step"),
    [pytest.param(table, step, id=f"{table.name}: {step}") for table, step in _steps()],
)
def test_step_mutants_are_killed(table: StateTable, step: str, say: Say) -> None:
    """Drop each action, and swap each pair of adjacent actions."""
    programs = _programs(table)
    for name, mutant in _action_mutants(programs[step]):
        killer = _explorer(table, programs={**programs, step: mutant})
        reason = EQUIVALENT.get((step, name))
        say(f"{step}: {name}", killer or f"equivalent: {reason}")
        assert bool(killer) != bool(reason), f"{table.name} {step}: {name}: {killer or reason}"


def test_equivalent_mutants_exist() -> None:
    """`EQUIVALENT` lists no action that has been removed."""
    for step, name in EQUIVALENT:
        programs = {**SAVE_PROGRAMS, **RESTORE_PROGRAMS}
        assert name in dict(_action_mutants(programs[step]))


# -- guards ----------------------------------------------------------------------------------------


@pytest.mark.parametrize("guard", ProtocolGuard, ids=lambda guard: guard.name)
def test_guard_mutants_are_killed(guard: ProtocolGuard, say: Say) -> None:
    left = ALL_GUARDS - {guard}
    killer = _explorer(RESTORE, guards=left) or _explorer(SAVE, guards=left)
    say(f"without: {guard.value}", killer)
    assert killer


@pytest.mark.parametrize("care", RolloutGuard, ids=lambda care: care.name)
def test_data_guard_mutants_are_killed(care: RolloutGuard, say: Say) -> None:
    killer = explore(RolloutModel(1, ALL_ROLLOUT_GUARDS - {care})).problem
    say(f"without: {care.value}", killer)
    assert killer
