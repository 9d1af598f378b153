"""The HOLD table: the states of one Gym server, and the messages that each state accepts.

The server's gate, the model checker and the conformance suite for servers in other languages all
read their rules from here. The specification is specs/hold.md.
"""

from __future__ import annotations

from collections.abc import Mapping

from attrs import frozen

from quiesce.fsm.tables.table import PARKED, PARKING, RUN, STAY, Rules, StateTable, TableState

PREPARE, QUIET, COMMIT = "prepare", "quiet", "commit"
FENCE, STAGE, ROLLBACK = "fence", "stage", "rollback"
RESUME, LAPSE, NEWER = "resume", "lapse", "newer"
EVENTS = (PREPARE, QUIET, COMMIT, FENCE, STAGE, RESUME, ROLLBACK, LAPSE, NEWER)

OPEN, CLOSING, HELD, COMMITTED = "open", "closing", "held", "committed"
FENCING, FENCED, STAGED = "fencing", "fenced", "staged"

_LET_GO = {LAPSE: OPEN, NEWER: OPEN}
# An abort may overtake its own prepare, so releasing an open server is expected (H1).
_IDLE = {RESUME: STAY, ROLLBACK: STAY, NEWER: STAY}


def _line(name: str, rollouts: str, **moves: str) -> TableState:
    """Build a state of the server's state machine. `moves` maps each event to the next state.

    `rollouts` says whether rollouts run or are paused in that state.
    """
    return TableState(name, moves, None, rollouts)


# A save goes `open → closing → held → committed → open`, and a restore goes `open → fencing →
# fenced → staged → open`. The event `newer` is a message with a higher fence, which ends the older
# hold first (H1).
# fmt: off
HOLD = StateTable("hold", OPEN, EVENTS, (
    #     state      rollouts
    _line(OPEN,      RUN,      prepare=CLOSING, fence=FENCING,  **_IDLE),
    _line(CLOSING,   PARKING,  quiet=HELD,      resume=OPEN,    **_LET_GO),
    _line(HELD,      PARKED,   commit=COMMITTED, resume=OPEN,   **_LET_GO),
    _line(COMMITTED, PARKED,                    resume=OPEN,    **_LET_GO),
    _line(FENCING,   PARKING,  quiet=FENCED,    rollback=OPEN,  **_LET_GO),
    _line(FENCED,    PARKED,   stage=STAGED,    rollback=OPEN,  **_LET_GO),
    # Only here does resume activate. Rollback, lapse and a newer fence drop the staged state (R1).
    _line(STAGED,    PARKED,   resume=OPEN,     rollback=OPEN,  **_LET_GO),
), rules=Rules(spontaneous=frozenset({LAPSE})))
# fmt: on
CLOSED = frozenset(HOLD.states) - {OPEN}
STOPPING = frozenset({CLOSING, FENCING})  # no new work, but work in flight continues
RESTORING = frozenset({FENCING, FENCED, STAGED})

# -- messages, by the last part of their route -----------------------------------------------------

# The codes for refusing a message. A refused message changes nothing.
INVALID_PHASE = "invalid_phase"  # the server's state does not accept the message (H2)
CONFLICT = "checkpoint_conflict"  # it was sent before, with other arguments (H2)
STALE_FENCE = "stale_fence"  # its fence is older than the newest, or its hold was ended (H1)
LEASE_EXPIRED = "lease_expired"  # the lease of its hold expired (H3)
FOREIGN_ROOT = "foreign_root"  # the server has live rollouts of another root (H1)


@frozen
class MessageRule:
    """How a server handles one kind of control message.

    Attributes:
        event: The HOLD event that the message causes.
        accepted_in: The states that accept it. If HOLD has no cell for the event in such a state,
            the state does not change.
        recorded: Whether a repeat gets the first response instead of running again (H2).
    """

    event: str
    accepted_in: frozenset[str]
    recorded: bool = True


def messages(table: StateTable) -> Mapping[str, MessageRule]:
    """Return the rules for each control message of a server that runs this state machine.

    `status` and `precopy` are not included, because they ignore fencing tokens, and neither pause
    nor resume the server.
    """

    def where(event: str) -> frozenset[str]:
        """Return the states that have a transition for this event."""
        return frozenset(row.source for row in table.rows() if row.event == event)

    return {
        "prepare": MessageRule(PREPARE, where(PREPARE)),
        "drain": MessageRule(QUIET, CLOSED - {STAGED}, recorded=False),
        "renew": MessageRule("", CLOSED, recorded=False),
        "commit": MessageRule(COMMIT, where(COMMIT)),
        "fence": MessageRule(FENCE, where(FENCE)),
        "restore": MessageRule(STAGE, where(STAGE)),
        "discard": MessageRule("", frozenset({STAGED}), recorded=False),
        "resume": MessageRule(RESUME, where(RESUME)),
        # This is the `resume` of a restore. A server that has nothing staged must not appear to be
        # restored (R1).
        "activate": MessageRule(RESUME, frozenset({STAGED})),
        "rollback": MessageRule(ROLLBACK, where(ROLLBACK)),
    }


MESSAGES = messages(HOLD)


def refusal_after(ended_by: str, event: str, *, restoring: bool) -> str:
    """Return the refusal code for a message about a pause that is over, or "" to accept it.

    `event` is what the message requests, and `ended_by` the event that ended the pause (H1 to H3).

    After a save, a late `resume` or `rollback` is always accepted. After a restore, `resume` is
    accepted only if the server switched to the loaded state, and `rollback` only if it did not
    (R1).
    """
    released = event in (RESUME, ROLLBACK)
    if released and (not restoring or (ended_by == RESUME) == (event == RESUME)):
        return ""
    return LEASE_EXPIRED if ended_by == LAPSE else STALE_FENCE
