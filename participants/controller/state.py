"""The protocols that the `Controller` participant needs from a trainer's bookkeeping.

A trainer with its own controller implements the five methods of `RlState`. `RlController` is the
built-in implementation.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from typing import Any, Protocol, runtime_checkable

from attrs import field, frozen

from quiesce.fsm.ports.outcome import Anchor

Facts = Mapping[str, Any]
Records = Mapping[str, Sequence[Any]]
"""A controller's saved state, as lists of JSON records by name."""


@frozen
class RlCut:
    """A copy of a controller's state at one instant, which `RlState.state` returns.

    Attributes:
        records: Lists of JSON records by name. Each becomes `<name>.jsonl`, except that those of an
            `RlController` share one collection. A thread reads them later, so a list may produce
            its records lazily from data that does not change (S12).
        counts: How many drawn prompts are in each state, for the manifest.
        settled: The rollouts whose results the controller has stored. Their capture rows need not
            exist, even if Gym's part still names them.
        train: The keys of the training rows that must be in the data plane.
    """

    records: Records
    counts: Mapping[str, int] = field(factory=dict)
    settled: tuple[str, ...] = ()
    train: tuple[str, ...] = ()


@frozen(kw_only=True)
class Found:
    """What a restore found besides the controller's own records, for `RlState.load`.

    Attributes:
        incarnation: This controller's incarnation, which increases with each restore (R3).
        anchor_step: The step of the snapshot's trainer checkpoint, or None if it has none (R6).
        gym: What the `Gym` participant's `restore` returned.
        data_plane: What the data plane participant's `restore` returned.
    """

    incarnation: int
    anchor_step: int | None = None
    gym: Facts = field(factory=dict)
    data_plane: Facts = field(factory=dict)


@frozen(kw_only=True)
class Loaded:
    """What `RlState.load` decided about each rollout and row.

    Attributes:
        discard: The rollouts that every Gym server must drop.
        keep_capture: The keys of the capture rows that stay in the data plane.
        keep_train: The keys of the training rows that stay in the data plane.
        continued: The rollouts that continue as their next run.
        answered: The rollouts whose result Gym already has.
        started_over: The rollouts that start over, each with the reason.
        kept: The rollouts that had finished before the snapshot.
        not_started: The rollouts that had not begun at the snapshot, and so lose nothing.
        dropped: The rollouts that this restore drops, each with the reason.
        discarded_steps: The training rows of each uncommitted step that the anchor includes.
        decisions: A sentence for people about each rollout.
    """

    discard: tuple[str, ...] = ()
    keep_capture: tuple[str, ...] = ()
    keep_train: tuple[str, ...] = ()
    continued: tuple[str, ...] = ()
    answered: tuple[str, ...] = ()
    started_over: Mapping[str, str] = field(factory=dict)
    kept: tuple[str, ...] = ()
    not_started: tuple[str, ...] = ()
    dropped: Mapping[str, str] = field(factory=dict)
    discarded_steps: Mapping[str, tuple[str, ...]] = field(factory=dict)
    decisions: tuple[str, ...] = ()


class RlState(Protocol):
    """What `Controller` needs from a trainer's rollout bookkeeping. `RlController` implements it.

    No rollout may be sent before the first `open_dispatch`.
    """

    def stop_dispatch(self) -> None:
        """Stop sending rollouts, group drops and acknowledgements until `open_dispatch`."""

    def open_dispatch(self, unavailable: frozenset[str]) -> None:
        """Resume sending, except to the servers in `unavailable`. Safe to repeat."""

    async def flush_acks(self, limit_s: float) -> int:
        """Acknowledge finished results for at most `limit_s` seconds. Gym's errors are not raised.

        Returns:
            How many results remain unacknowledged. The snapshot records them.
        """

    def state(self) -> RlCut:
        """Return a copy of the state for a snapshot. All writers are blocked during the call.

        Raises:
            InvariantError: The state is inconsistent.
        """

    async def load(self, state: Records | None, found: Found | None) -> Loaded:
        """Replace the state with a saved one, and give each unfinished rollout its next run number.

        It must send nothing, because dispatch is opened later (R1).

        Args:
            state: The saved records, or None to start without a snapshot.
            found: What the other participants restored. None means a rollback, in which `state` is
                an earlier copy from this process and must be put back unchanged.

        Raises:
            ValueError: The records cannot be used. Nothing has changed.
        """


@runtime_checkable
class Watched(Protocol):
    """An optional extension of `RlState` that lets the engine skip needless saves (S7)."""

    @property
    def committing(self) -> bool:
        """Whether an optimizer step is being committed."""

    def changes(self) -> object:
        """Return a value that changes when there is something new to save, or None if unknown."""


@runtime_checkable
class ChecksAnchors(Protocol):
    """An optional extension of `RlState` that checks steps against trainer checkpoints (R12)."""

    def anchor_saved(self, anchor: Anchor | None) -> None:
        """Record which trainer checkpoint a new snapshot belongs to.

        A save calls this method just before it calls `RlState.state`.
        """

    def anchor_restored(self, anchor: Anchor | None) -> None:
        """Record which trainer checkpoint was restored, before any rollout is sent again."""


@runtime_checkable
class AwaitsRecovery(Protocol):
    """An optional extension of `RlState` that keeps recovering runs in snapshots."""

    async def until_recovered(self, limit_s: float) -> bool:
        """Wait up to `limit_s` seconds until a lost agent server's runs have been resubmitted.

        Returns:
            False if the wait failed, so that this save continues without them.
        """

    def check_recovered(self, runs: Collection[str]) -> None:
        """Raise `Unavailable` if the snapshot lacks a run that is moving off a lost server.

        Args:
            runs: The rollouts that the Gym servers saved or reported as left out.
        """
