"""Deletes what the servers and the data plane hold of rollouts that are stored or have ended."""

from __future__ import annotations

import asyncio
import re
from contextlib import AbstractAsyncContextManager
from typing import Protocol, cast

from quiesce.fsm.ports.outcome import Refused
from quiesce.participants.controller.costs import capture_keys
from quiesce.participants.controller.dispatch import CleanupCalls, DispatchGate, GymCalls, call_gym
from quiesce.participants.controller.forks import ForkedGroups
from quiesce.participants.controller.ledger import MutationPermit, RolloutLedger
from quiesce.participants.controller.loader import Loader
from quiesce.participants.data_plane.plane import CAPTURE, DataPlane, owner_of
from quiesce.util.error_log import ThrottledLog
from quiesce.util.logs import logger

_log = logger("quiesce.controller")
_acks_log = logger("quiesce.acks")

ACK_BATCH = 256  # results per message
SEND_TIMEOUT_S = 10.0

RECONCILE_EVERY_S = 60.0
RECONCILE_TIMEOUT_S = 3.0
_ROLLOUT_ID = re.compile(r"p(?P<number>[0-9]{1,18})(f(?P<fork>[0-9]{1,18}))?_g[0-9]+")


class CleanupOwner(Protocol):
    """What cleanup needs from `RlController`.

    A restore replaces some of these attributes, so do not cache them.
    """

    plane: DataPlane
    gym: GymCalls
    loader: Loader
    ledger: RolloutLedger
    forks: ForkedGroups
    gate: DispatchGate
    incarnation: int

    @property
    def owes(self) -> bool:
        """Whether any results remain to be acknowledged, or any rows to be deleted."""

    def change(
        self, kind: str, incarnation: int
    ) -> AbstractAsyncContextManager[MutationPermit | None]:
        """Return a context in which to change the rollout records while no snapshot is taken.

        It yields None if a restore has happened since the caller read `incarnation`, a number that
        grows at each start or restore. `kind` labels the change.
        """


class AckOutbox:
    """Acknowledges results that the controller has stored, so that Gym can delete its copies.

    The ledger lists the pending acknowledgements. One becomes pending in the mutation that stores
    and seals the training row, so it is never sent earlier. While dispatch is stopped, the outbox
    sends nothing on its own, and a snapshot saves unsent acknowledgements as pending.
    """

    def __init__(self, rl: CleanupOwner) -> None:
        self._rl = rl
        self.errors = ThrottledLog(_acks_log)
        self._sending = asyncio.Lock()  # One sender at a time, so that no result is sent twice.

    async def flush(self, limit_s: float) -> int:
        """Send pending acknowledgements for at most `limit_s` seconds. Return how many remain."""
        try:
            async with asyncio.timeout(limit_s):
                await self._send_all(limit_s)
        except (Refused, OSError, TimeoutError) as error:
            pending = len(self._rl.ledger.unacknowledged())
            self.errors.record(f"Could not acknowledge {pending} results", error)
        else:
            self.errors.reset()
        return len(self._rl.ledger.unacknowledged())

    async def flush_while_open(self) -> None:
        """Send pending acknowledgements, but only while no save or restore blocks sending."""
        if not self._rl.gate.closed:
            await self._rl.gate.while_open(self.flush(SEND_TIMEOUT_S))

    async def _send_all(self, limit_s: float) -> None:
        """Send all pending acknowledgements, newest first, then raise the first refusal if any.

        A refused batch does not stop the later ones. Healthy servers can therefore delete their
        results even while another server is unreachable.
        """
        async with self._sending:
            incarnation, refusals = self._rl.incarnation, list[Refused]()
            pending = self._rl.ledger.unacknowledged()[::-1]
            for batch in (
                pending[start : start + ACK_BATCH] for start in range(0, len(pending), ACK_BATCH)
            ):
                try:
                    await call_gym(self._rl.gym.acknowledge(batch, limit_s, incarnation))
                except Refused as refusal:
                    refusals.append(refusal)
                    continue
                async with self._rl.change("acknowledge", incarnation) as permit:
                    if permit is not None:
                        self._rl.ledger.acknowledged(permit, batch)
            if refusals:
                raise refusals[0]


class Reconciler:
    """Deletes what the servers and the data plane still hold of ended rollouts.

    Any single message can be lost, and a server that was declared lost can wake up and write. So
    this compares what exists with the ledger, and does not depend on how it got there. It runs once
    a minute, and whenever the last unfinished rollout has ended.
    """

    def __init__(self, rl: CleanupOwner) -> None:
        self._rl, self._errors = rl, ThrottledLog(_log)
        self._gym = cast("CleanupCalls", rl.gym) if hasattr(rl.gym, "inventory") else None
        self._due_at_s: float | None = None
        self._was_active = False  # whether any run was active since the last idle period

    def due_in_s(self) -> float | None:
        """Return the seconds until `run_if_due` is due, or None if cleanup cannot run now."""
        if self._gym is None or self._rl.gate.closed:
            return None
        now_s = asyncio.get_running_loop().time()
        self._due_at_s = self._due_at_s or now_s + RECONCILE_EVERY_S
        return max(0.0, self._due_at_s - now_s)

    async def run_if_due(self) -> None:
        """Delete leftovers if the interval has passed, or the last rollout has just ended."""
        rl = self._rl
        is_idle = not rl.ledger.sent() and next(rl.ledger.unsent(), None) is None
        self._was_active |= not is_idle
        has_ended = self._was_active and is_idle and not rl.owes
        if (due_in_s := self.due_in_s()) is not None and (has_ended or not due_in_s):
            await rl.gate.while_open(self._run())

    async def _run(self) -> None:
        """Delete the server state and per-call token rows of ended rollouts. Log any failure."""
        assert self._gym is not None
        rl, incarnation = self._rl, self._rl.incarnation
        try:
            inventory = await call_gym(self._gym.inventory(RECONCILE_TIMEOUT_S, incarnation))
            ended = {
                server: list(filter(self._has_ended, names)) for server, names in inventory.items()
            }
            if ended := {server: names for server, names in ended.items() if names}:
                await call_gym(self._gym.retire_on(ended, RECONCILE_TIMEOUT_S, incarnation))
            # Rollouts that are still in the ledger have their rows cleared through it.
            rows = [
                key for key in await capture_keys(rl.plane) if self._has_left_ledger(owner_of(key))
            ]
            if rows:
                async with rl.change("clear", incarnation) as permit:
                    if permit is not None and not rl.gate.closed:
                        await rl.plane.clear(CAPTURE, rows)
        except (Refused, OSError, TimeoutError) as error:
            self._errors.record("Could not delete what finished rollouts have left", error)
        else:
            self._errors.reset()
        self._due_at_s, self._was_active = None, bool(rl.ledger.sent())

    def _has_ended(self, rollout_id: str) -> bool:
        """Return whether the rollout has ended, so that no server needs to retain its state."""
        if (entry := self._rl.ledger.get(rollout_id)) is not None:
            return not (entry.unfinished or entry.ack_owed)
        return self._has_left_ledger(rollout_id)

    def _has_left_ledger(self, rollout_id: str) -> bool:
        """Return whether this controller created the rollout, and has removed it from the ledger.

        Other rollouts, such as those of an evaluation, use the same servers under other names.
        """
        if self._rl.ledger.get(rollout_id) or not (name := _ROLLOUT_ID.fullmatch(rollout_id)):
            return False
        if name["fork"] is not None:
            return int(name["fork"]) < self._rl.forks.count
        return int(name["number"]) < self._rl.loader.drawn
