"""A history together with the metadata from the snapshot or archive in which it was found."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING, Any, Literal, NamedTuple

from attrs import frozen

from quiesce.util.json_values import finite, mapping

if TYPE_CHECKING:  # every `quiesce` command imports this module
    from quiesce.participants.histories.history import History
    from quiesce.storage.journal.journal import Kind

State = Literal[
    "reserved", "running", "starts_over", "finished", "sealed", "claimed", "trained", "dropped"
]


class Head(NamedTuple):
    """Identifies a run. `incarnation` numbers the trainer's start or restore in which it ran."""

    rollout_id: str
    incarnation: int
    run: int


@frozen(kw_only=True)
class StoredHistory:
    """A history that was read from a snapshot or an archive file.

    Attributes:
        source: The snapshot's id, or the archive file's path.
        incarnation: The incarnation of the controller that wrote it there.
        reason: Why the rollout starts over or was dropped.
        turns: The number of turns, if a source other than the journal gives it.
        tokens: The number of generated tokens, likewise.
        parent: The rollout that it was forked from, likewise.
    """

    history: History
    state: State
    source: str
    incarnation: int
    kind: Kind = "loop"
    reason: str | None = None
    turns: int | None = None
    tokens: int | None = None
    parent: str | None = None

    @property
    def head(self) -> Head:
        """What identifies this run: rollout id, number of the trainer's start, and run number."""
        return Head(self.history.rollout_id, self.incarnation, self.history.run)

    @property
    def reward(self) -> float | None:
        """The result's `reward`, or None if that is missing or not a finite number."""
        return finite(mapping(self.history.result).get("reward"))


def generated(*rows: Mapping[str, Any]) -> int | None:
    """Count the `token_ids` in these data plane rows. Return None if there are none."""
    columns = [row.get("token_ids") for row in rows]
    return (
        sum(len(ids) for ids in columns if isinstance(ids, Sequence) and type(ids) is not str)
        or None
    )


def names_of(head: Head) -> tuple[str, str, str]:
    """Return a run's three names: `ROLLOUT`, `ROLLOUT@RUN` and `ROLLOUT@START.RUN`.

    RUN is the run's number, and START the trainer's start number, as in `p7_g2@3.1`.
    """
    rollout, incarnation, run = head
    return rollout, f"{rollout}@{run}", f"{rollout}@{incarnation}.{run}"
