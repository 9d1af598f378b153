"""The base class of everything that takes part in a snapshot, and what its hooks are given.

A participant overrides the hooks it needs; the engine skips the others. Hooks are coroutines.
They answer by returning (done), by raising `Refused` (no, and why), `Unavailable` (a server is
away), `SnapshotRejected` (in a restore), `OSError` or `TimeoutError` (I/O). What else may befall
them (S9) aborts as well. Anything else that they raise is a bug and reaches the trainer as
`InvariantError`, after everyone has been released.
"""

from __future__ import annotations

import inspect
import re
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from graphlib import CycleError, TopologicalSorter
from pathlib import Path
from typing import Any, Literal, Protocol, TypeVar

from attrs import field, frozen

from quiesce.fsm.ports.outcome import Anchor
from quiesce.fsm.ports.store import Draft, Fence, FileEntry, PartWriter, SavedPart, SavedSnapshot

T = TypeVar("T")
Facts = Mapping[str, Any]  # values that a snapshot can hold (S12), but for keys that begin with `_`
Generations = Literal["finish", "freeze"]


class Operation(Protocol):
    """What the engine offers to a hook during a save or a restore."""

    @property
    def fence(self) -> Fence: ...
    @property
    def label(self) -> str: ...
    @property
    def lease_s(self) -> float: ...
    @property
    def facts(self) -> Mapping[str, Facts]: ...
    @property
    def unreleased(self) -> Mapping[str, frozenset[str]]: ...
    @property
    def ranks(self) -> Sequence[Sequence[Participant]]: ...
    def remaining_s(self) -> float: ...
    def waiting_for(self, participant: str, names: Iterable[str]) -> None: ...
    def called(self, participant: str, server: str, operation: str, **times: Any) -> None: ...
    async def in_thread(self, function: Callable[[], T]) -> T: ...


@frozen
class Context:
    """What a hook sees of a save or a restore alike.

    fence: stamp it on every message to another process (H1). label: for people and logs.
    lease_s: how long a hold may last without a renewal. facts: what earlier steps of other
    participants returned. unreleased: who has not confirmed a release yet.
    """

    participant: str
    _operation: Operation

    @property
    def fence(self) -> Fence:
        return self._operation.fence

    @property
    def label(self) -> str:
        return self._operation.label

    @property
    def lease_s(self) -> float:
        return self._operation.lease_s

    @property
    def facts(self) -> Mapping[str, Facts]:
        return self._operation.facts

    @property
    def unreleased(self) -> Mapping[str, frozenset[str]]:
        return self._operation.unreleased

    @property
    def independent(self) -> frozenset[str]:
        """The other participants that no participant calls, and that so change by themselves."""
        return frozenset(each.name for each in self._operation.ranks[0]) - {self.participant}

    def remaining_s(self) -> float:
        """Seconds until the deadline of the running step. Never negative."""
        return self._operation.remaining_s()

    def waiting_for(self, names: Iterable[str]) -> None:
        """Say what is waited for (servers, rollouts): `status` and the log show it."""
        self._operation.waiting_for(self.participant, names)

    def called(
        self, server: str, operation: str, *, ago_s: float, took_s: float, problem: str = ""
    ) -> None:
        """Say which process was called, how long ago that began and how long it took: `quiesce
        trace` shows it. Optional, and in any order."""
        times = {"ago_s": ago_s, "took_s": took_s, "problem": problem}
        self._operation.called(self.participant, server, operation, **times)

    async def in_thread(self, function: Callable[[], T]) -> T:
        """Run what blocks. A thread cannot be stopped: when the step's deadline passes it is left
        behind, and attempts are skipped until it has ended (S3)."""
        return await self._operation.in_thread(function)


@frozen
class Attempt(Context):
    """One save, as one participant sees it.

    drain, straggler: the configuration's choices. anchor: the trainer checkpoint that the snapshot
    belongs to; before the cut, the one that there was at the beginning (R6). last_saved: fence of
    the newest snapshot known to be published in this process.
    """

    _draft: Draft | None
    drain: Literal["calls", "none"] = "calls"
    straggler: Literal["abort", "start_over"] = "abort"
    anchor: Anchor | None = None
    last_saved: Fence | None = None

    @property
    def folder(self) -> str:
        """The unpublished folder's name below the root, for servers that write themselves."""
        return self._open_draft().name

    @property
    def snapshot_id(self) -> str:
        """What the snapshot is called once it is published."""
        return self._open_draft().id

    def part(self) -> PartWriter:
        """This participant's own folder in the snapshot; use it as `async with`."""
        return self._open_draft().part(self.participant)

    def note(self, files: Iterable[FileEntry]) -> None:
        """Enter files that another process wrote into this participant's folder."""
        self._open_draft().note(tuple(files))

    def _open_draft(self) -> Draft:
        if self._draft is None:
            raise ValueError("there is no folder in preflight, after an abort, or in a pause")
        return self._draft


@frozen
class Pause(Attempt):
    """One `engine.paused`, as one participant sees it: an attempt without a folder. Its hooks are
    pause, prepare, drain, renew, new_weights and resume.

    generations: what becomes of model calls under way by the end of `drain`; `drain` is "calls" for
    "finish" and "none" for "freeze". policy_version: the last that the trainer set in this pause.
    """

    # Field by field: in older attrs, kw_only on the class applies to inherited fields too.
    why: str = field(kw_only=True)
    generations: Generations = field(default="finish", kw_only=True)
    policy_version: int | None = field(default=None, kw_only=True)


IfDiverged = Literal["start_over", "go_back"]


@frozen
class Restore(Context):
    """One restore, as one participant sees it; its fence is not the snapshot's own (R3).

    allow_foreign: servers that live for another root's job may be fenced (H1). going_back: the
    snapshot was chosen on purpose; what lives is of a line that is left, and is put aside (R9).
    root: the folder that holds the snapshots; None for a store that has none. if_diverged: what
    the caller wants for rollouts whose agents no longer do what was saved.
    """

    _snapshot: SavedSnapshot | None
    allow_foreign: bool = False
    going_back: bool = False
    root: Path | None = None
    if_diverged: IfDiverged = "start_over"

    @property
    def snapshot(self) -> SavedSnapshot | None:
        """The snapshot, verified; None in a start from nothing."""
        return self._snapshot

    def saved(self) -> SavedPart:
        """This participant's own folder. Raises ValueError in a start from nothing."""
        if self._snapshot is None:
            raise ValueError("there is no snapshot: this is a start from nothing")
        return self._snapshot.part(self.participant)


class Participant:
    """Something whose state belongs into the snapshot.

    name: its folder in the snapshot, its key in facts and outcomes. format_version: of what it
    writes; a snapshot of another version is refused with both numbers.
    called_by / calls: names of participants that call this one, or that it calls. Stopping goes
    from callers to callees, opening from callees to callers (S5).
    restore_step: the step of RESTORE in which `restore` runs. saves_hold_rollouts: set it to False
    if its rollouts keep running during a save, so that they are not reported as held (S17).
    """

    name: str
    format_version: int = 1
    called_by: frozenset[str] = frozenset()
    calls: frozenset[str] = frozenset()
    restore_step: str = "restore_gym"
    saves_hold_rollouts: bool = True

    # -- both ----------------------------------------------------------------------------------

    async def describe(self) -> Mapping[str, Any]:
        """Facts of the topology that must be equal at restore; part of the fingerprint."""
        return {}

    async def resume(self, attempt: Attempt | Restore) -> None:
        """Let go. After a save or an abort: everyone continues. After a restore: activate what is
        staged. Idempotent; tries everyone; raises `NotReleased` with the names that are silent."""

    async def renew(self, attempt: Attempt | Restore) -> None:
        """Prolong the lease. Raises `Refused` if a hold ended or anything moved under it (S4)."""

    # -- save ----------------------------------------------------------------------------------

    async def leave_out_silent(self, timeout_s: float) -> Sequence[str]:  # noqa: ARG002
        """At the start of `save_before`, maybe beside another operation: go on without the servers
        that do not answer within `timeout_s`, and name them. Raises `Unavailable` for one that no
        snapshot can do without (S16)."""
        return ()

    async def preflight(self, attempt: Attempt) -> None:
        """Before anybody is told: raise `Skip` to leave this attempt out (S7)."""

    async def precopy(self, attempt: Attempt) -> None:
        """Write ahead what can be written while everybody works on, to make the pause shorter.
        Whatever goes wrong here, the attempt goes on."""

    async def pause(self, attempt: Attempt) -> None:
        """Send no new work."""

    async def prepare(self, attempt: Attempt) -> None:
        """Accept no new work; begin to park. Returns at once; `drain` waits."""

    async def drain(self, attempt: Attempt) -> None:
        """Return when nothing moves any more."""

    async def commit(self, attempt: Attempt) -> Facts | None:
        """Write the part, fsynced. Returns facts for the manifest and for later steps."""

    async def cut(self, attempt: Attempt) -> Facts | None:
        """As commit, but under the data-plane barrier: no call to Gym in here (S3)."""

    async def after_publish(self, attempt: Attempt) -> None:
        """The attempt is over, and its snapshot is published. A failure is only logged."""

    # -- pause ---------------------------------------------------------------------------------

    async def new_weights(self, pause: Pause) -> None:
        """The model has the weights of `pause.policy_version` now. Idempotent; may also come after
        this participant's hold was lost (U8)."""

    # -- restore -------------------------------------------------------------------------------

    async def fence(self, restore: Restore) -> None:
        """Hold what still lives, as prepare and drain do; refuse all older incarnations."""

    async def restore(self, restore: Restore) -> Facts | None:
        """Read, validate and stage the saved part. Nothing is activated before `resume` (R1).
        Not called in a start from nothing."""

    async def take_over(self, restore: Restore) -> None:
        """Another process fenced and restored; this one goes on (R8). Set what later hooks look
        for in memory; `restore.facts` has what the first process returned."""

    async def reconcile(self, restore: Restore) -> None:
        """After the controller's join: drop what no rollout names; `restore.facts` has the join."""

    async def rollback(self, restore: Restore) -> None:
        """Drop what was staged, lift the fence, let go on what lived."""

    # -- offline -------------------------------------------------------------------------------

    @classmethod
    def inspect(cls, saved: SavedPart) -> Mapping[str, Any]:  # noqa: ARG003
        """What the part holds, for `quiesce show` and `verify`; raises `SnapshotRejected`."""
        return {}


class Elsewhere(Participant):
    """Stands for a participant that lives in another process, in an engine that only begins a
    restore (R8): its name, its place in the order and what must be equal are known, no more."""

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
        return self._topology

    async def preflight(self, attempt: Attempt) -> None:  # noqa: ARG002
        raise ValueError(f"{self.name!r} lives in another process: save there")


Hook = Callable[[Any], Awaitable[Any]]
HOOKS = (
    "preflight", "precopy", "pause", "prepare", "drain", "commit", "cut", "renew", "resume",
    "fence", "restore", "take_over", "reconcile", "rollback", "describe", "new_weights",
    "leave_out_silent", "after_publish",
)  # fmt: skip
RESTORE_STEPS = ("load_data_plane", "restore_gym", "load_controller")
_NAME = re.compile(r"[A-Za-z0-9_][A-Za-z0-9_.-]{0,127}")


def hook_of(participant: Participant, name: str) -> Hook | None:
    """The participant's own hook, or None where it does not override the base class."""
    if getattr(type(participant), name) is getattr(Participant, name):
        return None
    hook: Hook = getattr(participant, name)
    return hook


def ranks(participants: Iterable[Participant]) -> list[list[Participant]]:
    """Participants from callers to callees: each rank calls only later ones (S5).

    Raises ValueError for two of one name, an unknown name, a cycle, and what is no participant.
    """
    by_name: dict[str, Participant] = {}
    for participant in participants:
        check(participant)
        if participant.name in by_name:
            raise ValueError(
                f"two participants are called {participant.name!r}; give one another name"
            )
        by_name[participant.name] = participant
    callers: dict[str, set[str]] = {name: set() for name in by_name}
    for participant in by_name.values():
        for other in participant.called_by | participant.calls:
            if other not in by_name:
                known = ", ".join(sorted(by_name))
                raise ValueError(
                    f"participant {participant.name!r} names {other!r}, "
                    f"which is not one of: {known}"
                )
        callers[participant.name] |= participant.called_by
        for callee in participant.calls:
            callers[callee].add(participant.name)
    sorter = TopologicalSorter(callers)
    try:
        sorter.prepare()
    except CycleError as error:
        cycle = ", ".join(sorted(set(error.args[1])))
        raise ValueError(f"these participants call each other in a circle: {cycle}") from error
    result = []
    while names := sorted(sorter.get_ready()):
        result.append([by_name[name] for name in names])
        sorter.done(*names)
    return result


def check(participant: object) -> None:
    """What would fail in the first save fails at construction, with what to do: ValueError."""
    if not isinstance(participant, Participant):
        raise ValueError(
            f"{participant!r} is no participant: give an instance of a Participant subclass"
        )
    kind = type(participant).__name__
    name = getattr(participant, "name", None)
    if not isinstance(name, str) or not _NAME.fullmatch(name):
        raise ValueError(
            f"{kind}.name is {name!r}: set it to letters, digits and '_.-'; it names a folder"
        )
    if participant.restore_step not in RESTORE_STEPS:
        raise ValueError(
            f"{kind}.restore_step is {participant.restore_step!r}, not of {RESTORE_STEPS}"
        )
    for hook in HOOKS:
        if not inspect.iscoroutinefunction(getattr(participant, hook)):
            raise ValueError(f"{kind}.{hook} is not a coroutine: write `async def {hook}`")
