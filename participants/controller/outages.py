"""What becomes of a rollout that an outage ended (W51)."""

from __future__ import annotations

from collections import Counter
from collections.abc import Awaitable, Callable
from functools import partial

from quiesce.fsm.ports.logs import logger
from quiesce.participants.controller.controller import RlController
from quiesce.participants.gym.protocol.wire import RunReply, RunRequest

_log = logger("quiesce.pump")


class Outages:
    """back_off: waits before the try with this number. persist: makes a change of the books, also
    if the data plane is away for a while."""

    def __init__(
        self,
        rl: RlController,
        back_off: Callable[[int], Awaitable[None]],
        persist: Callable[[Callable[[], Awaitable[object]]], Awaitable[None]],
    ) -> None:
        self._rl, self._back_off, self._persist = rl, back_off, persist
        self._met = Counter[str]()  # in a row, by rollout

    async def took(self, request: RunRequest, reply: RunReply) -> bool:
        """Count the end of a run. True: it was an outage, and is masked or has started over."""
        rl, name = self._rl, request.rollout_id
        rl.costs.count("ends", reply.end)
        if rl.in_flight(request) is not None:
            rl.recoveries.see_end(reply)
        met = self._met.pop(name, 0)
        if not reply.is_outage:
            return False
        if not met:
            _log.warning("%s gets no reward: %s", name, reply.error)
        await self._persist(partial(rl.mask, request, reply))
        if rl.in_flight(request) is not None:
            await self._back_off(met)
            counted = met >= rl.max_outages
            await self._persist(partial(rl.start_over, request, reply.end, counted=counted))
            if (entry := rl.ledger.get(name)) is not None and entry.unfinished:
                self._met[name] = met + 1
        return True
