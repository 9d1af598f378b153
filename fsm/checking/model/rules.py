"""The invariants that every world must satisfy.

Their clauses are in save.md, pause.md, restore.md and hold.md in specs/. A check that returns a
string returns the broken rule, or "" if there is none.
"""

from __future__ import annotations

from collections.abc import Iterable

from quiesce.fsm.checking.model.world import (
    AFTER_CUT,
    BEFORE_ACTIVATION,
    BEFORE_BLOCK,
    BEFORE_PUBLISH,
    NEWER,
    NO_FOLDER,
    OFF,
    ON,
    OURS,
    OVER,
    PUBLISHED,
    RELEASES,
    RELEASING,
    SEALED,
    TAKE,
    TRASH,
    UNDOING,
    ProtocolWorld,
    ServerState,
)
from quiesce.fsm.tables import hold
from quiesce.fsm.tables.save import CANCELLED, CLAIMED, FAILED, HOLD_LOST, LATE, OK
from quiesce.fsm.tables.table import OPTIONAL, Row

# The members of `ProtocolWorld.facts` that are not actions.
ONE_INSTANT, WENT_WRONG, UNKNOWN = "one instant", "went wrong", "outcome unknown"
STOPPED = "stopped while everyone stayed paused"  # S11
LOSS_KNOWN, BREACHED = "a lost hold was reported", "the block ran without a hold"  # U3, U4
TOKEN_ISSUED = "handed_over"  # the terminal state of a split restore's first process (R8)
RECORD = "record"
RAN_ON = "rollouts resumed before the failure"  # release_at="cut" (S10)
RELEASE_SENT = frozenset({"resume callers", "activate callers", "rollback callers"})
_PARKING = (hold.CLOSING, hold.FENCING)
# The terminal states of an operation without faults. An unknown outcome is not a fault (S2).
_SUCCESS = frozenset({"resumed", "published", "publish_unresolved"})


def problem(world: ProtocolWorld, step: str | None) -> str:
    """Return the first protocol rule that this model state breaks, or "" if it breaks none.

    `step` is the step that the controller is running, if any.
    """
    found = (
        _undo_violation(world, step)
        or _fence_violation(world)
        or _message_violation(world)
        or _order_violation(world)
    )
    return found or _going_back_violation(world) or _block_violation(world, step)


# -- checks of every world -------------------------------------------------------------------------


def _fence_violation(world: ProtocolWorld) -> str:
    """Return the broken rule if a server obeys an ended or outdated operation, or "" (H1)."""
    for server in world.servers:
        if server.closed and server.ended:
            return "H1: a server is closed by a hold that has ended"
        if server.fence == NEWER and server.ended in (hold.RESUME, hold.ROLLBACK):
            return "H1: an older attempt ended the hold of a newer one"
    return ""


def _message_violation(world: ProtocolWorld) -> str:
    """Return the broken rule if a message is in flight when it must not be, or ""."""
    awaited = any(server.reply for server in world.servers)
    if world.barrier and awaited:
        return "S3: Gym is called while the data-plane barrier is held"
    for server in world.servers:
        if not server.contacted and (
            (server.closed and server.fence == OURS) or set(server.inbox) - {TAKE}
        ):
            return "S6: a message went to a server that is not marked as contacted"
        own = "again" not in world.token  # fencing refuses what a dead process sent (H1)
        if own and world.renewal == "on" and RELEASES.intersection(server.inbox):
            return "H3: a renewal in flight may re-arm a released lease"
    return ""


def _order_violation(world: ProtocolWorld) -> str:
    """Return the broken rule if servers pause or resume in the wrong order, or "" (S5).

    A server must pause before the servers that it calls. Nothing is checked after a server fault,
    because a crash reopens a server regardless of any order.
    """
    if world.server_faulted:
        return ""
    callers, callees = _split_by_rank(world.servers)
    if world.dispatch and any(server.closed for server in callers):
        return "S5: work is sent to callers that are closed"
    if any(server.closed for server in callees) and not all(server.closed for server in callers):
        return "S5: a callee is held while a caller runs"
    if any(server.phase in _PARKING for server in callers) and any(
        server.closed and server.phase not in _PARKING for server in callees
    ):
        return "S5: a callee is frozen while a caller's turns are in flight"
    if WENT_WRONG in world.facts:
        return ""
    if any(server.part for server in callees) and not all(server.part for server in callers):
        return "S5: a callee wrote its part before the callers' indexes existed"
    return ""


def _going_back_violation(world: ProtocolWorld) -> str:
    """Return the broken rule if a restore's choice of snapshot is not crash-safe, or "" (R9).

    The choice must be on disk before any server is contacted, and stay there until the rollback.
    """
    restoring = not world.folder and world.state != OVER
    contacted = any(server.contacted for server in world.servers)
    if restoring and contacted and not world.facts & {"persist choice", WENT_WRONG}:
        return "R9: a server is contacted before the choice of snapshot is durable"
    if "withdraw" in world.facts and "rollback callers" not in world.facts:
        return "R9: the choice is withdrawn before the servers are rolled back"
    return ""


def _block_violation(world: ProtocolWorld, step: str | None) -> str:
    """Return the broken rule if a pause mishandles the trainer's `with` block, or ""."""
    if {"end block", "stop renewal"} <= world.facts and step not in RELEASING:
        return "U2: the pause goes back to holding after its release has begun"
    if "begin block" not in world.facts or "end block" in world.facts:
        return ""
    if step != "hold":
        return "U3: the pause proceeds to its release while the block runs"
    return "U3: the leases are not renewed while the block runs" if world.renewal == OFF else ""


def _split_by_rank(servers: Iterable[ServerState]) -> tuple[list[ServerState], list[ServerState]]:
    """Return the servers that make calls, such as agents, and those that receive them."""
    callers = [server for server in servers if not server.callee]
    return callers, [server for server in servers if server.callee]


def _undo_violation(world: ProtocolWorld, step: str | None) -> str:
    """Return the rule about aborting that this model state breaks, or "".

    A failed operation must abort, but never once its snapshot may be published or a server uses the
    restored state.
    """
    if WENT_WRONG in world.facts and step not in UNDOING and world.state != OVER:
        return "S1: the attempt continues after a failure"
    if step in UNDOING and (world.folder == PUBLISHED or world.renaming):
        return "S2: an attempt is undone whose folder is, or may become, published"
    if step == "rollback" and any(server.active for server in world.servers):
        return "R1: a restore is rolled back after it has activated a server"
    return ""


# -- checks at specific moments, which return the world with `broken` set on a violation -----------


def record_event(world: ProtocolWorld, step: str | None, event: str) -> ProtocolWorld:
    """Record in the world what the event means, such as that success is now ruled out (S1, S4)."""
    if step == "stay" and event == OK and "wait" not in world.facts:
        return world._replace(broken="S11: the participants are released without a request")
    if event == OK or step is None or (step in OPTIONAL and event in (FAILED, LATE)):
        return world
    if step == "hold" and event == HOLD_LOST:  # the other holds are still renewed (U3)
        return world._replace(facts=world.facts | {LOSS_KNOWN}, renewal=ON)
    if step in RELEASING:
        return world._replace(incomplete=world.incomplete or event in (FAILED, LATE))
    if step == "publish" and event == LATE:
        return world._replace(facts=world.facts | {UNKNOWN})
    if step == "stay" and event == CANCELLED:
        return world._replace(facts=world.facts | {STOPPED})
    after_cut = step in AFTER_CUT and event == HOLD_LOST
    if after_cut or step == "stay" or (step == "publish" and event != CLAIMED):
        return world
    # The actions done so far no longer count.
    ran_on = world.incomplete or bool(world.facts & RELEASE_SENT)
    return world._replace(facts=frozenset({WENT_WRONG, RAN_ON} if ran_on else {WENT_WRONG}))


def record_instant(world: ProtocolWorld, *, staged: bool) -> ProtocolWorld:
    """If no server's state is changing, record that all parts belong to the same instant.

    `staged` is True when a restore loads the controller (R1), and False when a save captures the
    snapshot's content (S4).
    """
    if staged:
        quiet = all(server.phase == hold.STAGED and server.quiet for server in world.servers)
    else:
        quiet = world.barrier and all(server.part and server.quiet for server in world.servers)
    return world._replace(facts=world.facts | {ONE_INSTANT}) if quiet else world


def check_block_start(world: ProtocolWorld) -> ProtocolWorld:
    """Mark the world as broken if a pause's block begins before all servers are paused."""
    if missing := [action for action in BEFORE_BLOCK if action not in world.facts]:
        return world._replace(broken=f"U1: the block begins without {missing[0]!r}")
    if not world.server_faulted and not _all_held(world):
        return world._replace(broken="U1: the block begins while a server is not held")
    return world


def record_block_end(world: ProtocolWorld) -> ProtocolWorld:
    """Record whether any server resumed before the trainer's `paused` block ended.

    An ended pause never restarts, so a server that is paused now was paused throughout (H1).
    """
    if "begin block" not in world.facts:
        return world._replace(broken="U1: a block ends that has not begun")
    return world if _all_held(world) else world._replace(facts=world.facts | {BREACHED})


def _all_held(world: ProtocolWorld) -> bool:
    """Return whether every server is paused by the modelled operation."""
    return all((server.phase, server.fence) == (hold.HELD, OURS) for server in world.servers)


def check_publish(world: ProtocolWorld) -> ProtocolWorld:
    """Mark the world as broken if the snapshot is not ready to be published."""
    return world._replace(
        broken=_precondition_violation(world, BEFORE_PUBLISH, "published")
        or _folder_violation(world)
    )


def _folder_violation(world: ProtocolWorld) -> str:
    """Return the broken rule if the snapshot lacks its manifest or a server's files, or ""."""
    if world.folder != SEALED:
        return f"S2: the folder that is renamed is {world.folder}, not sealed"
    if not all(server.part for server in world.servers):
        return "S1: published without the part of every server"
    return ""


def check_activation(world: ProtocolWorld) -> ProtocolWorld:
    """Mark the world as broken if the restored state is not ready to be activated."""
    needed = (*BEFORE_ACTIVATION, "take over") if world.first else BEFORE_ACTIVATION
    return world._replace(broken=_precondition_violation(world, needed, "activated"))


def _precondition_violation(world: ProtocolWorld, needed: tuple[str, ...], done: str) -> str:
    """Return why a snapshot must not be published or activated yet, or "" if it may be.

    `needed` lists the actions that must have happened. `done` is the verb for the message.
    """
    missing = [action for action in needed if action not in world.facts]
    if missing:
        return f"{done} without {missing[0]!r}"
    if WENT_WRONG in world.facts:
        return f"S1: {done} after a failure"
    if ONE_INSTANT not in world.facts:
        return f"S4: what is {done} does not describe one instant"
    return ""


def check_claim(world: ProtocolWorld) -> ProtocolWorld:
    """Mark the model state as broken if an aborting save cleans up before rollouts resume (S6).

    The save may delete its unpublished snapshot only after it has tried to resume them.
    """
    if world.dispatch or world.incomplete:
        return world
    return world._replace(broken="S6: a release waits for the disk")


def token_issuer_violation(row: Row | None) -> str:
    """Return the broken rule unless the transition `row` ends the first process, or "" (R8).

    The first process of a split restore must do nothing more once it has issued its token.
    """
    if row is None:
        return "R8: the first process has no row for this event"
    if row.target != TOKEN_ISSUED:
        return f"R8: the token is issued, but the first process continues to {row.target!r}"
    return ""


# -- checks at the end of an operation -------------------------------------------------------------


def outcome_violation(world: ProtocolWorld, *, restoring: bool, faultless: bool) -> str:
    """Return the broken rule if the final state misreports what happened, or "".

    A server that was left paused also breaks a rule (S6). `faultless` means that no fault was
    injected, so the operation must have succeeded.
    """
    of_saving = _end_of_pause if world.folder == NO_FOLDER else _end_of_save
    meaning = _end_of_restore(world) if restoring else of_saving(world)
    if meaning:
        return f"{meaning} in {world.state!r}"
    if faultless and world.state not in _SUCCESS:
        return f"nothing went wrong, but the final state is {world.state!r}"
    return _release_violation(world)


def _end_of_save(world: ProtocolWorld) -> str:
    """Return how a save's final state contradicts what happened, or ""."""
    published = world.folder == PUBLISHED
    match world.state:
        case "resumed" | "release_pending" | "published":
            if not published:
                return "S2: nothing is published"
            if world.state != "published" and (world.state == "resumed") == world.incomplete:
                return "S6: the outcome does not say who was released"
        case "left_paused":
            if not published or STOPPED not in world.facts:
                return "S11: the save was not stopped while it stayed paused"
        case "publish_unresolved":
            if UNKNOWN not in world.facts:
                return "S2: the outcome is unknown although the publish did not time out"
        case _:
            return _end_of_abort(world)
    return ""


def _end_of_pause(world: ProtocolWorld) -> str:
    """Return how a pause's final state contradicts what happened, or ""."""
    if (world.state == "aborted") != (WENT_WRONG in world.facts):
        return "U4: the outcome does not say whether something went wrong"
    if world.state == "aborted":
        return ""
    if "end block" not in world.facts:
        return "U2: the participants are released before the block has ended"
    if BREACHED in world.facts and LOSS_KNOWN not in world.facts:
        return "U4: a hold was lost during the block, and the outcome does not say so"
    if (world.state == "resumed") == world.incomplete:
        return "S6: the outcome does not say who was released"
    return ""


def _end_of_abort(world: ProtocolWorld) -> str:
    """Return how an aborted save's final state contradicts what happened, or ""."""
    if world.folder == PUBLISHED or world.renaming:
        return "S1: the folder is, or may become, published"
    if WENT_WRONG not in world.facts:
        return "S10: nothing had gone wrong before the rename"
    if (world.state == "discarded") != (RAN_ON in world.facts):
        return "S10: the outcome does not say whether rollouts had resumed"
    if "claim" not in world.facts and not world.incomplete:
        return "S1: the unpublished folder was not claimed"
    if world.folder != TRASH and not world.bad_disk and not world.incomplete:
        return "S1: the unpublished folder is still there"
    return ""


def _end_of_restore(world: ProtocolWorld) -> str:
    """Return how a restore's final state contradicts what happened, or ""."""
    if world.state == TOKEN_ISSUED:
        return "R8: the restore ended without a process taking the token"
    if world.state == "failed":
        return "" if world.incomplete else "R1: every server had confirmed"
    if world.incomplete:
        return "R1: not every server had confirmed"
    if world.state == "resumed" and not all(server.active for server in world.servers):
        return "R1: not every server was activated"
    if world.state == "aborted" and any(server.active for server in world.servers):
        return "R1: a server was activated"
    if world.state == "aborted" and WENT_WRONG not in world.facts:
        return "R1: nothing had gone wrong"
    if world.state == "aborted" and "withdraw" not in world.facts:
        return "R9: the restore was rolled back, but its choice was not withdrawn"
    return ""


def _release_violation(world: ProtocolWorld) -> str:
    """Return the broken rule if an ended operation left servers or sending paused, or "" (S6)."""
    if world.state == "left_paused":
        return ""  # rollouts would have no controller, so the leases end the holds (S11)
    contacted = any(server.contacted for server in world.servers)
    if contacted and not world.facts & (RELEASE_SENT | {RAN_ON}) and not world.incomplete:
        return "S6: the attempt is over, but no server was released"
    if not world.server_faulted and any(
        server.closed and server.fence == OURS for server in world.servers
    ):
        return "S6: the attempt is over, but a server is still held"
    rolled_back = "rollback callers" in world.facts
    if not world.dispatch and not rolled_back and not world.incomplete:
        return "S6: the attempt is over, but dispatch has not resumed"
    return ""
