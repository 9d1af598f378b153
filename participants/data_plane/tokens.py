"""Stores token ids in a prefix tree, so that sequences share their common prefixes.

Each model call's prompt repeats the calls before it. If prompts were stored in full, their total
size would grow with the square of the number of turns.
"""

from __future__ import annotations

import hashlib
import weakref
from array import array
from collections.abc import Iterable, Iterator, Sequence
from typing import Any, NamedTuple, Self, overload

TOKEN_TYPE = "i"
TOKEN_BYTES = 4


class Chunk:
    """An immutable block of token ids that follows the first `start` of its parent's sequence.

    A chunk's sequence is those tokens, and then its own. It lives as long as a span or another
    chunk refers to it, so rows can be deleted in any order.

    Attributes:
        id: A digest of the chunk and all its ancestors.
        stop: The length of its sequence.
    """

    __slots__ = ("__weakref__", "data", "id", "parent", "start", "stop")

    def __init__(self, parent: Chunk | None, start: int, data: bytes) -> None:
        self.parent, self.start, self.data = parent, start, data
        self.stop = start + len(data) // TOKEN_BYTES
        digest = hashlib.sha256(f"{parent.id if parent else ''} {start} ".encode())
        digest.update(data)
        self.id: str = digest.hexdigest()[:32]


class ChunkSpan(NamedTuple):
    """The tokens from `start` up to `stop` in the sequence of `chunk`."""

    chunk: Chunk
    start: int
    stop: int

    def pieces(self) -> list[bytes]:
        """Return this range of token ids as byte strings in order, one for each block it covers."""
        chunk: Chunk | None = self.chunk
        pieces, stop = [], self.stop
        while chunk is not None and stop > self.start:
            if chunk.start < stop:
                start = max(self.start, chunk.start)
                first, last = start - chunk.start, stop - chunk.start
                pieces.append(chunk.data[first * TOKEN_BYTES : last * TOKEN_BYTES])
                stop = start
            chunk = chunk.parent
        return pieces[::-1]


class TokenSpans(Sequence[int]):
    """An immutable sequence of token ids. Slicing and joining it copies no tokens."""

    __slots__ = ("_length", "spans")

    def __init__(self, spans: Iterable[ChunkSpan] = ()) -> None:
        self.spans = tuple([span for span in spans if span.start < span.stop])
        self._length = sum([span.stop - span.start for span in self.spans])

    @classmethod
    def joined(cls, parts: Iterable[TokenSpans]) -> Self:
        """Concatenate the sequences without copying their tokens."""
        return cls(span for part in parts for span in part.spans)

    def tobytes(self) -> bytes:
        return b"".join([piece for span in self.spans for piece in span.pieces()])

    def toarray(self) -> array[int]:
        return array(TOKEN_TYPE, self.tobytes())

    def tolist(self) -> list[int]:
        return self.toarray().tolist()

    def __array__(self, dtype: Any = None, copy: bool | None = None) -> Any:
        import numpy as np

        if copy is False:
            raise ValueError(
                "Token spans cannot become an array without a copy. Do not pass copy=False."
            )
        return np.frombuffer(self.tobytes(), TOKEN_TYPE).astype(dtype or "int64")

    def __len__(self) -> int:
        return self._length

    def __iter__(self) -> Iterator[int]:
        return iter(self.toarray())

    @overload
    def __getitem__(self, index: int) -> int: ...
    @overload
    def __getitem__(self, index: slice) -> Sequence[int]: ...
    def __getitem__(self, index: int | slice) -> int | Sequence[int]:
        wanted = range(self._length)[index]
        if isinstance(wanted, int):
            return self.between(wanted, wanted + 1).toarray()[0]
        if wanted.step == 1:
            return self.between(wanted.start, wanted.stop)
        return self.toarray()[index]

    def between(self, start: int, stop: int) -> TokenSpans:
        """Return the tokens from `start` up to `stop`."""
        found, offset = [], 0
        for chunk, first, last in self.spans:
            if offset >= stop:
                break
            shift, offset = first - offset, offset + last - first
            if offset > start:
                found.append(ChunkSpan(chunk, max(first, start + shift), min(last, stop + shift)))
        return TokenSpans(found)

    def __eq__(self, other: object) -> bool:
        if not isinstance(other, TokenSpans):
            return NotImplemented
        return len(self) == len(other) and self.tobytes() == other.tobytes()

    def __hash__(self) -> int:
        return hash(self.tobytes())

    def __repr__(self) -> str:
        return f"<{self._length} token ids>"

    def __deepcopy__(self, _: object) -> Self:
        return self

    def __reduce__(self) -> tuple[Any, ...]:
        # Pickle would follow the chunks' parents recursively, and rollouts can be very long.
        return array, (TOKEN_TYPE, self.tobytes())


class PrefixTree:
    """Finds the blocks of token ids (chunks) that a new sequence can share. It holds them weakly.

    Threads may use it at the same time. At worst they store a sequence twice.
    """

    def __init__(self) -> None:
        self._chunks = weakref.WeakValueDictionary[tuple[str, int, bytes], Chunk]()

    def add(self, data: bytes) -> TokenSpans:
        """Return packed token ids as spans, storing only what follows the longest known prefix."""
        chunk: Chunk | None = None
        offset = 0
        while offset < len(data):
            key = _key(chunk, offset // TOKEN_BYTES, data[offset : offset + TOKEN_BYTES])
            if (child := self._chunks.get(key)) is None:
                self._chunks[key] = child = Chunk(chunk, offset // TOKEN_BYTES, data[offset:])
            chunk, offset = child, offset + shared_bytes(child.data, data, offset)
        return TokenSpans([] if chunk is None else [ChunkSpan(chunk, 0, offset // TOKEN_BYTES)])

    def adopt(self, chunks: Iterable[Chunk]) -> None:
        """Let later sequences share these chunks and their ancestors, which another tree made."""
        for last in chunks:
            chunk: Chunk | None = last
            while chunk is not None:
                key = _key(chunk.parent, chunk.start, chunk.data[:TOKEN_BYTES])
                if key in self._chunks:
                    break
                self._chunks[key], chunk = chunk, chunk.parent

    def __reduce__(self) -> tuple[Any, ...]:
        return PrefixTree, ()


def _key(parent: Chunk | None, start: int, first_token: bytes) -> tuple[str, int, bytes]:
    """Return the key by which the prefix tree finds the chunk that branches off at this token."""
    return parent.id if parent else "", start, first_token


def shared_bytes(stored: bytes | memoryview, data: bytes, offset: int = 0) -> int:
    """Return the size in bytes of the tokens that `stored` and `data[offset:]` both begin with."""
    if data.startswith(stored, offset):
        return len(stored)
    view, low, high = memoryview(stored), 0, len(stored) // TOKEN_BYTES - 1
    while low < high:  # Bisect, so that the bytes are compared in C.
        middle = (low + high + 1) // 2
        piece = view[low * TOKEN_BYTES : middle * TOKEN_BYTES]
        if data.startswith(piece, offset + low * TOKEN_BYTES):
            low = middle
        else:
            high = middle - 1
    return low * TOKEN_BYTES
