"""The controller's record of the groups that were forked from other rollouts."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator, Sequence
from typing import Any

from attrs import asdict, define, field, frozen

from quiesce.participants.controller.ledger import LedgerEntry, RolloutLedger
from quiesce.participants.histories.forking import ForkPoint
from quiesce.util import strict


@frozen
class _SavedCount:
    """The snapshot record that counts the groups forked so far."""

    groups: int


@frozen
class _SavedFork:
    """The snapshot record of one forked group, and of where it branches from its parent."""

    group: str
    point: ForkPoint


@define
class ForkedGroups:
    """The forked groups of a job.

    Attributes:
        count: How many have ever been created.
        points: The fork point of each group, retained while a member may still have to start.
    """

    count: int = 0
    points: dict[str, ForkPoint] = field(factory=dict)

    def next_name(self, prompt: int) -> str:
        """Return the name for the next group that is forked from this prompt, such as `p7f0`."""
        return f"p{prompt}f{self.count}"

    @staticmethod
    def is_fork(member: LedgerEntry) -> bool:
        """Return whether this rollout belongs to a forked group."""
        return member.group.startswith(f"p{member.prompt}f")

    def add(self, group: str, point: ForkPoint) -> None:
        """Record a new forked group, and the point in its parent's history where it begins."""
        self.points[group], self.count = point, self.count + 1

    def release(self, group: str, ledger: RolloutLedger) -> None:
        """Forget the group's fork point if all of its members have ended."""
        if not any(entry.unfinished for entry in ledger.group(group)):
            self.points.pop(group, None)

    def shared_rows(
        self, entries: Iterable[LedgerEntry], existing: Collection[str]
    ) -> Iterator[str]:
        """Yield the keys in `existing` of the model calls that unfinished forks share with parents.

        A fork that starts over needs these calls' tokens again, so they must be retained even if no
        server refers to them.
        """
        for entry in entries:
            if entry.unfinished and (point := self.points.get(entry.group)):
                yield from filter(existing.__contains__, point.keys(entry.rollout_id))

    def columns(self, entry: LedgerEntry, rows: Iterable[str]) -> dict[str, Any]:
        """Return the columns `parent` and `shared` for a forked rollout's training row.

        `rows` has the key of each of its model calls, and `shared` is 1 for those that were copied
        from the parent. The result is empty if the rollout is not a fork.
        """
        if (point := self.points.get(entry.group)) is None:
            return {}
        shared = set(point.keys(entry.rollout_id))
        return {"parent": point.parent, "shared": [int(key in shared) for key in rows]}

    def records(self) -> list[Any]:
        """Return the number of forked groups and their fork points, as records for a snapshot."""
        points = ({"group": g, "point": asdict(p, recurse=False)} for g, p in self.points.items())
        return [{"groups": self.count}, *points]

    @classmethod
    def read(cls, records: Sequence[Any]) -> ForkedGroups:
        """Parse the output of `records`. Raise ValueError if it is invalid."""
        if not records:
            return cls()
        saved = (strict.read(_SavedFork, record, "a forked group") for record in records[1:])
        counter = strict.read(_SavedCount, records[0], "the number of forked groups")
        return cls(counter.groups, {fork.group: fork.point for fork in saved})
