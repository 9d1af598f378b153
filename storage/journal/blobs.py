"""Keeps the large values of a journal, which are the saved states of environments, out of memory.

A state is a header of its step's reply. In a job with a log, a large one is a *blob*: the journal
has the header `["<name> blob", "<SHA-256 of the text>"]` in its place. An empty digest says that
the text is lost. No real header has a space in its name.
"""

from __future__ import annotations

import hashlib
import json
import re
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextvars import Context
from typing import Any

from attrs import evolve

from quiesce.storage.disk.contents import Contents
from quiesce.util.reply import Reply

MIN_BLOB_CHARS = 1 << 13  # A smaller value is not worth a line of the log.
SUFFIX = " blob"
# In compact JSON. No string can contain it, because that would have escaped the quotes.
_REFERENCE = re.compile(rb'\["([\w-]+) blob","([0-9a-f]{64})"\]')

# Returns the text that has this digest, or None if it is lost.
type ReadBlob = Callable[[str], str | None]


class Blobs:
    """The blobs of one history, in a temporary file. They stay in memory if that disk fails.

    Attributes:
        lineage: The run in which the history began.
    """

    def __init__(self, lineage: int) -> None:
        self.lineage = lineage
        self.clear()

    def clear(self) -> None:
        """Free the file now, because the runs that refer to this object await the collector."""
        self._unlogged: list[str] = []
        self._digests: set[str] = set()
        self._contents = Contents()
        self._in_memory: dict[str, str] = {}

    def __contains__(self, digest: str) -> bool:
        return digest in self._digests

    def add(self, text: str) -> str:
        """Store a text for the log to take, unless it is here already. Return its digest."""
        digest = self._store(text)
        if digest not in self._digests:
            self._digests.add(digest)
            self._unlogged.append(digest)
        return digest

    def add_logged(self, text: str) -> None:
        """Store a text that comes from the log."""
        self._digests.add(self._store(text))

    def take_unlogged(self) -> list[str]:
        """Return the digests that were added since the last call, which the caller must log."""
        digests = self._unlogged
        self._unlogged = []
        return digests

    def _store(self, text: str) -> str:
        data = text.encode()
        try:
            return Context().run(self._contents.add, data)  # A run would take the file for its own.
        except OSError:
            digest = hashlib.sha256(data).hexdigest()
            self._in_memory[digest] = text
            return digest

    def read(self, digest: str) -> str | None:
        try:
            return self._contents.get(digest).decode()
        except (KeyError, OSError):
            return self._in_memory.get(digest)

    def referring(self, reply: Reply) -> Reply:
        """Store a step's large headers, and return its reply with references to them."""
        headers = (
            (name + SUFFIX, self.add(value)) if len(value) >= MIN_BLOB_CHARS else (name, value)
            for name, value in reply.headers
        )
        return _with_headers(reply, headers)


def resolved(reply: Reply, read: ReadBlob) -> Reply:
    """Return a reply with the texts of its blobs. It keeps its reference to one that is lost."""

    def header(name: str, value: str) -> tuple[str, str]:
        text = read(value) if name.endswith(SUFFIX) else None
        return (name, value) if text is None else (name.removesuffix(SUFFIX), text)

    return _with_headers(reply, (header(name, value) for name, value in reply.headers))


def has_reference(reply: Reply) -> bool:
    return any(name.endswith(SUFFIX) for name, _ in reply.headers)


def _with_headers(reply: Reply, headers: Iterable[tuple[str, str]]) -> Reply:
    new = tuple(headers)
    # Excerpts know their reply by its identity.
    return reply if new == reply.headers else evolve(reply, headers=new)


# -- encoded journals ----------------------------------------------------------------------------


def digests_in(encoded: bytes) -> list[str]:
    """Return the blobs that the journals in this JSON refer to, each once."""
    return list(dict.fromkeys(digest.decode() for _, digest in _REFERENCE.findall(encoded)))


def digests_of(journal: Mapping[str, Any]) -> list[str]:
    """Like `digests_in`, for a result of `encode_journal`."""
    outcomes = (entry.get("outcome", {}) for entry in journal["entries"])
    headers = (header for outcome in outcomes for header in outcome.get("headers", ()))
    return [value for name, value in headers if name.endswith(SUFFIX)]


def marked_as_lost(encoded: str, digests: Iterable[str]) -> str:
    """Return this JSON with an empty digest in each reference to these blobs."""
    for digest in digests:
        encoded = encoded.replace(f'{SUFFIX}","{digest}"]', f'{SUFFIX}",""]')
    return encoded


def resolved_pieces(encoded: bytes, read: ReadBlob) -> Iterator[bytes]:
    """Yield this JSON with the texts of its blobs, of which only one is in memory at a time."""
    done = 0
    for found in _REFERENCE.finditer(encoded):
        if (text := read(found[2].decode())) is not None:
            yield encoded[done : found.start()]
            yield b'["%b",%b]' % (found[1], json.dumps(text).encode())
            done = found.end()
    yield encoded[done:]
