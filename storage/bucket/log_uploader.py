"""Copies the new lines of a running job's row log to its bucket (F9.12)."""

from __future__ import annotations

from collections.abc import Callable

from quiesce.storage.bucket.log_tail import encode_object
from quiesce.storage.bucket.root import BucketRoot
from quiesce.storage.parts.shared_log import LogCursor, LogPosition, LogWriter

OBJECT_BYTES = 4 << 20  # before compression, unless one line is longer


class LogUploader:
    """Uploads the tail of this process's log, one object at a time. Its methods block.

    It follows the newest snapshot, so after an outage it skips what that has saved meanwhile.

    Args:
        upload_archive: Uploads the histories of the rollouts that have finished (F9.11).

    Attributes:
        new_objects: How many objects it has uploaded since the last snapshot, or a reset.
    """

    def __init__(
        self, root: BucketRoot, log: LogWriter, upload_archive: Callable[[], None] | None
    ) -> None:
        self._root = root
        self._log = log
        self._upload_archive = upload_archive
        self._cursor: LogCursor | None = None
        self._number = 0
        self._start: LogPosition | None = None
        self.new_objects = 0
        # A request that has failed may still arrive, so a name never gets other content.
        self._unsent: tuple[str, bytes] | None = None
        root.own_log = log.name

    def upload_next(self) -> bool:
        """Upload the next new lines, if any. Return whether more may wait, or raise OSError."""
        start = self._root.tail_start()
        if start is None or start.name != self._log.name or self._root.is_taken_over():
            return False
        if start != self._start:
            self._start = start
            self.new_objects = 0
        if self._cursor is None or not self._cursor.can_continue(start):
            self._cursor = LogCursor(self._log, start)
            self._number += 1  # The gap shows that the next object does not continue the last.
            self._unsent = None
        is_retry = self._unsent is not None
        if not is_retry and (data := self._cursor.read(OBJECT_BYTES)):
            self._number += 1
            offset = self._cursor.offset - len(data)
            segment = self._cursor.segment
            name, content = encode_object(self._log.name, self._number, segment, offset, data)
            self._unsent = self._root.new_data_name(name), content
        if self._unsent is not None:
            if self._upload_archive is not None:  # It has every history that these lines finish.
                self._upload_archive()
            name, content = self._unsent
            self._root.bucket.upload(name, len(content), iter([content]))
            self._unsent = None
            self.new_objects += 1
        return is_retry or self._cursor.is_behind

    def delete_all(self) -> None:
        """Delete the uploaded objects, because the last snapshot has all of the job's work."""
        self._root.delete_log(self._log.name)
