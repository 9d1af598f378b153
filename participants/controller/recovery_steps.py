"""The steps of the `RECOVER` table, in which a run waits, is resubmitted or starts over.

specs/recover.md describes the table.
"""

from __future__ import annotations

import contextlib
from collections import Counter
from typing import cast

from attrs import evolve

from quiesce.fsm.ports.outcome import Refused
from quiesce.fsm.tables.recover import AWAY, LOST, SILENT
from quiesce.fsm.tables.save import FAILED, OK
from quiesce.participants.controller.controller import RlController
from quiesce.participants.controller.dispatch import NO_ANSWER, RecoveryCalls, call_gym
from quiesce.participants.controller.ledger import LedgerEntry
from quiesce.participants.gym.protocol import wire
from quiesce.participants.gym.protocol.placement import home, service_of
from quiesce.participants.gym.protocol.recovery import Outlook
from quiesce.util.errors import BadValue
from quiesce.util.logs import logger

_log = logger("quiesce.pump")

SURELY_LOST = frozenset({wire.SERVER_LOST, wire.SERVER_AWAY, wire.GIVEN_UP, wire.WORKER_RESTARTED})
# These codes also have other causes, which a recovery cannot fix.
PERHAPS_LOST = frozenset({wire.REVISION_MISMATCH, wire.NO_CONTINUATION, wire.CONFLICT})
MAX_RECOVERIES = 16  # The limit per history, which may itself be what kills its servers (L9).
FAILING_CALL_WEIGHT = (
    8  # A call that keeps failing while all servers respond counts as this many recoveries.
)


def event_of(reason: str) -> str:
    """Classify a run's outcome as OK, SILENT (no response), LOST (state lost) or FAILED.

    `reason` says why the run had no result, and is "" if it had one. The returned event drives the
    state machine `RECOVER`.
    """
    if not reason:
        return OK
    if reason == NO_ANSWER:
        return SILENT
    return LOST if reason in SURELY_LOST | PERHAPS_LOST else FAILED


class RecoverySteps:
    """Decides what happens to a run that got no result, and carries that out.

    A coordinator without a `recover` method reports nothing about its servers. Its runs are then
    recovered on the same server, without the snapshot.
    """

    def __init__(self, rl: RlController, *, checks_health: bool = True) -> None:
        self._rl, self._health = rl, Outlook()
        checks_health &= hasattr(rl.gym, "recover")
        self._gym = cast("RecoveryCalls", rl.gym) if checks_health else None
        self._recovery_counts = Counter[str]()  # recoveries of the current history, by rollout

    @property
    def has_health_checks(self) -> bool:
        """Whether the coordinator can report the health of its servers."""
        return self._gym is not None

    async def recall(self, entry: LedgerEntry, reason: str, *, excused: bool) -> str:
        """Check the servers after a failed run, and return the event that picks the next step.

        Args:
            entry: The rollout whose run got no result.
            reason: Why it got none.
            excused: Whether the agent server was known to be unreachable or paused. If so, a
                request that got no response is worth sending again.
        """
        if self._gym is None:
            return self._count(entry, OK) if reason in SURELY_LOST - {wire.GIVEN_UP} else FAILED
        try:
            self._apply_health(await call_gym(self._gym.recover()))
        except Refused:
            return AWAY  # The actor itself is unreachable.
        health = self._health
        if entry.server in health.lost:
            ready = not health.reading and await self._replicas(entry)
            return self._count(entry, LOST) if ready else AWAY
        if entry.server in health.silent:
            return FAILED if excused and await self._is_stranded(entry) else AWAY
        if entry.server in health.held or health.reading:
            return AWAY
        self._rl.gate.admit(entry.server)  # The server is open, even if it has not confirmed that.
        if reason == NO_ANSWER:
            return OK if excused else FAILED
        if reason in PERHAPS_LOST and health.silent - {*await self._rl.agents()}:
            # An unreachable server may have restarted, and cannot be sent `recall` yet.
            return AWAY
        if reason in PERHAPS_LOST and not health.losses:
            return FAILED
        if reason == wire.WORKER_RESTARTED:
            return OK
        if reason == wire.SERVER_AWAY and health.silent:
            return OK
        return self._count(entry, OK, FAILING_CALL_WEIGHT if reason == wire.SERVER_AWAY else 1)

    async def resubmit(self, request: wire.RunRequest, reason: str) -> None:
        """Schedule the next run, on a replica if its server is lost, keeping the history (L6)."""
        rl, name = self._rl, request.rollout_id
        if (entry := rl.in_flight(request)) is None:
            return
        others = await self._replicas(entry) if entry.server in self._health.lost else []
        server = home(name, others or [entry.server])
        async with rl.mutation("recover") as permit:
            if rl.in_flight(request) is not None:
                _log.info("%s is resubmitted to %s: %s", name, server, wire.describe_reason(reason))
                rl.ledger.recover(permit, name, server)
                rl.recoveries.resubmitted(name, entry.attempt_index + 1, reason)

    def excuse(self, entry: LedgerEntry, reason: str) -> tuple[str, bool]:
        """Return the reason to record for a rollout's restart, and whether it is excused.

        The restart normally counts towards `max_start_overs`. If the rollout's server is
        unreachable, the restart counts as a recovery instead, as long as the rollout has had fewer
        than `MAX_RECOVERIES` (L1).
        """
        is_unreachable = entry.server in self._health.silent and event_of(reason) != FAILED
        if is_unreachable or reason == wire.GIVEN_UP:
            reason = NO_ANSWER  # This reason routes the rollout to the next server.
        excused = is_unreachable and self._count(entry, OK) == OK
        if not excused:
            self.forget(entry.rollout_id)
        return reason, excused

    def forget(self, rollout_id: str) -> None:
        """Reset the rollout's recovery count, once the rollout has ended or started over."""
        self._recovery_counts.pop(rollout_id, None)

    async def refresh(self) -> None:
        """Check before sending a run whether the servers that were declared lost are back."""
        if self._health.lost and self._gym is not None:
            with contextlib.suppress(Refused):
                now = await call_gym(self._gym.outlook())
                self._apply_health(evolve(self._health, lost=now.lost))

    async def admit_open_servers(self) -> None:
        """Resume sending to servers that were unresponsive after a save and now accept work."""
        if self._gym is not None:
            with contextlib.suppress(Refused):
                self._apply_health(health := await call_gym(self._gym.recover()))
                for name in self._rl.gate.excluded - health.silent - health.held:
                    self._rl.gate.admit(name)

    def _apply_health(self, health: Outlook) -> None:
        """Update where rollouts may be sent, given which servers are lost or unreachable."""
        for name in health.lost - self._health.lost:
            self._rl.backoffs.interrupt(name)
        self._health, self._rl.avoided = health, health.lost
        self._rl.recoveries.unreachable = health.silent
        for name in health.lost:
            self._rl.gate.admit(name)  # Let waiting runs through, so that they learn of the loss.

    def _count(self, entry: LedgerEntry, event: str, times: int = 1) -> str:
        """Add `times` to the rollout's recovery count, and return the next state machine event.

        That is `event`, or `FAILED` once the count exceeds `MAX_RECOVERIES` (L9).
        """
        self._recovery_counts[entry.rollout_id] += times
        return event if self._recovery_counts[entry.rollout_id] <= MAX_RECOVERIES else FAILED

    async def _replicas(self, entry: LedgerEntry) -> list[str]:
        """Return the replicas of the entry's agent that are neither lost nor unreachable."""
        service, unavailable = service_of(entry.server), self._health.lost | self._health.silent
        agents = await self._rl.agents()
        return [name for name in agents if service_of(name) == service and name not in unavailable]

    async def _is_stranded(self, entry: LedgerEntry) -> bool:
        """Return whether no replica can continue the rollout, but another agent can restart it."""
        try:
            others = set(await self._rl.candidates(entry.restarted(NO_ANSWER)))
        except BadValue:
            return False
        others -= self._health.silent | self._health.lost
        return bool(others) and not await self._replicas(entry)
