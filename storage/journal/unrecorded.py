"""The things that an agent does outside its journal, which decide how its rollout resumes."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import Final, Literal, NamedTuple

UnrecordedKind = Literal[
    "event",
    "connection",
    "process",
    "new_path",
    "write",
    "step_files",
    "step_connection",
    "step_change",
    "meeting",
]
EVENT: Final = "event"  # It reacts to something whose order the journal lacks.
CONNECTION: Final = "connection"
PROCESS: Final = "process"
NEW_PATH: Final = "new_path"  # It names a file, a folder or a row after an id or the time.
WRITE: Final = "write"  # It creates, changes or removes any other, outside its temporary ones.
# A step uses a connection. That matters only if a crash interrupts such a step.
STEP_CONNECTION: Final = "step_connection"
STEP_CHANGE: Final = "step_change"  # A step may have changed what it was given.
_HARMLESS = STEP_CONNECTION, "meeting"  # Release 0.4.0 noted where rollouts met in memory.
# A step or tool works on its temporary files, which are lost, or a step's outcome is not saved.
STEP_FILES: Final = "step_files"


class Unrecorded(NamedTuple):
    """The first action of its kind. `what` describes it, in words that follow "an agent loop"."""

    kind: UnrecordedKind
    what: str


# No saved step or session of such a rollout counts any longer, so it may begin new ones.
NEW_SESSIONS = Unrecorded(EVENT, "has used its tools or steps during an outage")
DIVERGED = Unrecorded(EVENT, "did not repeat its saved calls")
# No journal has this one, which holds only until the call ends.
KEYLESS_CALL = Unrecorded(EVENT, "has a call without a key in flight to a session that survives")


def step_change(step: str, what: str) -> Unrecorded:
    """Return the note that a step may have changed its inputs. `what` follows "whose"."""
    return Unrecorded(STEP_CHANGE, f"has the step {step}, whose {what}")


def is_first_to_change(step: str, actions: Iterable[Unrecorded]) -> bool:
    """Return whether this is the first step that may have changed its inputs.

    A journal has its name only in the words of `step_change`.
    """
    kind, words = step_change(step, "")
    return any(each.kind == kind and each.what.startswith(words) for each in actions)


def rerun_reason(actions: Iterable[Unrecorded]) -> str | None:
    """Return the action because of which a rollout runs again instead of being replayed, if any.

    A replay repeats ids and times, so it would find whatever the saved run had named after them.
    """
    return next((each.what for each in actions if each.kind not in (WRITE, *_HARMLESS)), None)


def possible_rerun_reason(actions: Sequence[Unrecorded]) -> str | None:
    """Return the action because of which a rollout may run again after a crash, if any."""
    in_step = (action.what for action in actions if action.kind == STEP_CONNECTION)
    return rerun_reason(actions) or next(in_step, None)


def side_effect(actions: Iterable[Unrecorded]) -> str | None:
    """Return the first action whose effect may outlive a crash and then be repeated, if any."""
    in_memory = EVENT, STEP_CHANGE, *_HARMLESS
    return next((each.what for each in actions if each.kind not in in_memory), None)


def can_replay_finished(actions: Sequence[Unrecorded]) -> bool:
    """Return whether a finished rollout can be replayed without effects, and without its steps."""
    return not side_effect(actions) and all(each.kind != STEP_CHANGE for each in actions)
