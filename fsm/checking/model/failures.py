"""A model of one rollout whose every run may end in any way, on the real ROLLOUT table (O1)."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator
from typing import NamedTuple

from quiesce.fsm.tables.recover import LOST
from quiesce.fsm.tables.rollout import (
    BROKEN,
    GIVE_UP,
    MOVED,
    OUTAGE,
    OWN_FAILURES,
    POLICIES,
    ROLLOUT,
    WITHDRAWN,
)
from quiesce.fsm.tables.save import FAILED, OK
from quiesce.fsm.tables.table import Row, StateTable

LIMIT = 2  # of start-overs, of outages in a row, and of the recoveries of one history
# The state that must follow from each step that ends a rollout.
_ENDS = {
    "score": "scored",
    "mask": "masked",
    "report": "reported",
    "drop": "dropped",
    "stop": "stopped",
}


class Life(NamedTuple):
    """One state of the model.

    Attributes:
        ended_as: How the latest run has ended.
        stored: The ends that the ledger has recorded.
        discarded: How the run before the latest start-over had ended.
    """

    state: str
    ended_as: str = ""
    stored: tuple[str, ...] = ()
    discarded: str = ""
    runs: int = 0
    start_overs: int = 0
    outages: int = 0
    recoveries: int = 0


def _recoveries(life: Life) -> Iterator[tuple[str, Life]]:
    if life.recoveries < LIMIT:
        yield MOVED, life._replace(ended_as=MOVED, recoveries=life.recoveries + 1)


class FailureModel:
    """Checks that a rollout has one end, that only a result is scored, and that retries end."""

    participants = 1
    faults = LIMIT

    def __init__(self, on_error: str, table: StateTable = ROLLOUT) -> None:
        self.name = f"failures ({on_error})"
        self.outcomes = Counter[str]()
        self.rows_fired: set[tuple[str, Row]] = set()
        self._table = table
        self._policy = POLICIES[on_error]
        self._may_resample = on_error == "retry"

    def start(self) -> Life:
        return Life(self._table.initial)

    def moves(self, world: Life) -> Iterator[tuple[str, Life]]:
        step = self._table.states[world.state].step
        late = ((event, world) for event in self._table.events)  # An end must ignore them all.
        for event, after in self._results_of(step, world) if step else late:
            row = Row(world.state, event, self._table.next(world.state, event) or "")
            self.rows_fired.add((self._table.name, row))
            yield f"{row} {after.ended_as}", after._replace(state=row.target)

    def _results_of(self, step: str, life: Life) -> Iterator[tuple[str, Life]]:
        """Yield each event that a step can return, with what the step has changed."""
        is_excused = life.ended_as == OUTAGE and life.outages < LIMIT
        if step in ("send", "play", "decide"):
            yield WITHDRAWN, life._replace(stored=(*life.stored, "dropped"))
        if step in _ENDS:
            yield OK, life._replace(stored=(*life.stored, _ENDS[step]))
        match step:
            case "send":
                yield OK, life
                yield GIVE_UP, life
            case "play":
                life = life._replace(runs=life.runs + 1)
                for event in (OK, OUTAGE, LOST, BROKEN):
                    yield event, life._replace(ended_as=event)
                for kind in sorted(OWN_FAILURES):
                    yield FAILED, life._replace(ended_as=kind)
                yield from _recoveries(life)
            case "score":
                yield FAILED, life._replace(ended_as="bad_result")
                yield LOST, life._replace(ended_as=LOST)
            case "mask" | "report":
                yield FAILED, life
            case "compare":
                yield OK, life
                yield BROKEN, life._replace(ended_as=BROKEN)
                yield from _recoveries(life)
            case "decide":
                may_retry = is_excused or life.start_overs < LIMIT
                yield self._policy.decide(life.ended_as, may_retry=may_retry), life
            case "start_over":
                restarted = life._replace(
                    ended_as="",
                    discarded=life.ended_as,
                    start_overs=life.start_overs + (not is_excused),
                    outages=life.outages + 1 if life.ended_as == OUTAGE else 0,
                    recoveries=0,
                )
                yield OK, restarted

    def canonical(self, world: Life) -> Life:
        return world

    def problem(self, world: Life) -> str:
        if not world.state:
            return "a step returned an event that its state does not handle"
        if world.stored != ((world.state,) if self.ended(world) else ()):
            return "a rollout must have exactly one end"
        if world.state == "scored" and world.ended_as != OK:
            return "a run without a result got a reward"
        if world.ended_as == BROKEN and world.state not in ("stopping", "stopped"):
            return "a broken set-up did not stop the job"
        if world.discarded in OWN_FAILURES and not self._may_resample:
            return "the agent's own failure was sampled again"
        if world.runs > (LIMIT + 1) ** 3:
            return "a retry is unbounded"
        return ""

    def ended(self, world: Life) -> bool:
        return world.state in self._table.terminal
