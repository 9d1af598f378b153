"""Caches what a part saves for each rollout, so that a pause refreshes only those that changed."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Collection, Iterator
from itertools import chain
from typing import Any

from quiesce.participants.gym.protocol import wire
from quiesce.participants.gym.protocol.tracked import TrackedDict
from quiesce.participants.gym.servers.hold.part import Export, Still


class ExportCache(ABC):
    """The base class for a server's cached view of the state that it saves.

    Args:
        books: The dicts in which the server keeps its rollouts.
    """

    def __init__(self, *books: TrackedDict[Any]) -> None:
        self._books = books
        self._news = [book.changes() for book in books]
        self._restarts: dict[str, wire.Restart] = {}
        self._odd: set[str] = set()  # rollouts whose current state cannot be serialized

    def see(self, name: str) -> None:
        """Refresh the cached state of this rollout, unless it is known not to serialize."""
        if name not in self._odd:
            self._see(name)

    @abstractmethod
    def _see(self, name: str) -> None:
        """Update what is cached for this rollout from the server's live state."""

    @abstractmethod
    def _forget(self, name: str) -> None:
        """Remove the rollout from what is saved."""

    @abstractmethod
    def export(self) -> Export:
        """Return the cached state. The report's `restarts` names the rollouts that are left out."""

    def without(self, rollouts: Collection[str]) -> Export:
        """Leave out rollouts that cannot be serialized, and return the new export.

        They are tried again when they change, and before the next pause.
        """
        self._odd.update(rollouts)
        for name in rollouts:
            self._forget(name)
            self._restarts[name] = wire.Restart(name, wire.BAD_STATE)
        return self.export()

    def look(self, still: Still = lambda _: True) -> None:
        """Refresh the rollouts that are marked as changed, except those that are busy right now."""
        for news in self._news:
            for name in list(news):
                if self._is_gone(name) or still(name):
                    self._see_now(name)

    def look_at_all(self, still: Still = lambda _: True) -> Iterator[None]:
        """Refresh all idle rollouts before a pause, yielding after each one.

        This also finds changes that were never marked.
        """
        for name in dict.fromkeys(chain(*[book.entries for book in self._books])):
            if not self._is_gone(name) and still(name):
                self._see_now(name)
            yield

    def _see_now(self, name: str) -> None:
        """Refresh a rollout even if it failed to serialize, and clear its changed mark."""
        self._odd.discard(name)
        self.see(name)
        for news in self._news:
            news.pop(name, None)

    def _is_gone(self, name: str) -> bool:
        """Return whether the server no longer has this rollout."""
        for book in self._books:  # noqa: SIM110  a generator is too slow on this hot path
            if name in book.entries:
                return False
        return True
