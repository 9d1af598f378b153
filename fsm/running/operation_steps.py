"""What the steps of all operations share: their base class, lease renewal and release."""

from __future__ import annotations

import asyncio
import inspect
from collections.abc import Callable, Coroutine, Iterable
from contextlib import AbstractAsyncContextManager
from typing import Any

from attrs import define, field

from quiesce.fsm.ports.config import EngineConfig
from quiesce.fsm.ports.outcome import AbortReason, Anchor, Cause, NotReleased, Refused, Unavailable
from quiesce.fsm.ports.participant import Attempt, Participant, Restore
from quiesce.fsm.ports.store import Store
from quiesce.fsm.running.operation import (
    HoldLost,
    HookFailed,
    Operation,
    ParticipantCall,
    gather_all,
    gather_or_cancel,
    with_hard_timeout,
)
from quiesce.fsm.tables.save import HOLD_LOST
from quiesce.fsm.tables.table import NO_DEADLINE, StateTable, TableError

AnchorSource = Callable[[], Anchor | None]
Barrier = Callable[[], AbstractAsyncContextManager[None]]

RETRY_PAUSE_S = 1.0


class Renewal:
    """Keeps participants paused, by renewing their leases every `every_s` seconds.

    A refusal means that a hold ended or state changed, so `lost` is called at once. A server that
    does not respond may only be slow. Its hold counts as lost after half a lease without a
    successful round, since the lease could then expire before the next one ends.

    A round takes at most half a lease. A hook that swallows its cancellation is reported by name
    and left running. Servers refuse whatever it still sends for a hold that has ended (H1).

    Attributes:
        continue_after_loss: Keep renewing the other holds after one is lost. `lost` may then be
            called more than once.
    """

    def __init__(
        self,
        operation: Operation,
        hook_context: Callable[[Participant], Attempt | Restore],
        every_s: float,
        lost: Callable[[Cause], None],
    ) -> None:
        self._operation, self._hook_context = operation, hook_context
        self._every_s, self._lost = every_s, lost
        self._task: asyncio.Task[None] | None = None
        self.continue_after_loss = False

    def start(self, *, at_once: bool = False) -> None:
        """Start renewing. With `at_once`, the first round runs now instead of after `every_s`."""
        self._task = asyncio.ensure_future(self._loop(0.0 if at_once else self._every_s))

    async def stop(self) -> None:
        """Stop renewing. Call this before resuming, or a renewal could restart an ended lease."""
        task, self._task = self._task, None
        if task is not None:
            task.cancel()
            await asyncio.wait({task})  # this is bounded, as the loop only sleeps or runs a round

    async def check(self) -> None:
        """Renew every paused participant's lease now, and raise `HoldLost` if one fails."""
        limit_s, holding = self._operation.lease_s / 2, dict(self._operation.holding)
        unconfirmed, running = set(holding), set(holding)

        async def renew(participant: Participant) -> None:
            try:
                await self._operation.call(participant, "renew", self._hook_context(participant))
                unconfirmed.discard(participant.name)
            finally:
                running.discard(participant.name)

        def left_behind(task: asyncio.Task[None]) -> None:
            self._operation.left_behind(f"renew of {', '.join(sorted(running))}", task)

        everyone = gather_all if self.continue_after_loss else gather_or_cancel
        try:
            await with_hard_timeout(everyone(map(renew, holding.values())), limit_s, left_behind)
        except HookFailed as failed:
            raise HoldLost(f"{failed.participant}: {failed.__cause__}") from failed
        except TimeoutError as late:
            names = ", ".join(sorted(unconfirmed))
            raise HoldLost(f"{names} did not extend the pause within {limit_s:g} s") from late

    async def _loop(self, pause_s: float) -> None:
        """Renew the leases after `pause_s` and then periodically, and report any that is lost."""
        loop = asyncio.get_running_loop()
        renewed_s = loop.time()
        while True:
            await asyncio.sleep(pause_s)
            pause_s = self._every_s
            try:
                await self.check()
                renewed_s = loop.time()
            except HoldLost as error:
                if not _is_timeout(error) or loop.time() - renewed_s >= self._operation.lease_s / 2:
                    self._lost(Cause("renew", AbortReason.HOLD_LOST, None, str(error)))
                    if not self.continue_after_loss:
                        return


def _is_timeout(error: HoldLost) -> bool:
    """Return whether a renewal timed out or got no response, rather than being refused."""
    cause = error.__cause__
    if isinstance(cause, HookFailed):
        cause = cause.__cause__
    return isinstance(cause, (Unavailable, TimeoutError))


@define
class EngineContext:
    """The state that all operations of one engine share.

    Attributes:
        held_off: The reasons of the `hold_off` blocks that are active.
        hold_offs: How many `hold_off` blocks have been entered in total.
        cutting: A lock that is held during the cut, for trainers in another thread.
    """

    config: EngineConfig
    store: Store
    anchor: AnchorSource
    barrier: Barrier | None
    held_off: list[str] = field(factory=list)
    hold_offs: int = 0
    cutting: asyncio.Lock = field(factory=asyncio.Lock)


class OperationSteps:
    """The steps of a save, pause or restore. A subclass has a coroutine named after each step.

    Attributes:
        post: Reports an event that happens outside the running step.
        let_go: Set it to end a step that waits for the trainer.
    """

    def __init_subclass__(cls, *, tables: Iterable[StateTable]) -> None:
        """Raise `TableError` if the class lacks a step, or the configuration lacks a deadline."""
        for table in tables:
            for step, deadline in table.deadlines.items():
                where = f"table {table.name!r}: step {step!r}"
                if not inspect.iscoroutinefunction(getattr(cls, step, None)):
                    write = f"write `async def {step}` in {cls.__name__}"
                    raise TableError(f"{where} is not implemented: {write}")
                if deadline != NO_DEADLINE and not hasattr(EngineConfig(), deadline):
                    raise TableError(f"{where} has a deadline that EngineConfig lacks: {deadline}")

    def __init__(self, engine_context: EngineContext, operation: Operation) -> None:
        self.engine_context, self.operation = engine_context, operation
        self.post: Callable[[str, Cause | None], None] = lambda *_: None
        self.let_go = asyncio.Event()
        every_s = min(engine_context.config.renew_every_s, operation.lease_s / 3)
        self.renewal = Renewal(operation, self.hook_context, every_s, self._hold_lost)

    def hook_context(self, participant: Participant) -> Attempt | Restore:
        """Return the context to pass to this participant's hooks."""
        raise NotImplementedError

    def call(
        self, participant: Participant, hook: str, *, needs_release: bool = False
    ) -> Coroutine[Any, Any, Any]:
        """Call the participant's hook of this name.

        With `needs_release`, record that the participant must later be resumed or rolled back.
        """
        return self.operation.call(
            participant, hook, self.hook_context(participant), needs_release=needs_release
        )

    def calling(self, hook: str, *, needs_release: bool = False) -> ParticipantCall:
        """Return a function that takes a participant and calls its hook of this name."""
        return lambda participant: self.call(participant, hook, needs_release=needs_release)

    async def collect(
        self, participant: Participant, hook: str, *, needs_release: bool = False
    ) -> None:
        """Call a hook like `call`, and store its result for later steps and the manifest."""
        facts = await self.call(participant, hook, needs_release=needs_release)
        self.operation.add_facts(participant.name, facts)

    def _hold_lost(self, cause: Cause) -> None:
        """Queue the event that a participant has stopped being paused too early."""
        self.post(HOLD_LOST, cause)


class ParticipantRelease:
    """Resumes or rolls back the paused participants, even if some of them fail.

    It calls one hook on each participant in `operation.to_release`, callees first. A rank is the
    participants at one depth of the call graph.

    It retries for a limited number of rounds. The ranks share the time of a round, so an
    unresponsive rank cannot use up the time of later ones. That matters because the last rank
    reopens dispatch, which no expiring lease would do (S6).

    After each round, `operation.unreleased` names the servers that have not confirmed. A
    participant that resumed while others were unconfirmed is called again when that set changes, so
    dispatch opens first to the confirmed servers and later to the rest.
    """

    def __init__(self, steps: OperationSteps, hook: str) -> None:
        self.operation, self._config = steps.operation, steps.engine_context.config
        self._call, self._hook = steps.call, hook
        self._released: dict[str, frozenset[str]] = {}
        self._stuck: set[str] = set()
        self._why: dict[str, str] = {}
        self._call_limit_s: float | None = None
        self._waits: dict[asyncio.Timeout, float] = {}  # the timeout and start of each open call

    def shorten(self, patience_s: float) -> None:
        """Limit each hook call to `patience_s`, and stop retrying (S15).

        Cancelling the step instead would leave the remaining participants paused.
        """
        self._call_limit_s = patience_s
        for wait, begun_s in self._waits.items():
            if not wait.expired():
                wait.reschedule(begun_s + patience_s)

    async def rounds(self) -> None:
        """Release all participants, with retries. Raises `NotReleased` if some never confirm."""
        for number in range(self._config.resume_attempts):
            if number:
                await asyncio.sleep(RETRY_PAUSE_S)
            if await self.one_round(self.operation):
                return
            if self.operation.budget or self._call_limit_s:
                break
        raise self.failure()

    def unconfirmed(self) -> dict[str, frozenset[str]]:
        """Return the servers that have not confirmed resuming or rolling back, by participant.

        If a participant names no servers, its own name is listed instead.
        """
        unreleased = self.operation.unreleased
        return {
            name: unreleased.get(name, frozenset({name}))
            for name in self.operation.to_release
            if name in unreleased or name not in self._released
        }

    def failure(self) -> NotReleased:
        """Return an error that names the unconfirmed servers, and any reasons that were given."""
        unconfirmed = frozenset[str]().union(*self.unconfirmed().values())
        names = ", ".join(sorted(unconfirmed))
        why = "; ".join(filter(None, map(self._why.get, self.operation.unreleased)))
        return NotReleased(unconfirmed, f"{names}: {why}" if why not in ("", names) else names)

    async def one_round(self, waiting: Operation) -> bool:
        """Try once to resume or roll back all participants, and return whether all confirmed.

        Args:
            waiting: The operation whose time budget applies: the one that paused the participants,
                or a later one that retries resuming them.
        """
        operation, now = self.operation, asyncio.get_running_loop().time
        if waiting is not operation:
            self._call_limit_s = None  # otherwise a slow participant could never confirm
        end_s = now() + waiting.within_budget_s(self._config.resume_timeout_s)
        step_until_s = operation.until_s
        unconfirmed: frozenset[str] = frozenset()
        for ranks_left, rank in zip(
            range(len(operation.ranks), 0, -1), reversed(operation.ranks), strict=True
        ):
            # Hooks see this as `remaining_s`, so they can report their silent servers in time.
            operation.until_s = now() + max(0.0, end_s - now()) / ranks_left
            to_release = [
                participant for participant in rank if participant.name in operation.to_release
            ]
            await asyncio.gather(
                *(self._release_one(participant, unconfirmed) for participant in to_release)
            )
            unconfirmed = unconfirmed.union(*operation.unreleased.values())
        operation.until_s = step_until_s
        return not operation.unreleased

    async def _release_one(self, participant: Participant, unconfirmed: frozenset[str]) -> None:
        """Resume or roll back one participant, and record whether it confirmed.

        `unconfirmed` names the servers of earlier participants in this round that have not
        confirmed. A participant that has confirmed is called again only if that set has changed.
        """
        if self._released.get(participant.name) == unconfirmed:
            return
        error = await self._call_hook(participant)
        if error is None:
            self.operation.unreleased.pop(participant.name, None)
            self._released[participant.name] = unconfirmed
        else:
            names = error.names if isinstance(error, NotReleased) else frozenset({participant.name})
            self.operation.unreleased[participant.name] = names
            self._why[participant.name] = error.detail if isinstance(error, Refused) else str(error)

    async def _call_hook(self, participant: Participant) -> BaseException | None:
        """Call the hook, and return the error if it did not confirm.

        A stuck call does not delay the release of others, and is not repeated while it is running.
        """
        if participant.name in self._stuck:
            return TimeoutError()

        def left_behind(task: asyncio.Task[None]) -> None:
            self._stuck.add(participant.name)
            task.add_done_callback(lambda _: self._stuck.discard(participant.name))
            what, took_s = f"{participant.name}.{self._hook}", trace.clock() - begun_s
            trace.add("call", what, outcome="left behind", took_s=took_s)
            self.operation.left_behind(f"{self._hook} of {participant.name}", task)

        trace = self.operation.trace
        begun_s = trace.clock()
        call = self._call(participant, self._hook)
        wait = asyncio.timeout(self._call_limit_s)
        self._waits[wait] = begun_s
        try:
            async with wait:
                await with_hard_timeout(call, self.operation.remaining_s(), left_behind)
        except HookFailed as failed:
            return failed.__cause__
        except TimeoutError as late:
            return late
        finally:
            del self._waits[wait]
        return None
