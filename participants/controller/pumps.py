"""The rollout pump, which draws prompts, sends runs, stores results and restarts failed runs."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Awaitable, Callable, Collection, Iterable, Iterator
from functools import partial
from itertools import chain

from quiesce.fsm.ports.logs import logger
from quiesce.fsm.ports.outcome import BadValue, InvariantError, Refused, Unavailable
from quiesce.fsm.tables.recover import AWAY, RECOVER
from quiesce.fsm.tables.save import OK
from quiesce.participants.controller.controller import RlController
from quiesce.participants.controller.dispatch import NO_ANSWER, call_gym
from quiesce.participants.controller.recovery_steps import (
    SURELY_LOST,
    Outages,
    RecoverySteps,
    event_of,
)
from quiesce.participants.controller.restoring import GAVE_UP
from quiesce.participants.controller.results import ROWS_MISSING
from quiesce.participants.error_log import ServerErrorLog, ThrottledLog
from quiesce.participants.gym.protocol import wire
from quiesce.participants.gym.protocol.branching import NOT_FORKABLE

_log = logger("quiesce.pump")

# A run that is refused with one of these codes can never finish.
LOST = wire.LOST | SURELY_LOST | {wire.NO_CONTINUATION, wire.REPLAY_MISMATCH, ROWS_MISSING}
LOST |= {wire.RESTART_ONLY}
LOOP_FAILED = "loop_failed"
BAD_RESULT = "bad_result"
# Start-overs for these reasons wait longer each time. Otherwise a tool that is broken for one
# second would fail every retry at once, and use up the start-overs of all rollouts.
LOOP_FAILURES = frozenset({LOOP_FAILED, BAD_RESULT})
# Sending the same request again cannot help with these.
FINAL = LOST | LOOP_FAILURES
NO_TASK = "no_task"  # A group was dropped because the loader did not return its prompt.
BAD_TASK = "bad_task"  # A group was dropped because its prompt cannot be sent.
UNRELEASED = "silent"  # The server has not confirmed the end of a save, so nothing is sent to it.
ADMIT_EVERY_S = 5.0
MAX_RETRY_DELAY_S = 30.0
MAX_BAD_TASKS = 100  # So many in a row mean that the data set is broken, not one prompt.


class RolloutPump:
    """Draws prompts from an `RlController`, and keeps their rollouts running on the agent servers.

    One rollout's failure never ends another. A run whose server is lost is recovered, and one whose
    server is unreachable waits (specs/recover.md). A rollout whose loop fails starts over, after a
    delay that doubles each time. If a prompt or a result cannot be sent, its group is dropped at
    once (W30, W39).

    Args:
        rl: The controller.
        concurrency: The most rollouts in flight.
        max_open_groups: The most groups that are not trained yet. It limits how far generation can
            get ahead of training.
        send_attempts: How often to send a request that gets no result, before the rollout starts
            over on the next server. A repeated request joins the run in flight, so this is safe.
        retry_delay_s: The delay before the first retry. It doubles with each further one.
        sleep: Replaces `asyncio.sleep` in tests.

    Attributes:
        last_refusal: Why the current `run` last dropped a group whose prompt or result could not be
            sent.
    """

    def __init__(
        self,
        rl: RlController,
        *,
        concurrency: int,
        max_open_groups: int,
        send_attempts: int = 8,
        retry_delay_s: float = 0.25,
        sleep: Callable[[float], Awaitable[None]] = asyncio.sleep,
    ) -> None:
        if min(concurrency, max_open_groups, send_attempts) < 1:
            raise ValueError(
                "concurrency, max_open_groups and send_attempts must be at least 1, but are "
                f"{concurrency}, {max_open_groups} and {send_attempts}"
            )
        self.rl, self.concurrency, self.max_open_groups = rl, concurrency, max_open_groups
        self._attempts, self._delay_s, self._sleep = send_attempts, retry_delay_s, sleep
        self._running: dict[str, asyncio.Task[None]] = {}
        self._server_errors, self._plane_errors = ServerErrorLog(_log), ThrottledLog(_log)
        self._recovery = RecoverySteps(rl)
        self._outages = Outages(
            rl, lambda attempt: sleep(self._backoff_s(attempt)), self._retry_on_plane_error
        )
        self._has_had_response = False  # whether any run has ever had a response
        self._bad_tasks = 0  # since the last task that could be sent
        self.last_refusal = ""

    @property
    def troubles(self) -> dict[str, int]:
        """For each failing server, how many requests returned no result."""
        return self._server_errors.counts()

    async def run(self, groups: Collection[str] | None = None) -> None:
        """Run rollouts until the loader is exhausted and all of them have finished.

        To stop, cancel this coroutine. Always stop before a restore. Calling `run` again continues
        the unfinished rollouts.

        Args:
            groups: Run only these groups to their end, and draw no others.

        Raises:
            ExceptionGroup: The controller has a bug, the row store (data plane) stays unreachable,
                the credential `run_token` was wrong from the start, or no task can be sent. The
                other rollouts are cancelled.
        """
        self._bad_tasks, self.last_refusal = 0, ""
        incarnation = self.rl.incarnation
        async with asyncio.TaskGroup() as tasks:
            cleaning, admitting = (
                tasks.create_task(self._keep_cleaning_up()),
                tasks.create_task(self._keep_admitting_servers()),
            )
            while True:
                changed = self.rl.bell.next_event()
                if groups is not None and incarnation != self.rl.incarnation:
                    break  # These groups were chosen before a restore.
                self._start(tasks, self._waiting(groups))
                if groups is None:
                    self._check_data_set()
                    await self._draw(tasks)
                if self._done(groups):
                    break
                await changed.wait()
            cleaning.cancel()
            admitting.cancel()
        await self.rl.tend()

    def _check_data_set(self) -> None:
        """Raise `BadValue` if every task, or `MAX_BAD_TASKS` in a row, could not be sent.

        Otherwise one column that is not JSON would use up all prompts, and the job would appear to
        succeed.
        """
        loader, dropped = self.rl.loader, self.rl.ledger.totals.dropped
        all_bad = self._bad_tasks and loader.exhausted and dropped.get(BAD_TASK) == loader.drawn
        if all_bad or self._bad_tasks >= MAX_BAD_TASKS:
            what = (
                f"None of the last {self._bad_tasks} prompts could be sent. Fix the data set. "
                "The last error was"
            )
            raise BadValue(what, self.last_refusal)

    def _done(self, groups: Collection[str] | None) -> bool:
        """Return whether all rollouts of these groups, or of the loader if None, have ended."""
        waiting = next(self._waiting(groups), None)
        drawn = groups is not None or self.rl.loader.exhausted
        return not self._running and waiting is None and drawn

    def _waiting(self, groups: Collection[str] | None) -> Iterator[str]:
        """Yield the rollouts that need an asyncio task, most urgent first.

        First come runs that were sent but have lost their task, after a cancellation or a
        rolled-back restore. Unsent runs follow, starting with those that continue earlier turns.
        """
        sent, left = self.rl.ledger.sent(), list[str]()
        if len(sent) > len(self._running):
            left = [rollout_id for rollout_id in sent if rollout_id not in self._running]
        for rollout_id in chain(left, self.rl.ledger.unsent()):
            entry = self.rl.ledger.get(rollout_id)
            if groups is None or (entry is not None and entry.group in groups):
                yield rollout_id

    async def _draw(self, tasks: asyncio.TaskGroup) -> None:
        """Draw and start new groups while there is capacity."""
        while len(self._running) < self.concurrency and self._may_draw():
            group = await self.rl.draw()
            if group is not None:
                self._start(tasks, [entry.rollout_id for entry in self.rl.ledger.group(group)])

    def _start(self, tasks: asyncio.TaskGroup, waiting: Iterable[str]) -> None:
        """Start a task for each waiting rollout, up to the concurrency limit."""
        for rollout_id in waiting:
            if len(self._running) >= self.concurrency:
                return
            if rollout_id not in self._running:
                self._running[rollout_id] = tasks.create_task(self._run_rollout(rollout_id))

    def _may_draw(self) -> bool:
        """Return whether rollouts may be sent now, and the limits allow another prompt."""
        if self.rl.gate.closed or self.rl.loader.exhausted or self._bad_tasks >= MAX_BAD_TASKS:
            return False
        return self.rl.open_groups < self.max_open_groups

    async def _keep_cleaning_up(self) -> None:
        """Keep acknowledging results and clearing rows, and back off after a failure."""
        while True:
            changed = self.rl.bell.next_event()
            await self.rl.tend()
            if self.rl.owes and not self.rl.gate.closed:
                await self._sleep(self._backoff_s(self.rl.troubles))
            else:
                with contextlib.suppress(TimeoutError):
                    async with asyncio.timeout(self.rl.reconciler.due_in_s()):
                        await changed.wait()

    async def _keep_admitting_servers(self) -> None:
        """Periodically check whether servers that were unresponsive after a save are back.

        Otherwise nothing would notice: only a run that was sent triggers a health check, and no run
        is sent to those servers.
        """
        while self._recovery.has_health_checks:
            await self.rl.gate.wait_excluding()
            await asyncio.sleep(ADMIT_EVERY_S)
            if self.rl.gate.excluded:
                await self._recovery.admit_open_servers()

    async def _run_rollout(self, rollout_id: str) -> None:
        """Send the rollout's current run, and follow it until the ledger records its end."""
        try:
            if await self._wait_if_dropping(rollout_id):
                return
            await self._recovery.refresh()
            request = await self._prepare_request(rollout_id)
            if request is not None:
                self._bad_tasks, entry = 0, self.rl.in_flight(request)
                try:
                    await self._follow_run(request)
                finally:
                    self._server_errors.forget_caller(entry.server if entry else "", rollout_id)
        finally:
            del self._running[rollout_id]
            self.rl.bell.notify()

    async def _prepare_request(self, rollout_id: str) -> wire.RunRequest | None:
        """Return the run's request, or None. Drop the group if its task cannot be obtained."""
        why: Exception | None = None
        for attempt in range(self._attempts):
            try:
                return self.rl.sent(rollout_id) or await self.rl.send(rollout_id)
            except InvariantError:
                raise
            except BadValue as error:
                await self._drop(rollout_id, BAD_TASK, str(error))
                return None
            except Exception as error:  # noqa: BLE001  The loader is user code.
                why = error
            await self._sleep(self._backoff_s(attempt))
        await self._drop(rollout_id, NO_TASK, f"the loader raised {why!r}")
        return None

    async def _drop(self, rollout_id: str, reason: str, why: str) -> None:
        """Drop the rollout's group because no retry can help. Log it once for all siblings."""
        entry = self.rl.ledger.get(rollout_id)
        if entry is None or entry.is_closed or await self._wait_if_dropping(rollout_id):
            return
        self.last_refusal = f"{entry.group} (prompt {entry.prompt}) is dropped: {why}"
        _log.warning("%s", self.last_refusal)
        self._bad_tasks += reason == BAD_TASK
        with self.rl.giving_up(entry.group):
            await self._retry_on_plane_error(partial(self.rl.drop, entry.group, reason))

    async def _wait_if_dropping(self, rollout_id: str) -> bool:
        """If the rollout's group is being dropped, wait for the drop and return True.

        A run that started now would only be cancelled by that drop.
        """
        entry = self.rl.ledger.get(rollout_id)
        if entry is None or entry.group not in self.rl.dropping:
            return False
        while entry.group in self.rl.dropping:
            await self.rl.bell.next_event().wait()
        return True

    async def _follow_run(self, request: wire.RunRequest) -> None:
        """Send a run, and handle its failures until it ends, is resubmitted or starts over.

        The state machine `RECOVER` decides each step.
        """
        state, reason, waits = RECOVER.initial, "", 0
        while (step := RECOVER.states[state].step) and (entry := self.rl.in_flight(request)):
            event = OK
            if step == "play":
                reason = await self._play(entry.server, request) or ""
                event = event_of(NO_ANSWER if reason == UNRELEASED else reason)
            elif step == "recall":
                # Its server may have just come back.
                is_adrift = request.rollout_id in self.rl.adrift
                excused = bool(waits) or reason == UNRELEASED or is_adrift
                reason = NO_ANSWER if reason == UNRELEASED else reason
                event = await self._recovery.recall(entry, reason, excused=excused)
            elif step == "move":
                await self._recovery.resubmit(request, reason)
            else:
                await self._start_over(request, reason, entry.start_overs)
            if event == AWAY:
                await self._back_off(entry.server, request, waits)
                waits += 1
            state = RECOVER.next(state, event) or ""
        if state not in ("recovered", "started_over"):
            self._recovery.forget(request.rollout_id)
        if state != "recovered":
            self.rl.adrift.discard(request.rollout_id)

    async def _play(self, server: str, request: wire.RunRequest) -> str | None:
        """Send the run and wait for its result. Drop its group if task or result is invalid."""
        try:
            return await self._send_with_retries(server, request)
        except BadValue as error:
            if self.rl.in_flight(request) is not None:
                await self._drop(request.rollout_id, GAVE_UP, str(error))
            return None

    async def _start_over(self, request: wire.RunRequest, reason: str, start_overs: int) -> None:
        """Restart the rollout from its prompt, after a backoff if its own loop failed."""
        _log.info("%s starts over: %s", request.rollout_id, wire.describe_reason(reason))
        if reason in LOOP_FAILURES:
            await self._sleep(self._backoff_s(start_overs))
        await self._retry_on_plane_error(partial(self._recovery.start_over, request, reason))

    async def _send_with_retries(self, server: str, request: wire.RunRequest) -> str | None:
        """Send the request, and retry for as long as that may help.

        Returns:
            The reason why there is no result, or None if the reply was handled or the run is no
                longer in flight.

        Raises:
            Refused: The server rejects the credential `run_token`, and no request of this trainer
                has succeeded yet. The code is `unauthorized`.
        """
        reason: str | None = None
        attempt = 0
        while attempt < self._attempts:
            if self.rl.in_flight(request) is None:
                return None
            reason = await self._send_once(server, request)
            if reason is None or reason in FINAL:
                return reason
            if self._recovery.has_health_checks and reason == UNRELEASED:
                return reason  # A health check shows whether the server is still paused.
            if self._recovery.has_health_checks and attempt + 1 == self._attempts:
                break  # Skip the last delay, so that the health check directly follows the failure.
            attempt += await self._back_off(server, request, attempt)
        if reason == wire.UNAUTHORIZED and not self._has_had_response:
            why = f"{server} rejects this trainer's run token. Give both the same run_token."
            raise Refused(reason, why)
        return NO_ANSWER

    async def _back_off(self, server: str, request: wire.RunRequest, attempt: int) -> bool:
        """Wait before the next attempt. Return False if the wait was interrupted."""
        if request.rollout_id not in self.rl.adrift:
            await self._sleep(self._backoff_s(attempt))
            return True
        with contextlib.suppress(TimeoutError):
            async with self.rl.backoffs.calling(server):
                await self._sleep(self._backoff_s(attempt))
                return True
        return False

    async def _retry_on_plane_error(self, change: Callable[[], Awaitable[object]]) -> None:
        """Call `change`, retrying if the row store (data plane) fails. Raise if all tries fail.

        No rollout can continue without that store, so `change` gets twice as many attempts as a
        request to a server.
        """
        for attempt in range(2 * self._attempts):
            try:
                await change()
            except (OSError, TimeoutError) as error:
                self._plane_errors.record("A call to the data plane failed", error)
                if attempt + 1 == 2 * self._attempts:
                    raise
                await self._sleep(self._backoff_s(attempt))
            else:
                self._plane_errors.reset()
                return

    def _backoff_s(self, attempt: int) -> float:
        """Return the delay before a retry, which doubles with each attempt up to a limit."""
        doubled = min(attempt, 64)  # During a long outage, the power would overflow a float.
        return float(min(self._delay_s * 2**doubled, MAX_RETRY_DELAY_S))

    async def _send_once(self, server: str, request: wire.RunRequest) -> str | None:
        """Send the request once, wait for the result, and store it.

        Returns:
            The reason why there is no result, or None if nothing is left to do.
        """
        await self.rl.gate.wait_open()
        if not self.rl.gate.allows(server):
            self.rl.adrift.add(request.rollout_id)
            return UNRELEASED
        self.rl.adrift.discard(request.rollout_id)
        try:
            reply = await call_gym(self.rl.gym.run_rollout(server, request))
            self._has_had_response = True
            self._server_errors.record_success(server, request.rollout_id)
            await self.rl.keep(request, reply)
            if await self._outages.handle_end(request, reply):
                return None
            if reply.error is not None and not self.rl.keeps_errors:
                if reply.error.startswith(wire.UNSENDABLE):
                    raise BadValue(request.rollout_id, reply.error)
                _log.warning(
                    "The agent loop of %s failed: %s. The rollout starts over if "
                    "max_start_overs allows.",
                    request.rollout_id,
                    reply.error,
                )
                return LOOP_FAILED
            await self._retry_on_plane_error(partial(self.rl.finish, request, reply))
        except BadValue:
            raise
        except Refused as refusal:
            if refusal.code == wire.TOO_LARGE:
                raise BadValue("the task is too large", str(refusal)) from refusal
            if refusal.code == NOT_FORKABLE:
                raise BadValue("the fork cannot be made", str(refusal)) from refusal
            if isinstance(refusal, Unavailable) or refusal.code in SURELY_LOST:
                self.rl.adrift.add(request.rollout_id)
            if refusal.code not in LOST | {wire.PARKED}:
                self._server_errors.record(server, request.rollout_id, refusal.code, refusal)
            return refusal.code
        except (ValueError, OSError, TimeoutError) as error:  # Never store a made-up reward.
            _log.warning("Could not store the result of %s: %s", request.rollout_id, error)
            return BAD_RESULT
        return None
