"""Finds out whether a server works, by requests that no sample has shaped."""

from __future__ import annotations

import asyncio
import math
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager

from attrs import define, field

from quiesce.fsm.running.timing import now_s

MAX_TRIAL_WAIT_S = 120.0  # The calls in flight may be long, or wait for those that are kept out.
TRIAL_POLL_S = 0.25


@define
class ServiceHealth:
    """What is known about a tool, or about one model on one route of a server.

    Attributes:
        good_body: The last request of an agent that succeeded.
        worked_at_s: When the latest successful request was sent.
        answered_at_s: When the last success arrived, and `latency_s` is how long it took.
        failed_at_s: When the latest failed probe was sent, and `failed_status` is what it got.
        failed_until_s: When that probe ended.
        is_failing: Whether no later request has succeeded.
        recoveries: How many calls have succeeded after waiting.
        on_trial: The call that is sent alone, because it may be what brings the server down.
    """

    good_body: bytes | None = field(default=None, repr=False)
    worked_at_s: float = -math.inf
    answered_at_s: float = -math.inf
    latency_s: float = 0.0
    failed_at_s: float = -math.inf
    failed_status: int = 0
    failed_until_s: float = -math.inf
    is_failing: bool = False
    recoveries: int = 0
    on_trial: object = None
    _begun: int = 0
    _ended: int = 0
    _probing: asyncio.Lock = field(factory=asyncio.Lock)

    def record_success(self, sent_s: float) -> None:
        self.worked_at_s = max(self.worked_at_s, sent_s)
        self.answered_at_s = now_s()
        self.latency_s = self.answered_at_s - sent_s
        self.is_failing &= sent_s < self.failed_at_s

    async def status(self, probe: Callable[[], Awaitable[int]]) -> int:
        """Return the status of a request that is sent from now on, which is 200 for any success."""
        since_s = now_s()
        async with self._probing:  # Calls that fail together share a probe.
            if max(self.worked_at_s, self.failed_at_s) <= since_s:
                sent_s = now_s()
                if (status := await probe()) < 400:
                    self.record_success(sent_s)
                    return 200
                if self.worked_at_s <= since_s:
                    self.is_failing = True
                    self.failed_at_s = sent_s
                    self.failed_status = status
                    self.failed_until_s = now_s()
            return 200 if self.worked_at_s > since_s else self.failed_status

    async def answers_call_in_flight(self) -> bool:
        """Return whether a call that is in flight succeeds within the time that the last took."""
        since_s = now_s()
        give_up_s = since_s + self.latency_s
        while self.answered_at_s < since_s and self._begun > self._ended and now_s() < give_up_s:  # noqa: ASYNC110
            await asyncio.sleep(TRIAL_POLL_S)
        return self.answered_at_s >= since_s and not self.is_failing

    async def has_answered_agent(self) -> bool:
        """Return whether an agent's request has succeeded, or one that is in flight does."""
        give_up_s = now_s() + MAX_TRIAL_WAIT_S
        while self.good_body is None and self._begun > self._ended and now_s() < give_up_s:  # noqa: ASYNC110
            await asyncio.sleep(TRIAL_POLL_S)
        return self.good_body is not None

    async def wait_for_turn(
        self, call: object, take_lease: Callable[[], Awaitable[bool]] | None
    ) -> bool:
        """Wait for the end of any trial, and return whether the call has begun its own.

        A suspect passes `take_lease`. Its trial lasts until it resets `on_trial`.
        """
        give_up_s = now_s() + MAX_TRIAL_WAIT_S
        while now_s() < give_up_s:
            if self.on_trial is None:
                if take_lease is None:
                    return False
                self.on_trial = call
            is_next = self.on_trial is call and self._begun == self._ended
            if is_next and take_lease is not None and await take_lease():
                return True
            await asyncio.sleep(TRIAL_POLL_S)
        return False

    @contextmanager
    def sending(self) -> Iterator[Callable[[], bool]]:
        """Count a call as in flight. Yield a function that says whether it was the only one."""
        ended = self._ended
        self._begun += 1
        try:
            yield lambda: self._begun == ended + 1
        finally:
            self._ended += 1
