"""Stores a record that grows with its rollout as several lines, of which only the last changes.

A journal holds every response that its loop has received. As a single line, all of it would be
rewritten after each turn. So a line that has become long is closed, and the next line holds only
the increment since then. Its number is stored under the key `part`.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from functools import reduce
from typing import Any, Protocol, Self

from attrs import define, field, frozen

from quiesce.participants.gym.protocol.deltas import TrackedDict

LONG_BYTES = 1 << 9  # a line above this size is closed instead of being rewritten
BULKY_BYTES = 1 << 15  # a line above this size is written once more when it is closed, if trimmed

Read = Callable[[str], Iterator[Any]]  # yields the records of a file, given its name without .jsonl


class Growable(Protocol):
    """A rollout's history as append-only lists, or a piece that continues such a history.

    Attributes:
        kept: For each list, how many earlier items come before those of this increment.
    """

    @property
    def kept(self) -> tuple[int, ...]:
        """For each list in the history, how many items are stored before this piece of it."""

    def since(self, before: Self) -> Self | None:
        """Return what this history adds to `before`, or None if it does not continue `before`."""

    def then(self, part: Self) -> Self:
        """Return this history with an increment applied. This is the inverse of `since`."""


@frozen
class SavedIncrements[H: Growable]:
    """One rollout's history, as the JSON lines over which a snapshot split it.

    Attributes:
        parts: What each line holds, in order.
        before: The history without the last line, or None if there is only one.
        complete: The complete history.
    """

    parts: tuple[H, ...]
    before: H | None
    complete: H


@define(eq=False)
class _SplitRecord[H: Growable]:
    """A rollout's history that is too long for one JSON line of a snapshot.

    Attributes:
        closed: The version and the increment of each line that is no longer rewritten.
        before: The history that the closed lines add up to.
        last: The open line's version and increment, and the complete history, once it is long.
        trims_last: Whether that line is written once more when it is closed.
    """

    closed: list[tuple[Any, H]] = field(factory=list)
    before: H | None = None
    last: tuple[Any, H, H] | None = None
    trims_last: bool = False

    def increment_to(self, complete: H) -> H | None:
        """Return the part of the full history `complete` that follows the finished JSON lines.

        Return None if `complete` does not begin with what those lines contain.
        """
        return complete if self.before is None else complete.since(self.before)

    def close(self) -> None:
        """Make the newest JSON line of a history final if it is long, so it is not rewritten.

        Later items of the history then start a new line.
        """
        if self.last is not None:
            version, part, self.before = self.last
            self.closed.append((object() if self.trims_last else version, part))
            self.last = None

    def reopen(self, complete: H) -> None:
        """Discard finished JSON lines, newest first, until the rest match the current history.

        `complete` is the rollout's full history. Its items after the remaining lines are written
        again.
        """
        while self.closed:
            part, (_, last) = self.increment_to(complete), self.closed[-1]
            if part is not None and part.kept != last.kept and _reaches(part.kept, last.kept):
                return
            self.closed.pop()
            parts = [part for _, part in self.closed]
            self.before = reduce(lambda one, more: one.then(more), parts) if parts else None


def _reaches(kept: tuple[int, ...], begin: tuple[int, ...]) -> bool:
    """Return whether each number in `kept` is at least the one at the same index in `begin`."""
    return all(now >= then for now, then in zip(kept, begin, strict=True))


class GrowingRecords[H: Growable]:
    """Splits rollouts' growing histories into JSON lines, so a save rewrites only changed ones.

    Args:
        complete: Returns a rollout's current version and complete history.
        line: Serializes an increment, given the rollout, the increment and its number.
        grows: If False, each rollout has a single line, however long it is.
        trimmed_line: Serializes a closed line, without what is read only from the last one.
    """

    def __init__(
        self,
        complete: Callable[[str], tuple[Any, H]],
        line: Callable[[str, H, int], bytes],
        *,
        grows: bool = True,
        trimmed_line: Callable[[str, H, int], bytes] | None = None,
    ) -> None:
        self._trimmed_line = trimmed_line
        self.versions = TrackedDict[Any]()
        self._complete, self._line, self._grows = complete, line, grows
        self._long: dict[str, _SplitRecord[H]] = {}

    def version(self, name: str) -> Any:
        """Return the change marker last passed to `put` for the rollout `name`, or None."""
        long = self._long.get(name)
        return self.versions.entries.get(name if long is None else _key(name, len(long.closed)))

    def put(self, name: str, version: Any) -> None:
        """Note that the history of rollout `name` is now at `version`, so a save writes changes.

        A long history is split over several JSON lines, and only those that changed get a new
        version.
        """
        long = self._long.get(name)
        if long is None:
            self.versions.put(name, version)
            return
        closed_count = len(long.closed)
        if long.last is not None and long.last[0] != version:
            long.close()
        long.reopen(self._complete(name)[1])
        for number, (closed, _) in enumerate(long.closed[closed_count:], start=closed_count):
            self.versions.put(_key(name, number), closed)
        for number in range(len(long.closed) + 1, closed_count + 1):
            self.versions.drop(_key(name, number))
        self.versions.put(_key(name, len(long.closed)), version)

    def restore(self, name: str, saved: SavedIncrements[H], version: Any) -> dict[str, Any]:
        """Register a rollout's restored JSON lines, so that the next snapshot can reuse them.

        Return each line's change marker by key. `version` becomes the marker of the last line. If
        that line is already out of date, pass a new `object()` to have it written again.
        """
        self.drop(name)
        *earlier, last = saved.parts
        if earlier and not self._grows:
            return {}
        closed = [(object(), part) for part in earlier]
        if self._grows:
            self._long[name] = _SplitRecord(closed, saved.before, (version, last, saved.complete))
        versions = {
            _key(name, number): line_version for number, (line_version, _) in enumerate(closed)
        }
        versions[_key(name, len(closed))] = version
        for key, line_version in versions.items():
            self.versions.put(key, line_version)
        return versions

    def drop(self, name: str) -> None:
        """Leave the history of the rollout `name` out of later snapshots."""
        self.versions.drop(name)
        if (long := self._long.pop(name, None)) is not None:
            for number in range(1, len(long.closed) + 1):
                self.versions.drop(_key(name, number))

    def line(self, key: str) -> tuple[Any, bytes]:
        """Serialize a piece of a rollout's history as a JSON line; return its version and bytes.

        `key` is the rollout id, plus `/number` for pieces after the first.
        """
        name = rollout_of(key)
        if name in self._long:
            return self._line_of_long(name, int(key[len(name) + 1 :] or 0))
        version, complete = self._complete(name)
        data = self._line(name, complete, 0)
        if len(data) > LONG_BYTES and self._grows:
            self._long[name] = _SplitRecord(
                last=(version, complete, complete), trims_last=self._trims(name, complete, data)
            )
        return version, data

    def _line_of_long(self, name: str, number: int) -> tuple[Any, bytes]:
        """Serialize piece `number` of a history that is split over several JSON lines.

        Return the piece's version, which changes when its contents do, and its bytes.
        """
        long = self._long[name]
        if number < len(long.closed):
            version, part = long.closed[number]
            return version, (self._trimmed_line or self._line)(name, part, number)
        version, complete = self._complete(name)
        # If another history has begun since the last `put`, this line is never read.
        part = long.increment_to(complete) or complete
        data = self._line(name, part, number)
        long.last = (version, part, complete) if len(data) > LONG_BYTES else None
        long.trims_last = self._trims(name, part, data)
        return version, data

    def _trims(self, name: str, part: H, data: bytes) -> bool:
        """Return whether most of a bulky line is obsolete once a later line follows it."""
        if self._trimmed_line is None or len(data) <= BULKY_BYTES:
            return False
        return 2 * len(self._trimmed_line(name, part, 0)) < len(data)


def _key(name: str, number: int) -> str:
    """Return the key of one of the JSON lines that store a rollout's history in a snapshot.

    It is the rollout id `name` for line 0, and `name/number` for later lines.
    """
    return f"{name}/{number}" if number else name


def rollout_of(key: str) -> str:
    """Return the rollout id in a snapshot record's key, such as `p7_g2` for `p7_g2/3`."""
    return key.partition("/")[0]  # rollout ids contain no slash


def key_of(record: Any) -> str:
    """Return the key of a parsed snapshot record, or "" if the record is malformed.

    The key is the rollout id, followed by `/` and a line number or file digest if it has one.
    """
    match record:
        case {"rollout_id": str(name), "part": [int(number), *_]}:
            return _key(name, number)
        case {"rollout_id": str(name), "digest": str(digest)}:  # a file of a program's sandbox
            return f"{name}/{digest}"
        case {"rollout_id": str(name), "tokens": str(block)}:  # tokens of a call in flight
            return f"{name}/{block}"
        case {"rollout_id": str(name)}:
            return name
    return ""


def join_increments[S, H: Growable](
    lines: Iterable[tuple[str, int, S, H]],
) -> Iterator[tuple[S, SavedIncrements[H]]]:
    """Reassemble each rollout's history from the JSON lines over which a snapshot split it.

    Each item of `lines` is a rollout id, the line's number, its metadata and what it adds to the
    history. This yields the last line's metadata with the history. Raises ValueError if a line is
    missing or appears twice.
    """
    found: dict[str, dict[int, tuple[S, H]]] = {}
    for name, number, metadata, part in lines:
        if found.setdefault(name, {}).setdefault(number, (metadata, part))[1] is not part:
            raise ValueError(f"In the snapshot, a piece of rollout {name} appears twice")
    for name, numbered in found.items():
        if max(numbered) != len(numbered) - 1:
            raise ValueError(f"In the snapshot, a piece of rollout {name} is missing")
        parts = tuple(numbered[number][1] for number in range(len(numbered)))
        before, complete = None, parts[0]
        for part in parts[1:]:
            before, complete = complete, complete.then(part)
        yield numbered[len(parts) - 1][0], SavedIncrements(parts, before, complete)


def increment_key(number: int, part: Growable) -> dict[str, tuple[int, ...]]:
    """Return the JSON field that says where line `number` continues a rollout's history.

    It is {"part": (number, *counts of earlier items)}, or {} for line 0, which continues nothing.
    """
    return {"part": (number, *part.kept)} if number else {}


def parse_increment(record: Any, lists: int) -> tuple[Any, int, tuple[int, ...]]:
    """Split off the `part` field, which says where a JSON line continues a rollout's history.

    A history consists of several lists, and `lists` says how many. Return (record without the
    field, line number, count of earlier items in each list). If the field is absent, the numbers
    are all 0. Raises ValueError if the field is malformed.
    """
    if not isinstance(record, dict) or "part" not in record:
        return record, 0, (0,) * lists
    numbers_field = record["part"]
    numbers = isinstance(numbers_field, list) and all(
        type(count) is int and count >= 0 for count in numbers_field
    )
    if not numbers or len(numbers_field) != lists + 1:
        raise ValueError(
            f"A saved record's field `part` must be {lists + 1} whole numbers, "
            f"not {numbers_field!r:.80}"
        )
    return (
        {key: record[key] for key in record if key != "part"},
        numbers_field[0],
        tuple(numbers_field[1:]),
    )
