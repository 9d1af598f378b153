"""Programs' save points, and their conversion to and from the lines of `gym/saved/programs.py`."""

from __future__ import annotations

import base64
import json
from collections import defaultdict
from collections.abc import Callable, Iterable, Mapping
from typing import Any, Protocol, runtime_checkable

from attrs import asdict, define, evolve, field, frozen

from quiesce.participants.gym.protocol import wire
from quiesce.participants.gym.protocol.deltas import TrackedDict
from quiesce.participants.gym.protocol.wire import ResumeMethod
from quiesce.participants.gym.saved.agents import RetainedResult, SavedRun
from quiesce.participants.gym.saved.chunked_records import Read
from quiesce.participants.gym.saved.programs import (
    CONTENTS,
    EXTERNAL,
    SAVE_POINTS,
    ContentLine,
    Fallback,
    SavePointLine,
    StoredSavePoint,
    StoredTurnFiles,
    read_part,
)
from quiesce.sandboxes.backends.port import State
from quiesce.servers.hold.part import KeyedRecords, PartExport, trusted_json_line
from quiesce.servers.runs import saved as of_runs
from quiesce.servers.runs.rollout_states import RolloutState, ServerRun
from quiesce.storage.disk.contents import Contents
from quiesce.util import strict

MAX_BYTES = 1 << 26  # limit on the replaced versions of one rollout's files

# -- the files of earlier turns, for a program's built-in tools in a replay -----------------------


@runtime_checkable
class Splitting(Protocol):
    """A sandbox that can restore its home folder first, and its other files turn by turn."""

    async def split(self, name: str, contents: Contents) -> tuple[State, State] | None:
        """Split the last saved files of the sandbox `name` into (home folder, other files).

        `contents` stores the files' data. A program can start with the home folder alone, and the
        sandbox's `put` adds the other files later. Return None if they cannot be split.
        """


@frozen
class TurnFiles:
    """The files of a rollout at each of its save points so far.

    Attributes:
        home: The home folder at the newest save point.
        states: The state of the other files at each open call where they changed, by entry number.
            Each value is the digest of that state's JSON.
        contents: The digests of all contents that those states need.
        replaced_bytes: The size of the contents that later turns have replaced.
        newest: The digests that the last state needs. Snapshots do not store this field.
    """

    home: State
    states: Mapping[int, str] = field(factory=dict)
    contents: frozenset[str] = frozenset()
    replaced_bytes: int = 0
    newest: frozenset[str] = frozenset()

    def with_turn(self, number: int, home: State, files: State, contents: Contents) -> TurnFiles:
        """Return a copy that also has the sandbox's files as of journal entry `number`.

        This reads and writes `contents`, so it blocks.
        """
        digest, states = contents.add(json.dumps(files.value).encode()), dict(self.states)
        if not states or states[max(states)] != digest:
            states[number] = digest
        newest = files.contents | {digest}
        replaced_bytes = sum(len(contents.get(old)) for old in self.newest - newest)
        return TurnFiles(
            home, states, self.contents | newest, self.replaced_bytes + replaced_bytes, newest
        )

    def state(self, number: int, contents: Contents) -> State:
        """Return the sandbox's files as they were at journal entry `number`."""
        value = json.loads(contents.get(self.states[number]))
        return State(value, self.contents, external=False)


# -- save points -----------------------------------------------------------------------------------


@frozen(eq=False)
class SavePoint:
    """A point to resume from: a program's files while all of it waited for the model.

    Attributes:
        contents: The file contents of `state`, and also those of `steps` and `fallback`.
        open_calls: The entry numbers of the calls that the program was waiting for.
        ways: The methods by which a restored program can get back to this point.
        entries: The length of the journal at that instant.
        steps: The files of earlier turns, if they were retained.
        fallback: An earlier save point that allows a method which this one does not.
    """

    state: State
    contents: Contents
    open_calls: tuple[int, ...]
    ways: tuple[ResumeMethod, ...]
    entries: int = 0
    active_s: float = 0.0
    steps: TurnFiles | None = None
    fallback: SavePoint | None = None

    def with_fallbacks(self) -> list[SavePoint]:
        """Return this save point and its earlier fallbacks, newest first."""
        return [self, *(self.fallback.with_fallbacks() if self.fallback else ())]

    def needed(self) -> frozenset[str]:
        """Return the digests of all sandbox files that this save point and its fallbacks need."""
        steps = (self.steps.contents, self.steps.home.contents) if self.steps else ()
        return self.state.contents.union(*steps, self.fallback.needed() if self.fallback else ())


@define(eq=False)
class SavedProgram(SavedRun):
    """A saved run of a program. If `point` is None, the program starts from its image.

    Attributes:
        sandbox_deaths: How often its sandbox has died on this server. Snapshots do not store it.
        died_at_turn: The saved turn after which it last died, or 0. They do not store that either.
    """

    point: SavePoint | None = field(default=None)
    sandbox_deaths: int = 0
    died_at_turn: int = 0


class ProgramPart(of_runs.AgentPart):
    """Builds what a program server saves: journals, results and sandbox files."""

    def __init__(self, rollouts: TrackedDict[RolloutState]) -> None:
        super().__init__(rollouts, saves_runs=True)
        self.points = TrackedDict[SavePoint]()
        self._contents = TrackedDict[None]()  # by `<rollout>/<digest>`; contents never change

    def _cache_run(self, run: ServerRun | SavedRun) -> None:
        """Cache an unfinished rollout's journal and save point for the next snapshot."""
        super()._cache_run(run)
        assert isinstance(run, SavedProgram)
        self._replace_save_point(run.rollout_id, run.point)

    def _forget(self, name: str) -> None:
        """Remove the rollout, its save point and its files from what is saved."""
        super()._forget(name)
        self._replace_save_point(name, None)

    def _replace_save_point(self, name: str, point: SavePoint | None) -> None:
        """Replace a rollout's save point, and update the set of contents to store."""
        before = self.points.entries.get(name)
        if point is before:
            return
        old, new = (frozenset() if at is None else at.needed() for at in (before, point))
        for digest in old - new:
            self._contents.drop(f"{name}/{digest}")
        for digest in new - old:
            self._contents.put(f"{name}/{digest}", None)
        if point is None:
            self.points.drop(name)
        else:
            self.points.put(name, point)

    def share(self, file: str, restored: Mapping[str, RolloutState]) -> dict[str, Any]:
        """Let the next snapshot reuse the unchanged records of a file that was restored.

        Return each record's version, which is a marker for detecting changes, by its key.
        """
        if file != CONTENTS:
            return super().share(file, restored)
        return {
            f"{name}/{digest}": None
            for name, run in restored.items()
            if isinstance(run, SavedProgram) and run.point is not None
            for digest in run.point.needed()
        }

    def _point_line(self, name: str) -> tuple[SavePoint, bytes]:
        """Return a rollout's save point, and its line for save_points.jsonl."""
        point = self.points.entries[name]
        return point, point_line(name, point)

    def _content_line(self, key: str) -> tuple[None, bytes]:
        """Encode the sandbox file with the key `<rollout>/<digest>` as a line of contents.jsonl.

        The version that is returned with it is None, because the contents never change.
        """
        name, _, digest = key.partition("/")
        data = base64.b64encode(self.points.entries[name].contents.get(digest))
        return None, trusted_json_line(ContentLine(name, digest, data.decode()))

    def export(self) -> PartExport:
        """Return the journals, results, save points and sandbox files for a snapshot."""
        export = super().export()
        records: dict[str, Iterable[Any] | KeyedRecords] = {
            SAVE_POINTS: KeyedRecords(self.points, self._point_line),
            CONTENTS: KeyedRecords(self._contents, self._content_line),
            EXTERNAL: [
                {"rollout_id": name, "state": point.state.value}
                for name, newest in self.points.entries.items()
                for point in newest.with_fallbacks()
                if point.state.external
            ],
        }
        return evolve(export, records={**export.records, **records})


def point_line(rollout_id: str, point: SavePoint) -> bytes:
    """Encode a save point and its fallbacks as a line of save_points.jsonl."""
    newest = point.state.contents
    fallbacks = []
    for earlier in point.with_fallbacks()[1:]:
        more = tuple(sorted(earlier.state.contents - newest))
        fewer = tuple(sorted(newest - earlier.state.contents))
        fallbacks.append(Fallback(_to_stored(earlier), more, fewer))
    line = SavePointLine(
        rollout_id=rollout_id, contents=len(point.needed()), fallbacks=tuple(fallbacks),
        **asdict(_to_stored(point), recurse=False),
    )  # fmt: skip
    return trusted_json_line(asdict(line))


def _to_stored(point: SavePoint) -> StoredSavePoint:
    """Convert a save point to the fields that save_points.jsonl stores."""
    steps = None
    if (turn_files := point.steps) is not None:
        steps = StoredTurnFiles(
            turn_files.home.value, tuple(turn_files.states.items()), turn_files.replaced_bytes
        )
    return StoredSavePoint(
        state=point.state.value, external=point.state.external, open_calls=point.open_calls,
        ways=point.ways, entries=point.entries, active_s=point.active_s, steps=steps,
    )  # fmt: skip


def encode_point(point: SavePoint) -> bytes:
    """Encode a save point, without its contents and fallbacks."""
    return trusted_json_line(asdict(_to_stored(point)))


def decode_point(record: bytes, digests: frozenset[str], contents: Contents) -> SavePoint:
    """Reverse `encode_point`. Raises ValueError."""
    stored = strict.read(StoredSavePoint, json.loads(record), "a retained save point")
    return _save_point(stored, digests, contents)


def read_and_check(
    read: Read, new_contents: Callable[[], Contents]
) -> tuple[dict[str, SavedRun | RetainedResult], wire.Report]:
    """Load a program server's snapshot files, and return its rollouts and a report.

    `read(name)` yields the records of one file, and `new_contents` creates a store for sandbox
    files. Raises ValueError if the files are invalid.
    """
    contents = defaultdict[str, Contents](new_contents)
    part, report = read_part(read, lambda name, data: contents[name].add(data))
    rollouts = part.rollouts
    for name, saved in rollouts.items():
        if isinstance(saved, SavedRun):
            point = None
            if name in part.points:
                point = with_fallbacks(part.points[name], part.digests[name], contents[name])
            rollouts[name] = SavedProgram(**asdict(saved, recurse=False), point=point)
    return rollouts, report


def with_fallbacks(line: SavePointLine, digests: frozenset[str], contents: Contents) -> SavePoint:
    """Build a save point and its fallbacks, which together need the files `digests`."""
    newest = digests.difference(*(earlier.more for earlier in line.fallbacks))
    fallback = None
    for earlier in reversed(line.fallbacks):
        own = newest.difference(earlier.fewer).union(earlier.more)
        fallback = evolve(_save_point(earlier.place, own, contents), fallback=fallback)
    return evolve(_save_point(line, newest, contents), fallback=fallback)


def _save_point(place: StoredSavePoint, digests: frozenset[str], contents: Contents) -> SavePoint:
    """Build a save point from its snapshot record `place` and its sandbox files' contents.

    `digests` are the hashes of those files. Snapshots do not record which turn needs which file, so
    every turn is taken to need all of them.
    """
    state, steps = State(place.state, digests, place.external), None
    if place.steps is not None:
        home = State(place.steps.home, digests, external=False)
        steps = TurnFiles(home, dict(place.steps.states), digests, place.steps.replaced_bytes)
    return SavePoint(
        state, contents, place.open_calls, place.ways, place.entries, place.active_s, steps
    )
