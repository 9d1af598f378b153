"""Saves before servers exit after SIGTERM, and tells a restart from a preemption (S21)."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Awaitable, Callable, Sequence

from quiesce.fsm.ports.outcome import Refused
from quiesce.participants.gym.client.actor import GymCoordinator
from quiesce.participants.gym.client.client import cancel_all
from quiesce.participants.gym.client.shutdowns import MAX_RETRY_S, Shutdowns
from quiesce.participants.gym.protocol import merge, placement
from quiesce.util.logs import logger

log = logger("quiesce.gym")

SIGNAL_SPREAD_S = 1.0  # how long a launcher may take to signal all processes of a job


class ServerShutdowns:
    """The servers of all coordinators, as a source of preemption notices."""

    def __init__(self, coordinators: Sequence[GymCoordinator]) -> None:
        self._coordinators = [each for each in coordinators if hasattr(each, "watch_shutdowns")]

    async def watch(self) -> None:
        """Have servers that get SIGTERM wait for a save, until this is cancelled."""

        async def watch_through(coordinator: GymCoordinator) -> None:
            while True:
                with contextlib.suppress(Refused):  # Saves report an unreachable coordinator.
                    await coordinator.watch_shutdowns()
                await asyncio.sleep(MAX_RETRY_S)

        async with asyncio.TaskGroup() as group:
            for coordinator in self._coordinators:
                group.create_task(watch_through(coordinator))

    async def until_preempted(
        self, save: Callable[[float], Awaitable[object]], noticed: Callable[[], bool]
    ) -> float:
        """Wait until servers get SIGTERM because the job ends, and return their seconds left.

        Args:
            save: Saves within the given seconds, before servers exit while the job continues.
            noticed: Returns whether the trainer has had a preemption notice of its own.
        """

        def ends_job(state: Shutdowns) -> bool:
            # A single service may be the only one that is watched, and is just being restarted.
            all_stop = not state.others and len(placement.services(state.left_s)) > 1
            return bool(state.left_s) and (all_stop or noticed())

        while True:
            try:
                await self._until_signalled()
                await asyncio.sleep(SIGNAL_SPREAD_S)
                state = await self._state()
                if (stopping := state.left_s) and not ends_job(state):
                    names = merge.join_names(stopping)
                    log.warning("%s got SIGTERM. Saving, and then continuing the job.", names)
                    await save(min(stopping.values()))
                    state = await self._state()
                if ends_job(state):
                    return min(state.left_s.values())
                await asyncio.gather(
                    *(each.allow_shutdown(list(stopping)) for each in self._coordinators)
                )
            except Refused:
                await asyncio.sleep(MAX_RETRY_S)

    async def _until_signalled(self) -> None:
        """Wait until any server has got SIGTERM."""
        if not self._coordinators:
            await asyncio.Future()
        tasks = [asyncio.create_task(each.shutdowns(wait=True)) for each in self._coordinators]
        try:
            done, _ = await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
            done.pop().result()
        finally:
            await cancel_all(tasks)

    async def _state(self) -> Shutdowns:
        states = await asyncio.gather(*(each.shutdowns() for each in self._coordinators))
        left_s = {name: left_s for state in states for name, left_s in state.left_s.items()}
        return Shutdowns(left_s, sum(state.others for state in states))
