"""The tables of a `Job`: whether it runs, and whether it knows which step the trainer is at."""

from __future__ import annotations

from quiesce.fsm.tables.save import end
from quiesce.fsm.tables.table import PARKED, STAY, StateTable, TableState

_EVENTS = ("enter", "restored", "update", "updated", "exit")
JOB = StateTable(
    "job",
    "new",
    _EVENTS,
    (
        TableState("new", {"enter": "starting"}),
        TableState("starting", {"restored": "running", "exit": "closed"}),
        # The block of `new_weights` can outlast its pause, and so overlap with the next block.
        TableState("running", {"update": "updating", "updated": STAY, "exit": "closed"}),
        TableState(
            "updating", {"updated": "running", "update": STAY, "exit": "closed"}, rollouts=PARKED
        ),
        end("closed", _EVENTS),
    ),
)

# `job.step` is the step of the trainer's weights only in `in_step`. The last two events mean that
# the trainer has named the step of its weights: the one that was played last, or an older one.
_STEP_EVENTS = ("play", "played", "last", "older")
JOB_STEP = StateTable(
    "job_step",
    "in_step",
    _STEP_EVENTS,
    (
        TableState("in_step", {"play": "playing", "played": STAY, "last": STAY, "older": "ahead"}),
        TableState(
            "playing", {"play": STAY, "played": "in_step", "last": "ahead", "older": "ahead"}
        ),
        end("ahead", _STEP_EVENTS),
    ),
)
