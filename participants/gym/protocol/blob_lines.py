"""How a job's row log has the blobs of journals, each as a line of its own (F14.15)."""

from __future__ import annotations

import msgspec

from quiesce.participants.data_plane.log_lines import JOURNAL, json_line
from quiesce.participants.gym.protocol.log_keys import BLOBS, session_key


def blob_key(rollout_id: str, lineage: int, digest: str) -> str:
    """Return the key of a blob's line, which the log retains as long as the history's sessions."""
    return f"{session_key(rollout_id, lineage, '')}/{digest}{BLOBS}"


class BlobLine(msgspec.Struct, frozen=True):
    """What a blob's line has in place of a row."""

    rollout_id: str
    lineage: int
    text: str

    def encode(self, digest: str) -> bytes:
        key = blob_key(self.rollout_id, self.lineage, digest)
        return json_line(JOURNAL, key, msgspec.json.encode(self))


decode_blob = msgspec.json.Decoder(BlobLine).decode
