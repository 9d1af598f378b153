"""Digests of a loop's requests, at a cost that does not grow with the conversation."""

from __future__ import annotations

import hashlib
from bisect import bisect_left

from quiesce.participants.gym.protocol.reply import body_digest, may_name_the_run

BLOCK_BYTES = 8192
OVERLAP_BYTES = 64  # longer than the name of any identity field


class BodyDigests:
    """Gives `body_digest`, and skips the blocks that a long body shares with the one before."""

    def __init__(self) -> None:
        self._last = memoryview(b"")
        self._states = [hashlib.sha256()]  # after 0, 1, 2, ... blocks of the last long body
        self._searched_bytes = 0  # of that body, without finding an identity field

    def digest(self, body: bytes, expected: str = "") -> str:
        """expected: the recorded digest of a replayed call, which saves a search if it matches."""
        if len(body) < 2 * BLOCK_BYTES:
            return body_digest(body)
        plain = self._sha256(body)
        if plain != expected:
            if may_name_the_run(body, max(0, self._searched_bytes - OVERLAP_BYTES)):
                return body_digest(body)
            self._searched_bytes = len(body)
        return plain

    def _sha256(self, body: bytes) -> str:
        last, states, view = self._last, self._states, memoryview(body)

        def differs(blocks: int) -> bool:
            return not body.startswith(last[: blocks * BLOCK_BYTES])

        shared = bisect_left(range(1, len(states)), True, key=differs)
        del states[shared + 1 :]
        state = states[-1].copy()
        for at in range(shared * BLOCK_BYTES, len(body), BLOCK_BYTES):
            state.update(view[at : at + BLOCK_BYTES])
            if at + BLOCK_BYTES <= len(body):
                states.append(state.copy())
        self._last, self._searched_bytes = view, min(self._searched_bytes, shared * BLOCK_BYTES)
        return state.hexdigest()
