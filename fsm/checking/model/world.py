"""The model's state: its Gym servers, and the actions of each step."""

from __future__ import annotations

import enum
from collections import Counter
from collections.abc import Iterable, Mapping
from typing import NamedTuple

from quiesce.fsm.tables import hold
from quiesce.fsm.tables.pause import PAUSE
from quiesce.fsm.tables.restore import RESTORES
from quiesce.fsm.tables.save import SAVES
from quiesce.fsm.tables.table import Row, StateTable, TableError

# -- row coverage ----------------------------------------------------------------------------------


class RowCoverage:
    """A base class for models that record which transitions of a state machine they take.

    Attributes:
        fired: The rows fired so far. The set may be shared with the model of another table.
        outcomes: How often each outcome was reached.
    """

    def __init__(self, table: StateTable, fired: set[tuple[str, Row]] | None = None) -> None:
        self.table = table
        self.fired = set[tuple[str, Row]]() if fired is None else fired
        self.outcomes = Counter[str]()
        self._rows = {(row.source, row.event): row for row in table.rows()}

    @property
    def rows_fired(self) -> set[tuple[str, Row]]:
        """The transitions taken so far, each with the name of its state machine."""
        return self.fired

    def fire(self, state: str, event: str) -> Row | None:
        """Record and return the transition for this state and event, or None if there is none."""
        row = self._rows.get((state, event))
        if row is not None:
            self.fired.add((self.table.name, row))
        return row


# -- the actions of each step, called its program, in the engine's order ---------------------------
# They mirror save_steps.py, pause_steps.py and restore_steps.py in fsm/running, and for the order
# among Gym servers, participants/gym/client/actor.py.
#
# An action is either a message to a rank of servers, written `verb whom`, or something that the
# controller does itself. Callers stand for agent servers, and callees for policy and resource
# servers (S5).


Programs = Mapping[str, tuple[str, ...]]

# Callees resume first (S5). No renewal may re-arm a released lease (H3).
_RELEASE = ("stop renewal", "resume callees", "resume callers", "open dispatch")

SAVE_PROGRAMS: Programs = {
    "precopy": ("copy ahead",),
    "pause": ("stop dispatch",),
    # A server is marked as contacted before its message is sent (S6).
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
        "persist choice",  # the choice to go back is durable before any server is contacted (R9)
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


def _check_programs(programs: Programs, tables: Iterable[StateTable]) -> None:
    """Raise `TableError` if `programs` lists no model actions for a state machine's step."""
    for table in tables:
        for line in table.lines:
            if line.step is not None and line.step not in programs:
                raise TableError(
                    f"table {table.name!r}: state {line.name!r} runs step {line.step!r}, which the "
                    f"model does not know: write its actions in fsm/checking/model/world.py"
                )


_check_programs(SAVE_PROGRAMS, (*SAVES, PAUSE))
_check_programs(RESTORE_PROGRAMS, RESTORES)


def _step_actions(programs: Programs, *steps: str) -> tuple[str, ...]:
    """Return the model's actions for these steps, in order. `programs` lists them by step."""
    return tuple(action for step in steps for action in programs[step])


# What must have been done before the block of a pause (U1), before the rename, and before anything
# is activated (R1).
BEFORE_BLOCK = _step_actions(SAVE_PROGRAMS, "pause", "prepare", "drain")
BEFORE_PUBLISH = _step_actions(SAVE_PROGRAMS, "pause", "prepare", "drain", "commit", "cut", "seal")
BEFORE_ACTIVATION = _step_actions(
    RESTORE_PROGRAMS, "discover", "fence", "load_data_plane", "restore_gym", "load_controller"
)
# After the cut, the parts describe one instant, so a lost hold can no longer spoil them (S4).
_SAVING = list(SAVE_PROGRAMS)
AFTER_CUT = frozenset(_SAVING[_SAVING.index("cut") + 1 : _SAVING.index("publish")])
# For each target of an action, the values of `ServerState.callee` that it selects.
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


# -- one Gym server --------------------------------------------------------------------------------
# `GateModel` handles those messages as quiesce/servers/hold/gate.py does.


UNKNOWN, OURS, NEWER = 0, 1, 2  # fences, oldest first
DOWN = "down"  # its process is gone; not a phase of HOLD
WRITING, TAKE = "writing", "take"  # a commit in progress; the fence of a newer controller
PENDING, YES, NO, LOST = "asked", "yes", "no", "lost"
# The model's messages that hold.py lists under another name, that of their route.
_ROUTES = {"stage": "restore", TAKE: "fence"}


class RuleViolation(Exception):
    """A rule was broken in the middle of a move; the message is the rule."""


class ProtocolGuard(enum.Enum):
    """The checks that engine and servers add to the state machines. A test disables each."""

    EPOCH = "the answer of an earlier step is dropped"
    OLDER_FENCE = "a message with an older fence is refused (H1)"
    ENDED_FENCE = "a message of a hold that has ended is refused (H1)"
    MUST_STAND = "a written commit checks that its hold is still active (H3)"
    PHASE = "a message that does not fit the phase is refused (H2)"
    ONLY_STAGED = "an activation is confirmed only where something was staged (R1)"
    CHECK_PHASE = "the hold check verifies the phase (S4)"
    CHECK_MOVED = "the hold check verifies that no state changed (S4)"
    CLAIMED = "a claimed folder is not renamed (S2)"


class ServerState(NamedTuple):
    """The state of one server.

    Attributes:
        callee: Whether it is a callee rather than a caller.
        ended: How the hold of `fence` ended, if it has.
        inbox: The messages in flight to it.
        reply: The state of its response to the latest message.
        quiet: It has drained, and nothing has changed since.
        part: Its part in the draft is complete.
        active: This restore has activated it.
    """

    callee: bool
    phase: str = hold.OPEN
    fence: int = UNKNOWN
    ended: str = ""
    inbox: tuple[str, ...] = ()
    reply: str = ""
    contacted: bool = False
    quiet: bool = False
    part: bool = False
    active: bool = False

    @property
    def closed(self) -> bool:
        """Whether the server is up, but accepts no new work."""
        return self.phase not in (hold.OPEN, DOWN)

    def without(self, message: str) -> ServerState:
        """Return the server with one copy of this message no longer in flight."""
        inbox = list(self.inbox)
        inbox.remove(message)
        return self._replace(inbox=tuple(inbox))

    def sent(self, message: str) -> ServerState:
        """Return the server with this message in flight to it."""
        return self._replace(inbox=tuple(sorted((*self.inbox, message))))


class GateModel(RowCoverage):
    """Models how a server handles control messages, using the real server's state machine."""

    def __init__(
        self, table: StateTable, guards: frozenset[ProtocolGuard], fired: set[tuple[str, Row]]
    ) -> None:
        super().__init__(table, fired)
        self._messages, self._guards = hold.messages(table), guards
        self.finished = {hold.COMMITTED, hold.STAGED}  # the phases that a hold check accepts

    def handle(self, server: ServerState, message: str) -> tuple[ServerState, bool | None]:
        """Deliver a message, and return (the server's new state, whether the server accepted it).

        The second item is None if the server responds later.
        """
        if server.phase == DOWN:
            return server, False
        if message == WRITING:
            return self._finish_commit(server)
        admitted = self._admit(server, message)
        if admitted is None:
            # For a release, a stale fence counts as success, because the hold has ended (H1).
            return server, message in ("resume", "rollback")
        if message == "drain":
            return self._drain(admitted)
        if message == "check":
            return admitted, self._is_still_held(admitted)
        return self._perform(admitted, message)

    def lapse(self, server: ServerState) -> ServerState:
        """Return the server after its lease has expired, which reopens it."""
        return self._fire(server, hold.LAPSE)._replace(ended=hold.LAPSE)

    # -- fencing (H1) --------------------------------------------------------------------------

    def _admit(self, server: ServerState, message: str) -> ServerState | None:
        """Return the server with the message's fencing token applied, or None if it is stale."""
        fence = NEWER if message == TAKE else OURS
        if fence > server.fence:
            if server.fence != UNKNOWN:
                server = self._fire(server, hold.NEWER)
            return server._replace(fence=fence, ended="")
        if fence < server.fence and ProtocolGuard.OLDER_FENCE in self._guards:
            return None
        if (
            server.ended
            and ProtocolGuard.ENDED_FENCE in self._guards
            and _is_refused(server, message)
        ):
            return None
        return server

    # -- message handlers ----------------------------------------------------------------------

    def _perform(self, server: ServerState, message: str) -> tuple[ServerState, bool | None]:
        """Handle a message that takes effect once. A repeat gets the recorded response."""
        event = self._messages[_ROUTES.get(message, message)].event
        if message == TAKE and (server.phase, event) not in self._rows:
            raise RuleViolation(
                f"H1: a server in the state {server.phase!r} refuses a newer save, pause or restore"
            )
        if server.ended and message in RELEASES:
            return server, True
        if self._is_misplaced(server, message):
            return server, False
        if message == "commit":
            return server.sent(WRITING), None
        after = self._fire(server, event)
        if message in RELEASES:
            activated = message == "activate" and server.phase == hold.STAGED
            after = after._replace(ended=event, active=server.active or activated)
        return after, True

    def _is_misplaced(self, server: ServerState, message: str) -> bool:
        """Return whether the server's current phase does not accept this message."""
        guard = ProtocolGuard.PHASE
        if message == "activate":
            message, guard = (
                ("resume", guard) if server.active else (message, ProtocolGuard.ONLY_STAGED)
            )
        accepted_in = self._messages[_ROUTES.get(message, message)].accepted_in
        return guard in self._guards and server.phase not in accepted_in

    def _drain(self, server: ServerState) -> tuple[ServerState, bool]:
        """Finish the work in flight, and return the server and whether it accepts the drain."""
        if server.phase in hold.STOPPING:
            return self._fire(server, hold.QUIET)._replace(quiet=True), True
        return server, server.phase in self._messages["drain"].accepted_in

    def _finish_commit(self, server: ServerState) -> tuple[ServerState, bool]:
        """Finish a commit, and return the server and whether the commit succeeded."""
        stands = server.fence == OURS and not server.ended and server.closed
        if ProtocolGuard.MUST_STAND in self._guards and not stands:
            return server, False
        return self._fire(server, hold.COMMIT)._replace(part=True), True

    def _is_still_held(self, server: ServerState) -> bool:
        """Return whether the server is still paused in the expected phase, and unchanged."""
        finished = server.phase in self.finished
        moved = not server.quiet and server.closed and ProtocolGuard.CHECK_MOVED in self._guards
        return (finished or ProtocolGuard.CHECK_PHASE not in self._guards) and not moved

    def _fire(self, server: ServerState, event: str) -> ServerState:
        """Take the event's transition, or raise `RuleViolation` if the table has none."""
        row = self.fire(server.phase, event)
        if row is None:
            raise RuleViolation(
                f"a server in the state {server.phase!r} got the event {event!r}, but its table "
                "has no such transition. Add one in fsm/tables/hold.py"
            )
        return server._replace(phase=row.target, quiet=server.quiet and row.target != hold.OPEN)


def _is_refused(server: ServerState, message: str) -> bool:
    """Return whether a server rejects this message for a pause that has already ended."""
    if message not in RELEASES:
        return True
    event = hold.RESUME if message == "activate" else message
    return bool(hold.refusal_after(server.ended, event, restoring=message != "resume"))


# -- the whole state -------------------------------------------------------------------------------


OVER = "over"  # the operation has ended or its controller has crashed; not a table state
# the renewal's states; NOTICED means `hold_lost` is queued
OFF, ON, NOTICED = "off", "on", "noticed"
UNPUBLISHED, SEALED, PUBLISHED, TRASH = "tmp", "sealed", "published", "trash"  # the folder's states
NO_FOLDER = "none"  # a pause has no folder


class ProtocolWorld(NamedTuple):
    """The state of the controller, its servers and the draft's folder.

    Attributes:
        faults: How many faults may still happen.
        done: How many actions of the running step are done. After the last, its result is queued.
        facts: The actions done in this operation, and other markers that the rules test.
        renaming: A rename was left running (S2).
        incomplete: A release or a clean-up did not reach everything.
        newer: Another controller has taken over.
        server_faulted: A fault has affected a server or a message.
        stale: An earlier step's result that is still to arrive.
        broken: The rule that the last move broke.
        first: In a split restore, whether the process that issued the token is `ON` or `OVER` (R8).
        token: Where that token is.
    """

    state: str
    servers: tuple[ServerState, ...]
    folder: str
    faults: int
    done: int = 0
    facts: frozenset[str] = frozenset()
    renewal: str = OFF
    dispatch: bool = True
    barrier: bool = False
    renaming: bool = False
    incomplete: bool = False
    newer: bool = False
    server_faulted: bool = False
    bad_disk: bool = False
    cancelled: bool = False
    stale: str = ""
    broken: str = ""
    first: str = ""
    token: str = ""


def with_server(world: ProtocolWorld, number: int, server: ServerState) -> ProtocolWorld:
    """Return the world with the server at index `number` replaced."""
    servers = world.servers
    return world._replace(servers=(*servers[:number], server, *servers[number + 1 :]))


def use_fault(world: ProtocolWorld, *, server_faulted: bool = True) -> ProtocolWorld:
    """Return the model state with one fewer fault left to inject.

    Pass `server_faulted=False` if the fault affects neither a server nor a message, as with a disk
    error.
    """
    return world._replace(
        faults=world.faults - 1, server_faulted=world.server_faulted or server_faulted
    )


def without_controller(world: ProtocolWorld) -> ProtocolWorld:
    """Return the world without its controller, in which only servers and their messages remain."""
    servers = tuple(
        ServerState(
            server.callee, server.phase, server.fence, server.ended, server.inbox, contacted=True
        )
        for server in world.servers
    )
    return ProtocolWorld(
        OVER,
        servers,
        "",
        0,
        dispatch=False,
        newer=world.newer,
        server_faulted=True,
        first=world.first,
    )
