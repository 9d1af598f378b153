"""Computes digests of a loop's requests without hashing the whole conversation each time.

SHA-256 can skip only a prefix that it has seen. A changed `max_tokens` or a dropped screenshot
moves all that follows, so the slices of long strings are hashed on their own (W9).
"""

from __future__ import annotations

import hashlib
from collections.abc import Iterator

from quiesce.participants.rollouts.deltas import match_length
from quiesce.participants.rollouts.journal import SINGLE_STREAM_SEED_CHARS
from quiesce.participants.rollouts.reply import body_digest, may_name_the_run

BLOCK_BYTES = 8192
OVERLAP_BYTES = 64  # longer than the name of any identity field
SLICE_BYTES = 1 << 14  # Saved digests depend on this.
SAMPLE_STEP = 1021


class BodyDigests:
    """Computes the digests of one history's requests, and skips what the previous long one had.

    Args:
        seed: The history's first seed. If it marks an older history, all digests are `body_digest`.
    """

    def __init__(self, seed: str) -> None:
        self._hashes_slices = len(seed) > SINGLE_STREAM_SEED_CHARS
        self._slices: dict[bytes, tuple[memoryview, bytes]] = {}  # with their hashes, by a sample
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
        if self._hashes_slices and (starts := list(_slice_starts(body))):
            sliced = self._sliced_digest(body, starts)
            return body_digest(body) if sliced != expected and may_name_the_run(body) else sliced
        plain = self._sha256(body)
        if plain != expected:
            if may_name_the_run(body, max(0, self._searched_bytes - OVERLAP_BYTES)):
                return body_digest(body)
            self._searched_bytes = len(body)
        return plain

    def _sliced_digest(self, body: bytes, starts: list[int]) -> str:
        """Hash the place and the hash of each slice, and then the hash of the remaining bytes."""
        total = hashlib.blake2b(digest_size=32)  # With SHA-256, some short body would collide.
        view = memoryview(body)
        slices = {}
        rest = []
        end = 0
        for start in starts:
            rest.append(view[end:start])
            end = start + SLICE_BYTES
            sample = body[start:end:SAMPLE_STEP]
            earlier, digest = self._slices.get(sample, (None, b""))
            if earlier is None or not body.startswith(earlier, start):
                digest = hashlib.sha256(view[start:end]).digest()
            slices[sample] = view[start:end], digest
            total.update(start.to_bytes(8) + digest)
        self._slices = slices
        total.update(self._sha256(b"".join([*rest, view[end:]])).encode())
        return total.hexdigest()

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


def _slice_starts(body: bytes) -> Iterator[int]:
    """Yield where each slice begins. It has no quote, and follows a quote or another slice."""
    at = 0
    while at + SLICE_BYTES <= len(body):
        if (quote := body.rfind(b'"', at, at + SLICE_BYTES)) >= 0:
            at = quote + 1
        else:
            yield at
            at += SLICE_BYTES
