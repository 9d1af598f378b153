"""Handles rollouts that were ended by an outage (W51)."""

from __future__ import annotations

from collections import Counter
from collections.abc import Awaitable, Callable
from functools import partial

from quiesce.fsm.ports.logs import logger
from quiesce.participants.controller.controller import RlController
from quiesce.participants.gym.protocol.wire import RunReply, RunRequest

_log = logger("quiesce.pump")


class Outages:
    """Masks a rollout after an outage if its group allows that, and otherwise starts it over.

    Args:
        rl: The controller.
        back_off: Waits before the attempt with the given number.
        persist: Applies a change to the controller, retrying while the data plane is unreachable.
    """

    def __init__(
        self,
        rl: RlController,
        back_off: Callable[[int], Awaitable[None]],
        persist: Callable[[Callable[[], Awaitable[object]]], Awaitable[None]],
    ) -> None:
        self._rl, self._back_off, self._persist = rl, back_off, persist
        self._met = Counter[str]()  # consecutive outages, by rollout

    async def took(self, request: RunRequest, reply: RunReply) -> bool:
        """Count how a run ended. If an outage ended it, handle that and return True."""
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
