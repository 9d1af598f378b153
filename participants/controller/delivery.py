"""Sends one run to its agent server, and follows the RECOVER table if no reply comes back."""

from __future__ import annotations

import contextlib
from collections.abc import Awaitable, Callable

from attrs import frozen

from quiesce.fsm.ports.outcome import Refused, Unavailable
from quiesce.fsm.running.machine import Machine
from quiesce.fsm.tables.recover import AWAY, RECOVER
from quiesce.fsm.tables.save import OK
from quiesce.participants.controller.controller import RlController
from quiesce.participants.controller.dispatch import NO_ANSWER, DispatchGate, call_gym
from quiesce.participants.controller.recovery_steps import SURELY_LOST, RecoverySteps, event_of
from quiesce.participants.controller.results import ROWS_MISSING
from quiesce.participants.gym.protocol import wire
from quiesce.participants.gym.protocol.branching import NOT_FORKABLE
from quiesce.util.error_log import ServerErrorLog
from quiesce.util.logs import logger

_log = logger("quiesce.pump")
# A run that is refused with one of these codes can never finish.
LOST = wire.LOST | SURELY_LOST | {wire.NO_CONTINUATION, wire.REPLAY_MISMATCH, ROWS_MISSING}
LOST |= {wire.RESTART_ONLY, wire.STILL_STUCK, *wire.GROUP_START_OVERS}
# Sending the same run again would not help with these.
FINAL = frozenset({wire.TOO_LARGE, NOT_FORKABLE, wire.NEEDS_REPAIR, wire.WITHHELD})
FINAL |= {wire.NEEDS_PAUSED}
UNRELEASED = "silent"  # The server has not confirmed the end of a save, so nothing is sent to it.
MAX_RETRY_DELAY_S = 30.0


@frozen
class Backoff:
    """How often a request is tried, and the delays in between, which double up to a limit."""

    attempts: int
    first_delay_s: float
    sleep: Callable[[float], Awaitable[None]]

    async def wait(self, attempt: int) -> None:
        doubled = min(attempt, 64)  # During a long outage, the power would overflow a float.
        await self.sleep(float(min(self.first_delay_s * 2**doubled, MAX_RETRY_DELAY_S)))


class RunDelivery:
    """Gets the replies to the runs of one pump.

    Args:
        run_rollout: Sends a run in place of the coordinator's method of that name.
        pause_gate: Replaces the controller's gate, for runs that play during a pause.
    """

    def __init__(
        self,
        rl: RlController,
        backoff: Backoff,
        run_rollout: Callable[[str, wire.RunRequest], Awaitable[wire.RunReply]] | None = None,
        pause_gate: DispatchGate | None = None,
    ) -> None:
        # A health check would make a run wait for the end of the pause.
        self.recovery = RecoverySteps(rl, checks_health=pause_gate is None)
        self._run_rollout = run_rollout
        self._pause_gate = pause_gate
        self.server_errors = ServerErrorLog(_log)
        self._rl = rl
        self._backoff = backoff
        self._has_had_response = False  # whether any run has ever had a response

    async def follow(self, server: str, request: wire.RunRequest) -> wire.RunReply | str | None:
        """Send a run, and handle its servers' failures.

        Returns:
            Its reply, or the reason why it must start over, or None if it was resubmitted or is no
                longer in flight.

        Raises:
            Refused: The code is in `FINAL`. Or it is `unauthorized`, because the server rejects the
                run token and no request of this trainer has succeeded yet.
        """
        machine = Machine(RECOVER)
        reason = ""
        waits = 0
        try:
            while (step := machine.step) and (entry := self._rl.in_flight(request)):
                event = OK
                if step == "play":
                    outcome = await self._send_with_retries(server, request)
                    if not isinstance(outcome, str):
                        return outcome
                    reason = outcome
                    event = event_of(NO_ANSWER if reason == UNRELEASED else reason)
                elif step == "recall":
                    # Its server may have just come back.
                    is_adrift = request.rollout_id in self._rl.adrift
                    excused = bool(waits) or reason == UNRELEASED or is_adrift
                    reason = NO_ANSWER if reason == UNRELEASED else reason
                    event = await self.recovery.recall(entry, reason, excused=excused)
                elif step == "move":
                    await self.recovery.resubmit(request, reason)
                else:
                    return reason
                if event == AWAY:
                    await self._back_off(server, request, waits)
                    waits += 1
                machine.fire(event)
            return None
        finally:
            self.server_errors.forget_caller(server, request.rollout_id)

    async def recover(self, request: wire.RunRequest) -> None:
        """Resubmit a run that has ended, once the servers have read what a lost one had saved."""
        waits = 0
        while entry := self._rl.in_flight(request):
            if await self.recovery.recall(entry, wire.SERVER_LOST, excused=False) != AWAY:
                break
            await self._back_off(entry.server, request, waits)
            waits += 1
        await self.recovery.resubmit(request, wire.SERVER_LOST)

    async def _send_with_retries(
        self, server: str, request: wire.RunRequest
    ) -> wire.RunReply | str | None:
        """Send the request, and retry for as long as that may help."""
        attempts = self._backoff.attempts
        attempt = 0
        while attempt < attempts:
            if self._rl.in_flight(request) is None:
                return None
            outcome = await self._send_once(server, request)
            if not isinstance(outcome, str) or outcome in LOST:
                return outcome
            if self.recovery.has_health_checks and outcome == UNRELEASED:
                return outcome  # A health check shows whether the server is still paused.
            if self.recovery.has_health_checks and attempt + 1 == attempts:
                break  # Skip the last delay, so that the health check directly follows the failure.
            attempt += await self._back_off(server, request, attempt)
        if outcome == wire.UNAUTHORIZED and not self._has_had_response:
            why = f"{server} rejects this job's run token. Give both the same run_token."
            raise Refused(wire.UNAUTHORIZED, why)
        return NO_ANSWER

    async def _back_off(self, server: str, request: wire.RunRequest, attempt: int) -> bool:
        """Wait before the next attempt. Return False if the wait was interrupted."""
        if request.rollout_id not in self._rl.adrift:
            await self._backoff.wait(attempt)
            return True
        with contextlib.suppress(TimeoutError):
            async with self._rl.backoffs.calling(server):
                await self._backoff.wait(attempt)
                return True
        return False

    async def _send_once(self, server: str, request: wire.RunRequest) -> wire.RunReply | str:
        """Send the request once, and return its reply or the reason why there is none."""
        rl = self._rl
        gate = self._pause_gate or rl.gate
        await gate.wait_open()
        if not gate.allows(server):
            rl.adrift.add(request.rollout_id)
            return UNRELEASED
        rl.adrift.discard(request.rollout_id)
        run_rollout = self._run_rollout or rl.gym.run_rollout
        try:
            reply = await call_gym(run_rollout(server, request))
        except Refused as refusal:
            if refusal.code in FINAL:
                raise
            if isinstance(refusal, Unavailable) or refusal.code in SURELY_LOST:
                rl.adrift.add(request.rollout_id)
            if refusal.code not in LOST | {wire.PARKED}:
                self.server_errors.record(server, request.rollout_id, refusal.code, refusal)
            return refusal.code
        self._has_had_response = True
        self.server_errors.record_success(server, request.rollout_id)
        return reply
