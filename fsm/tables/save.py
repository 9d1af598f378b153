"""The SAVE table: the states of one save (specs/save.md).

Each line gives a state, what the rollouts do in it, the step that runs, and the next state for each
event. The event `late` means that the step missed its deadline.
"""

from __future__ import annotations

from attrs import evolve

from quiesce.fsm.tables.table import (
    NO_DEADLINE,
    PARKED,
    PARKING,
    RUN,
    STAY,
    Rules,
    StateTable,
    TableState,
)

OK, FAILED, LATE, HOLD_LOST = "ok", "failed", "late", "hold_lost"
CANCELLED, CLAIMED = "cancelled", "claimed"
EVENTS = (OK, FAILED, LATE, HOLD_LOST, CANCELLED, CLAIMED)

# Cells that many lines share, here and in RESTORE.
ABORT = {FAILED: "aborting", LATE: "aborting", HOLD_LOST: "aborting", CANCELLED: "aborting"}
# After the cut, the parts describe one instant, so a lost hold can no longer spoil them (S4).
_CUT = ABORT | {HOLD_LOST: STAY}
# From the rename on, outside events are remembered but do not stop the save (S2, S6).
SHIELDED = {HOLD_LOST: STAY, CANCELLED: STAY}


def line(name: str, rollouts: str, step: str, **moves: str) -> TableState:
    """Build a state of a state machine. `moves` maps each event to the next state.

    `step` is the work that runs in the state, and `rollouts` says whether rollouts run or are
    paused.
    """
    return TableState(name, moves, step, rollouts)


def end(name: str, events: tuple[str, ...] = EVENTS, rollouts: str = RUN) -> TableState:
    """Build a terminal state, which accepts and ignores every event."""
    return TableState(name, dict.fromkeys(events, STAY), rollouts=rollouts, terminal=True)


RULES = Rules(
    abort="aborting",
    failures=frozenset({FAILED, LATE, HOLD_LOST, CANCELLED}),
    releasing=frozenset({"resume", "abort"}),
    spontaneous=frozenset({FAILED, LATE, CLAIMED}),
)
DEADLINES = {
    "precopy": "precopy_timeout_s",
    "pause": "prepare_timeout_s",
    "prepare": "prepare_timeout_s",
    "drain": "prepare_timeout_s",
    "commit": "commit_timeout_s",
    "cut": "cut_timeout_s",
    "seal": "seal_timeout_s",
    "publish": "hold_after_seal_s",
    "stay": NO_DEADLINE,
    "resume": "release_timeout_s",
    "abort": "abort_timeout_s",
    "discard": "seal_timeout_s",
}

# fmt: off
SAVE = StateTable("save", "idle", EVENTS, (
    #    state            rollouts  step        ok                      else
    # No rollout is waiting yet. What the precopy misses is written during the pause (H11).
    line("idle",          RUN,      "precopy",  ok="precopied",
                                    **ABORT | {FAILED: "precopied", LATE: "precopied"}),
    line("precopied",     RUN,      "pause",    ok="paused",            **ABORT),
    line("paused",        RUN,      "prepare",  ok="draining",          **ABORT),
    line("draining",      PARKING,  "drain",    ok="drained",           **ABORT),
    line("drained",       PARKED,   "commit",   ok="gym_committed",     **ABORT),
    line("gym_committed", PARKED,   "cut",      ok="rl_cut",            **ABORT),
    line("rl_cut",        PARKED,   "seal",     ok="sealed",            **_CUT),
    # There is no `failed` here. Only a successful claim of the folder proves that it was not
    # published, and `late` means that the outcome is unknown (S2).
    line("sealed",        PARKED,   "publish",  ok="published",         claimed="aborting",
                                                late="unresolved",      **SHIELDED),
    line("published",     PARKED,   "resume",   ok="resumed",           failed="release_pending",
                                                late="release_pending", **SHIELDED),
    line("unresolved",    PARKED,   "resume",   ok="publish_unresolved",
         failed="publish_unresolved",           late="publish_unresolved", **SHIELDED),
    line("aborting",      PARKED,   "abort",    ok="aborted",           failed="aborted",
                                                late="aborted",         **SHIELDED),
    end("resumed"),
    end("release_pending"),
    end("publish_unresolved"),
    end("aborted"),
), DEADLINES, RULES)
# fmt: on


def release_at_cut(save: StateTable) -> StateTable:
    """Return a save state machine that resumes rollouts before the manifest is written (S10).

    Rollouts resume once all state is captured, and are not paused again. If some servers do not
    confirm resuming, the save continues and lists those servers in its outcome. A later failure
    only deletes the unpublished snapshot.
    """
    cut, publish = save.state_of("seal"), save.state_of("publish")
    anyway = dict.fromkeys((OK, FAILED, LATE), "released")
    instead = {"aborting": "discarding", "unresolved": "publish_unresolved"}
    later = [
        evolve(
            state,
            name="released" if state is cut else state.name,
            rollouts=RUN,
            moves={event: instead.get(target, target) for event, target in state.moves.items()},
        )
        for state in (*save.before(publish)[len(save.before(cut)) :], publish)
    ]
    lines = (
        *save.before(cut),
        evolve(cut, step="resume", moves={**anyway, **SHIELDED}),
        *later,
        line("discarding", RUN, "discard", ok="discarded", failed="discarded", late="discarded",
             **SHIELDED),
        save.states["aborting"],
        *map(end, ("published", "publish_unresolved", "discarded", "aborted")),
    )  # fmt: skip
    return evolve(save, name="save_release_at_cut", lines=lines)


def stay_paused(save: StateTable) -> StateTable:
    """Return a variant of SAVE that waits between publish and resume, for a job about to stop.

    Rollouts stay paused and their leases are renewed until `let_go` is called. If one participant
    resumes early, the others are resumed too. If the process is stopped (`cancelled`), it resumes
    nothing, because the rollouts would have no controller. The servers then resume when their
    leases expire (S11).
    """
    publish = save.state_of("publish")
    release = dict.fromkeys((OK, FAILED, LATE, HOLD_LOST), publish.moves[OK])
    before = save.before(publish)
    lines = (
        *before,
        evolve(publish, moves={**publish.moves, OK: STAYING}),
        TableState(STAYING, {**release, CANCELLED: "left_paused"}, "stay", PARKED),
        *save.lines[len(before) + 1 :],
        end("left_paused", rollouts=PARKED),
    )
    return evolve(save, name="save_stay_paused", lines=lines)


STAYING = "staying"
SAVE_RELEASE_AT_CUT = release_at_cut(SAVE)
SAVE_STAY_PAUSED = stay_paused(SAVE)
SAVES = (SAVE, SAVE_RELEASE_AT_CUT, SAVE_STAY_PAUSED)
