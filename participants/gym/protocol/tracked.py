"""A dict by rollout id that tells its readers which entries have changed.

It lets a pause skip unchanged rollouts. With thousands of parked rollouts, comparing each with its
saved state takes longer than saving the few that changed (specs/adr/0022).
"""

from __future__ import annotations

from collections.abc import Mapping
from itertools import compress
from operator import is_not
from typing import Any, Generic, TypeVar

V = TypeVar("V")
Changes = dict[str, None]  # an ordered set of the names whose entries have changed


class TrackedDict(Generic[V]):
    """A dict that records changes. Read `entries` directly, but change it only through methods."""

    def __init__(self) -> None:
        self.entries: dict[str, V] = {}
        self._readers: list[Changes] = []

    def changes(self) -> Changes:
        """Register a reader, and return its live set of added, changed and removed names.

        The set starts with all names. The reader removes those that it has processed.
        """
        news = dict.fromkeys(self.entries)
        self._readers.append(news)
        return news

    def put(self, name: str, value: V) -> None:
        """Set an entry, and mark it as changed for all readers."""
        self.entries[name] = value
        self.stir(name)

    def drop(self, name: str) -> None:
        """Remove the entry, if there is one."""
        if name in self.entries:
            del self.entries[name]
            self.stir(name)

    def stir(self, name: str) -> None:
        """Mark the entry as changed for all readers."""
        for news in self._readers:
            news[name] = None

    def become(self, entries: Mapping[str, V]) -> None:
        """Replace all entries, and mark those that differ as changed.

        Values are compared by identity first, so this is fast if the caller reuses unchanged ones.
        """
        old, self.entries = self.entries, dict(entries)
        others = compress(entries, map(is_not, map(old.get, entries), entries.values()))
        for name in [name for name in others if name not in old or old[name] != entries[name]]:
            self.stir(name)
        if not old.keys() <= entries.keys():
            for name in old.keys() - entries.keys():
                self.stir(name)


TrackedDicts = Mapping[str, TrackedDict[Any]]  # by the name of the list, such as "rows"
