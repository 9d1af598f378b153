"""The blobs of an agent server's rollouts, which their runs store or the trainer sends (F14.15)."""

from __future__ import annotations

from collections.abc import Iterable

from quiesce.participants.gym.protocol import wire
from quiesce.participants.gym.protocol.blob_lines import decode_blob
from quiesce.storage.journal.blobs import Blobs, ReadBlob, digests_in
from quiesce.util.daemons import to_daemon


class HeldBlobs:
    """Each rollout's blobs. All runs of a history share them, whichever journal they continue."""

    def __init__(self) -> None:
        self._by_rollout: dict[str, Blobs] = {}

    def of(self, rollout_id: str, lineage: int) -> Blobs:
        """Return the blobs of this history, which replace those of the rollout's previous one."""
        blobs = self._by_rollout.get(rollout_id)
        if blobs is None or blobs.lineage != lineage:
            self.forget([rollout_id])
            blobs = Blobs(lineage)
            self._by_rollout[rollout_id] = blobs
        return blobs

    def reader(self, rollout_id: str) -> ReadBlob:
        blobs = self._by_rollout.get(rollout_id)
        return blobs.read if blobs else lambda _: None

    async def receive(self, lines: str) -> None:
        """Store blobs from the job's log. Raises ValueError if a line is invalid."""
        for blob in map(decode_blob, lines.split("\n")):
            await to_daemon(self.of(blob.rollout_id, blob.lineage).add_logged, blob.text)

    def have_arrived(self, request: wire.RunRequest) -> bool:
        """Return whether all blobs that the trainer has sent ahead of this request are here."""
        digests = digests_in(request.logged.encode())
        return all(digest in self.of(request.rollout_id, request.lineage) for digest in digests)

    def forget(self, rollout_ids: Iterable[str]) -> None:
        for rollout_id in rollout_ids:
            if blobs := self._by_rollout.pop(rollout_id, None):
                blobs.clear()

    def clear(self) -> None:
        self.forget(list(self._by_rollout))
