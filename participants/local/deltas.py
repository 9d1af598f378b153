"""A reply as its difference from the one before.

Many environments return the whole conversation with each turn. Kept as they are, their replies
would grow with the square of the turns.
"""

from __future__ import annotations

import msgspec

SAMPLE_BYTES, MAX_SEARCHES = 64, 256
Piece = bytes | tuple[int, int]  # new bytes, or a range of the old ones


def encode(new: bytes, old: bytes) -> bytes:
    pieces: list[Piece] = []
    at, expected, stride = 0, 0, SAMPLE_BYTES
    while at < len(new) and len(pieces) < MAX_SEARCHES:
        sample = new[at : at + SAMPLE_BYTES]
        if (start := old.find(sample, expected)) < 0:
            start = old.find(sample)
        if start < 0:
            pieces.append(new[at : at + stride])
            at, stride = at + stride, stride * 2  # unlike replies cost few searches
        else:
            expected = start + _shared(new, at, old, start)
            pieces.append((start, expected))
            at, stride = at + expected - start, SAMPLE_BYTES
    return msgspec.msgpack.encode([*pieces, new[at:]])


def decode(delta: bytes, old: bytes) -> bytes:
    pieces = msgspec.msgpack.decode(delta)
    return b"".join(piece if isinstance(piece, bytes) else old[slice(*piece)] for piece in pieces)


def _shared(new: bytes, at: int, old: bytes, start: int) -> int:
    """How many bytes are equal from these places on."""
    low, high, view = 0, min(len(new) - at, len(old) - start), memoryview(new)
    while low < high:
        middle = (low + high + 1) // 2
        if old.startswith(view[at + low : at + middle], start + low):
            low = middle
        else:
            high = middle - 1
    return low
