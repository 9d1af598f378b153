"""What a policy server remembers of a rollout's prompts, so that it handles only new tokens."""

from __future__ import annotations

from array import array

from quiesce.participants.data_plane.packed import GENERATED, PROMPT, PackedRow, SharedPrefix
from quiesce.participants.data_plane.tokens import TOKEN_BYTES, TOKEN_TYPE, shared_bytes
from quiesce.participants.gym.servers.policy.prompt_ids import PromptParser


class Prompts:
    """The parser of one rollout's calls, and the token ids of its latest capture row."""

    def __init__(self) -> None:
        self.parser = PromptParser()
        self._key = ""
        self._prompt = self._generated = array(TOKEN_TYPE)

    def remember(self, key: str, row: PackedRow) -> None:
        """Keep this row's token ids, to compare the rollout's next prompt with them."""
        self._key, self._prompt, self._generated = key, row[PROMPT], row[GENERATED]

    def shared_with(self, key: str, row: PackedRow) -> SharedPrefix | None:
        """Return the prefix that the prompt of `row` is known to share with the row `key`.

        If `key` is not the latest row, as after a restore or a fork, the length is 0. The key still
        tells the data plane where to look.
        """
        if key != self._key:
            return SharedPrefix(key, 0) if key else None
        prompt, known = row[PROMPT].tobytes(), memoryview(self._prompt).cast("B")
        size = shared_bytes(known, prompt)
        if size == len(known):
            size += shared_bytes(self._generated.tobytes(), prompt, size)
        length = size // TOKEN_BYTES
        return SharedPrefix(key, length) if length else None
