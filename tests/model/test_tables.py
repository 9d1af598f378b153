"""Tables validate themselves. The error for a broken table names the row and the rule."""

from __future__ import annotations

import itertools

import pytest
from attrs import evolve

from quiesce.cli import diagram
from quiesce.fsm.checking.model.world import SAVE_PROGRAMS, _check_programs
from quiesce.fsm.running.machine import IllegalEvent, Machine
from quiesce.fsm.running.save_steps import SaveSteps
from quiesce.fsm.tables.hold import HOLD
from quiesce.fsm.tables.pause import PAUSE
from quiesce.fsm.tables.restore import RESTORES
from quiesce.fsm.tables.run import RUN
from quiesce.fsm.tables.save import SAVE, SAVE_RELEASE_AT_CUT, SAVES
from quiesce.fsm.tables.table import (
    NO_DEADLINE,
    PARKED,
    STAY,
    Row,
    Rules,
    StateTable,
    TableError,
    TableState,
)

TABLES = [*SAVES, PAUSE, *RESTORES, HOLD, RUN]
OVER = {"ok": STAY, "failed": STAY}
DEADLINES = {"work": "work_timeout_s", "release": NO_DEADLINE, "publish": NO_DEADLINE}


def table(
    *lines: TableState, events: tuple[str, ...] = ("ok", "failed"), **more: object
) -> StateTable:
    return StateTable("t", "a", events, lines, DEADLINES, **more)  # type: ignore[arg-type]


def end(name: str = "z", **moves: str) -> TableState:
    return TableState(name, OVER | moves, terminal=True)


def go(**moves: str) -> TableState:
    return TableState("a", moves, "work")


RULES = Rules(abort="x", failures=frozenset({"failed"}))
BROKEN = {
    "state written twice": (lambda: table(go(ok="z"), go(ok="z"), end()), "'a' has two lines"),
    "event declared twice": (
        lambda: table(go(ok="z"), end(), events=("ok", "ok", "failed")),
        "'ok' is declared twice",
    ),
    "event of the model's name": (
        lambda: table(go(trigger="z"), end(trigger=STAY), events=("ok", "failed", "trigger")),
        "'trigger' collides",
    ),
    "initial state missing": (lambda: table(end()), "initial state 'a'"),
    "unknown event": (lambda: table(go(okay="z"), end()), "a --okay--> z: unknown event 'okay'"),
    "unknown state": (lambda: table(go(ok="y"), end()), "a --ok--> y: unknown state 'y'"),
    "step without a deadline": (
        lambda: table(TableState("a", {"ok": "z"}, "wrok"), end()),
        "table 't': state 'a' runs step 'wrok', which has no deadline: name one",
    ),
    "nothing irrevocable": (
        lambda: table(
            go(ok="z", failed="x"), TableState("x", {"ok": "z"}, "work"), end(), rules=RULES
        ),
        "table 't': no path leads to an irrevocable step",
    ),
    "terminal state with a step": (
        lambda: table(go(ok="z"), TableState("z", OVER, "work", terminal=True)),
        "terminal state 'z' runs step",
    ),
    "terminal state that says nothing of late events": (
        lambda: table(go(ok="z"), TableState("z", {"ok": STAY}, terminal=True)),
        "z --failed--> ?: a terminal state lists",
    ),
    "row that leaves a terminal state": (
        lambda: table(go(ok="z"), end(ok="a")),
        "z --ok--> a: leaves a terminal state",
    ),
    "state that nothing reaches": (
        lambda: table(go(ok="z"), TableState("b", {"ok": "z"}, "work"), end()),
        "state 'b' is reached by no row",
    ),
    "state that can wait for ever": (
        lambda: table(go(ok="z"), end(), rules=Rules(spontaneous=frozenset({"failed"}))),
        "state 'a' can wait for ever",
    ),
    "failure without a row": (
        lambda: table(
            go(ok="b"),
            TableState("b", {"ok": "z", "failed": "x"}, "publish"),
            TableState("x", {"ok": "z"}, "work"),
            end(),
            rules=RULES,
        ),
        "state 'a' has no row for 'failed'",
    ),
    "failure that does not lead to abort": (
        lambda: table(
            go(ok="b", failed="z"),
            TableState("b", {"ok": "z", "failed": "x"}, "publish"),
            TableState("x", {"ok": "z"}, "work"),
            end(),
            rules=RULES,
        ),
        "a --failed--> z: nothing is irrevocable yet, so it has to lead to 'x'",
    ),
    "publish that fails by opinion": (
        lambda: evolve(SAVE, lines=_with(SAVE, "publish", failed="aborting")),
        " --failed--> aborting: publish may not handle `failed`",
    ),
    "publish that a cancellation aborts": (
        lambda: evolve(SAVE, lines=_with(SAVE, "publish", cancelled="aborting")),
        " --cancelled--> aborting: only `claimed` may abort",
    ),
    "held rollouts left behind": (
        lambda: table(
            TableState("a", {"ok": "z"}, "work", PARKED),
            end(),
            rules=Rules(releasing=frozenset({"release"})),
        ),
        "a --ok--> z: leaves held rollouts behind",
    ),
}


def _with(base: StateTable, step: str, **moves: str) -> tuple[TableState, ...]:
    return tuple(
        evolve(line, moves={**line.moves, **moves}) if line.step == step else line
        for line in base.lines
    )


@pytest.mark.parametrize("name", BROKEN)
def test_a_broken_table_is_refused_with_a_specific_message(name: str) -> None:
    build, message = BROKEN[name]
    with pytest.raises(TableError) as error:
        build()
    assert message in str(error.value)


def test_the_publish_step_is_the_point_of_no_return() -> None:
    """A state that is inserted before publish must abort on failure, like all earlier states."""
    publish = SAVE.state_of("publish")
    before = SAVE.before(publish)
    weighing = evolve(
        before[-1], name="weighing", moves={**before[-1].moves, "failed": "published"}
    )
    with pytest.raises(TableError, match="weighing --failed--> published: nothing is irrevocable"):
        evolve(SAVE, lines=(*_with_ok(before, "weighing"), weighing, *SAVE.lines[len(before) :]))


def _with_ok(lines: tuple[TableState, ...], target: str) -> tuple[TableState, ...]:
    """Return the lines, with the last one's `ok` move redirected to `target`."""
    *others, last = lines
    return (*others, evolve(last, moves={**last.moves, "ok": target}))


WORKING = table(TableState("a", {"ok": "z"}, "work"), end())


def test_a_step_that_the_engine_lacks_is_refused_and_named() -> None:
    with pytest.raises(TableError, match=r"'t': step 'work'.*async def work"):
        type("Other", (SaveSteps,), {}, tables=[WORKING])


def test_a_deadline_that_the_configuration_lacks_is_refused_and_its_step_named() -> None:
    mistyped = evolve(SAVE, deadlines={**SAVE.deadlines, "seal": "seal_time_s"})
    with pytest.raises(TableError, match="'save': step 'seal' has a deadline that EngineConfig"):
        type("Other", (SaveSteps,), {}, tables=[mistyped])


def test_a_step_that_the_model_lacks_is_refused_and_named() -> None:
    with pytest.raises(TableError, match="'t': state 'a' runs step 'work', which the model does"):
        _check_programs(SAVE_PROGRAMS, [WORKING])


@pytest.mark.parametrize("fsm_table", diagram.TABLES.values(), ids=lambda t: t.name)
def test_the_machine_follows_the_table_for_every_state_and_event(fsm_table: StateTable) -> None:
    """Each pair either follows the table's row, or raises IllegalEvent and changes nothing."""
    for state, event in itertools.product(fsm_table.states, fsm_table.events):
        machine = Machine(fsm_table)
        _bring(machine, state)
        expected = fsm_table.next(state, event)
        if expected is None:
            with pytest.raises(IllegalEvent, match=f"{event!r} in state {state!r}"):
                machine.fire(event)
            assert machine.state == state
        else:
            assert machine.fire(event) == Row(state, event, expected)
            assert machine.state == expected
            assert machine.over == (expected in fsm_table.terminal)


def _bring(machine: Machine, state: str) -> None:
    """Lead the machine to `state` by a shortest path of its own rows."""
    paths: dict[str, list[str]] = {machine.table.initial: []}
    todo = [machine.table.initial]
    for source in todo:
        for row in machine.table.rows():
            if row.source == source and row.target not in paths:
                paths[row.target] = [*paths[source], row.event]
                todo.append(row.target)
    for event in paths[state]:
        machine.fire(event)


@pytest.mark.parametrize("fsm_table", TABLES, ids=lambda t: t.name)
def test_terminal_states_list_every_late_event(fsm_table: StateTable) -> None:
    for name in fsm_table.terminal:
        assert dict(fsm_table.states[name].moves) == dict.fromkeys(fsm_table.events, STAY)


def test_an_unknown_event_raises_illegal_event() -> None:
    machine = Machine(SAVE)
    with pytest.raises(IllegalEvent, match="'nonsense' in state"):
        machine.fire("nonsense")
    assert machine.state == SAVE.initial


def test_release_at_cut_never_parks_again() -> None:
    """After the release, no row leads back to a parked state (S10)."""
    from quiesce.fsm.tables.table import reachable

    table = SAVE_RELEASE_AT_CUT
    after = reachable(table.rows(), table.state_of("resume").moves["ok"])
    assert {table.states[name].rollouts for name in after} == {"run"}


def test_a_machine_has_no_automatic_transitions() -> None:
    """`transitions` adds `to_<state>` triggers by default, which would skip every rule."""
    with pytest.raises(IllegalEvent):
        Machine(SAVE).fire("to_published")
