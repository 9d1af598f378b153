"""Retains programs' save points outside the snapshots, and finds the one that a fork needs."""

from __future__ import annotations

import threading
from collections.abc import Callable
from pathlib import Path
from weakref import WeakValueDictionary

from quiesce.sandboxes.backends.archive import StateArchive
from quiesce.sandboxes.program.saved import SavePoint, decode_point, encode_point
from quiesce.storage.disk.contents import Contents
from quiesce.storage.journal.journal import Record
from quiesce.storage.journal.program_journal import fork_details


class SavePointArchive:
    """Save points, each under the random name in its model call's journal entry.

    A turn that is played again gets another name, so a history never meets the files of another
    one. All methods block.
    """

    def __init__(self, folder: Path, new_contents: Callable[[], Contents]) -> None:
        self._states, self._new_contents = StateArchive(folder), new_contents
        self._loaded = WeakValueDictionary[str, SavePoint]()  # so that forks share their contents
        self._lock = threading.Lock()

    def write(self, name: str, point: SavePoint) -> None:
        """Retain a save point that has no fallback."""
        self._states.write(name, encode_point(point), point.needed(), point.contents)

    def read(self, journal: Record) -> SavePoint:
        """Return the save point of the journal's last entry, or raise ValueError or OSError."""
        details = fork_details(journal.entries[-1]) if journal.entries else None
        if details is None or (point := self._load(details.save_point)) is None:
            raise ValueError(
                f"{self._states.folder} has no intact save point for that turn. None is taken "
                "while a process is running. Earlier turns with a save point: "
                f"{self._retained_turns(journal)}."
            )
        return point

    def _load(self, name: str) -> SavePoint | None:
        with self._lock:
            point, contents = self._loaded.get(name), self._new_contents()
            if point is None and (found := self._states.read(name, contents)):
                point = self._loaded[name] = decode_point(*found, contents)
            return point

    def _retained_turns(self, journal: Record) -> list[int]:
        calls = (entry for entry in journal.entries[:-1] if entry.committed or entry.supplied)
        return [
            turn
            for turn, details in enumerate(map(fork_details, calls))
            if details and details.save_point in self._states
        ]
