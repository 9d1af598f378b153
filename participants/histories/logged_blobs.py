"""Reads a journal's blobs from a job's row log, for a recovery or for the archive (F14.15)."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterable

from quiesce.participants.data_plane.log_lines import JOURNAL
from quiesce.participants.data_plane.log_plane import LogDataPlane
from quiesce.participants.data_plane.plane import DataPlane
from quiesce.participants.data_plane.row_index import LoggedRow, RowsDamaged, read_with_sources
from quiesce.participants.gym.protocol.blob_lines import blob_key, decode_blob
from quiesce.participants.gym.protocol.wire import RunReply, RunRequest
from quiesce.storage.journal.blobs import digests_in, digests_of, marked_as_lost
from quiesce.util.batching import batches_of_size
from quiesce.util.daemons import to_daemon

BATCH_BYTES = 1 << 20  # of the blobs that are sent to a worker together


class LoggedBlobs:
    """Reads some blobs of a run's history. Their lines stay on the disk as long as this exists.

    Args:
        plane: It must have indexed them, as it has after `catch_up`.
    """

    def __init__(self, plane: LogDataPlane, request: RunRequest, digests: Iterable[str]) -> None:
        self._open_segment = plane.reader.open_segment
        rows = plane.index.rows[JOURNAL]
        self._rows: dict[str, LoggedRow] = {}
        for digest in digests:
            if row := rows.get(blob_key(request.rollout_id, request.lineage, digest)):
                self._rows[digest] = row

    @property
    def size_bytes(self) -> int:
        return sum(map(self.size_of, self._rows))

    def size_of(self, digest: str) -> int:
        row = self._rows.get(digest)
        return row.place.size_bytes if row and row.place else 0

    def read(self, digest: str) -> str | None:
        """Return a blob's text, or None if it is lost. It blocks, and raises OSError."""
        data = self.json_of(digest)
        return None if data is None else decode_blob(data).text

    def json_of(self, digest: str) -> bytes | None:
        """Like `read`, but return the encoded `BlobLine`."""
        if (row := self._rows.get(digest)) is None:
            return None
        try:
            return read_with_sources(self._open_segment, [row])[row.id].row
        except RowsDamaged:
            return None


async def blobs_of_reply(
    plane: DataPlane, request: RunRequest, reply: RunReply
) -> LoggedBlobs | None:
    """Return the blobs that the journal of a run that has ended refers to, if there are any."""
    if not (isinstance(plane, LogDataPlane) and reply.journal):
        return None
    if not (digests := digests_of(reply.journal)):
        return None
    await plane.catch_up()
    return LoggedBlobs(plane, request, digests)


async def send_blobs(
    plane: LogDataPlane, request: RunRequest, journal: str, send: Callable[[str], Awaitable[None]]
) -> str:
    """Send the blobs of a logged journal to its next worker. Raises OSError.

    Returns:
        The journal, in which those that the log lacks are marked as lost.
    """
    digests = digests_in(journal.encode())
    blobs = LoggedBlobs(plane, request, digests)
    lost: list[str] = []
    for batch in batches_of_size(digests, blobs.size_of, BATCH_BYTES):
        lines: list[bytes | None] = await to_daemon(list, map(blobs.json_of, batch))
        lost += [digest for digest, line in zip(batch, lines, strict=True) if line is None]
        if any(lines):
            await send(b"\n".join(filter(None, lines)).decode())
    return marked_as_lost(journal, lost)
