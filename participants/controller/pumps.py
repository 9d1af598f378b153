"""The rollout pump, which draws prompts and decides which rollouts play now."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Awaitable, Callable, Collection, Iterable, Iterator
from itertools import chain

from quiesce.fsm.ports.outcome import Refused
from quiesce.fsm.tables.rollout import RUN_FAILURES, ErrorPolicy
from quiesce.participants.controller.controller import RlController
from quiesce.participants.controller.delivery import Backoff, RunDelivery
from quiesce.participants.controller.driver import BAD_TASK, RolloutDriver
from quiesce.participants.controller.ledger import LedgerEntry
from quiesce.participants.controller.loader import StepLoader
from quiesce.participants.controller.restoring import GAVE_UP
from quiesce.util.errors import BadValue

ADMIT_EVERY_S = 5.0
MAX_BAD_TASKS = 100  # So many in a row mean that the data set is broken, not one prompt.


class RolloutPump:
    """Draws prompts from an `RlController`, and keeps their rollouts running on the agent servers.

    One rollout's failure never ends another. A run whose server is lost is recovered, and one whose
    server is unreachable waits (specs/recover.md). A rollout whose loop fails starts over, after a
    delay that doubles each time. If a prompt or a result cannot be sent, its group is dropped at
    once (W39).

    Args:
        rl: The controller.
        concurrency: The most rollouts in flight.
        max_open_groups: The most groups that are not trained yet. It limits how far generation can
            get ahead of training.
        send_attempts: How often to send a request that gets no result, before the rollout starts
            over on the next server. A repeated request joins the run in flight, so this is safe.
        retry_delay_s: The delay before the first retry. It doubles with each further one.
        sleep: Replaces `asyncio.sleep` in tests.
    """

    _stop_error: type[Refused] = Refused
    _task_noun = "prompt"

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
        self._backoff = Backoff(send_attempts, retry_delay_s, sleep)
        self._driver = RolloutDriver(
            rl, self._new_delivery(), self._backoff, self._on_hold, self._describe_task
        )
        self._running: dict[str, asyncio.Task[None]] = {}
        self._changes = rl.bell
        self._samples = rl.group_size

    @property
    def last_refusal(self) -> str:
        """Why the current `run` last dropped a group."""
        return self._driver.last_drop

    @last_refusal.setter
    def last_refusal(self, reason: str) -> None:
        self._driver.last_drop = reason

    @property
    def troubles(self) -> dict[str, int]:
        """For each failing server, how many requests returned no result."""
        return self._driver.delivery.server_errors.counts()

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
            Refused: The set-up needs a repair, after which the rollouts continue. The code is
                `gave_up`.
        """
        self._driver.reset(self._error_policy())
        try:
            async with asyncio.TaskGroup() as tasks:
                cleaning = tasks.create_task(self._keep_cleaning_up())
                admitting = tasks.create_task(self._keep_admitting_servers())
                await self._schedule(tasks, None if groups is None else frozenset(groups))
                cleaning.cancel()
                admitting.cancel()
        finally:
            # A task that is cancelled before it begins does not free its own slot.
            for rollout_id in [name for name, task in self._running.items() if task.done()]:
                self._free_slot(rollout_id)
        await self._tend()
        if self._driver.broken:
            raise self._stop_error(
                GAVE_UP,
                f"{self._driver.broken}\nThe rollouts that have stopped are not scored. Repair "
                "the cause and start again, and they continue.",
            )

    async def _schedule(self, tasks: asyncio.TaskGroup, groups: Collection[str] | None) -> None:
        """Start rollouts as slots become free, until all have ended or the set-up is broken."""
        driver = self._driver
        incarnation = self.rl.incarnation
        while not driver.broken:
            changed = self._changes.next_event()
            if groups is not None and incarnation != self.rl.incarnation:
                return  # These groups were chosen before a restore.
            self._start(tasks, self._waiting(groups))
            if groups is None:
                self._check_data_set()
                await self._draw(tasks)
            if self._done(groups) and not driver.broken:
                return
            may_draw_later = groups is None and self.rl.gate.closed
            if 0 < len(driver.evidence.held) == len(self._running) and not may_draw_later:
                driver.evidence.conclude()
            await changed.wait()
        while driver.stopping:
            await self._changes.next_event().wait()
        for task in self._running.values():
            task.cancel()

    def _error_policy(self) -> ErrorPolicy:
        return ErrorPolicy(RUN_FAILURES if self.rl.keeps_errors else frozenset())

    def _new_delivery(self) -> RunDelivery:
        return RunDelivery(self.rl, self._backoff)

    def _describe_task(self, entry: LedgerEntry) -> str:
        """Name a rollout's task for a message, which must not quote the prompt (W29)."""
        if isinstance(self.rl.loader, StepLoader):
            return self.rl.loader.describe(entry.prompt)
        return f"{self._task_noun} {entry.prompt}"

    def _on_hold(self, rollout_id: str) -> None:  # noqa: ARG002
        self._changes.notify()

    def _has_free_slot(self) -> bool:
        """Return whether a rollout may start. Held failures make room for more evidence."""
        evidence = self._driver.evidence
        spare = len(evidence.held)
        if spare > self.concurrency:
            needed = evidence.tasks_needed * self._samples
            # Replayed failures are no new evidence, and would make a false alarm permanent.
            repeats = sum(suspect.is_repeat for suspect in evidence.held)
            spare = min(spare, max(needed, self.concurrency) + repeats)
        return len(self._running) < self.concurrency + spare

    def _check_data_set(self) -> None:
        """Raise `BadValue` if every task, or `MAX_BAD_TASKS` in a row, could not be sent.

        Otherwise one column that is not JSON would use up all prompts, and the job would appear to
        succeed.
        """
        loader, dropped = self.rl.loader, self.rl.ledger.totals.dropped
        all_bad = (
            self._driver.bad_tasks and loader.exhausted and dropped.get(BAD_TASK) == loader.drawn
        )
        if all_bad or self._driver.bad_tasks >= MAX_BAD_TASKS:
            what = (
                f"None of the last {self._driver.bad_tasks} prompts could be sent. "
                "Fix the data set. The last error was"
            )
            raise BadValue(what, self._driver.last_drop)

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
        while self._has_free_slot() and self._may_draw():
            group = await self.rl.draw()
            if group is not None:
                self._start(tasks, [entry.rollout_id for entry in self.rl.ledger.group(group)])

    def _start(self, tasks: asyncio.TaskGroup, waiting: Iterable[str]) -> None:
        """Start a task for each waiting rollout, up to the concurrency limit."""
        for rollout_id in waiting:
            if not self._has_free_slot():
                return
            if rollout_id not in self._running:
                self._running[rollout_id] = tasks.create_task(self._run_rollout(rollout_id))

    def _may_draw(self) -> bool:
        """Return whether rollouts may be sent now, and the limits allow another prompt."""
        if (
            self.rl.gate.closed
            or self.rl.loader.exhausted
            or self._driver.bad_tasks >= MAX_BAD_TASKS
        ):
            return False
        return self.rl.open_groups < self.max_open_groups

    async def _keep_cleaning_up(self) -> None:
        """Keep acknowledging results and clearing rows, and back off after a failure."""
        while True:
            changed = self.rl.bell.next_event()
            await self._tend()
            if not self.rl.gate.closed and self.rl.owes:
                await self._backoff.wait(self.rl.troubles)
            else:
                with contextlib.suppress(TimeoutError):
                    async with asyncio.timeout(self.rl.reconciler.due_in_s()):
                        await changed.wait()

    async def _keep_admitting_servers(self) -> None:
        """Periodically check whether servers that were unresponsive after a save are back.

        Otherwise nothing would notice: only a run that was sent triggers a health check, and no run
        is sent to those servers.
        """
        while self._driver.delivery.recovery.has_health_checks:
            await self.rl.gate.wait_excluding()
            await asyncio.sleep(ADMIT_EVERY_S)
            if self.rl.gate.excluded:
                await self._driver.delivery.recovery.admit_open_servers()

    async def _tend(self) -> None:
        await self.rl.tend()

    async def _run_rollout(self, rollout_id: str) -> None:
        try:
            await self._driver.drive(rollout_id)
        finally:
            self._free_slot(rollout_id)

    def _free_slot(self, rollout_id: str) -> None:
        del self._running[rollout_id]
        self._changes.notify()
