"""The groups that were forked from other rollouts, as the books have them (B7)."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator, Sequence
from typing import Any

from attrs import asdict, define, field, frozen

from quiesce.fsm.ports import strict
from quiesce.participants.controller.recovery_ledger import Ledger
from quiesce.participants.controller.rollout import Rollout
from quiesce.participants.histories.forking import ForkPoint


@frozen
class _Made:
    groups: int


@frozen
class _Saved:
    group: str
    point: ForkPoint


@define
class ForkedGroups:
    """made: how many there ever were. points: by group, while a member may have to begin."""

    made: int = 0
    points: dict[str, ForkPoint] = field(factory=dict)

    def next_name(self, prompt: int) -> str:
        return f"p{prompt}f{self.made}"

    @staticmethod
    def has(member: Rollout) -> bool:
        return member.group.startswith(f"p{member.prompt}f")

    def add(self, group: str, point: ForkPoint) -> None:
        self.points[group], self.made = point, self.made + 1

    def release(self, group: str, ledger: Ledger) -> None:
        """Forget its point if all its members have ended."""
        if not any(entry.unfinished for entry in ledger.group(group)):
            self.points.pop(group, None)

    def shared_rows(self, entries: Iterable[Rollout], there: Collection[str]) -> Iterator[str]:
        """A fork that starts over needs them again, though no server names them."""
        for entry in entries:
            if entry.unfinished and (point := self.points.get(entry.group)):
                yield from filter(there.__contains__, point.keys(entry.rollout_id))

    def columns(self, entry: Rollout, rows: Iterable[str]) -> dict[str, Any]:
        """What the training row of a fork has besides. rows: keys of its capture rows."""
        if (point := self.points.get(entry.group)) is None:
            return {}
        shared = set(point.keys(entry.rollout_id))
        return {"parent": point.parent, "shared": [int(key in shared) for key in rows]}

    def records(self) -> list[Any]:
        points = ({"group": g, "point": asdict(p, recurse=False)} for g, p in self.points.items())
        return [{"groups": self.made}, *points]

    @classmethod
    def read(cls, records: Sequence[Any]) -> ForkedGroups:
        """Raises ValueError."""
        if not records:
            return cls()
        saved = (strict.read(_Saved, record, "a forked group") for record in records[1:])
        made = strict.read(_Made, records[0], "the number of forked groups")
        return cls(made.groups, {one.group: one.point for one in saved})
