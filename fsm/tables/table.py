"""State machines as data, validated at construction.

A `StateTable` holds everything that decides which state follows which. It knows nothing of what a
step does, of the participants, or of time.

A table is a matrix. A line is a state, with the step that runs in that state. A column is an event,
and a cell is the next state. A `STAY` cell means that the event is expected and changes nothing. A
missing cell means that the event is a bug, which raises `IllegalEvent` and changes nothing.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from functools import cached_property

from attrs import field, frozen

STAY = "="
RUN, PARKING, PARKED = "run", "parking", "parked"
NO_DEADLINE = ""  # for a step without a time limit
# These steps cannot be undone, because the snapshot exists, rollouts are running again, or another
# process has taken control.
IRREVOCABLE = frozenset({"publish", "resume", "hand_over"})
OPTIONAL = frozenset({"precopy"})  # steps whose unfinished work a later step completes


class TableError(ValueError):
    """A state machine's definition is invalid. The message names the transition and the rule."""


@frozen
class TableState:
    """One state of a state machine, with its transitions.

    Attributes:
        moves: The next state for each event.
        step: The step that runs in this state, if any.
        rollouts: What the rollouts do in this state: `RUN`, `PARKING` or `PARKED`.
    """

    name: str
    moves: Mapping[str, str]
    step: str | None = None
    rollouts: str = RUN
    terminal: bool = False


@frozen
class Row:
    """One transition of a state machine: in `source`, on `event`, go to `target`."""

    source: str
    event: str
    target: str

    def __str__(self) -> str:
        return f"{self.source} --{self.event}--> {self.target}"


@frozen
class Rules:
    """The invariants that a table must satisfy beyond being well-formed.

    Attributes:
        abort: The state that every failure leads to before the first `IRREVOCABLE` step.
        failures: The events that report a failure. Every state before that step must handle each.
        releasing: The steps that release rollouts. Only these may lead from held to running.
        spontaneous: The events that need no participant's cooperation, such as a failure or a
            deadline. They alone must be enough to reach a terminal state from any state.
    """

    abort: str | None = None
    failures: frozenset[str] = frozenset()
    releasing: frozenset[str] = frozenset()
    spontaneous: frozenset[str] = frozenset()


@frozen(eq=False, slots=False)
class StateTable:
    """A state machine's definition, with a line for each state and a column for each event.

    Attributes:
        deadlines: For each step, the name of its deadline in the configuration, or `NO_DEADLINE`.
            Steps that name the same deadline share its time.

    Raises:
        TableError: A rule is broken. For the tables of this package, that happens at import.
    """

    name: str
    initial: str
    events: tuple[str, ...]
    lines: tuple[TableState, ...]
    deadlines: Mapping[str, str] = field(factory=dict)
    rules: Rules = field(factory=Rules)

    def __attrs_post_init__(self) -> None:
        check(self)

    @cached_property
    def states(self) -> dict[str, TableState]:
        return {line.name: line for line in self.lines}

    @cached_property
    def terminal(self) -> frozenset[str]:
        """The names of the terminal states."""
        return frozenset(line.name for line in self.lines if line.terminal)

    def state_of(self, step: str) -> TableState:
        """Return the first state in which `step` runs."""
        return next(line for line in self.lines if line.step == step)

    def before(self, state: TableState) -> tuple[TableState, ...]:
        """Return the states that the table lists before `state`."""
        return self.lines[: self.lines.index(state)]

    def rows(self) -> Iterator[Row]:
        """Yield every transition as (source, event, target), in the order of the table's states."""
        for line in self.lines:
            for event in self.events:
                if event in line.moves:
                    target = line.moves[event]
                    yield Row(line.name, event, line.name if target == STAY else target)

    def next(self, state: str, event: str) -> str | None:
        """Return the next state, or None if the table has no such transition."""
        target = self.states[state].moves.get(event)
        return state if target == STAY else target


# -- the rules that every table must keep ----------------------------------------------------------

# These checks exist because `transitions` accepts nearly anything, such as an unknown target or an
# unreachable state. It also puts the following names on its model, and would silently fail to bind
# an event with one of them.
RESERVED = frozenset({"state", "trigger", "machine", "history", "initial", "model"})


def check(table: StateTable) -> None:
    """Raise `TableError` for the first broken rule, naming the table, the row and the rule."""
    for rule in (
        _name_problems,
        _target_problems,
        _terminal_problems,
        _reachability_problems,
        _termination_problems,
        _failure_problems,
        _publish_problems,
        _release_problems,
    ):
        for problem in rule(table):
            raise TableError(f"table {table.name!r}: {problem}")


def reachable(rows: Iterable[Row], start: str) -> set[str]:
    """Return every state that `rows` can reach from `start`, including `start`."""
    arrows: dict[str, set[str]] = {}
    for row in rows:
        arrows.setdefault(row.source, set()).add(row.target)
    seen, todo = {start}, [start]
    while todo:
        for target in arrows.get(todo.pop(), set()) - seen:
            seen.add(target)
            todo.append(target)
    return seen


def _name_problems(table: StateTable) -> Iterator[str]:
    """Yield a message for each duplicate or reserved name, and for a missing initial state."""
    names = [line.name for line in table.lines]
    for name in sorted({name for name in names if names.count(name) > 1}):
        yield f"state {name!r} has two lines; write each state once"
    for event in table.events:
        if table.events.count(event) > 1:
            yield f"event {event!r} is declared twice"
        if event in RESERVED or event.startswith("_") or not event.isidentifier():
            yield f"event {event!r} collides with a name of the machine's model; rename it"
    if table.initial not in names:
        yield f"initial state {table.initial!r} has no line"


def _target_problems(table: StateTable) -> Iterator[str]:
    """Yield a message for each unknown event or target state, and each step without a deadline."""
    states = table.states
    for line in table.lines:
        for event, target in line.moves.items():
            row = Row(line.name, event, target)
            if event not in table.events:
                yield f"row {row}: unknown event {event!r}; declare it or fix the spelling"
            if target != STAY and target not in states:
                yield f"row {row}: unknown state {target!r}; give it a line or fix the spelling"
        if line.step is not None and line.step not in table.deadlines:
            yield (
                f"state {line.name!r} runs step {line.step!r}, which has no deadline: name one in "
                f"the table's deadlines, or fix the spelling"
            )


def _terminal_problems(table: StateTable) -> Iterator[str]:
    """Yield a message for each terminal state that runs a step or does not ignore an event."""
    for line in table.lines:
        if line.terminal and line.step is not None:
            yield f"terminal state {line.name!r} runs step {line.step!r}; nothing may run there"
        for event in table.events:
            row = Row(line.name, event, line.moves.get(event, "?"))
            if line.terminal and event not in line.moves:
                yield f"row {row}: a terminal state lists its late events explicitly (STAY)"
            if line.terminal and line.moves.get(event, STAY) != STAY:
                yield f"row {row}: leaves a terminal state"


def _reachability_problems(table: StateTable) -> Iterator[str]:
    """Yield a message for each state that cannot be reached from the initial one."""
    seen = reachable(table.rows(), table.initial)
    for line in table.lines:
        if line.name not in seen:
            yield f"state {line.name!r} is reached by no row from {table.initial!r}"


def _termination_problems(table: StateTable) -> Iterator[str]:
    """Yield a message for each state in which the machine could be stuck forever.

    Events that need no response, such as timeouts, must be enough to reach a terminal state, or the
    initial state if there is no terminal one.
    """
    if not table.rules.spontaneous:
        return
    resting = table.terminal or {table.initial}
    alone = [row for row in table.rows() if row.event in table.rules.spontaneous]
    for line in table.lines:
        if not resting & reachable(alone, line.name):
            events = ", ".join(sorted(table.rules.spontaneous))
            yield f"state {line.name!r} can wait for ever: no path of {events} leads to an end"


def revocable_states(table: StateTable) -> list[str]:
    """Return the states from which the first irrevocable step still lies ahead."""
    last = {line.name for line in table.lines if line.step in IRREVOCABLE}
    forward = [row for row in table.rows() if row.source not in last | {table.rules.abort}]
    on_the_way = reachable(forward, table.initial) - last
    return [name for name in table.states if name in on_the_way and last & reachable(forward, name)]


def _failure_problems(table: StateTable) -> Iterator[str]:
    """Yield a message for each failure that should abort the operation but does not (S1).

    Failures must abort until a step that cannot be undone, such as `publish`. Only an optional step
    may fail without aborting.
    """
    rules = table.rules
    if rules.abort is None:
        return
    before = revocable_states(table)
    if not before:
        steps = ", ".join(sorted(IRREVOCABLE))
        yield f"no path leads to an irrevocable step. Give a state one of these steps: {steps}"
    for state in before:
        moves = table.states[state].moves
        optional = table.states[state].step in OPTIONAL
        for event in sorted(rules.failures):
            fine = {rules.abort, STAY}
            if optional and event in rules.spontaneous:
                fine.add(moves["ok"])
            if event not in moves:
                yield f"state {state!r} has no row for {event!r}: every failure leads to an end"
            elif moves[event] not in fine:
                row = Row(state, event, moves[event])
                yield f"row {row}: nothing is irrevocable yet, so it has to lead to {rules.abort!r}"
            elif moves[event] == STAY and event in rules.spontaneous:
                yield f"row {Row(state, event, STAY)}: a failure may not be ignored here"


def _publish_problems(table: StateTable) -> Iterator[str]:
    """Yield a message for each transition that aborts a save that may have been published.

    An error or a timeout does not prove that the publishing rename did not happen (S2).
    """
    rules = table.rules
    if "claimed" not in table.events:
        return
    for line in table.lines:
        if line.step != "publish":
            continue
        if "failed" in line.moves:
            yield (
                f"row {Row(line.name, 'failed', line.moves['failed'])}: publish may not handle "
                "`failed`, because only `claimed` proves that nothing was published"
            )
        for event in sorted(rules.failures & line.moves.keys()):
            if line.moves[event] == rules.abort:
                yield f"row {Row(line.name, event, line.moves[event])}: only `claimed` may abort"


def _release_problems(table: StateTable) -> Iterator[str]:
    """Yield a message for each transition from paused to running that lacks a resuming step."""
    rules, states = table.rules, table.states
    if not rules.releasing:
        return
    for row in table.rows():
        source, target = states[row.source], states[row.target]
        if source.rollouts != RUN and target.rollouts == RUN and source.step not in rules.releasing:
            yield f"row {row}: leaves held rollouts behind; {source.step!r} releases nobody"
