"""The ACK outbox: tells Gym which results are durable here, so that it may drop them.

The ledger holds what is owed; a result is owed from the mutation in which its training row is
put and sealed, so an ACK never goes out before. While dispatch is stopped the outbox stands
still: an unflushed ACK is saved as owed.
"""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING

from quiesce.fsm.ports.logs import logger
from quiesce.fsm.ports.outcome import Refused
from quiesce.participants.controller.gym_calls import answer_of
from quiesce.participants.trouble import Trouble

if TYPE_CHECKING:
    from quiesce.participants.controller.keeper import BookKeeper

_log = logger("quiesce.acks")
BATCH = 256  # results in one message
SEND_TIMEOUT_S = 10.0


class AckOutbox:
    def __init__(self, rl: BookKeeper) -> None:
        self._rl = rl
        self.trouble = Trouble(_log)
        self._busy = asyncio.Lock()  # one sender at a time: results go out once

    async def flush(self, limit_s: float) -> int:
        """Send what is owed, for at most `limit_s` seconds. Returns how many stay owed."""
        try:
            async with asyncio.timeout(limit_s):
                await self._all(limit_s)
        except (Refused, OSError, TimeoutError) as error:
            owed = len(self._rl.ledger.owed())
            self.trouble.met(f"Could not acknowledge {owed} results", error)
        else:
            self.trouble.over()
        return len(self._rl.ledger.owed())

    async def flush_while_open(self) -> None:
        if not self._rl.gate.closed:
            await self._rl.gate.while_open(self.flush(SEND_TIMEOUT_S))

    async def _all(self, limit_s: float) -> None:
        """The newest first, and past refusals: while one server is away, the others still hear of
        each result once, and drop it."""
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
