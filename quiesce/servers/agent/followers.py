"""Holds back a result until it is known whether other runs have used its turns.

A run that waits for another's reply looks like one at a rate limiter, until it calls the model or
ends. So a server spends only a limited time on waits that find no such follower.
"""

from __future__ import annotations

import asyncio

from quiesce.replay.callers import Caller
from quiesce.servers.agent.runs import LoopRun
from quiesce.servers.hold.gate import GateView

FIRST_PAUSE_S = 0.002
MAX_PAUSE_S = 0.1
WAIT_S = 0.5  # for each result
EXTRA_WAIT_S = 10.0  # for all results together, from the last follower on


async def let_followers_quote(run: LoopRun, gate: GateView) -> None:
    """Give the runs that have called the model before a moment to quote this one's replies."""
    if run.scheduler.transport is None:  # The run has not begun.
        return
    conversations = run.scheduler.transport.conversations
    waited_s = 0.0
    while waited_s < WAIT_S and not run.over and conversations.may_yet_be_quoted():
        pause_s = min(waited_s + FIRST_PAUSE_S, MAX_PAUSE_S)
        await asyncio.sleep(pause_s)
        waited_s += pause_s
        await gate.until_open()


class FollowerWaits:
    """The waits of one agent server."""

    def __init__(self) -> None:
        self._extra_s = EXTRA_WAIT_S
        self._overdue = 0  # the results that are using that time now
        self._followers = 0
        self._cleared = 0  # the runs that seemed to follow, but have called the model

    def note_end(self, caller: Caller) -> None:
        if caller.was_follower:
            self._followers += 1
            self._extra_s = EXTRA_WAIT_S
        elif caller.has_outlived_turn:
            self._cleared += 1

    async def may_have_led(self, run: LoopRun, gate: GateView) -> bool:
        """Return whether one of a run's possible followers ends without a model call."""
        waited_s = 0.0
        while not any(each.was_follower for each in run.followers):
            if run.over or not any(each.is_before_first_call for each in run.followers):
                return False
            is_overdue = waited_s >= WAIT_S
            # Others may wait for a call that this run has left open, which only its end releases.
            if is_overdue and (self._extra_s <= 0 or run.scheduler.jobs.waits_for_loop):
                return self._followers >= max(1, self._cleared)
            pause_s = min(waited_s + FIRST_PAUSE_S, MAX_PAUSE_S)
            self._overdue += is_overdue
            await asyncio.sleep(pause_s)
            if is_overdue:
                self._extra_s -= pause_s / self._overdue
                self._overdue -= 1
            waited_s += pause_s
            await gate.until_open()  # A hold stops the followers too.
        return True
