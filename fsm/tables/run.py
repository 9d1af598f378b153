"""The RUN table: the states of one run of an agent loop, from start to result (specs/run.md).

A run of a saved rollout begins as `replaying`, and receives the saved run's events again. A fresh
run has nothing to replay and becomes `busy` at once.
"""

from __future__ import annotations

from quiesce.fsm.tables.save import end
from quiesce.fsm.tables.table import PARKED, STAY, StateTable, TableState
from quiesce.fsm.tables.table import RUN as RUNS

STIR, REST, CATCH_UP = "stir", "rest", "catch_up"
FINISH, CANCEL = "finish", "cancel"
EVENTS = (STIR, REST, CATCH_UP, FINISH, CANCEL)

REPLAYING, AWAITING = "replaying", "awaiting"
BUSY, IDLE = "busy", "idle"
FINISHED, CANCELLED = "finished", "cancelled"

# A loop may return while tasks that it started are still running, or before its replay has ended.
_ENDS = {FINISH: FINISHED, CANCEL: CANCELLED}


def _line(name: str, rollouts: str, **moves: str) -> TableState:
    """Build a state of a run's state machine. `moves` maps each event to the next state.

    `rollouts` says whether the rollout runs or is paused in that state. Every state also gets
    transitions for `finish` and `cancel`.
    """
    return TableState(name, moves | _ENDS, None, rollouts)


# fmt: off
RUN = StateTable("run", REPLAYING, EVENTS, (
    #     state       rollouts
    _line(REPLAYING,  RUNS,     stir=STAY,       rest=AWAITING,  catch_up=BUSY),
    # The next recorded event is not available yet. Another task or a thread will produce it.
    _line(AWAITING,   RUNS,     stir=REPLAYING,                  catch_up=IDLE),
    _line(BUSY,       RUNS,     stir=STAY,       rest=IDLE),
    _line(IDLE,       PARKED,   stir=BUSY),
    end(FINISHED, EVENTS, PARKED),
    end(CANCELLED, EVENTS, PARKED),
))
# fmt: on
AT_REST = frozenset(state.name for state in RUN.lines if state.rollouts == PARKED)
