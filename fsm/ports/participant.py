"""The interfaces for plugins: participants, the contexts of their hooks, and observers.

A participant overrides the hooks that it needs, and the engine skips the others. Hooks are
coroutines. They report a failure by raising `Refused`, `Unavailable` (a server is unreachable),
`SnapshotRejected` (in a restore), `OSError` or `TimeoutError`. Some other errors, such as running
out of memory, also abort the operation (S9). Any other exception is a bug, and reaches the trainer
as `InvariantError` after all participants have been released.
"""

from __future__ import annotations

import inspect
import re
from collections.abc import (
    AsyncIterator,
    Awaitable,
    Callable,
    Iterable,
    Mapping,
    Sequence,
)
from contextlib import AbstractAsyncContextManager, AsyncExitStack, asynccontextmanager, nullcontext
from graphlib import CycleError, TopologicalSorter
from pathlib import Path
from typing import Any, Literal, Protocol

from attrs import field, frozen

from quiesce.fsm.ports.outcome import Anchor, NotPaused, Paused, Restored, SaveOutcome
from quiesce.fsm.ports.store import (
    Draft,
    Fence,
    FileEntry,
    LogAccess,
    PartWriter,
    SavedPart,
    SavedSnapshot,
)
from quiesce.fsm.ports.token import RestoreToken

# The values must fit in a snapshot, except under keys that begin with `_` (S12).
Facts = Mapping[str, Any]
Generations = Literal["finish", "freeze", "abort"]

IfDiverged = Literal["start_over", "go_back"]

Hook = Callable[[Any], Awaitable[Any]]
HOOKS = (
    "preflight", "precopy", "pause", "prepare", "drain", "commit", "cut", "renew", "resume",
    "fence", "restore", "take_over", "reconcile", "rollback", "describe", "new_weights",
    "leave_out_silent", "after_publish",
)  # fmt: skip
RESTORE_STEPS = ("load_data_plane", "restore_gym", "load_controller")
_NAME = re.compile(r"[A-Za-z0-9_][A-Za-z0-9_.-]{0,127}")

Outcome = SaveOutcome | Paused | NotPaused | Restored | RestoreToken


class OperationView(Protocol):
    """What the engine offers to a hook during a save or a restore."""

    @property
    def fence(self) -> Fence:
        """The token with which servers reject the messages of older operations."""

    @property
    def label(self) -> str:
        """The operation's name in logs."""

    @property
    def lease_s(self) -> float:
        """How long servers stay paused without a renewal."""

    @property
    def facts(self) -> Mapping[str, Facts]:
        """What the hooks of earlier steps returned, by participant."""

    @property
    def unreleased(self) -> Mapping[str, frozenset[str]]:
        """For each participant, the servers that have not confirmed that they resumed."""

    @property
    def ranks(self) -> Sequence[Sequence[Participant]]:
        """The participants in groups, each of which calls only later groups."""

    def remaining_s(self) -> float:
        """Return the seconds until the current step's deadline."""

    def waiting_for(self, participant: str, names: Iterable[str]) -> None:
        """Record the servers or rollouts that a participant is waiting for, for status."""

    def called(self, participant: str, server: str, operation: str, **times: Any) -> None:
        """Add a participant's request to a server, with its timing, to the trace."""

    def report_wait(self, mean_s: float) -> None:
        """Record how long the average rollout waited for this save."""

    def defer(self, participant: str, stack: AsyncExitStack) -> None:
        """Delay the exit of the context managers on `stack`, for `Attempt.until_seal`.

        They exit when the save writes its manifest or aborts.
        """

    def finish_later(self, participant: str, work: Callable[[], Awaitable[Facts]]) -> None:
        """Run `work` before the save writes its manifest, and add the facts that it returns."""

    async def in_thread[T](self, function: Callable[[], T]) -> T:
        """Run a blocking function in a thread, and return its result."""


@frozen
class HookContext:
    """What a hook can see of a save or a restore.

    Attributes:
        participant: The name of the participant whose hook is running.
    """

    participant: str
    _operation: OperationView

    @property
    def fence(self) -> Fence:
        """The operation's fencing token. Send it with every message to another process (H1)."""
        return self._operation.fence

    @property
    def label(self) -> str:
        """The operation's name in logs, such as "save-1-7"."""
        return self._operation.label

    @property
    def lease_s(self) -> float:
        """How long a server stays paused unless the engine renews its lease."""
        return self._operation.lease_s

    @property
    def facts(self) -> Mapping[str, Facts]:
        """What the hooks of earlier steps returned, by participant."""
        return self._operation.facts

    @property
    def unreleased(self) -> Mapping[str, frozenset[str]]:
        """For each participant, the servers that have not confirmed that they resumed."""
        return self._operation.unreleased

    @property
    def participants(self) -> frozenset[str]:
        """The names of all the engine's participants."""
        return frozenset(each.name for rank in self._operation.ranks for each in rank)

    @property
    def independent(self) -> frozenset[str]:
        """The names of the participants, except this one, that get no requests from the others.

        Their state changes on its own, and not in response to requests.
        """
        return frozenset(each.name for each in self._operation.ranks[0]) - {self.participant}

    def remaining_s(self) -> float:
        """Return the seconds until the current step's deadline, or 0 if it has passed."""
        return self._operation.remaining_s()

    def waiting_for(self, names: Iterable[str]) -> None:
        """Report the servers or rollouts that the hook is waiting for, for status and the log."""
        self._operation.waiting_for(self.participant, names)

    def called(
        self, server: str, operation: str, *, ago_s: float, took_s: float, problem: str = ""
    ) -> None:
        """Record a call to another process, so that `quiesce trace` shows it.

        Recording is optional, and calls may be recorded in any order.

        Args:
            server: The process that was called.
            operation: What it was asked to do.
            ago_s: How long ago the call began.
            took_s: How long the call took.
            problem: What went wrong, if anything did.
        """
        times = {"ago_s": ago_s, "took_s": took_s, "problem": problem}
        self._operation.called(self.participant, server, operation, **times)

    async def in_thread[T](self, function: Callable[[], T]) -> T:
        """Run a blocking function in a thread, and return its result.

        A thread cannot be stopped. If the step's deadline passes, the thread is left running, and
        saves are skipped until it ends (S3).
        """
        return await self._operation.in_thread(function)


@frozen
class Attempt(HookContext):
    """One save, as a participant's hooks see it.

    Attributes:
        drain: The value of `Config.drain` that applies.
        straggler: The value of `Config.straggler` that applies.
        anchor: The trainer checkpoint that the snapshot belongs to. Before the cut, it is the one
            from the start of the save (R6).
        last_saved: The fence of the newest snapshot that this process knows to be published.
        releases_at_cut: Whether rollouts resume before the seal, so that `until_seal` defers.
        answer_timeout_s: In `save_before`, the time after which a server that has not answered a
            short message counts as silent. It is None in a save without a deadline.
        is_periodic: Whether the engine's timer began the save, and not the trainer.
        stays_paused: Whether rollouts stay paused after the save, as before the job stops.
        log_access: As in `Restore`.
    """

    _draft: Draft | None
    drain: Literal["calls", "none"] = "calls"
    straggler: Literal["abort", "start_over"] = "abort"
    anchor: Anchor | None = None
    last_saved: Fence | None = None
    releases_at_cut: bool = field(default=False, kw_only=True)
    answer_timeout_s: float | None = field(default=None, kw_only=True)
    is_periodic: bool = field(default=False, kw_only=True)
    stays_paused: bool = field(default=False, kw_only=True)
    log_access: Callable[[], LogAccess] | None = field(default=None, kw_only=True)

    @property
    def folder(self) -> str:
        """The name of the unpublished folder in the root, for servers that write their own part."""
        return self._open_draft().name

    @property
    def snapshot_id(self) -> str:
        """The id that the snapshot will have once it is published."""
        return self._open_draft().id

    def part(self) -> PartWriter:
        """Return a writer for this participant's folder in the snapshot. Use it in `async with`."""
        return self._open_draft().part(self.participant)

    def precopy_part(self) -> PartWriter:
        """Return a writer with which the hook `precopy` stores `keyed` records before the pause.

        The writer from `part` then skips those records, unless their versions have changed.
        """
        return self._open_draft().precopy(self.participant)

    def note(self, files: Iterable[FileEntry]) -> None:
        """Register the files that another process wrote into this participant's folder."""
        self._open_draft().note(tuple(files))

    @asynccontextmanager
    async def until_seal[T](self, context: AbstractAsyncContextManager[T]) -> AsyncIterator[T]:
        """Enter `context` now, but delay its exit until the save writes the manifest.

        Use `async with attempt.until_seal(attempt.part()) as part` so that files are fsynced after
        the rollouts have resumed. If the save aborts first, `context` exits with an error. The exit
        is not delayed if rollouts stay paused until the snapshot is published, that is, if
        `releases_at_cut` is false (S19).
        """
        async with AsyncExitStack() as stack:
            yield await stack.enter_async_context(context)
            if self.releases_at_cut:
                self._operation.defer(self.participant, stack.pop_all())

    async def after_release(self, work: Callable[[], Awaitable[Facts]]) -> Facts:
        """Leave the rest of a `commit` or `cut` hook until rollouts have resumed (S19).

        Return the result of this method from the hook. Hooks do not see the facts of postponed
        work, but work that is postponed later does. If `releases_at_cut` is false, it runs at once.

        Args:
            work: Returns further facts. It must read only copies that were made in the pause.
        """
        if not self.releases_at_cut:
            return await work()
        self._operation.finish_later(self.participant, work)
        return {}

    def report_wait(self, mean_s: float) -> None:
        """Report how long the average rollout waited for this save. Call it in `resume`.

        It is optional. If no participant reports, every rollout is taken to have waited for the
        whole pause.
        """
        self._operation.report_wait(mean_s)

    def _open_draft(self) -> Draft:
        """Return the unpublished snapshot, or raise ValueError if there is none."""
        if self._draft is None:
            raise ValueError(
                "no snapshot folder exists during preflight, after an abort, or in a pause"
            )
        return self._draft


@frozen
class Pause(Attempt):
    """One `Engine.paused`, as a participant's hooks see it. It is an `Attempt` without a folder.

    A pause calls the hooks `pause`, `prepare`, `drain`, `renew`, `new_weights` and `resume`.

    Attributes:
        why: The label that was passed to `Engine.paused`.
        generations: Whether model calls in flight are finished, frozen or aborted when `drain`
            returns. The attribute `drain` is "calls" for "finish", and otherwise "none".
        policy_version: The last version that the trainer set in this pause.
        waits_for_tools: Whether tool calls in flight must end before the pause holds.
    """

    # `kw_only` is set per field, because older attrs applies the class option to inherited fields.
    why: str = field(kw_only=True)
    generations: Generations = field(default="finish", kw_only=True)
    policy_version: int | None = field(default=None, kw_only=True)
    waits_for_tools: bool = field(default=True, kw_only=True)


@frozen
class Restore(HookContext):
    """One restore, as a participant's hooks see it.

    It has a new fencing token, and not that of the save that wrote the snapshot (R3).

    Attributes:
        allow_foreign: Servers that are working for another root's job may be fenced (H1).
        going_back: The caller chose the snapshot. Live state belongs to the line that is being
            abandoned, and is set aside (R9).
        root: The folder that holds the snapshots, or None if the store has none.
        if_diverged: What to do with rollouts whose agents no longer repeat their saved calls.
        log_access: A blocking function for participants that keep a write-ahead log, or None if
            the store has no place for one.
        drain: The value of `Config.drain`, which later saves will have.
    """

    _snapshot: SavedSnapshot | None
    allow_foreign: bool = False
    going_back: bool = False
    root: Path | None = None
    if_diverged: IfDiverged = "start_over"
    log_access: Callable[[], LogAccess] | None = None
    drain: Literal["calls", "none"] = field(default="calls", kw_only=True)

    @property
    def snapshot(self) -> SavedSnapshot | None:
        """The verified snapshot, or None if the job starts without one."""
        return self._snapshot

    def saved(self) -> SavedPart:
        """Return this participant's folder in the snapshot.

        Raises:
            ValueError: The job starts without a snapshot.
        """
        if self._snapshot is None:
            raise ValueError(
                "this participant has no saved state to read, because the job is starting without "
                "a snapshot"
            )
        return self._snapshot.part(self.participant)


class Participant:
    """The base class of everything whose state belongs in a snapshot.

    Override the hooks that you need; the engine skips the others. A hook reports a failure by
    raising `Refused`, `Unavailable`, `OSError`, `TimeoutError` or, in a restore,
    `SnapshotRejected`. An unexpected error reaches the trainer as `InvariantError`, after all
    participants have been released (S9).

    Attributes:
        name: The name of its folder in the snapshot, and its key in facts and outcomes.
        format_version: The version of what it writes. A snapshot of another version is refused.
        called_by: The names of the participants that call this one.
        calls: The names of the participants that this one calls. Callers stop before their callees,
            and resume after them (S5).
        restore_step: The step in which `restore` runs: "load_data_plane", "restore_gym" or
            "load_controller".
        saves_hold_rollouts: Set it to False if its rollouts keep running during a save, so that
            they are not reported as held.
        repeats_precopy: Set it to True to have `precopy` called once more if the other participants
            took much longer for theirs (H11).
        belongs_to_checkpoint: Whether a `Job` restores its state as of the trainer's checkpoint, so
            that a step that is trained again does not count twice. By default it does, unless
            the participant has hooks that pause it or is called by "gym". A cache sets False, and
            comes back as of the newest snapshot, while the rollouts continue from the log.
    """

    name: str
    format_version: int = 1
    called_by: frozenset[str] = frozenset()
    calls: frozenset[str] = frozenset()
    restore_step: str = "restore_gym"
    saves_hold_rollouts: bool = True
    repeats_precopy: bool = False
    belongs_to_checkpoint: bool | None = None

    # -- save and restore ----------------------------------------------------------------------

    async def describe(self) -> Mapping[str, Any]:
        """Return facts about the topology that must be the same at a restore."""
        return {}

    async def resume(self, attempt: Attempt | Restore) -> None:
        """Resume work after a save, a pause or an abort. After a restore, use the loaded state.

        This hook must be safe to repeat, and must try every server even if some fail.

        Raises:
            NotReleased: Some servers did not confirm.
        """

    async def renew(self, attempt: Attempt | Restore) -> None:
        """Extend the lease, the time for which this participant stays paused.

        Raises:
            Refused: The participant is no longer paused, or its state changed during the pause
                (S4).
        """

    # -- save ----------------------------------------------------------------------------------

    async def leave_out_silent(self, timeout_s: float) -> Sequence[str]:  # noqa: ARG002
        """Continue without the servers that do not respond within `timeout_s`, and name them.

        `save_before` calls this first, possibly while another operation is running (S16).

        Raises:
            Unavailable: A server that every snapshot needs did not respond.
        """
        return ()

    async def preflight(self, attempt: Attempt) -> None:
        """Raise `Skip` to skip this save. It is called before anything is paused (S7)."""

    async def precopy(self, attempt: Attempt) -> None:
        """Write what can be written while rollouts still run, to shorten the pause.

        The save continues even if this fails.
        """

    async def pause(self, attempt: Attempt) -> None:
        """Stop sending new work."""

    async def prepare(self, attempt: Attempt) -> None:
        """Stop accepting new work and begin to pause. Return at once; `drain` does the waiting."""

    async def drain(self, attempt: Attempt) -> None:
        """Wait until the participant's state has stopped changing."""

    async def commit(self, attempt: Attempt) -> Facts | None:
        """Write and fsync this participant's files in the snapshot.

        Return any facts (JSON data) for the manifest and for the hooks of later steps.
        """

    async def cut(self, attempt: Attempt) -> Facts | None:
        """Write this participant's files while a lock keeps the stored rollout data unchanged.

        Otherwise this hook is like `commit`. Do not call Gym (rollout) servers while the lock is
        held (S3).
        """

    async def after_publish(self, attempt: Attempt) -> None:
        """React to a published snapshot. A failure here is only logged."""

    # -- pause ---------------------------------------------------------------------------------

    async def new_weights(self, pause: Pause) -> None:
        """Note that the model now has the weights of `pause.policy_version`.

        This hook must be safe to repeat. It is called even if this participant resumed before the
        pause ended, for example because its lease expired (U8).
        """

    # -- restore -------------------------------------------------------------------------------

    async def fence(self, restore: Restore) -> None:
        """Pause live work for a restore, and refuse messages of earlier starts and restores.

        It pauses as `prepare` and `drain` do.
        """

    async def restore(self, restore: Restore) -> Facts | None:
        """Read and validate this participant's saved state, but do not use it until `resume`.

        It is not called if the job starts without a snapshot (R1).
        """

    async def take_over(self, restore: Restore) -> None:
        """Continue a restore for which another process has paused and loaded this participant.

        Set up the in-memory state that later hooks need. `restore.facts` has what the hooks of the
        first process returned (R8).
        """

    async def reconcile(self, restore: Restore) -> None:
        """Drop state that no restored rollout needs. See `restore.facts["controller"]`."""

    async def rollback(self, restore: Restore) -> None:
        """Undo a failed restore: drop the loaded state, and resume the work that `fence` paused."""

    # -- offline -------------------------------------------------------------------------------

    @classmethod
    def inspect(cls, saved: SavedPart) -> Mapping[str, Any]:  # noqa: ARG003
        """Summarize a saved part for `quiesce show` and `quiesce verify`.

        Raises:
            SnapshotRejected: The part is invalid.
        """
        return {}


class Elsewhere(Participant):
    """A placeholder for a participant in another process, in an engine that only begins a restore.

    An engine that has one cannot save (R8).

    Args:
        name: The real participant's name.
        format_version: The real participant's `format_version`.
        calls: The real participant's `calls`.
        called_by: The real participant's `called_by`.
        topology: What the real participant's `describe` returns.
    """

    def __init__(
        self,
        name: str,
        *,
        format_version: int = 1,
        calls: Iterable[str] = (),
        called_by: Iterable[str] = (),
        topology: Facts | None = None,
    ) -> None:
        self.name, self.format_version = name, format_version
        self.calls, self.called_by = frozenset(calls), frozenset(called_by)
        self._topology = dict(topology or {})

    async def describe(self) -> Facts:
        """Return the topology that was given for the participant in the other process."""
        return self._topology

    async def preflight(self, attempt: Attempt) -> None:  # noqa: ARG002
        """Refuse every save with ValueError, because the real participant is in another process."""
        raise ValueError(
            f"cannot save here, because participant {self.name!r} is in another process. Save there"
        )


def overridden_hook(participant: Participant, name: str) -> Hook | None:
    """Return the participant's hook, or None if it does not override the base class's."""
    if getattr(type(participant), name) is getattr(Participant, name):
        return None
    hook: Hook = getattr(participant, name)
    return hook


def ranks(participants: Iterable[Participant]) -> list[list[Participant]]:
    """Group participants into ranks from callers to callees. A rank calls only later ones (S5).

    Raises:
        ValueError: A name is duplicated or unknown, the calls form a cycle, or a participant is
            invalid.
    """
    by_name: dict[str, Participant] = {}
    for participant in participants:
        check(participant)
        if participant.name in by_name:
            raise ValueError(
                f"two participants are called {participant.name!r}; rename one of them"
            )
        by_name[participant.name] = participant
    callers: dict[str, set[str]] = {name: set() for name in by_name}
    for participant in by_name.values():
        for other in participant.called_by | participant.calls:
            if other not in by_name:
                known = ", ".join(sorted(by_name))
                raise ValueError(
                    f"participant {participant.name!r} names {other!r} in calls or called_by, but "
                    f"the engine's participants are: {known}"
                )
        callers[participant.name] |= participant.called_by
        for callee in participant.calls:
            callers[callee].add(participant.name)
    sorter = TopologicalSorter(callers)
    try:
        sorter.prepare()
    except CycleError as error:
        cycle = ", ".join(sorted(set(error.args[1])))
        raise ValueError(
            f"these participants call each other in a circle: {cycle}. "
            "Remove one link from their `calls` or `called_by`"
        ) from error
    result = []
    while names := sorted(sorter.get_ready()):
        result.append([by_name[name] for name in names])
        sorter.done(*names)
    return result


def check(participant: object) -> None:
    """Raise ValueError for an invalid participant now, rather than fail in the first save."""
    if not isinstance(participant, Participant):
        raise ValueError(
            f"{participant!r} is not a participant. Pass an instance of a Participant subclass"
        )
    kind = type(participant).__name__
    name = getattr(participant, "name", None)
    if not isinstance(name, str) or not _NAME.fullmatch(name):
        raise ValueError(
            f"{kind}.name is {name!r}, which is not a valid folder name. Use only letters, digits "
            "and '_.-'"
        )
    if participant.restore_step not in RESTORE_STEPS:
        raise ValueError(
            f"{kind}.restore_step is {participant.restore_step!r}, but must be one of "
            f"{RESTORE_STEPS}"
        )
    for hook in HOOKS:
        if not inspect.iscoroutinefunction(getattr(participant, hook)):
            raise ValueError(f"{kind}.{hook} is not a coroutine: write `async def {hook}`")


class Observer:
    """An observer that does nothing. Override the methods that you need."""

    def watching(self) -> AbstractAsyncContextManager[None]:
        """Return a context manager that the engine enters for each save and restore.

        The engine also enters it when a pause begins, and again when the pause ends.
        """
        return nullcontext()

    def ended(self, outcome: Outcome) -> None:
        """Receive an operation's outcome. It is not called if the operation raises without one."""

    def closing(self) -> None:
        """Prepare for the engine to release the store, which may not be open."""
