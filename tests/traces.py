"""Trace validation: every trace that a test produces is replayed through its state table.

These rules hold for any completed attempt, whether its participants are in memory, behind HTTP or
in a Ray actor.
"""

from __future__ import annotations

import itertools
from collections.abc import Iterator
from typing import Any

from quiesce.fsm.ports.participant import overridden_hook
from quiesce.fsm.running.machine import IllegalEvent, Machine
from quiesce.fsm.running.operation import Operation
from quiesce.fsm.running.trace import Trace, TraceEvent
from quiesce.fsm.tables.table import PARKED, StateTable

TELLING = ("pause", "prepare", "fence")
RELEASES = ("resume", "rollback")
STOPPING = ("pause", "prepare", "drain", "commit", "cut", "fence")


def problems(table: StateTable, trace: Trace, operation: Operation | None) -> list[str]:
    """Describe each way in which a finished attempt violated its state table or the rules."""
    found = list(_illegal_rows(table, trace))
    if operation is not None and not found:
        calls = [Call(event) for event in trace.events if event.kind == "call"]
        # Some tables deliberately end with all rollouts parked.
        if table.states[_last_state(table, trace)].rollouts != PARKED:
            found += _not_released(calls, operation)
        found += _out_of_order(calls, operation)
        found += _renewed_after_release(calls)
    return found


class Call:
    """One completed hook call: the participant, the hook, and its start and end times."""

    def __init__(self, event: TraceEvent) -> None:
        self.who, self.hook = event.what.rsplit(".", 1)
        self.ended_s = event.at_s
        # Round off the float error, so that calls that began at the same instant compare equal.
        self.began_s = round(event.at_s - float(event.data["took_s"]), 6)

    def __str__(self) -> str:
        return f"{self.who}.{self.hook}"


def _illegal_rows(table: StateTable, trace: Trace) -> Iterator[str]:
    machine = Machine(table)
    for row in trace.rows():
        event = row.split(" --", 1)[1].split("--> ", 1)[0]
        try:
            fired = machine.fire(event)
        except IllegalEvent as error:
            yield str(error)
            return
        if str(fired) != row:
            yield f"the trace says {row}, the table {fired}"
            return
    if not machine.over:
        yield f"the attempt ended in {machine.state!r}, which is not terminal"


def _last_state(table: StateTable, trace: Trace) -> str:
    rows = trace.rows()
    return rows[-1].rsplit(" ", 1)[1] if rows else table.initial


def _not_released(calls: list[Call], operation: Operation) -> Iterator[str]:
    """Report participants that were not released after their last pause, prepare or fence (S6)."""
    participants = [participant for rank in operation.ranks for participant in rank]
    released = {call.who: call.began_s for call in calls if call.hook in RELEASES}
    for participant in participants:
        told = [call for call in calls if call.who == participant.name and call.hook in TELLING]
        if not told or overridden_hook(participant, "resume") is None:
            continue
        if released.get(participant.name, -1.0) < told[-1].began_s:
            yield f"{told[-1]} was called, and no release after it"


def _out_of_order(calls: list[Call], operation: Operation) -> Iterator[str]:
    """Check that callers stop first, and that callees are released first in round one (S5)."""
    rank = {
        participant.name: i for i, ranked in enumerate(operation.ranks) for participant in ranked
    }
    for hook in STOPPING:
        some = sorted((call for call in calls if call.hook == hook), key=_began)
        for before, after in itertools.pairwise(some):
            if rank[before.who] > rank[after.who]:
                yield f"{after} began after {before}, which it calls"
    for hook in RELEASES:
        firsts: dict[str, Call] = {}
        for call in sorted((call for call in calls if call.hook == hook), key=_began):
            firsts.setdefault(call.who, call)
        order: list[Any] = list(firsts.values())
        for before, after in itertools.pairwise(order):
            # The order of calls that began at the same instant is unknown.
            if rank[before.who] < rank[after.who] and before.began_s < after.began_s:
                yield f"{before} began before {after}, which it calls"


def _began(call: Call) -> float:
    return call.began_s


def _renewed_after_release(calls: list[Call]) -> Iterator[str]:
    releases = [call.began_s for call in calls if call.hook in RELEASES]
    for call in calls:
        if call.hook == "renew" and releases and call.began_s > min(releases):
            yield f"{call} began after the first release, and would hold again"
