"""The steps of the RESTORE table. `tables/restore.py` has their order (specs/restore.md)."""

from __future__ import annotations

import asyncio
import os
from collections.abc import Callable, Mapping
from typing import Any, Literal

from attrs import frozen

from quiesce.fsm.ports.outcome import Anchor, SnapshotRejected
from quiesce.fsm.ports.participant import IfDiverged, Participant, Restore
from quiesce.fsm.ports.store import NEWEST, SavedSnapshot, SnapshotSelector
from quiesce.fsm.ports.token import RestoreToken
from quiesce.fsm.running.operation import Operation
from quiesce.fsm.running.operation_steps import EngineContext, OperationSteps, ParticipantRelease
from quiesce.fsm.tables.restore import RESTORES
from quiesce.util.logs import logger
from quiesce.util.parsing import check_choice

IfNone = Literal["start", "raise"]
IfBad = Literal["raise", "older"]
IfForeign = Literal["refuse", "take_over"]
SnapshotWanted = str | os.PathLike[str] | None
AnchorWanted = Anchor | Callable[[Anchor], bool]

log = logger("quiesce.engine")


@frozen
class RestoreOptions:
    """The snapshot that a restore should take (R9), and the fallbacks that it may use (R2, H1).

    By default, a missing or bad snapshot and servers of another job are refused.
    """

    wanted: SnapshotSelector = NEWEST
    if_none: IfNone = "raise"
    if_bad: IfBad = "raise"
    if_foreign: IfForeign = "refuse"
    if_diverged: IfDiverged = "start_over"

    def __attrs_post_init__(self) -> None:
        check_choice("if_none", self.if_none, IfNone)
        check_choice("if_bad", self.if_bad, IfBad)
        check_choice("if_foreign", self.if_foreign, IfForeign)
        check_choice("if_diverged", self.if_diverged, IfDiverged)


def snapshot_selector(snapshot: SnapshotWanted, anchor: AnchorWanted | None) -> SnapshotSelector:
    """Convert the arguments of `restore` to a selector. Raises ValueError for invalid ones."""
    if snapshot is not None and anchor is not None:
        raise ValueError(
            "pass snapshot= or anchor=, not both, because each selects the snapshot to restore"
        )
    if snapshot is not None:
        if not isinstance(snapshot, str | os.PathLike):
            kind = type(snapshot).__name__
            raise ValueError(f"snapshot must be an id or a path, not a {kind}: {snapshot!r}")
        return SnapshotSelector(snapshot=os.fspath(snapshot))
    if isinstance(anchor, Anchor):
        return SnapshotSelector(anchor=anchor.__eq__, description=str(anchor))
    if callable(anchor):
        return SnapshotSelector(
            anchor=anchor, description=f"anchor={getattr(anchor, '__name__', anchor)!s}"
        )
    if anchor is not None:
        raise ValueError(
            f"anchor must be an Anchor, or a function from an Anchor to a bool: {anchor!r}"
        )
    return NEWEST


def check_token(token: object, options: RestoreOptions) -> None:
    """Raise ValueError if the token is invalid, or is combined with a choice of snapshot."""
    if token is not None and not isinstance(token, RestoreToken):
        raise ValueError(
            f"the first argument of restore() must be a RestoreToken, not {token!r}. To go back "
            "to a snapshot, use restore(snapshot=...)"
        )
    if token is not None and options.wanted.chosen:
        raise ValueError(
            "the token already determines the snapshot. Pass snapshot= or anchor= to the "
            "restore() that creates the token"
        )


class RestoreSteps(OperationSteps, tables=RESTORES):
    """The steps of one restore."""

    def __init__(
        self,
        engine_context: EngineContext,
        operation: Operation,
        options: RestoreOptions | None = None,
    ) -> None:
        super().__init__(engine_context, operation)
        self.options = options or RestoreOptions()
        self.snapshot: SavedSnapshot | None = None
        self._begun = False  # whether this process has called `Store.begin_restore`
        self.activation = ParticipantRelease(self, "resume")
        self.rollback_release = ParticipantRelease(self, "rollback")

    def hook_context(self, participant: Participant) -> Restore:
        """Return the context to pass to this participant's hooks."""
        foreign = self.options.if_foreign == "take_over"
        going_back = self.options.wanted.chosen
        root = getattr(self.engine_context.store, "root", None)
        return Restore(
            participant.name,
            self.operation,
            self.snapshot,
            foreign,
            going_back,
            root,
            self.options.if_diverged,
            getattr(self.engine_context.store, "log_access", None),
            drain=self.engine_context.config.drain,
        )

    async def discover(self) -> None:
        """Find and verify the snapshot to restore, or raise `SnapshotRejected`."""
        topology, options = await self.operation.topology(), self.options
        self.snapshot = await self.engine_context.store.newest(
            topology, self.operation.formats, if_bad=options.if_bad, wanted=options.wanted
        )
        if self.snapshot is None and self.options.if_none == "raise":
            why = 'holds no snapshot; pass if_none="start"'
            raise SnapshotRejected("(none)", "the root", why, way_out="")

    async def fence(self) -> None:
        """Begin the restore in the store, start renewing leases, and pause all participants."""
        # The choice to go back must be durable before any participant is fenced (R9).
        chosen = self.snapshot if self.options.wanted.chosen else None
        self._begun = True
        self.operation.fence = await self.engine_context.store.begin_restore(chosen)
        self.renewal.start()
        await self.operation.callers_first(self.calling("fence", needs_release=True))

    async def load_data_plane(self) -> None:
        """Load the saved rows into the data plane, to be activated by `resume`."""
        await self._load("load_data_plane")

    async def restore_gym(self) -> None:
        """Load the saved state of the Gym servers, to be activated by `resume`.

        It covers every participant whose `restore_step` is "restore_gym".
        """
        await self._load("restore_gym")

    async def _load(self, step: str) -> None:
        """Call the `restore` hook of the participants whose `restore_step` is `step`."""
        if self.snapshot is None:
            return

        async def stage(participant: Participant) -> None:
            if participant.restore_step == step:
                await self.collect(participant, "restore", needs_release=True)

        await self.operation.callees_first(stage)

    async def hand_over(self) -> None:
        """Wait while another process finishes the restore, until `let_go` or the deadline.

        The leases are renewed meanwhile, so that the servers stay paused (R8).
        """
        await self.let_go.wait()

    def token(self, left_s: float) -> RestoreToken:
        """Return the token that lets another process finish this restore within `left_s`."""
        operation = self.operation
        return RestoreToken(
            fence=operation.fence,
            label=operation.label,
            snapshot=None if self.snapshot is None else self.snapshot.id,
            formats=operation.formats,
            told=tuple(operation.to_release),
            holding=tuple(operation.holding),
            facts=_copy_facts(operation.facts),
            left_s=left_s,
        )

    def adopt_token(self, token: RestoreToken, snapshot: SavedSnapshot | None) -> None:
        """Adopt the state of the process that issued the token."""
        operation, self.snapshot = self.operation, snapshot
        operation.fence, operation.label = token.fence, token.label
        operation.facts = _copy_facts(token.facts)
        by_name = operation.participants
        operation.to_release.update({name: by_name[name] for name in token.told})
        operation.holding.update({name: by_name[name] for name in token.holding})

    async def take_over(self) -> None:
        """Take charge of the participants of a restore that another process began.

        Call the `take_over` hook of the participants that the other process has paused. Pause the
        rest with their `fence` hook.
        """
        to_release = frozenset(self.operation.to_release)

        async def take(participant: Participant) -> None:
            hook = "take_over" if participant.name in to_release else "fence"
            await self.call(participant, hook, needs_release=True)

        self.renewal.start()
        await self.operation.callers_first(take)
        await self.renewal.check()

    async def load_controller(self) -> None:
        """Load the controller's state, drop what no rollout needs, and record the restore."""
        await self._load("load_controller")
        if self.snapshot is not None:
            await self.operation.callers_first(self.calling("reconcile"))
        # This is the last point at which an expired lease can still roll the restore back (R1).
        await self.renewal.check()
        await self.engine_context.store.restored(self.snapshot)

    async def resume(self) -> None:
        """Stop renewing leases, and have all participants continue from the loaded state."""
        await self.renewal.stop()
        self.operation.to_release |= self.operation.participants
        await self.activation.rounds()

    async def rollback(self) -> None:
        """Roll all participants back, then undo the store's record of the chosen snapshot.

        The record is undone last, because the work from before the restore continues only once all
        participants have rolled back. After a crash in between, the chosen snapshot is still the
        one to restore (R9).
        """
        await self.renewal.stop()
        await self.rollback_release.rounds()
        if not self._begun:
            return
        try:
            async with asyncio.timeout(self.engine_context.config.seal_timeout_s):
                await self.engine_context.store.withdraw()
        except (OSError, TimeoutError) as error:  # saves now have to wait for a restore
            log.warning(
                "The restore was rolled back, but the store could not undo its record of that "
                "restore (%r). Call restore() again before the next save",
                error,
            )


def _copy_facts(facts: Mapping[str, Mapping[str, Any]]) -> dict[str, dict[str, Any]]:
    return {name: dict(values) for name, values in facts.items()}
