"""The state that an operation's steps share, and helpers for calling participants' hooks."""

from __future__ import annotations

import asyncio
import json
from collections.abc import Awaitable, Callable, Coroutine, Iterable, Mapping
from contextlib import AsyncExitStack
from itertools import starmap
from subprocess import SubprocessError
from typing import Any

from quiesce.fsm.ports.outcome import AbortReason, Cause, Refused, SnapshotRejected, Unavailable
from quiesce.fsm.ports.participant import Participant, overridden_hook, ranks
from quiesce.fsm.ports.store import MANIFEST_BYTES, TOO_LONG, Fence
from quiesce.fsm.running.timing import SaveBudget
from quiesce.fsm.running.trace import Trace
from quiesce.fsm.tables.save import CLAIMED, FAILED, HOLD_LOST, LATE
from quiesce.util.daemons import DAEMONS
from quiesce.util.errors import BadValue
from quiesce.util.shielding import shield
from quiesce.util.strict import encoded

ParticipantCall = Callable[[Participant], Coroutine[Any, Any, Any]]
NAMES_SHOWN = 100
# How long to wait for a cancelled call to end. `release_timeout_s` allows twice this much extra
# time per round, and a longer wait would cost a round (S6).
GRACE_S = 0.5
HOLDING_HOOKS = frozenset({"prepare", "fence"})
IO_ERROR = "io_error"  # a server's code for an I/O error (specs/wire.md)
SLOW_STORE = "the store (check that its disk responds)"


class HoldLost(Exception):
    """A participant resumed, or its state changed, while it had to stay paused (S4)."""


class NotPublished(Exception):
    """The draft was claimed for deletion, so the snapshot will never appear (S2)."""


class TrainerMoved(Exception):
    """The trainer was changing its state when a save had to read it."""


class HookFailed(Exception):
    """A participant's hook raised; `__cause__` is what it raised."""

    def __init__(self, participant: str, hook: str, error: BaseException) -> None:
        super().__init__(f"{participant}.{hook}: {error!r}")
        self.participant, self.hook = participant, hook
        self.__cause__ = error


_ERROR_CLASSES: tuple[tuple[type[BaseException], str, AbortReason], ...] = (
    (HoldLost, HOLD_LOST, AbortReason.HOLD_LOST),
    (NotPublished, CLAIMED, AbortReason.NOT_PUBLISHED),
    (TrainerMoved, FAILED, AbortReason.TRAINER_MOVED),
    (Unavailable, FAILED, AbortReason.UNAVAILABLE),
    (Refused, FAILED, AbortReason.REFUSED),
    (SnapshotRejected, FAILED, AbortReason.REFUSED),
    (TimeoutError, FAILED, AbortReason.TIMEOUT),
    (asyncio.CancelledError, FAILED, AbortReason.CANCELLED),
    # Two kinds of I/O failure are not an OSError: a stream that ends early, and a failed
    # subprocess.
    *((kind, FAILED, AbortReason.IO_ERROR) for kind in (OSError, EOFError, SubprocessError)),
    (BadValue, FAILED, AbortReason.BAD_VALUE),
    (MemoryError, FAILED, AbortReason.EXHAUSTED),
    (RecursionError, FAILED, AbortReason.EXHAUSTED),
)
# torch and ray use this class name, and do not derive the class from MemoryError.
_OUT_OF_MEMORY = "OutOfMemoryError"


def classify_error(step: str, error: BaseException) -> tuple[str, Cause]:
    """Return the event and the cause for a step's exception. An unexpected one is a bug (S9)."""
    participant = None
    if isinstance(error, HookFailed) and error.__cause__ is not None:
        participant, error = error.participant, error.__cause__
    if participant is None and isinstance(error, BadValue):
        participant = error.participant
    code = error.code if isinstance(error, Refused) else ""
    # An error in publish leaves the outcome of the rename unknown (S2).
    failed = LATE if step == "publish" else FAILED
    for kind, event, reason in _ERROR_CLASSES:
        if isinstance(error, kind):
            # A server's disk error counts as an I/O error, since it is often the same disk.
            why = AbortReason.IO_ERROR if code == IO_ERROR else reason
            cause = Cause(step, why, participant, str(error) or type(error).__name__, code)
            return (failed if event == FAILED else event), cause
    out_of_memory = any(kind.__name__ == _OUT_OF_MEMORY for kind in type(error).__mro__)
    reason = AbortReason.EXHAUSTED if out_of_memory else AbortReason.BUG
    return failed, Cause(step, reason, participant, repr(error), code)


def representative_error(error: BaseException) -> BaseException:
    """Pick the one exception to report from an exception group.

    Prefer the first that indicates a bug, and otherwise take the first of all. An exception that is
    not a group is returned unchanged.
    """
    if not isinstance(error, BaseExceptionGroup):
        return error
    results = [representative_error(raised) for raised in error.exceptions]
    bugs = (result for result in results if classify_error("", result)[1].reason is AbortReason.BUG)
    return next(bugs, results[0])


class Operation:
    """One save, pause or restore in progress. Participants see it through `Attempt` and `Restore`.

    Attributes:
        kind: "save", "pause" or "restore".
        label: The operation's name in logs.
        to_release: The participants that need a release, in the order in which they were called.
            Each is added before its call is made (S6).
        holding: The participants that confirmed a hold, and so have a lease to renew.
        waiting: The names that each participant is waiting for in this step, shown in the status.
        budget: The time budget of a save with a deadline, until the save has its outcome.
        left_behind: A callback for work that may outlive the operation. It receives each abandoned
            step with its name, and each thread with "".
    """

    def __init__(self, label: str, participants: Iterable[Participant], trace: Trace) -> None:
        self.kind = self.label = label
        self.trace, self.begun_s = trace, trace.clock()
        self.ranks = ranks(participants)
        self.participants = {member.name: member for rank in self.ranks for member in rank}
        self.fence = Fence("", 0, 0)
        self.lease_s = 0.0
        self.until_s: float | None = None
        self.budget: SaveBudget | None = None
        self.facts: dict[str, dict[str, Any]] = {}
        self.unreleased: dict[str, frozenset[str]] = {}
        self.to_release: dict[str, Participant] = {}
        self.holding: dict[str, Participant] = {}
        self.waiting: dict[str, tuple[str, ...]] = {}
        self._renewing = set[str]()
        self.waits_s: list[float] = []  # the mean waits that participants reported
        self._deferred: list[tuple[str, AsyncExitStack]] = []  # with the participant's name
        self._postponed: list[tuple[str, AsyncExitStack]] = []  # Their exits do the work.
        self.bug: BaseException | None = None
        self.rejected: SnapshotRejected | None = None
        self.left_behind: Callable[[str, asyncio.Future[Any]], None] = lambda *_: None

    def within_budget_s(self, wait_s: float) -> float:
        """Return `wait_s`, shortened to fit the save's deadline if it has one (S14)."""
        return wait_s if self.budget is None else min(wait_s, self.budget.share_s())

    # -- what participants see -----------------------------------------------------------------

    def remaining_s(self) -> float:
        """Return the seconds until the step's deadline, or `lease_s` if it has none."""
        if self.until_s is None:
            return self.lease_s
        return max(0.0, self.until_s - self.trace.clock())  # this clock also works in a thread

    def waiting_for(self, participant: str, names: Iterable[str]) -> None:
        """Record the servers or rollouts that a running hook is waiting for, for status."""
        if participant in self.waiting:  # a renewal may call this while no step is waiting
            self.waiting[participant] = tuple(names)[:NAMES_SHOWN]

    def waited_for(self) -> str:
        """Return the "waited for ..." text of a timeout, naming who has not responded."""
        waiting = self.waiting.items()
        named = [f"{who} ({', '.join(names)})" if names else who for who, names in waiting]
        named = named or [f"{who} to renew its hold" for who in sorted(self._renewing)]
        return f"waited for {', '.join(named) or SLOW_STORE}"

    def called(self, participant: str, server: str, operation: str, **times: Any) -> None:
        """Add a participant's request to a server, with its timing, to the trace."""
        self.trace.add("request", operation, by=participant, server=server, **times)

    def report_wait(self, mean_s: float) -> None:
        """Record a participant's report of how long its average rollout waited."""
        self.waits_s.append(mean_s)

    def defer(self, participant: str, stack: AsyncExitStack) -> None:
        """Keep a participant's contexts open until `exit_deferred` is called."""
        self._deferred.append((participant, stack))

    def finish_later(self, participant: str, work: Callable[[], Awaitable[Any]]) -> None:
        """Have `exit_deferred` run `work` first, unless the save aborts, and keep its facts."""

        async def finish() -> None:
            self.add_facts(participant, await work())

        (stack := AsyncExitStack()).push_async_callback(finish)
        self._postponed.append((participant, stack))

    async def in_thread[T](self, function: Callable[[], T]) -> T:
        """Run the function in a daemon thread.

        If no thread can be started, this raises OSError, so that it does not count as a bug.
        """
        future = asyncio.get_running_loop().run_in_executor(DAEMONS, function)
        self.left_behind("", future)  # the thread keeps running if the caller is cancelled
        return await shield(future)

    # -- calling participants ------------------------------------------------------------------

    async def call(
        self, participant: Participant, name: str, argument: object, *, needs_release: bool = False
    ) -> Any:
        """Call one hook and trace it. Any failure is raised as `HookFailed`.

        Args:
            argument: The hook's argument.
            needs_release: Add the participant to `to_release` before the call.
        """
        hook = overridden_hook(participant, name)
        if hook is None:
            return None
        if needs_release:
            self.to_release.setdefault(participant.name, participant)
        waited_for = name != "renew"  # a renewal runs concurrently with the step's own hook
        if waited_for:
            self.waiting[participant.name] = ()
        else:
            self._renewing.add(participant.name)
        begun_s = self.trace.clock()
        outcome = "ok"
        try:
            result = await hook(argument)
            if name in HOLDING_HOOKS:
                self.holding[participant.name] = participant
            return result
        except BaseException as error:
            failed = self._wrap_error(participant, name, error)
            outcome = "cancelled" if failed is None else repr(error)
            if failed is None:
                raise
            raise failed from failed.__cause__
        finally:
            if waited_for:
                self.waiting.pop(participant.name, None)
            else:
                self._renewing.discard(participant.name)
            times = {"begun_s": begun_s, "took_s": self.trace.clock() - begun_s}
            self.trace.add("call", f"{participant.name}.{name}", outcome=outcome, **times)

    async def exit_deferred(self, error: Exception | None = None) -> None:
        """Exit the contexts that participants kept open with `Attempt.until_seal`.

        They see `error` as the exception of their block. Raises `HookFailed` if one fails to exit.
        """

        async def exit_one(name: str, stack: AsyncExitStack) -> None:
            self.waiting[name] = ()
            try:
                await stack.__aexit__(None if error is None else type(error), error, None)
            except BaseException as raised:
                if (failed := self._wrap_error(self.participants[name], "seal", raised)) is None:
                    raise
                raise failed from failed.__cause__
            finally:
                self.waiting.pop(name, None)

        postponed, self._postponed = self._postponed, []
        for name, stack in postponed if error is None else ():
            await exit_one(name, stack)
        deferred, self._deferred = self._deferred, []
        await gather_all(starmap(exit_one, deferred))

    @property
    def formats(self) -> dict[str, int]:
        """Each participant's snapshot format version, by name."""
        return {name: member.format_version for name, member in self.participants.items()}

    async def topology(self) -> dict[str, dict[str, Any]]:
        """Return each participant's `describe` result. Raises `HookFailed`."""
        facts = await asyncio.gather(*map(self._describe, self.participants.values()))
        return dict(zip(self.participants, facts, strict=True))

    async def _describe(self, participant: Participant) -> dict[str, Any]:
        """Return the participant's topology as the manifest stores it. Raises `HookFailed`."""
        try:
            topology = await participant.describe()
        except BaseException as error:
            failed = self._wrap_error(participant, "describe", error)
            if failed is None:
                raise
            raise failed from failed.__cause__
        return _json_copy(participant.name, "describe", topology)

    def _wrap_error(
        self, participant: Participant, hook: str, error: BaseException
    ) -> HookFailed | None:
        """Wrap a hook's error in `HookFailed`, or return None for a cancellation from outside.

        A `CancelledError` counts as a failure if nobody cancelled the hook. Left unwrapped, it
        would be ignored by the task group, and the snapshot would lack this participant's files.
        """
        if isinstance(error, asyncio.CancelledError) and being_cancelled():
            return None
        result = representative_error(error)
        self.record_bug(hook, result)
        return HookFailed(participant.name, hook, result)

    def record_bug(self, step: str, error: BaseException) -> None:
        """Remember the first bug, to raise it after all participants have been released (S9)."""
        if classify_error(step, error)[1].reason is AbortReason.BUG and self.bug is None:
            self.bug = error

    async def callers_first(self, call: ParticipantCall) -> None:
        """Run `call` for each participant, before the participants that it sends requests to.

        Participants at the same depth of the call graph run concurrently (S5).
        """
        for rank in self.ranks:
            await gather_or_cancel([call(participant) for participant in rank])

    async def callees_first(self, call: ParticipantCall) -> None:
        """Call all participants in resuming order, the reverse of `callers_first` (S5)."""
        for rank in reversed(self.ranks):
            await gather_or_cancel([call(participant) for participant in rank])

    def add_facts(self, participant: str, facts: Mapping[str, Any] | None) -> None:
        """Store the facts that a hook returned, for later steps and the manifest.

        Raises:
            HookFailed: A snapshot cannot hold these facts (S12).
        """
        if facts is None:
            return
        stored = self.facts.setdefault(participant, {})
        stored.update(_json_copy(participant, "facts", facts, skip_key=_is_private_key))
        stored.update((key, facts[key]) for key in facts if _is_private_key(key))

    def public_facts(self) -> dict[str, dict[str, Any]]:
        """Return the facts for the manifest, without the temporary keys that start with `_`."""
        return {
            name: {key: value for key, value in facts.items() if not _is_private_key(key)}
            for name, facts in self.facts.items()
        }


def _is_private_key(key: Any) -> bool:
    return isinstance(key, str) and key.startswith("_")


def _json_copy(
    participant: str, what: str, facts: Any, skip_key: Callable[[Any], bool] = lambda _: False
) -> dict[str, Any]:
    """Return a JSON copy of a mapping, because its owner may change it before it is written.

    Raises:
        HookFailed: A snapshot cannot hold the mapping. The cause is a `BadValue` (S12).
    """
    try:
        if not isinstance(facts, Mapping):
            raise BadValue(what, f"a value of type {type(facts).__name__} instead of a mapping")
        mapping = {key: value for key, value in facts.items() if not skip_key(key)}
        text = encoded(mapping, what)
        if len(text) > MANIFEST_BYTES:  # fail now rather than in the seal, after a longer pause
            raise BadValue(what, f"{len(text)} bytes; {TOO_LONG}")
        plain: dict[str, Any] = json.loads(text)
        return plain
    except BadValue as error:
        raise HookFailed(participant, what, error) from error


def being_cancelled() -> bool:
    """Return whether this task is being cancelled.

    If it is not, a `CancelledError` comes from the step itself and is a failure.
    """
    task = asyncio.current_task()
    return task is not None and task.cancelling() > 0


async def with_hard_timeout[T](
    call: Coroutine[Any, Any, T],
    limit_s: float,
    left_behind: Callable[[asyncio.Task[T]], None],
    too_late: Callable[[], Exception] = TimeoutError,
) -> T:
    """Return the result of `call`, or raise `too_late()` after `limit_s` seconds.

    The exception is created before `call` is cancelled, so it can describe what the call is waiting
    for. Unlike `asyncio.timeout`, this ends even if `call` swallows its cancellation. Its task is
    then passed to `left_behind`.
    """
    task = asyncio.ensure_future(call)
    try:
        await asyncio.wait({task}, timeout=limit_s)
        if not task.done():
            raise too_late()
        return task.result()
    finally:
        await _cancel_or_abandon(task, left_behind)


async def _cancel_or_abandon[T](
    task: asyncio.Task[T], left_behind: Callable[[asyncio.Task[T]], None]
) -> None:
    """Cancel the task if it is unfinished, and pass it to `left_behind` if it does not end soon."""
    try:
        if task.cancel():
            await asyncio.wait({task}, timeout=GRACE_S)
    finally:
        if not task.done():
            left_behind(task)
        elif not task.cancelled():
            task.exception()  # mark it as retrieved, since it may have failed too late to report


async def gather_all(calls: Iterable[Coroutine[Any, Any, Any]]) -> None:
    """Run all calls concurrently to completion, even if some fail, then raise the first failure."""
    for result in await asyncio.gather(*calls, return_exceptions=True):
        if isinstance(result, BaseException):
            raise result


async def gather_or_cancel(calls: Iterable[Coroutine[Any, Any, Any]]) -> None:
    """Run all calls concurrently. On a failure, cancel and await the rest, then raise it."""
    try:
        async with asyncio.TaskGroup() as group:
            for call in calls:
                group.create_task(call)
    except BaseExceptionGroup as failed:
        first = failed.exceptions[0]
        raise first from first.__cause__
