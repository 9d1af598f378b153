"""Binary delta encoding, which stores a pickle as its difference from an earlier one.

Many environments return the whole conversation with each turn. Stored in full, their replies would
grow with the square of the turns.
"""

from __future__ import annotations

import msgspec

SAMPLE_BYTES, GAP_BYTES, MAX_PIECES = 64, 16, 512
Piece = bytes | tuple[int, int]  # new bytes, or a range of the old ones


def encode(new: bytes, old: bytes) -> bytes:
    """Return the delta that turns `old` into `new`, as a MessagePack list of pieces."""
    pieces: list[Piece] = []
    at, expected, stride = 0, 0, SAMPLE_BYTES
    while at < len(new) and len(pieces) < MAX_PIECES:
        sample = new[at : at + SAMPLE_BYTES]
        if (start := old.find(sample, expected)) < 0:
            start = old.find(sample, 0, expected + SAMPLE_BYTES)
        if start < 0:
            pieces.append(new[at : at + stride])
            at, stride = at + stride, stride * 2  # so dissimilar data costs few searches
        else:
            if pieces and isinstance(skipped := pieces[-1], bytes):
                # A long stride may have passed the place where the match begins.
                behind = old[max(0, start - len(skipped)) : start]
                extra = _common_prefix_length(skipped[::-1], 0, behind[::-1], 0)
                pieces[-1], at, start = skipped[: len(skipped) - extra], at - extra, start - extra
            expected = start + _common_prefix_length(new, at, old, start)
            at += expected - start
            # Most matches end at a length field or a frame header. Copy those bytes, because
            # searching for them would scan all of `old`.
            pieces += [(start, expected), new[at : at + GAP_BYTES]]
            at, stride = at + GAP_BYTES, SAMPLE_BYTES
    return msgspec.msgpack.encode([piece for piece in (*pieces, new[at:]) if piece])


def decode(delta: bytes, old: bytes) -> bytes:
    """Return the bytes that result from applying a delta from `encode` to `old`."""
    pieces = msgspec.msgpack.decode(delta)
    return b"".join(piece if isinstance(piece, bytes) else old[slice(*piece)] for piece in pieces)


def _common_prefix_length(new: bytes, at: int, old: bytes, start: int) -> int:
    """Return the length of the common prefix of `new[at:]` and `old[start:]`."""
    low, high, view = 0, min(len(new) - at, len(old) - start), memoryview(new)
    while low < high:
        middle = (low + high + 1) // 2
        if old.startswith(view[at + low : at + middle], start + low):
            low = middle
        else:
            high = middle - 1
    return low
