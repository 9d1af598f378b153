"""The PAUSE table: rollouts are held as for a snapshot, but nothing is written (specs/pause.md).

The rows that stop and release rollouts come from SAVE. The trainer's block runs where SAVE would
write.
"""

from __future__ import annotations

from attrs import evolve

from quiesce.fsm.tables import save
from quiesce.fsm.tables.save import ABORT, CLAIMED, HOLD_LOST, SAVE, end, line
from quiesce.fsm.tables.table import NO_DEADLINE, PARKED, STAY, StateTable

EVENTS = tuple(event for event in save.EVENTS if event != CLAIMED)
HOLDING = SAVE.state_of("commit").name  # the state after SAVE's drain

# fmt: off
_LINES = (
    evolve(SAVE.state_of("pause"), name="idle"),
    SAVE.state_of("prepare"),
    SAVE.state_of("drain"),
    # The weights may be half loaded, so one lost hold does not release the others (U3).
    line(HOLDING, PARKED, "hold",    ok="held",      **ABORT | {HOLD_LOST: STAY}),
    line("held",  PARKED, "confirm", ok="confirmed", **ABORT),
    evolve(SAVE.state_of("resume"), name="confirmed"),
    SAVE.state_of("abort"),
    *(end(name, EVENTS) for name in ("resumed", "release_pending", "aborted")),
)
# fmt: on
_DEADLINES = {**SAVE.deadlines, "hold": NO_DEADLINE, "confirm": "lease_s"}
PAUSE = StateTable("pause", "idle", EVENTS, _LINES, _DEADLINES, SAVE.rules)
