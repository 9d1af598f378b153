"""A history together with the metadata from the snapshot or archive in which it was found."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from typing import TYPE_CHECKING, Any, Literal, NamedTuple

from attrs import frozen

from quiesce.participants.gym.protocol.ends import is_left_out
from quiesce.util.json_values import finite, mapping

if TYPE_CHECKING:  # every `quiesce` command imports this module
    from quiesce.participants.histories.history import History
    from quiesce.storage.journal.journal import Kind

State = Literal[
    "reserved", "running", "starts_over", "finished", "sealed", "claimed", "trained", "dropped"
]
VERSION_COLUMNS = ("span_versions", "policy_version")  # Older rows have only the second.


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
        step: The training step that it is played for, if the snapshot says so.
        versions: The versions of the weights that have sampled its tokens, if they were read.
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
    step: int | None = None
    versions: tuple[int, ...] = ()

    @property
    def head(self) -> Head:
        """What identifies this run: rollout id, number of the trainer's start, and run number."""
        return Head(self.history.rollout_id, self.incarnation, self.history.run)

    @property
    def reward(self) -> float | None:
        """The result's `reward`, or None if that is missing, left out or not a finite number."""
        result = mapping(self.history.result)
        return None if is_left_out(result) else finite(result.get("reward"))


def generated(*rows: Mapping[str, Any]) -> int | None:
    """Count the `token_ids` in these data plane rows. Return None if there are none."""
    columns = [row.get("token_ids") for row in rows]
    return (
        sum(len(ids) for ids in columns if isinstance(ids, Sequence) and type(ids) is not str)
        or None
    )


def versions_in(rows: Iterable[Mapping[str, Any]]) -> tuple[int, ...]:
    """Return the distinct weight versions in these rows. -1 means unknown, unless it is alone."""
    versions = set[int]()
    for row in rows:
        spans, label = map(row.get, VERSION_COLUMNS)
        values = spans or label
        listed = values if isinstance(values, Iterable) else [values]
        versions.update(value for value in listed if type(value) is int)
    return tuple(sorted(versions)) if max(versions, default=-1) >= 0 else ()


def describe_versions(versions: Sequence[int]) -> str:
    """Format what `versions_in` returns, such as "4", "4,6" or "?,4-6"."""
    known = [version for version in versions if version >= 0]
    is_range = len(known) > 2 and known[-1] - known[0] == len(known) - 1
    parts = [f"{known[0]}-{known[-1]}"] if is_range else map(str, known)
    return ",".join([*"?" * (len(known) < len(versions)), *parts])


def names_of(head: Head) -> tuple[str, str, str]:
    """Return a run's three names: `ROLLOUT`, `ROLLOUT@RUN` and `ROLLOUT@START.RUN`.

    RUN is the run's number, and START the trainer's start number, as in `p7_g2@3.1`.
    """
    rollout, incarnation, run = head
    return rollout, f"{rollout}@{run}", f"{rollout}@{incarnation}.{run}"
