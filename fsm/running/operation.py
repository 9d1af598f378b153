"""What the steps of one save or restore share: who was told, what they said, who is awaited."""

from __future__ import annotations

import asyncio
import json
from collections.abc import Callable, Coroutine, Iterable, Mapping
from contextlib import AsyncExitStack
from itertools import starmap
from subprocess import SubprocessError
from typing import Any, TypeVar

from quiesce.fsm.ports.daemons import DAEMONS
from quiesce.fsm.ports.outcome import (
    AbortReason,
    BadValue,
    Cause,
    Refused,
    SnapshotRejected,
    Unavailable,
)
from quiesce.fsm.ports.participant import Participant, hook_of, ranks
from quiesce.fsm.ports.store import MANIFEST_BYTES, TOO_LONG, Fence
from quiesce.fsm.ports.strict import encoded
from quiesce.fsm.running.budget import Budget
from quiesce.fsm.running.trace import Trace
from quiesce.fsm.tables.save import CLAIMED, FAILED, HOLD_LOST, LATE

T = TypeVar("T")
Call = Callable[[Participant], Coroutine[Any, Any, Any]]
NAMES_SHOWN = 100
# How long a call may go on that was cancelled. `release_timeout_s` has twice as much beside its
# rounds: a longer wait would cost one of them (S6).
GRACE_S = 0.5
HOLDING_HOOKS = frozenset({"prepare", "fence"})
IO_ERROR = "io_error"  # how a server says it (specs/wire.md)
SLOW_STORE = "the store: look whether its disk answers"


class HoldLost(Exception):
    """A hold ended, or something moved under it (S4)."""


class NotPublished(Exception):
    """The claim was won: the name will never appear (S2)."""


class TrainerMoved(Exception):
    """The trainer was changing its state when the cut was due, or during it."""


class HookFailed(Exception):
    """A participant's hook raised; `__cause__` is what it raised."""

    def __init__(self, participant: str, hook: str, error: BaseException) -> None:
        super().__init__(f"{participant}.{hook}: {error!r}")
        self.participant, self.hook = participant, hook
        self.__cause__ = error


_MEANING: tuple[tuple[type[BaseException], str, AbortReason], ...] = (
    (HoldLost, HOLD_LOST, AbortReason.HOLD_LOST),
    (NotPublished, CLAIMED, AbortReason.NOT_PUBLISHED),
    (TrainerMoved, FAILED, AbortReason.TRAINER_MOVED),
    (Unavailable, FAILED, AbortReason.UNAVAILABLE),
    (Refused, FAILED, AbortReason.REFUSED),
    (SnapshotRejected, FAILED, AbortReason.REFUSED),
    (TimeoutError, FAILED, AbortReason.TIMEOUT),
    (asyncio.CancelledError, FAILED, AbortReason.CANCELLED),
    # Also what of the world outside the standard library does not call an OSError: a stream that
    # ended too early, a program that failed.
    *((kind, FAILED, AbortReason.IO_ERROR) for kind in (OSError, EOFError, SubprocessError)),
    (BadValue, FAILED, AbortReason.BAD_VALUE),
    (MemoryError, FAILED, AbortReason.EXHAUSTED),
    (RecursionError, FAILED, AbortReason.EXHAUSTED),
)
# How libraries that this one does not know call it (torch, ray); they derive it from other errors.
_OUT_OF_MEMORY = "OutOfMemoryError"


def judge(step: str, error: BaseException) -> tuple[str, Cause]:
    """Which event an exception of a step means, and why it ended. What nobody raises on purpose
    is a bug (S9)."""
    participant = None
    if isinstance(error, HookFailed) and error.__cause__ is not None:
        participant, error = error.participant, error.__cause__
    if participant is None and isinstance(error, BadValue):
        participant = error.participant
    code = error.code if isinstance(error, Refused) else ""
    # S2: an error of publish says nothing about the rename; its outcome is unknown.
    failed = LATE if step == "publish" else FAILED
    for kind, event, reason in _MEANING:
        if isinstance(error, kind):
            # A server's disk is a disk: often it is the same one.
            why = AbortReason.IO_ERROR if code == IO_ERROR else reason
            cause = Cause(step, why, participant, str(error) or type(error).__name__, code)
            return (failed if event == FAILED else event), cause
    lacking = any(kind.__name__ == _OUT_OF_MEMORY for kind in type(error).__mro__)
    reason = AbortReason.EXHAUSTED if lacking else AbortReason.BUG
    return failed, Cause(step, reason, participant, repr(error), code)


def answer_of(error: BaseException) -> BaseException:
    """What a hook says that raised a group: its task group may have held several answers. A bug
    among them counts first."""
    if not isinstance(error, BaseExceptionGroup):
        return error
    answers = [answer_of(raised) for raised in error.exceptions]
    bugs = (answer for answer in answers if judge("", answer)[1].reason is AbortReason.BUG)
    return next(bugs, answers[0])


class Operation:
    """One save or restore under way. Participants see it through `Attempt` and `Restore`.

    told: participants in the order in which they were told; entered *before* the call (S6).
    holding: those that confirmed a hold, so that there is a lease to renew.
    waiting: what the running step waits for, participant → names (shown by status).
    kind: `save`, `pause` or `restore`; label: which one, for people.
    budget: of a save with a deadline, until it has its outcome.
    left_behind: told of what may go on when the operation is over: a step that was given up, by its
    name, and each thread ("").
    """

    def __init__(self, label: str, participants: Iterable[Participant], trace: Trace) -> None:
        self.kind = self.label = label
        self.trace, self.begun_s = trace, trace.clock()
        self.ranks = ranks(participants)
        self.participants = {member.name: member for rank in self.ranks for member in rank}
        self.fence = Fence("", 0, 0)
        self.lease_s = 0.0
        self.until_s: float | None = None
        self.budget: Budget | None = None
        self.facts: dict[str, dict[str, Any]] = {}
        self.unreleased: dict[str, frozenset[str]] = {}
        self.told: dict[str, Participant] = {}
        self.holding: dict[str, Participant] = {}
        self.waiting: dict[str, tuple[str, ...]] = {}
        self._renewing = set[str]()
        self.waits_s: list[float] = []  # as participants report them
        self._deferred: list[tuple[str, AsyncExitStack]] = []  # with the participant's name
        self.bug: BaseException | None = None
        self.rejected: SnapshotRejected | None = None
        self.left_behind: Callable[[str, asyncio.Future[Any]], None] = lambda *_: None

    def within_budget_s(self, wait_s: float) -> float:
        """S14: how long one wait may take for which the configuration gives `wait_s`."""
        return wait_s if self.budget is None else min(wait_s, self.budget.share_s())

    # -- what participants see -----------------------------------------------------------------

    def remaining_s(self) -> float:
        if self.until_s is None:
            return self.lease_s
        return max(0.0, self.until_s - self.trace.clock())  # also in a thread

    def waiting_for(self, participant: str, names: Iterable[str]) -> None:
        if participant in self.waiting:  # a renewal may come when no step waits for it
            self.waiting[participant] = tuple(names)[:NAMES_SHOWN]

    def waited_for(self) -> str:
        """Who has not answered, and for which rollouts or servers: what there is to look at."""
        waiting = self.waiting.items()
        named = [f"{who} ({', '.join(names)})" if names else who for who, names in waiting]
        named = named or [f"{who} to renew its hold" for who in sorted(self._renewing)]
        return f"waited for {', '.join(named) or SLOW_STORE}"

    def called(self, participant: str, server: str, operation: str, **times: Any) -> None:
        self.trace.add("request", operation, by=participant, server=server, **times)

    def report_wait(self, mean_s: float) -> None:
        self.waits_s.append(mean_s)

    def defer(self, participant: str, stack: AsyncExitStack) -> None:
        self._deferred.append((participant, stack))

    async def in_thread(self, function: Callable[[], T]) -> T:
        """Raises OSError where the system gives no thread: that is nobody's bug."""
        future = asyncio.get_running_loop().run_in_executor(DAEMONS, function)
        self.left_behind("", future)  # whoever waits for it may be cancelled, and it goes on
        return await asyncio.shield(future)

    # -- calling participants ------------------------------------------------------------------

    async def call(
        self, participant: Participant, name: str, seen: object, *, tell: bool = False
    ) -> Any:
        """One hook, traced. Whatever it raises comes out as `HookFailed`."""
        hook = hook_of(participant, name)
        if hook is None:
            return None
        if tell:
            self.told.setdefault(participant.name, participant)
        waited_for = name != "renew"  # it runs beside the hook that the step waits for
        if waited_for:
            self.waiting[participant.name] = ()
        else:
            self._renewing.add(participant.name)
        begun_s = self.trace.clock()
        outcome = "ok"
        try:
            answer = await hook(seen)
            if name in HOLDING_HOOKS:
                self.holding[participant.name] = participant
            return answer
        except BaseException as error:
            failed = self._failed(participant, name, error)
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
        """Exit the contexts of `Attempt.until_seal`, with this error. Raises `HookFailed`."""

        async def exit_one(name: str, stack: AsyncExitStack) -> None:
            self.waiting[name] = ()
            try:
                await stack.__aexit__(None if error is None else type(error), error, None)
            except BaseException as raised:
                if (failed := self._failed(self.participants[name], "seal", raised)) is None:
                    raise
                raise failed from failed.__cause__
            finally:
                self.waiting.pop(name, None)

        deferred, self._deferred = self._deferred, []
        await to_their_ends(starmap(exit_one, deferred))

    @property
    def formats(self) -> dict[str, int]:
        return {name: member.format_version for name, member in self.participants.items()}

    async def topology(self) -> dict[str, dict[str, Any]]:
        """What everyone says of itself. Raises `HookFailed`."""
        facts = await asyncio.gather(*map(self._describe, self.participants.values()))
        return dict(zip(self.participants, facts, strict=True))

    async def _describe(self, participant: Participant) -> dict[str, Any]:
        """Its facts of the topology, as the manifest keeps them. Raises `HookFailed`."""
        try:
            said = await participant.describe()
        except BaseException as error:
            failed = self._failed(participant, "describe", error)
            if failed is None:
                raise
            raise failed from failed.__cause__
        return _plain(participant.name, "describe", said)

    def _failed(
        self, participant: Participant, hook: str, error: BaseException
    ) -> HookFailed | None:
        """None for a cancellation from outside. A hook that raises CancelledError by itself has
        failed; a task group would take it for an answer, and publish without that part."""
        if isinstance(error, asyncio.CancelledError) and being_cancelled():
            return None
        answer = answer_of(error)
        self.note_bug(hook, answer)
        return HookFailed(participant.name, hook, answer)

    def note_bug(self, step: str, error: BaseException) -> None:
        """Keep the first one: it is raised once everybody has been released (S9)."""
        if judge(step, error)[1].reason is AbortReason.BUG and self.bug is None:
            self.bug = error

    async def callers_first(self, call: Call) -> None:
        """Stop order (S5): rank by rank, concurrently within one."""
        for rank in self.ranks:
            await together([call(participant) for participant in rank])

    async def callees_first(self, call: Call) -> None:
        """Open order (S5)."""
        for rank in reversed(self.ranks):
            await together([call(participant) for participant in rank])

    def add_facts(self, participant: str, facts: Mapping[str, Any] | None) -> None:
        """What a hook returned, for later steps and the manifest. Raises `HookFailed` for facts
        that a snapshot cannot hold (S12)."""
        if facts is None:
            return
        said = self.facts.setdefault(participant, {})
        said.update(_plain(participant, "facts", facts, but_for=_is_own))
        said.update((key, facts[key]) for key in facts if _is_own(key))

    def public_facts(self) -> dict[str, dict[str, Any]]:
        """Facts for the manifest: keys that start with `_` serve this operation only."""
        return {
            name: {key: value for key, value in facts.items() if not _is_own(key)}
            for name, facts in self.facts.items()
        }


def _is_own(key: Any) -> bool:
    return isinstance(key, str) and key.startswith("_")


def _plain(
    participant: str, what: str, said: Any, but_for: Callable[[Any], bool] = lambda _: False
) -> dict[str, Any]:
    """A copy of a mapping: its owner may change it before it is written. Raises `HookFailed` with
    a `BadValue` for what a snapshot cannot hold (S12)."""
    try:
        if not isinstance(said, Mapping):
            raise BadValue(what, f"a value of type {type(said).__name__} instead of a mapping")
        mapping = {key: value for key, value in said.items() if not but_for(key)}
        text = encoded(mapping, what)
        if len(text) > MANIFEST_BYTES:  # its seal would say so, with everybody waiting
            raise BadValue(what, f"{len(text)} bytes; {TOO_LONG}")
        plain: dict[str, Any] = json.loads(text)
        return plain
    except BadValue as error:
        raise HookFailed(participant, what, error) from error


def being_cancelled() -> bool:
    """Told apart from a step that raises CancelledError by itself, which is a failure."""
    task = asyncio.current_task()
    return task is not None and task.cancelling() > 0


async def bounded(
    call: Coroutine[Any, Any, T],
    limit_s: float,
    left_behind: Callable[[asyncio.Task[T]], None],
    too_late: Callable[[], Exception] = TimeoutError,
) -> T:
    """The answer of `call`, or the exception `too_late` after `limit_s` seconds: it is made while
    `call` still waits. Unlike `asyncio.timeout` it ends also when `call` swallows its cancellation:
    then that is left behind."""
    task = asyncio.ensure_future(call)
    try:
        await asyncio.wait({task}, timeout=limit_s)
        if not task.done():
            raise too_late()
        return task.result()
    finally:
        await _give_up(task, left_behind)


async def _give_up(task: asyncio.Task[T], left_behind: Callable[[asyncio.Task[T]], None]) -> None:
    """Nothing, if it is done; but it may have failed at the instant in which nobody waited more."""
    try:
        if task.cancel():
            await asyncio.wait({task}, timeout=GRACE_S)
    finally:
        if not task.done():
            left_behind(task)
        elif not task.cancelled():
            task.exception()  # seen: it is too late for an answer


async def to_their_ends(calls: Iterable[Coroutine[Any, Any, Any]]) -> None:
    """Run all at once, each past the failures of the others; then raise the first failure."""
    for answer in await asyncio.gather(*calls, return_exceptions=True):
        if isinstance(answer, BaseException):
            raise answer


async def together(calls: Iterable[Coroutine[Any, Any, Any]]) -> None:
    """Run all at once; on the first failure cancel the rest, wait for them, raise the failure."""
    try:
        async with asyncio.TaskGroup() as group:
            for call in calls:
                group.create_task(call)
    except BaseExceptionGroup as failed:
        first = failed.exceptions[0]
        raise first from first.__cause__
