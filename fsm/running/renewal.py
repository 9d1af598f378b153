"""Renews the leases during an operation, and reports lost holds (S4, H3)."""

from __future__ import annotations

import asyncio
from collections.abc import Callable

from quiesce.fsm.ports.outcome import AbortReason, Cause, Unavailable
from quiesce.fsm.ports.participant import Attempt, Participant, Restore
from quiesce.fsm.running.operation import (
    HoldLost,
    HookFailed,
    Operation,
    bounded,
    to_their_ends,
    together,
)


class Renewal:
    """Calls `renew` every `every_s` seconds on each participant that confirmed a hold.

    A refusal means that a hold ended or state changed, so `lost` is called at once. A server that
    does not respond may only be slow. Its hold counts as lost after half a lease without a
    successful round, since the lease could then expire before the next one ends.

    A round takes at most half a lease. A hook that swallows its cancellation is reported by name
    and left running. Servers refuse whatever it still sends for a hold that has ended (H1).

    Attributes:
        past_losses: Keep renewing the other holds after one is lost. `lost` may then be called more
            than once.
    """

    def __init__(
        self,
        operation: Operation,
        view: Callable[[Participant], Attempt | Restore],
        every_s: float,
        lost: Callable[[Cause], None],
    ) -> None:
        self._operation, self._view = operation, view
        self._every_s, self._lost = every_s, lost
        self._task: asyncio.Task[None] | None = None
        self.past_losses = False

    def start(self, *, at_once: bool = False) -> None:
        """Start renewing. With `at_once`, the first round runs now instead of after `every_s`."""
        self._task = asyncio.ensure_future(self._loop(0.0 if at_once else self._every_s))

    async def stop(self) -> None:
        """Stop renewing. Call it before a release, so that no renewal re-arms a released lease."""
        task, self._task = self._task, None
        if task is not None:
            task.cancel()
            await asyncio.wait({task})  # this is bounded, as the loop only sleeps or runs a round

    async def check(self) -> None:
        """Run one round now, and raise `HoldLost` if any hold has been lost."""
        limit_s, holding = self._operation.lease_s / 2, dict(self._operation.holding)
        silent, running = set(holding), set(holding)

        async def renew(participant: Participant) -> None:
            try:
                await self._operation.call(participant, "renew", self._view(participant))
                silent.discard(participant.name)
            finally:
                running.discard(participant.name)

        def left_behind(task: asyncio.Task[None]) -> None:
            self._operation.left_behind(f"renew of {', '.join(sorted(running))}", task)

        everyone = to_their_ends if self.past_losses else together
        try:
            await bounded(everyone(map(renew, holding.values())), limit_s, left_behind)
        except HookFailed as failed:
            raise HoldLost(f"{failed.participant}: {failed.__cause__}") from failed
        except TimeoutError as late:
            names = ", ".join(sorted(silent))
            raise HoldLost(f"not renewed within {limit_s:g} s: {names}") from late

    async def _loop(self, pause_s: float) -> None:
        """Renew the leases after `pause_s` and then periodically, and report any that is lost."""
        loop = asyncio.get_running_loop()
        kept_s = loop.time()
        while True:
            await asyncio.sleep(pause_s)
            pause_s = self._every_s
            try:
                await self.check()
                kept_s = loop.time()
            except HoldLost as error:
                if not _only_slow(error) or loop.time() - kept_s >= self._operation.lease_s / 2:
                    self._lost(Cause("renew", AbortReason.HOLD_LOST, None, str(error)))
                    if not self.past_losses:
                        return


def _only_slow(error: HoldLost) -> bool:
    """Return whether a renewal timed out or got no response, rather than being refused."""
    cause = error.__cause__
    if isinstance(cause, HookFailed):
        cause = cause.__cause__
    return isinstance(cause, (Unavailable, TimeoutError))
