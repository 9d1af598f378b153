"""Runs each rollout's calls to a resource server one at a time, even across a restore."""

from __future__ import annotations

import asyncio
from collections.abc import Coroutine
from concurrent.futures import Future
from typing import Any, TypeVar
from weakref import WeakValueDictionary

from anyio import CancelScope

from quiesce.participants.replay.context import IN_POOLS
from quiesce.participants.replay.patches import thread_pools

T = TypeVar("T")


class Outlived(Exception):
    """A call has ended, but its run was ended first, as by a restore."""


class CallTracker:
    """Tracks the calls in flight.

    Attributes:
        under_way: The cancel scope of each current run's call, by rollout.
    """

    def __init__(self) -> None:
        thread_pools.install()
        self.under_way: dict[str, CancelScope] = {}
        self._turns = WeakValueDictionary[str, asyncio.Lock]()

    def turn_of(self, rollout_id: str) -> asyncio.Lock:
        """Return the rollout's lock, which the caller must hold during `run`."""
        return self._turns.setdefault(rollout_id, asyncio.Lock())

    async def run(self, rollout_id: str, work: Coroutine[Any, Any, T]) -> T:
        """Await a call, so that `end_runs` can cancel it.

        In that case it raises Outlived, once all of the call's work in threads has ended too.
        """
        under_way, in_pools = self.under_way, set[Future[Any]]()
        IN_POOLS.set(in_pools)
        try:
            # Unlike cancelling a task, this waits for the thread of a blocking handler.
            with CancelScope() as under_way[rollout_id]:
                result = await work
        finally:
            del under_way[rollout_id]
            if under_way is not self.under_way:
                left = map(asyncio.wrap_future, tuple(in_pools))
                await asyncio.gather(*left, return_exceptions=True)
                raise Outlived
        return result

    def running(self) -> set[str]:
        """Return the rollouts with a call in flight, including calls of ended runs."""
        return {rollout_id for rollout_id, turn in self._turns.items() if turn.locked()}

    def end_runs(self) -> None:
        """Cancel all calls in flight, because their runs have ended."""
        over, self.under_way = self.under_way, {}
        for call in over.values():
            call.cancel()
