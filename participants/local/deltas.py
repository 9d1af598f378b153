"""A reply as its difference from the one before.

Many environments return the whole conversation with each turn. Kept as they are, their replies
would grow with the square of the turns.
"""

from __future__ import annotations

import msgspec

SAMPLE_BYTES, GAP_BYTES, MAX_PIECES = 64, 16, 512
Piece = bytes | tuple[int, int]  # new bytes, or a range of the old ones


def encode(new: bytes, old: bytes) -> bytes:
    pieces: list[Piece] = []
    at, expected, stride = 0, 0, SAMPLE_BYTES
    while at < len(new) and len(pieces) < MAX_PIECES:
        sample = new[at : at + SAMPLE_BYTES]
        if (start := old.find(sample, expected)) < 0:
            start = old.find(sample, 0, expected + SAMPLE_BYTES)
        if start < 0:
            pieces.append(new[at : at + stride])
            at, stride = at + stride, stride * 2  # unlike replies cost few searches
        else:
            if pieces and isinstance(skipped := pieces[-1], bytes):
                # A long stride may have passed the place where the match begins.
                behind = old[max(0, start - len(skipped)) : start]
                extra = _shared(skipped[::-1], 0, behind[::-1], 0)
                pieces[-1], at, start = skipped[: len(skipped) - extra], at - extra, start - extra
            expected = start + _shared(new, at, old, start)
            at += expected - start
            # Most matches end at a length or a frame header. A search for that would read all.
            pieces += [(start, expected), new[at : at + GAP_BYTES]]
            at, stride = at + GAP_BYTES, SAMPLE_BYTES
    return msgspec.msgpack.encode([piece for piece in (*pieces, new[at:]) if piece])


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
