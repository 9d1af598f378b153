"""The actions of each step, called its program, in the order in which the engine performs them.

They mirror save_steps.py, pause_steps.py and restore_steps.py in fsm/running, and for the order
among Gym servers, participants/gym/client/actor.py.

An action is either a message to a rank of servers, written `verb whom`, or something that the
controller does itself. Callers stand for agent servers, and callees for policy and resource servers
(S5).
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping

from quiesce.fsm.tables.pause import PAUSE
from quiesce.fsm.tables.restore import RESTORES
from quiesce.fsm.tables.save import SAVES
from quiesce.fsm.tables.table import Table, TableError

Programs = Mapping[str, tuple[str, ...]]

# Callees resume first (S5). No renewal may re-arm a released lease (H3).
_RELEASE = ("stop renewal", "resume callees", "resume callers", "open dispatch")

SAVE_PROGRAMS: Programs = {
    "precopy": ("copy ahead",),
    "pause": ("stop dispatch",),
    # A server is marked as told before its message is sent (S6).
    "prepare": (
        "start renewal",
        "tell callers",
        "prepare callers",
        "tell callees",
        "prepare callees",
    ),
    "drain": ("drain callers", "drain callees"),
    "commit": ("commit callers", "commit callees"),
    # Gym is not called under the barrier (S3). The hold check comes after the cut (S4).
    "cut": ("take barrier", "cut", "drop barrier", "check everyone"),
    "seal": ("seal",),
    "publish": ("rename",),
    # A hold may have been lost since the cut, which did not matter until now (S11).
    "stay": ("stop renewal", "start renewal", "check everyone", "wait"),
    "resume": _RELEASE,
    # A release never waits for the disk (S6).
    "abort": (*_RELEASE, "claim"),
    "discard": ("claim",),
    # A pause adds these two steps to those above. Its hold check comes after the block (U4).
    "hold": ("begin block", "end block"),
    "confirm": ("check everyone",),
}

RESTORE_PROGRAMS: Programs = {
    "discover": ("choose",),
    "fence": (
        "begin anew",  # the choice to go back is durable before any server is told (R9)
        "start renewal",
        "tell callers",
        "fence callers",
        "tell callees",
        "fence callees",
        "drain callers",
        "drain callees",
    ),
    "load_data_plane": ("load rows",),
    "restore_gym": ("stage callees", "stage callers"),
    # The first process only renews, until it is told to stop (R8).
    "hand_over": ("wait",),
    "take_over": ("start renewal", "take over", "check everyone"),
    # The check is the last point at which an expired lease can still cause a rollback (R1).
    "load_controller": ("load controller", "check everyone", "record"),
    "resume": ("stop renewal", "activate callees", "activate callers", "open dispatch"),
    # The choice stays in force until all servers have resumed their earlier work (R9).
    "rollback": ("stop renewal", "rollback callees", "rollback callers", "withdraw"),
}


def must_know(programs: Programs, tables: Iterable[Table]) -> None:
    """Raise `TableError` for a step without a program, since its table could not be checked."""
    for table in tables:
        for line in table.lines:
            if line.step is not None and line.step not in programs:
                raise TableError(
                    f"table {table.name!r}: state {line.name!r} runs step {line.step!r}, which the "
                    f"model does not know: write its actions in fsm/checking/model/step_actions.py"
                )


must_know(SAVE_PROGRAMS, (*SAVES, PAUSE))
must_know(RESTORE_PROGRAMS, RESTORES)


def _actions_of(programs: Programs, *steps: str) -> tuple[str, ...]:
    return tuple(action for step in steps for action in programs[step])


# What must have been done before the block of a pause (U1), before the rename, and before anything
# is activated (R1).
BEFORE_BLOCK = _actions_of(SAVE_PROGRAMS, "pause", "prepare", "drain")
BEFORE_PUBLISH = _actions_of(SAVE_PROGRAMS, "pause", "prepare", "drain", "commit", "cut", "seal")
BEFORE_ACTIVATION = _actions_of(
    RESTORE_PROGRAMS, "discover", "fence", "load_data_plane", "restore_gym", "load_controller"
)
# After the cut, the parts describe one instant, so a lost hold can no longer spoil them (S4).
_SAVING = list(SAVE_PROGRAMS)
AFTER_CUT = frozenset(_SAVING[_SAVING.index("cut") + 1 : _SAVING.index("publish")])
# For each target of an action, the values of `Server.callee` that it selects.
RANKS = {"callers": (False,), "callees": (True,), "everyone": (False, True)}
UNDOING = frozenset({"abort", "rollback", "discard"})
RELEASING = UNDOING | {"resume"}
RELEASES = frozenset({"resume", "activate", "rollback"})
ON_DISK = frozenset({"seal", "rename", "claim"})
REPEATED = frozenset({"check everyone"})  # any other action is done once in an attempt
AT_ONCE = frozenset(
    {"start renewal", "stop renewal", "tell callers", "tell callees", "take barrier"}
    | {"drop barrier", "open dispatch", "begin block"}
)
