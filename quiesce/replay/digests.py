"""Computes digests of a loop's requests without hashing the whole conversation each time.

SHA-256 can skip only a prefix that it has seen. A changed `max_tokens` or a dropped screenshot
moves all that follows, so the slices of long strings are hashed on their own (W9).
"""

from __future__ import annotations

import hashlib
from collections.abc import Iterator
from typing import NamedTuple

from quiesce.storage.journal.deltas import match_length
from quiesce.storage.journal.seeds import SeedFormat, format_of
from quiesce.util.reply import body_digest, may_name_the_run

BLOCK_BYTES = 8192
OVERLAP_BYTES = 64  # longer than the name of any identity field
SLICE_BYTES = 1 << 14  # Saved digests depend on this.
SAMPLE_STEP = 1021


class _Slice(NamedTuple):
    start: int
    end: int
    sample: bytes
    digest: bytes


class BodyDigests:
    """Computes the digests of one history's requests, and skips what the previous long one had.

    Args:
        seed: The history's first seed. If it marks an older history, all digests are `body_digest`.
    """

    def __init__(self, seed: str) -> None:
        self._hashes_slices = format_of(seed) >= SeedFormat.SLICED_DIGESTS
        self._sliced = memoryview(b"")  # the last body that had slices
        self._slices: list[_Slice] = []
        self._last = memoryview(b"")
        # hash states after 0, 1, ... blocks of the last long body
        self._states = [hashlib.sha256()]
        self._searched_bytes = 0  # leading bytes of that body known to have no identity field

    def digest(self, body: bytes, expected: str = "") -> str:
        """Return the digest of a request body.

        Args:
            expected: The recorded digest of a replayed call. If the plain hash matches it, the body
                need not be searched for the rollout id and run number, which digests ignore.
        """
        if len(body) < 2 * BLOCK_BYTES:
            return body_digest(body)
        if self._hashes_slices and (slices := self._slices_of(body)):
            sliced = self._sliced_digest(body, slices)
            return body_digest(body) if sliced != expected and may_name_the_run(body) else sliced
        plain = self._sha256(body)
        if plain != expected:
            if may_name_the_run(body, max(0, self._searched_bytes - OVERLAP_BYTES)):
                return body_digest(body)
            self._searched_bytes = len(body)
        return plain

    def _slices_of(self, body: bytes) -> list[_Slice]:
        """Return the body's slices, and hash only those that the last sliced body lacks."""
        last = self._sliced
        shared = match_length(
            0, min(len(last), len(body)), lambda a, b: body.startswith(last[a:b], a)
        )
        slices = [each for each in self._slices if each.end <= shared]
        by_sample = {each.sample: each for each in self._slices}
        for start in _slice_starts(body, slices[-1].end if slices else 0):
            end = start + SLICE_BYTES
            sample = body[start:end:SAMPLE_STEP]
            known = by_sample.get(sample)
            if known and body.startswith(last[known.start : known.end], start):
                digest = known.digest
            else:
                digest = hashlib.sha256(body[start:end]).digest()
            slices.append(_Slice(start, end, sample, digest))
        if slices:
            self._sliced = memoryview(body)
            self._slices = slices
        return slices

    def _sliced_digest(self, body: bytes, slices: list[_Slice]) -> str:
        """Hash the place and the hash of each slice, and then the hash of the remaining bytes."""
        parts = []
        rest = []
        done = 0
        for start, end, _, digest in slices:
            parts.append(start.to_bytes(8) + digest)
            rest.append(body[done:start])
            done = end
        parts.append(self._sha256(b"".join([*rest, body[done:]])).encode())
        # With SHA-256 here, the body that consists of these parts would have the same digest.
        return hashlib.blake2b(b"".join(parts), digest_size=32).hexdigest()

    def _sha256(self, body: bytes) -> str:
        """Return the body's SHA-256, reusing the work for blocks shared with the last body."""
        last = self._last
        states = self._states
        view = memoryview(body)
        shared = match_length(
            0,
            len(states) - 1,
            lambda a, b: body.startswith(last[a * BLOCK_BYTES : b * BLOCK_BYTES], a * BLOCK_BYTES),
        )
        del states[shared + 1 :]
        state = states[-1].copy()
        for at in range(shared * BLOCK_BYTES, len(body), BLOCK_BYTES):
            state.update(view[at : at + BLOCK_BYTES])
            if at + BLOCK_BYTES <= len(body):
                states.append(state.copy())
        self._last, self._searched_bytes = view, min(self._searched_bytes, shared * BLOCK_BYTES)
        return state.hexdigest()


def _slice_starts(body: bytes, at: int) -> Iterator[int]:
    """Yield where each slice begins. It has no quote, and follows a quote or another slice."""
    while at + SLICE_BYTES <= len(body):
        if (quote := body.rfind(b'"', at, at + SLICE_BYTES)) >= 0:
            at = quote + 1
        else:
            yield at
            at += SLICE_BYTES
