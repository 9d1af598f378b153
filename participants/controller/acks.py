"""Acknowledges results that the controller has stored, so that Gym can delete its copies.

The ledger lists the pending acknowledgements. One becomes pending in the mutation that stores and
seals the training row, so it is never sent earlier. While dispatch is stopped, the outbox sends
nothing on its own, and a snapshot saves unsent acknowledgements as pending.
"""

from __future__ import annotations

import asyncio

from quiesce.fsm.ports.logs import logger
from quiesce.fsm.ports.outcome import Refused
from quiesce.participants.controller.cleanup import CleanupOwner
from quiesce.participants.controller.gym_calls import answer_of
from quiesce.participants.error_log import ThrottledLog

_log = logger("quiesce.acks")
BATCH = 256  # results per message
SEND_TIMEOUT_S = 10.0


class AckOutbox:
    def __init__(self, rl: CleanupOwner) -> None:
        self._rl = rl
        self.trouble = ThrottledLog(_log)
        self._busy = asyncio.Lock()  # One sender at a time, so that no result is sent twice.

    async def flush(self, limit_s: float) -> int:
        """Send pending acknowledgements for at most `limit_s` seconds. Return how many remain."""
        try:
            async with asyncio.timeout(limit_s):
                await self._send_all(limit_s)
        except (Refused, OSError, TimeoutError) as error:
            owed = len(self._rl.ledger.owed())
            self.trouble.met(f"Could not acknowledge {owed} results", error)
        else:
            self.trouble.over()
        return len(self._rl.ledger.owed())

    async def flush_while_open(self) -> None:
        """Flush if dispatch is open, and stop as soon as it closes."""
        if not self._rl.gate.closed:
            await self._rl.gate.while_open(self.flush(SEND_TIMEOUT_S))

    async def _send_all(self, limit_s: float) -> None:
        """Send all pending acknowledgements, newest first, then raise the first refusal if any.

        Continuing after a refusal lets the other servers receive each acknowledgement once, and
        delete the result, while one server is unreachable.
        """
        async with self._busy:
            incarnation, refusals = self._rl.incarnation, list[Refused]()
            owed = self._rl.ledger.owed()[::-1]
            for batch in (owed[start : start + BATCH] for start in range(0, len(owed), BATCH)):
                try:
                    await answer_of(self._rl.gym.acknowledge(batch, limit_s, incarnation))
                except Refused as refusal:
                    refusals.append(refusal)
                    continue
                async with self._rl.change("acknowledge", incarnation) as slot:
                    if slot is not None:
                        self._rl.ledger.acknowledged(slot, batch)
            if refusals:
                raise refusals[0]
