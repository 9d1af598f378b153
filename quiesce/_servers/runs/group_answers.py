"""Lets the answers that a stateless judge gives a whole group reach the log together (F14.11).

Such a judge answers once all members have called it. If the log had only some of its answers, the
other members would call it again after a crash, and wait for ever.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections import Counter
from collections.abc import Iterator
from contextvars import Context
from weakref import WeakValueDictionary

from quiesce.participants.gym.protocol.wire import group_of

QUIET_S = 0.05  # An answer that comes later than this after the last one was given separately.


class GroupCalls:
    """The calls of one group's members to one stateless tool."""

    def __init__(self) -> None:
        self.unanswered = Counter[str]()  # by rollout
        self._timer: asyncio.TimerHandle | None = None
        self._ended = asyncio.Event()

    async def until_answers_end(self, rollout_id: str) -> None:
        """Wait while further answers come. All callers then continue before any other task does."""
        if self._timer is not None:
            self._timer.cancel()
        elif self.unanswered.total() == self.unanswered[rollout_id]:
            return
        wait_s = QUIET_S if self.unanswered.total() else 0
        self._timer = asyncio.get_running_loop().call_later(wait_s, self._end, context=Context())
        await self._ended.wait()

    def _end(self) -> None:
        self._timer = None
        self._ended.set()
        self._ended.clear()


class GroupAnswers:
    """A worker's open calls to stateless tools."""

    def __init__(self) -> None:
        self._calls = WeakValueDictionary[tuple[str, str], GroupCalls]()

    @contextlib.contextmanager
    def unanswered(self, rollout_id: str, service: str) -> Iterator[GroupCalls]:
        """Count a call as unanswered during the block."""
        calls = self._calls.setdefault((group_of(rollout_id), service), GroupCalls())
        calls.unanswered[rollout_id] += 1
        try:
            yield calls
        finally:
            calls.unanswered[rollout_id] -= 1
