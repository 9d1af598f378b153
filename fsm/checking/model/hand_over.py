"""A model of a split restore, which runs both of its tables against HOLD in one world (R8).

The first process runs its table until it issues the token, and after that only renews the leases
(`ProtocolWorld.first`). The second process becomes the world's controller when it takes the token.
In between, there is no controller.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

from quiesce.fsm.checking.model import rules
from quiesce.fsm.checking.model.protocol import Move, ProtocolModel, without_pending_reply
from quiesce.fsm.checking.model.world import (
    OFF,
    ON,
    OURS,
    OVER,
    RELEASING,
    ProtocolWorld,
    use_fault,
    without_controller,
)
from quiesce.fsm.tables.restore import HANDED_OVER, RESTORE_HANDING_OVER, RESTORE_TAKING_OVER
from quiesce.fsm.tables.save import CANCELLED, FAILED, HOLD_LOST, LATE, OK
from quiesce.fsm.tables.table import Row, StateTable

TABLES = (RESTORE_HANDING_OVER, RESTORE_TAKING_OVER)
# The token's states: in transit and in use, first for the second process and then for a third.
ISSUED, TAKEN, REISSUED, TAKEN_AGAIN = "issued", "taken", "reissued", "taken again"


class SplitRestoreModel(ProtocolModel):
    """Models a restore that one process begins and another one finishes."""

    def __init__(
        self,
        servers: int,
        faults: int,
        *,
        tables: tuple[StateTable, StateTable] = TABLES,
        **options: Any,
    ) -> None:
        """Create the model. `options` are passed on to `ProtocolModel`."""
        first, second = tables
        super().__init__(first, servers, faults, **options)
        self._second = ProtocolModel(second, servers, faults, **options)
        self._second.outcomes = self.outcomes
        self.name = "restore_in_two"

    @property
    def rows_fired(self) -> set[tuple[str, Row]]:
        """The transitions that either process has taken, each with its state machine's name."""
        return super().rows_fired | self._second.rows_fired

    # -- the Model interface -------------------------------------------------------------------

    def ended(self, world: ProtocolWorld) -> bool:
        """Return whether the restore is over, and the process that began it has stopped."""
        return world.first != ON and super().ended(world)

    def problem(self, world: ProtocolWorld) -> str:
        """Return the invariant that this model state breaks, or "" if it breaks none."""
        return self._second.problem(world) if world.first else super().problem(world)

    def _moves(self, world: ProtocolWorld) -> Iterator[Move]:
        """Yield the next moves of both processes, the servers and the restore token."""
        if not world.first:
            for label, after in super()._moves(world):
                yield label, self._token_issued(after) if after.state == HANDED_OVER else after
            return
        if world.token in (ISSUED, REISSUED):
            yield from self._second.environment_moves(world)
            yield from self._token_moves(world)
        else:
            yield from self._second._moves(world)
            yield from self._token_reuse_moves(world)
        if world.first == ON:
            yield from self._first_moves(world)

    # -- the token -----------------------------------------------------------------------------

    def _token_issued(self, world: ProtocolWorld) -> ProtocolWorld:
        """Return the model state after the first process has issued the restore token.

        From then on it only renews leases, and a second process may finish the restore.
        """
        return self._waiting(world)._replace(first=ON, token=ISSUED)

    def _waiting(self, world: ProtocolWorld) -> ProtocolWorld:
        """Return the model state in which the restore waits for a process to continue it."""
        servers = tuple(without_pending_reply(server) for server in world.servers)
        return world._replace(
            state=self._second.table.initial,
            servers=servers,
            done=0,
            renewal=OFF,
            incomplete=False,
            cancelled=False,
            stale="",
        )

    def _token_moves(self, world: ProtocolWorld) -> Iterator[Move]:
        """Yield the moves in which an unclaimed restore token is refused, taken or lost."""
        if world.newer:
            yield "the token is refused: another controller began", without_controller(world)
            return
        token = TAKEN if world.token == ISSUED else TAKEN_AGAIN
        taken = self._second.enter(world._replace(token=token))
        yield "another process takes the token", taken
        if world.faults:
            yield "the token is lost", without_controller(world)

    def _token_reuse_moves(self, world: ProtocolWorld) -> Iterator[Move]:
        """Yield a crash of the second process, after which a third one reuses the token.

        That is possible only until the restore is recorded as finished.
        """
        if world.token != TAKEN or world.state == OVER or not world.faults:
            return
        if rules.RECORD not in world.facts:
            after = self._waiting(use_fault(world))._replace(token=REISSUED, facts=self._staged())
            yield "the second process crashes, and its token is used again", after

    def _staged(self) -> frozenset[str]:
        """Return the actions that the first process had done when it issued the token."""
        steps = [step for step in self.steps.values() if step not in RELEASING]
        return frozenset(action for step in steps if step for action in self._programs[step])

    # -- the first process ---------------------------------------------------------------------

    def _first_moves(self, world: ProtocolWorld) -> Iterator[Move]:
        """Yield the ways in which the process that began the restore can stop.

        It may be told to stop once the second process renews the leases. Stopping it earlier or in
        another way uses up one of the model's allowed faults.
        """
        begun = world.token in (TAKEN, TAKEN_AGAIN) or world.state == OVER
        if begun:
            yield self._deliver_to_first(world, OK, "the first process is told to stop")
        if any(server.fence != OURS or not server.closed for server in world.servers):
            yield self._deliver_to_first(world, HOLD_LOST, "the first process notices a lost hold")
        if world.state == OVER:
            yield self._deliver_to_first(world, LATE, "the first process has waited too long")
        if world.faults:
            after = use_fault(world)
            yield self._deliver_to_first(after, OK, "the first process is told to stop too early")
            yield self._deliver_to_first(after, LATE, "the deadline of 'hand_over' passes")
            yield self._deliver_to_first(after, CANCELLED, "the first process is closed")
            yield self._deliver_to_first(after, FAILED, "'wait' fails in the first process")
            yield "the first process crashes", after._replace(first=OVER)

    def _deliver_to_first(self, world: ProtocolWorld, event: str, why: str) -> Move:
        """Apply `event` to the process that began the restore, and check that it then stops.

        `why` describes the move in a counterexample.
        """
        row = self.fire(HANDED_OVER, event)
        broken = rules.token_issuer_violation(row) or self.late_events(rules.TOKEN_ISSUED)
        return f"{why} ({self.table.name}: {row})", world._replace(first=OVER, broken=broken)
