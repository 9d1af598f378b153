"""A program server's part of a snapshot: that of an agent server, and the sandboxes' files.

save_points.jsonl   where each program stands, and its sandbox's state
contents.jsonl      the bytes that those states need, by rollout and digest
external.jsonl      the states that are stored elsewhere, for whoever forgets them
"""

from __future__ import annotations

import base64
import hashlib
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator
from typing import Any

from attrs import asdict, define, evolve, field, frozen

from quiesce.fsm.ports import strict
from quiesce.participants.gym.protocol import wire
from quiesce.participants.gym.protocol.tracked import TrackedDict
from quiesce.participants.gym.servers.hold.part import Export, Keyed, Read, own_line
from quiesce.participants.gym.servers.program.past import Way
from quiesce.participants.gym.servers.program.talk import Talk
from quiesce.participants.gym.servers.runs import saved as of_runs
from quiesce.participants.gym.servers.runs.known import KeptResult, Known, Run, SavedRun
from quiesce.participants.sandbox.contents import Contents
from quiesce.participants.sandbox.port import State

SAVE_POINTS, CONTENTS, EXTERNAL = "save_points", "contents", "external"


@frozen(eq=False)
class SavePoint:
    """An instant at which the whole program waited (P2). open_calls: numbers of the entries that it
    waited for. ways: by which a new start can get here."""

    state: State
    contents: Contents
    open_calls: tuple[int, ...]
    ways: tuple[Way, ...]


@define(eq=False)
class SavedProgram(SavedRun):
    """point: None before the first one; the program then starts from its image."""

    point: SavePoint | None = field(default=None)


@frozen
class _Point:
    """A line of save_points.jsonl. contents: how many records it has in contents.jsonl."""

    rollout_id: str
    state: Any
    external: bool
    contents: int
    open_calls: tuple[int, ...]
    ways: tuple[Way, ...]


@frozen
class _Content:
    rollout_id: str
    digest: str
    data: str


class ProgramPart(of_runs.AgentPart):
    """What a program server hands out."""

    def __init__(self, known: TrackedDict[Known]) -> None:
        super().__init__(known, saves_runs=True)
        self.points = TrackedDict[SavePoint]()
        self._contents = TrackedDict[None]()  # by `<rollout>/<digest>`: they never change

    def _stand(self, run: Run | SavedRun) -> None:
        super()._stand(run)
        assert isinstance(run, SavedProgram)
        self._move(run.rollout_id, run.point)

    def _forget(self, name: str) -> None:
        super()._forget(name)
        self._move(name, None)

    def _move(self, name: str, point: SavePoint | None) -> None:
        before = self.points.entries.get(name)
        if point is before:
            return
        old, new = (frozenset() if at is None else at.state.contents for at in (before, point))
        for digest in old - new:
            self._contents.drop(f"{name}/{digest}")
        for digest in new - old:
            self._contents.put(f"{name}/{digest}", None)
        if point is None:
            self.points.drop(name)
        else:
            self.points.put(name, point)

    def _point_line(self, name: str) -> tuple[SavePoint, bytes]:
        point = self.points.entries[name]
        state = point.state
        said = name, state.value, state.external, len(state.contents), point.open_calls, point.ways
        return point, own_line(asdict(_Point(*said), recurse=False))

    def _content_line(self, key: str) -> tuple[None, bytes]:
        name, _, digest = key.partition("/")
        data = base64.b64encode(self.points.entries[name].contents.get(digest))
        return None, own_line(_Content(name, digest, data.decode()))

    def export(self) -> Export:
        export = super().export()
        states = {name: point.state for name, point in self.points.entries.items()}
        records: dict[str, Iterable[Any] | Keyed] = {
            SAVE_POINTS: Keyed(self.points, self._point_line),
            CONTENTS: Keyed(self._contents, self._content_line),
            EXTERNAL: [
                {"rollout_id": name, "state": state.value}
                for name, state in states.items()
                if state.external
            ],
        }
        return evolve(export, records={**export.records, **records})


def checked(
    read: Read, new_contents: Callable[[], Contents] | None = None
) -> tuple[dict[str, SavedRun | KeptResult], wire.Report]:
    """A saved part, as a whole, and what is said of it. Without `new_contents`, files are checked
    and not kept. Raises ValueError."""
    known, report = of_runs.checked(read)
    points = dict(_points(read, new_contents))
    for name, saved in known.items():
        if isinstance(saved, SavedRun):
            point = points.pop(name, None)
            _check(saved, point)
            known[name] = SavedProgram(**asdict(saved, recurse=False), point=point)
    if points:
        raise ValueError(f"{next(iter(points))}: a save point, and no journal")
    return known, report


def _check(saved: SavedRun, point: SavePoint | None) -> None:
    record = saved.record()
    Talk(record)
    calls = {entry.number for entry in record.entries if entry.call is not None}
    if point is None and record.entries:
        raise ValueError(f"{saved.rollout_id}: a journal, and no save point")
    if point is not None and not (point.open_calls and calls.issuperset(point.open_calls)):
        raise ValueError(f"{saved.rollout_id}: its save point is at no call of its journal")


def _points(
    read: Read, new_contents: Callable[[], Contents] | None
) -> Iterator[tuple[str, SavePoint]]:
    contents = defaultdict[str, Contents](new_contents or Contents)
    digests = defaultdict[str, set[str]](set)
    for number, record in enumerate(read(CONTENTS), start=1):
        line = strict.read(_Content, record, f"{CONTENTS}.jsonl:{number}")
        data = base64.b64decode(line.data, validate=True)
        kept = contents[line.rollout_id].add(data) if new_contents else None
        if (kept or hashlib.sha256(data).hexdigest()) != line.digest:
            raise ValueError(f"{CONTENTS}.jsonl:{number}: its digest is not that of its data")
        digests[line.rollout_id].add(line.digest)
    for number, record in enumerate(read(SAVE_POINTS), start=1):
        point = strict.read(_Point, record, f"{SAVE_POINTS}.jsonl:{number}")
        name = point.rollout_id
        state = State(point.state, frozenset(digests.pop(name, ())), point.external)
        if len(state.contents) != point.contents:
            raise ValueError(f"{name}: {len(state.contents)} of {point.contents} contents are here")
        yield name, SavePoint(state, contents[name], point.open_calls, point.ways)
