"""A model of one Gym server: its HOLD phase, its newest fence and the messages in flight to it.

`Gate` handles those messages as participants/gym/servers/hold/gate.py does.
"""

from __future__ import annotations

import enum
from typing import NamedTuple

from quiesce.fsm.checking.model.firing import Firing
from quiesce.fsm.checking.model.step_actions import RELEASES
from quiesce.fsm.tables import hold
from quiesce.fsm.tables.table import Row, Table

UNKNOWN, OURS, NEWER = 0, 1, 2  # fences, oldest first
DOWN = "down"  # its process is gone; not a phase of HOLD
WRITING, TAKE = "writing", "take"  # a commit in progress; the fence of a newer controller
ASKED, YES, NO, LOST = "asked", "yes", "no", "lost"
# The model's messages that hold.py lists under another name, that of their route.
_ROUTES = {"stage": "restore", TAKE: "fence"}


class Broken(Exception):
    """A rule was broken in the middle of a move; the message is the rule."""


class Guard(enum.Enum):
    """The checks that the engine and the gate add to the tables. A test disables each in turn."""

    EPOCH = "the answer of an earlier step is dropped"
    OLDER_FENCE = "a message with an older fence is refused (H1)"
    ENDED_FENCE = "a message of a hold that has ended is refused (H1)"
    MUST_STAND = "a commit that is written asks whether its hold still stands (H3)"
    PHASE = "a message that does not fit the phase is refused (H2)"
    ONLY_STAGED = "an activation is confirmed only where something was staged (R1)"
    CHECK_PHASE = "the hold check asks for the phase (S4)"
    CHECK_MOVED = "the hold check asks whether anything moved (S4)"
    CLAIMED = "a folder that somebody claimed is not renamed (S2)"


class Server(NamedTuple):
    """The state of one server.

    Attributes:
        callee: Whether it is a callee rather than a caller.
        ended: How the hold of `fence` ended, if it has.
        box: The messages in flight to it.
        reply: The state of its response to the latest message.
        still: It has drained, and nothing has changed since.
        part: Its part in the draft is complete.
        active: This restore has activated it.
    """

    callee: bool
    phase: str = hold.OPEN
    fence: int = UNKNOWN
    ended: str = ""
    box: tuple[str, ...] = ()
    reply: str = ""
    told: bool = False
    still: bool = False
    part: bool = False
    active: bool = False

    @property
    def closed(self) -> bool:
        """Whether the server is up, but accepts no new work."""
        return self.phase not in (hold.OPEN, DOWN)

    def without(self, message: str) -> Server:
        """Return the server with one copy of this message no longer in flight."""
        box = list(self.box)
        box.remove(message)
        return self._replace(box=tuple(box))

    def sent(self, message: str) -> Server:
        """Return the server with this message in flight to it."""
        return self._replace(box=tuple(sorted((*self.box, message))))


class Gate(Firing):
    """Handles messages as a real server's gate does, using the same table."""

    def __init__(self, table: Table, guards: frozenset[Guard], fired: set[tuple[str, Row]]) -> None:
        super().__init__(table, fired)
        self._messages, self._guards = hold.messages(table), guards
        self.finished = {hold.COMMITTED, hold.STAGED}  # the phases that a hold check accepts

    def handle(self, server: Server, message: str) -> tuple[Server, bool | None]:
        """Return the server's new state and whether it accepts, or None if it responds later."""
        if server.phase == DOWN:
            return server, False
        if message == WRITING:
            return self._written(server)
        admitted = self._admit(server, message)
        if admitted is None:
            # For a release, a stale fence counts as success, because the hold has ended (H1).
            return server, message in ("resume", "rollback")
        if message == "drain":
            return self._drain(admitted)
        if message == "check":
            return admitted, self._stands(admitted)
        return self._perform(admitted, message)

    def lapse(self, server: Server) -> Server:
        """Return the server after its lease has expired, which reopens it."""
        return self._fire(server, hold.LAPSE)._replace(ended=hold.LAPSE)

    # -- fencing (H1) --------------------------------------------------------------------------

    def _admit(self, server: Server, message: str) -> Server | None:
        """Return the server with the message's fencing token applied, or None if it is stale."""
        fence = NEWER if message == TAKE else OURS
        if fence > server.fence:
            if server.fence != UNKNOWN:
                server = self._fire(server, hold.NEWER)
            return server._replace(fence=fence, ended="")
        if fence < server.fence and Guard.OLDER_FENCE in self._guards:
            return None
        if server.ended and Guard.ENDED_FENCE in self._guards and _is_refused(server, message):
            return None
        return server

    # -- message handlers ----------------------------------------------------------------------

    def _perform(self, server: Server, message: str) -> tuple[Server, bool | None]:
        """Handle a message that takes effect once. A repeat gets the recorded response."""
        event = self._messages[_ROUTES.get(message, message)].event
        if message == TAKE and (server.phase, event) not in self._rows:
            raise Broken(f"H1: a newer fence is refused by a server that is {server.phase}")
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

    def _is_misplaced(self, server: Server, message: str) -> bool:
        """Return whether the server's current phase does not accept this message."""
        guard = Guard.PHASE
        if message == "activate":
            message, guard = ("resume", guard) if server.active else (message, Guard.ONLY_STAGED)
        taken_in = self._messages[_ROUTES.get(message, message)].taken_in
        return guard in self._guards and server.phase not in taken_in

    def _drain(self, server: Server) -> tuple[Server, bool]:
        """Finish the work in flight, and return the server and whether it accepts the drain."""
        if server.phase in hold.STOPPING:
            return self._fire(server, hold.QUIET)._replace(still=True), True
        return server, server.phase in self._messages["drain"].taken_in

    def _written(self, server: Server) -> tuple[Server, bool]:
        """Finish a commit, and return the server and whether the commit succeeded."""
        stands = server.fence == OURS and not server.ended and server.closed
        if Guard.MUST_STAND in self._guards and not stands:
            return server, False
        return self._fire(server, hold.COMMIT)._replace(part=True), True

    def _stands(self, server: Server) -> bool:
        """Return whether the server is still paused in the expected phase, and unchanged."""
        finished = server.phase in self.finished
        moved = not server.still and server.closed and Guard.CHECK_MOVED in self._guards
        return (finished or Guard.CHECK_PHASE not in self._guards) and not moved

    def _fire(self, server: Server, event: str) -> Server:
        """Take the event's transition, or raise `Broken` if the table has none."""
        row = self.fire(server.phase, event)
        if row is None:
            raise Broken(f"HOLD has no row for {event!r} in {server.phase!r}")
        return server._replace(phase=row.target, still=server.still and row.target != hold.OPEN)


def _is_refused(server: Server, message: str) -> bool:
    """Return whether a server whose hold has already ended rejects this message."""
    if message not in RELEASES:
        return True
    event = hold.RESUME if message == "activate" else message
    return bool(hold.refusal_after(server.ended, event, restoring=message != "resume"))
