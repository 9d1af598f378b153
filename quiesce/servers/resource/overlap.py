"""Runs the calls that one run has open to a session side by side (W97)."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine, Iterable
from concurrent.futures import Future
from typing import Any

from anyio import CancelScope

from quiesce.fsm.ports.outcome import Refused
from quiesce.fsm.running.timing import now_s
from quiesce.participants.gym.protocol import wire
from quiesce.replay.context import IN_POOLS
from quiesce.util.reply import Reply

MAX_UNWINDING_S = 600.0


class CallGroup:
    """A call that found its session in the expected state, and the calls that have joined it.

    While any of them runs, they count as one call for the session's lock and for snapshots.

    Attributes:
        replies: The task of each call by its request id, or None if it may be made again.
        is_open: Whether the session is locked for the group, so that a call can start at once.
    """

    def __init__(self, run: wire.RunId) -> None:
        self.run = run
        self.replies: dict[str, asyncio.Task[Reply] | None] = {}
        self.is_open = False
        self._running: dict[asyncio.Task[Reply], CancelScope] = {}
        self._in_pools = set[Future[Any]]()
        self._cancelled_at_s: float | None = None

    @property
    def has_overlapped(self) -> bool:
        return len(self.replies) > 1

    @property
    def is_running(self) -> bool:
        return any(not task.done() for task in self._running)

    @property
    def is_cancelled(self) -> bool:
        return self._cancelled_at_s is not None

    def has_any(self, run: wire.RunId, request_ids: Iterable[str]) -> bool:
        """Return whether one of these calls of this run has reached the app."""
        is_current = run == self.run and not self.is_cancelled
        return is_current and not self.replies.keys().isdisjoint(request_ids)

    def start(
        self, request_id: str, work: Callable[[], Coroutine[Any, Any, Reply]]
    ) -> asyncio.Task[Reply]:
        """Start a call in a task, so that a caller who disconnects cannot interrupt it."""
        scope = CancelScope()

        async def call() -> Reply:
            IN_POOLS.set(self._in_pools)
            with scope:
                self.check_not_cancelled()
                return await work()
            raise self._run_is_over()

        task = self.replies[request_id] = asyncio.create_task(call())
        self._running[task] = scope
        task.add_done_callback(self._running.pop)
        task.add_done_callback(lambda _: task.cancelled() or task.exception())
        return task

    async def until_idle(self, *, awaits_cancelled: bool) -> None:
        """Admit calls until none runs. If this wait is cancelled, so are they."""
        self.is_open = True
        try:
            while self._running:
                await asyncio.wait(self._running)
        except asyncio.CancelledError:
            self._cancelled_at_s = now_s()
            for scope in self._running.values():
                scope.cancel()
            if awaits_cancelled:
                with CancelScope(shield=True):
                    await asyncio.gather(*self._running, return_exceptions=True)
                    in_pools = map(asyncio.wrap_future, tuple(self._in_pools))
                    await asyncio.gather(*in_pools, return_exceptions=True)
            raise
        finally:
            self.is_open = False

    def check_not_cancelled(self) -> None:
        if self.is_cancelled:
            raise self._run_is_over()

    def check_not_hung(self) -> None:
        """Raise Refused(needs_repair) if a cancelled call has kept the session for too long."""
        since_s = self._cancelled_at_s
        if self.is_open and since_s is not None and now_s() - since_s > MAX_UNWINDING_S:
            raise Refused(
                wire.NEEDS_REPAIR,
                f"A cancelled call still runs after {MAX_UNWINDING_S:g} s. It may be waiting for "
                "another call that a crash has lost. Make its handler async, or limit its wait.",
            )

    def _run_is_over(self) -> Refused:
        return Refused(wire.STALE_ATTEMPT, f"Run {self.run} is over.")
