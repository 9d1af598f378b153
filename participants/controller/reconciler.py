"""Deletes what the servers and the data plane still hold of rollouts that are over (L16).

Any single message can be lost, and a server that was declared lost can wake up and write. So this
compares what exists with the ledger, and does not depend on how it got there.
"""

from __future__ import annotations

import asyncio
import re
from typing import cast

from quiesce.fsm.ports.logs import logger
from quiesce.fsm.ports.outcome import Refused
from quiesce.participants.controller.cleanup import CleanupOwner
from quiesce.participants.controller.gym_calls import Reconciles, answer_of
from quiesce.participants.controller.training_rows import owner_of
from quiesce.participants.data_plane.plane import CAPTURE
from quiesce.participants.error_log import ThrottledLog

_log = logger("quiesce.controller")

EVERY_S = 60.0
TIMEOUT_S = 3.0
_ROLLOUT_ID = re.compile(r"p(?P<number>[0-9]{1,18})(f(?P<fork>[0-9]{1,18}))?_g[0-9]+")


class Reconciler:
    """Deletes leftovers once a minute, and whenever the last unfinished rollout has ended."""

    def __init__(self, rl: CleanupOwner) -> None:
        self._rl, self._trouble = rl, ThrottledLog(_log)
        self._gym = cast("Reconciles", rl.gym) if hasattr(rl.gym, "inventory") else None
        self._due_at_s: float | None = None
        self._has_played = False  # whether any run was active since the last idle period

    def due_in_s(self) -> float | None:
        """Return when to call `run_if_due` at the latest, or None if there is no need."""
        if self._gym is None or self._rl.gate.closed:
            return None
        now_s = asyncio.get_running_loop().time()
        self._due_at_s = self._due_at_s or now_s + EVERY_S
        return max(0.0, self._due_at_s - now_s)

    async def run_if_due(self) -> None:
        """Delete leftovers if the interval has passed, or the last rollout has just ended."""
        rl = self._rl
        is_idle = not rl.ledger.sent() and next(rl.ledger.unsent(), None) is None
        self._has_played |= not is_idle
        has_ended = self._has_played and is_idle and not rl.owes
        if (due_in_s := self.due_in_s()) is not None and (has_ended or not due_in_s):
            await rl.gate.while_open(self._run())

    async def _run(self) -> None:
        """Delete the server state and per-call token rows of ended rollouts. Log any failure."""
        assert self._gym is not None
        rl, incarnation = self._rl, self._rl.incarnation
        try:
            held = await answer_of(self._gym.inventory(TIMEOUT_S, incarnation))
            over = {server: list(filter(self._is_over, names)) for server, names in held.items()}
            if over := {server: names for server, names in over.items() if names}:
                await answer_of(self._gym.retire_on(over, TIMEOUT_S, incarnation))
            # Rollouts that are still in the ledger have their rows cleared through it.
            rows = [
                key for key in await rl.plane.keys(CAPTURE) if self._has_left_ledger(owner_of(key))
            ]
            if rows:
                async with rl.change("clear", incarnation) as slot:
                    if slot is not None and not rl.gate.closed:
                        await rl.plane.clear(CAPTURE, rows)
        except (Refused, OSError, TimeoutError) as error:
            self._trouble.met("Could not delete what finished rollouts have left", error)
        else:
            self._trouble.over()
        self._due_at_s, self._has_played = None, bool(rl.ledger.sent())

    def _is_over(self, rollout_id: str) -> bool:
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
            return int(name["fork"]) < self._rl.forks.made
        return int(name["number"]) < self._rl.loader.drawn
