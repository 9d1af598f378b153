"""The RESTORE table: the states of one restore (specs/restore.md).

Everything is staged and validated on every server before `resume` activates anything. Until then,
every failure leads to `aborting`, which drops the staged state (R1).
"""

from __future__ import annotations

from attrs import evolve

from quiesce.fsm.tables.save import (
    ABORT,
    CANCELLED,
    FAILED,
    HOLD_LOST,
    LATE,
    OK,
    SHIELDED,
    end,
    line,
)
from quiesce.fsm.tables.table import PARKED, RUN, Rules, StateTable, TableState

EVENTS = (OK, FAILED, LATE, HOLD_LOST, CANCELLED)


RULES = Rules(
    abort="aborting",
    failures=frozenset({FAILED, LATE, HOLD_LOST, CANCELLED}),
    releasing=frozenset({"resume", "rollback"}),
    spontaneous=frozenset({FAILED, LATE}),
)
DEADLINES = {
    "discover": "restore_timeout_s",
    "fence": "prepare_timeout_s",
    "load_data_plane": "restore_timeout_s",
    "restore_gym": "restore_timeout_s",
    "hand_over": "restore_timeout_s",
    "take_over": "restore_timeout_s",
    "load_controller": "restore_timeout_s",
    "resume": "release_timeout_s",
    "rollback": "abort_timeout_s",
}
HANDED_OVER = "gym_restored"  # the state in which a restore may move to another process (R8)

# fmt: off
RESTORE = StateTable("restore", "idle", EVENTS, (
    #    state                rollouts  step               ok                       else
    line("idle",              RUN,      "discover",        ok="discovered",         **ABORT),
    line("discovered",        RUN,      "fence",           ok="paused",             **ABORT),
    line("paused",            PARKED,   "load_data_plane", ok="data_plane_loaded",  **ABORT),
    line("data_plane_loaded", PARKED,   "restore_gym",     ok="gym_restored",       **ABORT),
    line("gym_restored",      PARKED,   "load_controller", ok="controller_loaded",  **ABORT),
    line("controller_loaded", PARKED,   "resume",          ok="resumed",
                                        failed="failed",   late="failed",           **SHIELDED),
    line("aborting",          PARKED,   "rollback",        ok="aborted",
                                        failed="failed",   late="failed",           **SHIELDED),
    end("resumed", EVENTS),
    end("aborted", EVENTS),
    end("failed", EVENTS),
), DEADLINES, RULES)
# fmt: on


def handing_over(restore: StateTable) -> StateTable:
    """Return the state machine of a process that begins a restore for another to finish.

    The first process stops at `gym_restored`, where the servers have loaded their state. The
    process that gets the `RestoreToken` does the rest (R8). The first process renews the leases
    until it is told to stop, and never activates or drops that state. If no process takes over, the
    leases expire and the servers drop the loaded state (R1).
    """
    lines = (
        *restore.before(restore.states[HANDED_OVER]),
        TableState(HANDED_OVER, dict.fromkeys(EVENTS, "handed_over"), "hand_over", PARKED),
        restore.states["aborting"],
        end("handed_over", EVENTS, PARKED),
        end("aborted", EVENTS),
        end("failed", EVENTS),
    )
    return evolve(restore, name="restore_handing_over", lines=lines)


def taking_over(restore: StateTable) -> StateTable:
    """Return the state machine of a process that finishes another one's restore (R8)."""
    taken = TableState("handed_over", {OK: HANDED_OVER, **ABORT}, "take_over", PARKED)
    lines = (taken, *restore.lines[len(restore.before(restore.states[HANDED_OVER])) :])
    return evolve(restore, name="restore_taking_over", initial="handed_over", lines=lines)


RESTORE_HANDING_OVER = handing_over(RESTORE)
RESTORE_TAKING_OVER = taking_over(RESTORE)
RESTORES = (RESTORE, RESTORE_HANDING_OVER, RESTORE_TAKING_OVER)
