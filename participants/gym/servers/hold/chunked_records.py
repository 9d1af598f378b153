"""Stores a record that grows with its rollout as several lines, of which only the last changes.

A journal holds every response that its loop has received. As a single line, all of it would be
rewritten after each turn. So a line that has become long is closed, and the next line holds only
the increment since then, which this module calls a part.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from functools import reduce
from typing import Any, Generic, Protocol, Self, TypeVar

from attrs import define, field, frozen

from quiesce.participants.gym.protocol.deltas import TrackedDict

LONG_BYTES = 1 << 12  # a line above this size is closed instead of being rewritten


class History(Protocol):
    """A record that consists of growing lists, or an increment to one.

    Attributes:
        kept: For each list, how many earlier items come before those of this increment.
    """

    @property
    def kept(self) -> tuple[int, ...]:
        """For each list, how many earlier items come before those of this increment."""

    def since(self, before: Self) -> Self | None:
        """Return the increment from `before` to this, or None if that is a different history."""

    def then(self, part: Self) -> Self:
        """Return this history with an increment applied. This is the inverse of `since`."""


H = TypeVar("H", bound=History)
S = TypeVar("S")


@frozen
class SavedParts(Generic[H]):
    """The lines of one rollout in a snapshot.

    Attributes:
        parts: What each line holds, in order.
        before: The history without the last line, or None if there is only one.
        whole: The complete history.
    """

    parts: tuple[H, ...]
    before: H | None
    whole: H


@define(eq=False)
class _Long(Generic[H]):
    """The lines of a rollout whose record has outgrown one line.

    Attributes:
        closed: The version and the increment of each line that is no longer rewritten.
        before: The history that the closed lines add up to.
        last: The open line's version and increment, and the complete history, once it is long.
    """

    closed: list[tuple[Any, H]] = field(factory=list)
    before: H | None = None
    last: tuple[Any, H, H] | None = None

    def part_of(self, whole: H) -> H | None:
        """Return what `whole` adds to the closed lines, or None if it does not extend them."""
        return whole if self.before is None else whole.since(self.before)

    def close(self) -> None:
        """Mark the last line as final if it is long, so that later items start a new one."""
        if self.last is not None:
            version, part, self.before = self.last
            self.closed.append((version, part))
            self.last = None

    def reopen(self, whole: H) -> None:
        """Drop the closed lines whose contents no longer match `whole`."""
        while self.closed:
            part, (_, last) = self.part_of(whole), self.closed[-1]
            if part is not None and part.kept != last.kept and _reaches(part.kept, last.kept):
                return
            self.closed.pop()
            parts = [part for _, part in self.closed]
            self.before = reduce(lambda one, more: one.then(more), parts) if parts else None


def _reaches(kept: tuple[int, ...], begin: tuple[int, ...]) -> bool:
    """Return whether each count in `kept` is at least its counterpart in `begin`."""
    return all(now >= then for now, then in zip(kept, begin, strict=True))


class GrowingRecords(Generic[H]):
    """Provides the versions and lines of a `Keyed` for records that grow.

    Args:
        whole: Returns a rollout's current version and complete history.
        line: Serializes an increment, given the rollout, the increment and its number.
        grows: If False, each rollout has a single line, however long it is.
    """

    def __init__(
        self,
        whole: Callable[[str], tuple[Any, H]],
        line: Callable[[str, H, int], bytes],
        *,
        grows: bool = True,
    ) -> None:
        self.versions = TrackedDict[Any]()
        self._whole, self._line, self._grows = whole, line, grows
        self._long: dict[str, _Long[H]] = {}

    def version(self, name: str) -> Any:
        """Return the version that was last passed to `put` for this rollout."""
        long = self._long.get(name)
        return self.versions.entries.get(name if long is None else _key(name, len(long.closed)))

    def put(self, name: str, version: Any) -> None:
        """Set a rollout's version, and close or reopen its lines as needed."""
        long = self._long.get(name)
        if long is None:
            self.versions.put(name, version)
            return
        there = len(long.closed)
        if long.last is not None and long.last[0] != version:
            long.close()
        long.reopen(self._whole(name)[1])
        for number, (closed, _) in enumerate(long.closed[there:], start=there):
            self.versions.put(_key(name, number), closed)
        for number in range(len(long.closed) + 1, there + 1):
            self.versions.drop(_key(name, number))
        self.versions.put(_key(name, len(long.closed)), version)

    def restore(self, name: str, saved: SavedParts[H], version: Any) -> dict[str, Any]:
        """Continue from the lines of a restored snapshot, and return their versions by key.

        `version` stands for the last line. Pass a new object if that line is out of date already.
        """
        self.drop(name)
        *earlier, last = saved.parts
        if earlier and not self._grows:
            return {}
        closed = [(object(), part) for part in earlier]
        if self._grows:
            self._long[name] = _Long(closed, saved.before, (version, last, saved.whole))
        versions = {_key(name, number): its for number, (its, _) in enumerate(closed)}
        versions[_key(name, len(closed))] = version
        for key, its in versions.items():
            self.versions.put(key, its)
        return versions

    def drop(self, name: str) -> None:
        """Remove all lines of the rollout, if it has any."""
        self.versions.drop(name)
        if (long := self._long.pop(name, None)) is not None:
            for number in range(1, len(long.closed) + 1):
                self.versions.drop(_key(name, number))

    def line(self, key: str) -> tuple[Any, bytes]:
        """Serialize the line with this key, and return its version and bytes."""
        name = rollout_of(key)
        if name in self._long:
            return self._line_of_long(name, int(key[len(name) + 1 :] or 0))
        version, whole = self._whole(name)
        data = self._line(name, whole, 0)
        if len(data) > LONG_BYTES and self._grows:
            self._long[name] = _Long(last=(version, whole, whole))
        return version, data

    def _line_of_long(self, name: str, number: int) -> tuple[Any, bytes]:
        """Return the version and bytes of line `number` of a rollout that has a long record."""
        long = self._long[name]
        if number < len(long.closed):
            version, part = long.closed[number]
            return version, self._line(name, part, number)
        version, whole = self._whole(name)
        # If another history has begun since the last `put`, this line is never read.
        part = long.part_of(whole) or whole
        data = self._line(name, part, number)
        long.last = (version, part, whole) if len(data) > LONG_BYTES else None
        return version, data


def _key(name: str, number: int) -> str:
    """Return the key of a rollout's line: its id, plus `/number` after the first line."""
    return f"{name}/{number}" if number else name


def rollout_of(key: str) -> str:
    """Return the rollout id at the start of a line's key."""
    return key.partition("/")[0]  # rollout ids contain no slash


def key_of(record: Any) -> str:
    """Return the key under which a saved line was written, or "" if the line is malformed."""
    match record:
        case {"rollout_id": str(name), "part": [int(number), *_]}:
            return _key(name, number)
        case {"rollout_id": str(name), "digest": str(digest)}:  # a file of a program's sandbox
            return f"{name}/{digest}"
        case {"rollout_id": str(name)}:
            return name
    return ""


def put_together(lines: Iterable[tuple[str, int, S, H]]) -> Iterator[tuple[S, SavedParts[H]]]:
    """Join saved lines, and yield each rollout's last metadata with its history.

    Each item of `lines` is a rollout id, the line's number, its metadata and its increment. Raises
    ValueError if a line is missing or appears twice.
    """
    found: dict[str, dict[int, tuple[S, H]]] = {}
    for name, number, said, part in lines:
        if found.setdefault(name, {}).setdefault(number, (said, part))[1] is not part:
            raise ValueError(f"{name} is there twice")
    for name, numbered in found.items():
        if max(numbered) != len(numbered) - 1:
            raise ValueError(f"{name}: a part of it is missing")
        parts = tuple(numbered[number][1] for number in range(len(numbered)))
        before, whole = None, parts[0]
        for part in parts[1:]:
            before, whole = whole, whole.then(part)
        yield numbered[len(parts) - 1][0], SavedParts(parts, before, whole)


def part_key(number: int, part: History) -> dict[str, tuple[int, ...]]:
    """Return the `part` key for an increment's line, or nothing for a rollout's first line."""
    return {"part": (number, *part.kept)} if number else {}


def part_in(record: Any, lists: int) -> tuple[Any, int, tuple[int, ...]]:
    """Return a line without its `part` key, the line's number, and its `kept` counts.

    `lists` is the expected number of counts. Raises ValueError if the key is malformed.
    """
    if not isinstance(record, dict) or "part" not in record:
        return record, 0, (0,) * lists
    said = record["part"]
    numbers = isinstance(said, list) and all(type(one) is int and one >= 0 for one in said)
    if not numbers or len(said) != lists + 1:
        raise ValueError(f"part: expected {lists + 1} whole numbers")
    return {key: record[key] for key in record if key != "part"}, said[0], tuple(said[1:])
