"""Reads the request bodies that a journal has as patches."""

from __future__ import annotations

from collections.abc import Iterator

from quiesce.storage.journal.deltas import Patcher, without_excerpts
from quiesce.storage.journal.journal import Entry, Record


def requests_of(journal: Record) -> Iterator[tuple[Entry, str | None]]:
    """Yield each call with its request body, or None if none was recorded, as for a step.

    Raises:
        ValueError: A recorded body cannot be reconstructed.
    """
    bodies = Patcher()
    for entry in journal.entries:
        patch = without_excerpts(entry.request)
        yield entry, bodies.text(entry.number, patch) if patch else None
