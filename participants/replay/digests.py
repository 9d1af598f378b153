"""Computes digests of a loop's requests without hashing the whole conversation each time."""

from __future__ import annotations

import hashlib

from quiesce.participants.rollouts.deltas import match_length
from quiesce.participants.rollouts.reply import body_digest, may_name_the_run

BLOCK_BYTES = 8192
OVERLAP_BYTES = 64  # longer than the name of any identity field


class BodyDigests:
    """Computes `body_digest`, skipping the leading blocks shared with the previous long body."""

    def __init__(self) -> None:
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
        plain = self._sha256(body)
        if plain != expected:
            if may_name_the_run(body, max(0, self._searched_bytes - OVERLAP_BYTES)):
                return body_digest(body)
            self._searched_bytes = len(body)
        return plain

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
